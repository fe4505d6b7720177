// The gateway pages and the overview, on the mesh of TestGateways.
import assert from "node:assert/strict";
import type { Locator, Page } from "playwright-core";
import { allowButton } from "./allow";
import { browse, button, env, home, inspect, logIn, panel, sees, shell, stage, switchUser } from "./browser";
import { show } from "./canned";

const row = (within: Page | Locator, name: RegExp) => within.getByRole("row", { name }).waitFor();
const errorRate = (page: Page, text: string) => page.getByRole("link", { name: new RegExp(`^Error rate ${text}`) });
const hasNoHash = async (page: Page) => assert.doesNotMatch(await page.content(), /HASHHASH/);

async function scanned(page: Page) {
  for (let i = 0; i < 30; i++) assert.match(await stage(`GET 8000/.env scan-${i}.example.net`), /^404/);

  await show(page, "gateway");
  await row(page, /^healthy ?edge shop.example.com .*1 of 1 valid 1 \S+ \d\d 0%$/);
  await inspect(page, "gateways");

  await page.getByRole("link", { name: "edge" }).click();
  await row(panel(page, "Rejections"), /^No site matches the hostname no-site – 30 /);
  await row(panel(page, "Sites"), /^healthy ?shop /);
  await row(panel(page, "Sites"), /^no evidence ?admin .*&lt;b&gt;: password \(1 user\) 0 0 –$/);
  await row(panel(page, "Certificates"), /^healthy ?company valid .* mesh.example.com files$/);
  assert.doesNotMatch(await page.content(), /scan-\d/);

  await show(page, "now");
  await errorRate(page, "0% healthy").waitFor();
}

/** A gateway receives no calls from the mesh, and its rejections involve no intention. */
async function ownCalls(page: Page) {
  await show(page, "gateway?name=edge&last=5m");
  await page.getByRole("link", { name: "What changed?" }).click();
  await page.getByRole("img", { name: /^Call rate: calls peaks at [1-9]/ }).waitFor();
  await sees(page, "Calls from edge");
  await sees(page, "The charts omit 30 calls that the gateway rejected");
  await page.getByRole("button", { name: /^apply ·/ }).waitFor();

  await show(page, "tap?status=404");
  await sees(page, "Streaming");
  await stage("GET 8000/lost nowhere.example.net");
  await page
    .getByRole("row", { name: /client → edge GET \/lost/ })
    .getByRole("button")
    .click();
  await page.getByRole("link", { name: "Explain this call" }).click();
  await sees(panel(page, "Outcome"), /REFUSED by the gateway: no site/);
  assert.doesNotMatch(await page.locator("main").innerText(), /by policy|Allow for/);
}

async function unavailableResults(page: Page) {
  await page.route(/by=site/, (route) => route.abort());
  await show(page, "now");
  await errorRate(page, "0% no evidence ?Gateway results are unavailable").click();
  await sees(page, "Traffic results are unavailable");
  await row(page, /^no evidence ?edge .* – – –$/);
  await page.unrouteAll();
}

async function hashes(page: Page) {
  for (const address of ["gateway?name=edge", "service?name=edge"]) {
    await show(page, address);
    await button(page, "Copy as… gateway edge").click();
    for (const format of ["meshctl", "HCL", "Terraform"]) {
      await button(page, format).click();
      await sees(page, "Password hashes are hidden");
      await sees(page, "<img src=x onerror=alert(1)>");
      await hasNoHash(page);
    }
  }

  await show(page, "time");
  await sees(page, /gateway edge/);
  await hasNoHash(page);
}

async function restricted(page: Page) {
  const reader = (kind: string) => {
    const rule = `{kinds: [${kind}], namespace: default, name: edge, verbs: [read]}`;
    shell(`echo '{kind: policy, name: ${kind}, rules: [${rule}]}' | meshctl apply -f -`);
    return shell(`meshctl token create --policy ${kind}`).trim();
  };
  const denied: string[] = [];
  page.on("response", (r) => r.status() === 403 && /gateway|flows/.test(r.url()) && denied.push(r.url()));

  await show(page, "gateway?name=edge");
  await switchUser(page, reader("gateway"));
  await sees(page, "Traffic is hidden");
  await row(panel(page, "Sites"), /^(no evidence|warning|failing) ?shop .* – – –$/);
  await row(panel(page, "Certificates"), /company valid/);
  await show(page, "gateway?name=<i>other");
  await sees(page, "you need an access policy with read on gateway <i>other");

  await switchUser(page, reader("service"));
  await show(page, "gateway");
  await sees(page, "you need an access policy with read on gateway.");
  await show(page, "now");
  await errorRate(page, ".*Calls rejected by gateway edge").waitFor();

  assert.deepEqual(denied, []);
  await switchUser(page, env("TOKEN"));
}

async function outage(page: Page) {
  await show(page, "alerts");
  await page.getByRole("link", { name: "Gateway edge", exact: true }).click({ timeout: 90_000 });
  await row(panel(page, "Sites"), /^failing ?shop shop.example.org /);
  await row(panel(page, "Rejections"), /no-site used to succeed shop /);
  await sees(panel(page, "Alerts"), /shop/);
  await hasNoHash(page);
  await inspect(page, "gateway");

  await show(page, "now");
  await errorRate(page, "[1-9][0-9.]*% failing ?Calls rejected by gateway edge").waitFor();
}

/** Stands in for a gateway that a Nomad job defines, which also has results but no resource. */
async function withoutResource(page: Page) {
  shell("meshctl delete gateway edge");
  await show(page, "gateway");
  await page.getByRole("link", { name: "edge" }).click();
  await sees(page, "There is no gateway resource named edge");
  await row(panel(page, "Sites"), /^(warning|failing) ?shop /);
}

await browse(async (page) => {
  await page.goto(home);
  await logIn(page, env("TOKEN"));
  await button(page, "Log out").waitFor();
  for (const part of [scanned, ownCalls, unavailableResults, allowButton]) await part(page);

  shell(`meshctl apply --set test -f ${env("TYPO")} --wait`);
  for (const part of [hashes, restricted, outage, withoutResource]) await part(page);
});
