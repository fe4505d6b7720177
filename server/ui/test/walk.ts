// A night on call, on the mesh of TestWalk.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import type { Page } from "playwright-core";
import { browse, button, effect, env, home, inspect, inspected, loaded, logIn, open, panel, sees, shell, stage } from "./browser";

const report = "POST 9003/v1/reports";

async function login(page: Page) {
  await page.goto(new URL("/", home).href);
  await logIn(page, "mistyped");
  await sees(page, "unknown or expired");
  await inspect(page, "login");
  await logIn(page, ` ${env("TOKEN")} `);
  await sees(page, "0 failures, 0 warnings");
  await page.reload(); // forgets what was wrong while the mesh started
  await sees(page, "No active alerts");
}

async function faults(page: Page) {
  await page.keyboard.press("a");
  const planted = [
    ["slow version", /api: version v2 is slow/, /^meshctl flows --by instance .*--dst api$/],
    ["dead instance", /service db: not all instances are healthy/, /^meshctl instances db/],
    [report, /batch\/reports to api are denied/, /^meshctl intention allow batch\/reports api/],
    ["expiring certificate", /s1: the web UI certificate expires/, /^openssl x509 .*ui\.crt/],
  ] as const;
  await Promise.all(
    planted.map(async ([fault, summary, command]) => {
      const began = performance.now();
      await stage(fault);
      const shown = await page.locator(".alerts > li", { hasText: summary }).locator("pre").innerText();
      console.log(`The alerts page shows "${fault}" after ${((performance.now() - began) / 1000).toFixed(1)} s: ${shown}`);
      assert.match(shown, command);
    }),
  );
  for (const command of await page.locator(".alerts pre").allInnerTexts()) {
    if (!command.includes(" allow ")) assert.notEqual(shell(command), "");
  }
  await inspect(page, "alerts");
}

async function overview(page: Page) {
  await open(page, "now");
  await sees(panel(page, "Alerts"), "service db: not all instances are healthy");
  for (const name of [/^Connected hosts 5/, /^Servers 3/, /^Services 5/]) await page.getByRole("link", { name }).waitFor();
  await page.getByRole("img", { name: /^Call rate: calls peaks at [1-9]/ }).waitFor();
  await panel(page, "Busiest services").getByRole("row", { name: /api/ }).locator(".sparkline .area").waitFor();
  await inspect(page, "overview");
}

async function allowAndUndo(page: Page) {
  await open(page, "edge");
  await page.getByTitle("batch/reports → api").click();
  await inspect(page, "map");
  await button(panel(page, "Selection"), "Allow for 2 h…").click();
  await sees(effect(page), "gains access");
  await inspect(page, "allow");
  await page.getByLabel("Reason").fill("OPS-77");
  await button(page, "Allow for 2 h").click();
  await sees(page, "All proxies have applied the change");
  assert.equal(await stage(report), "200");
  const expires = /"expires": *"(.*?)"/.exec(shell("meshctl intention get batch/reports api -o json"))?.[1] ?? "";
  assert.equal(Math.round((Date.parse(expires) - Date.now()) / 600_000), 12);
  await button(page, "Undo").click();
  await sees(page, "Change undone. All proxies have applied the change");
  assert.match(await stage(report), /^403/);
  console.log("allow for 2 h: the next request got 200, and after undo 403");
  await button(page, "Dismiss").click();

  await open(page, "time?service=batch/reports&kind=apply");
  await sees(page, /^undo: intention batch\/reports → api/);
  await sees(page, /batch\/reports → api created: /);
}

async function search(page: Page, text: string) {
  await page.keyboard.press("/");
  await page.getByLabel("Search for").fill(text);
  await page.keyboard.press("Enter");
}

async function existingIntention(page: Page) {
  const stored = () => shell("meshctl export terraform --kind intention");
  const [, id] = (await stage("DELETE 9001/v1/orders/17")).split(" ");
  await search(page, `mesh-error-id: ${id}`);
  await panel(page, "Outcome").getByRole("link").click();
  await sees(panel(page, "Request path"), "DENIED by policy");
  await sees(page, "<img src=x onerror=alert(1)>");
  await inspect(page, "edge");

  await button(page, "Allow for 2 h…").click();
  await effect(page).waitFor();
  await loaded(page);
  await page.getByLabel("Every call").check();
  await inspect(page, "replace");

  shell("meshctl intention allow web api --add --http 'HEAD /'"); // a colleague is quicker
  const changed = stored();
  await page.getByLabel("Only DELETE").check();
  await button(page, "Allow for 2 h").click();
  await sees(page, "changed after the preview was loaded");
  assert.equal(stored(), changed);

  await page.keyboard.press("Escape");
  await button(page, "Allow for 2 h…").click();
  await button(page, "Allow for 2 h").click();
  await sees(page, "All proxies have applied the change");
  assert.deepEqual([await stage("DELETE 9001/v1/orders/17"), await stage("GET 9001/v1/orders/1")], ["200", "200"]);
  assert.match(stored(), /temporary/);
  await page.reload();
  await button(page, "Undo…").click();
  await button(page, "Undo 1 change").click();
  await button(page, "Dismiss").click();
  assert.equal(stored(), changed);
}

async function service(page: Page) {
  await search(page, "version=v2");
  await sees(panel(page, "Callers"), "batch/reports →");
  await sees(panel(page, "Upstreams"), "→ db");
  await panel(page, "Instances")
    .getByRole("row", { name: /vm-3.*v2.*eu-1a.* ms.* ago/ })
    .waitFor();
  await sees(panel(page, "Who can call this service"), "web → api");
  await inspect(page, "service");

  await button(page, "Copy as… intention web → api").click();
  const copy = async (language: string) => {
    await button(page, language).click();
    await page.locator("dialog .code button").click();
    return page.evaluate(() => navigator.clipboard.readText());
  };
  assert.match(shell(await copy("meshctl")), /unchanged/);
  assert.match(await copy("HCL"), /^intention "web" "api" \{/);
  assert.ok(shell("meshctl export terraform").includes(await copy("Terraform")));
  await page.keyboard.press("Escape");
  await button(page, "vm-3/api").click();
  await sees(page, "owner=<b>ops</b>");
  const drain = await page.locator("dialog pre").first().innerText();
  shell(`${drain} && ${drain.replace("drain", "undrain")}`);
  await page.keyboard.press("Escape");

  await page.keyboard.press("2");
  await sees(page, "5 services");
  await inspect(page, "services");
  await page.keyboard.press("j");
  await page.keyboard.press("Enter");
  await panel(page, "Instances").waitFor();
  await open(page, "edge?src=web&dst=api&path=/$(date)");
  await sees(page, "DENIED by policy");
  assert.doesNotMatch((await page.locator("pre").allInnerTexts()).join(), /"[^']*\$\(/);
  await open(page, "service?name=apj");
  await sees(page, "did you mean api?");
  await open(page, "edge?q=default/*&healthy=1");
  assert.equal(await page.locator(".map-edges [marker-end]").count(), 4);
}

async function rollout(page: Page) {
  shell(
    `echo '{kind: rollout, name: api, to: {version: v2}, steps: [25, 50, 100], every: 1h, guards: ["errors<1%"]}' | meshctl apply -f -`,
  );
  await open(page, "rollout");
  await page.getByRole("link", { name: "api", exact: true }).click();
  await sees(panel(page, "Weights"), /version=v225% of trafficSuccess100%/);
  await sees(panel(page, "Old version"), "75% of traffic");
  await page.getByRole("img", { name: /^Call rate: old peaks at [1-9].*new peaks at [1-9]/ }).waitFor();
  await inspect(page, "rollout");
  for (const [verb, state] of Object.entries({ Pause: "paused at 25%", Resume: "running at 25%", Promote: "running at 50%" })) {
    await button(page, `${verb}…`).click();
    await button(page, verb).click();
    await sees(page, state);
    await sees(page.getByRole("status"), `${verb}d the rollout of api to version=v2.`);
  }
  await button(page, "Roll back…").click();
  await page.getByLabel("Reason").fill("too slow");
  await page.keyboard.press("Enter");
  await sees(page, "rolled back at 0%");
  await sees(page.getByRole("status"), "Rolled back the rollout of api");
  await button(page, "Dismiss").click();
  assert.match(shell("meshctl get rollout api -o json"), /too slow/);
  const entry = await panel(page, "History")
    .getByRole("row", { name: /too slow/ })
    .innerText();
  assert.equal(entry.match(/\bby\b/g)?.length, 1, entry);
}

async function time(page: Page) {
  await open(page, "time?last=5m");
  await page.getByRole("button", { name: /^rollout ·/ }).waitFor();
  await inspect(page, "time");
  await page.getByRole("slider").press("Home");
  await page.waitForURL(/at=/);
  const moment = await page.getByRole("slider").getAttribute("aria-valuetext");
  await page.reload();
  await panel(page, `Around ${moment}`).waitFor();
  await open(page, "time?last=1h");
  await panel(page, "Changed dependencies").getByRole("row", { name: "new web → api" }).waitFor();
}

async function policy(page: Page) {
  await open(page, "policy?view=suggest&dst=db");
  await sees(effect(page), "No recent caller loses");
  await sees(page, "allow GET /sessions");
  await inspect(page, "suggest");
  await button(page, "Review and apply…").click();
  await button(page, "Apply 2 changes").click();
  await sees(page, "All proxies have applied the change");
  assert.equal(await stage("GET 9002/sessions"), "200");
  assert.match(await stage("GET 9002/other"), /^403/);
  await button(page, "Dismiss").click();

  await button(page, "Preview").click();
  for (const [text, answer] of [
    ['intention "web" "db" { acton = "deny" }', /manifest.hcl:1/],
    ["kind: intention\nsource: api\ndestination: db\naction: deny", /cuts api → db/],
    ['intention "web" "db" { action = "deny" }', /cuts web → db/],
  ] as const) {
    await page.getByLabel("Intentions in HCL").fill(text);
    await button(page, "Test against recorded calls").click();
    await sees(page, answer);
  }
  await inspect(page, "plan");
}

async function otherWaysIn(page: Page) {
  const tab = await page.context().newPage();
  await tab.goto(`${home}#/policy`);
  await sees(tab, "api → db"); // with the login of the first tab
  const gateway = spawn("meshctl", ["ui"]);
  try {
    const link = String(await once(gateway.stdout, "data")).trim();
    await tab.goto(link.replace(/#.*/, "#/host"));
    await tab.getByLabel("Link or access key").fill("mistyped");
    await tab.keyboard.press("Enter");
    await sees(tab, "That access key is not valid");
    await inspect(tab, "login-key");
    await tab.getByLabel("Link or access key").fill(link);
    await tab.keyboard.press("Enter");
    await sees(tab, "vm-5");

    await button(tab, "Log out").click();
    await tab.getByLabel("Link or access key").waitFor();
    await tab.goto(link);
    await sees(tab, "vm-5");
    assert.doesNotMatch(tab.url(), /key=/);
  } finally {
    gateway.kill();
  }
  await tab.close();
}

async function outageAndRights(page: Page) {
  shell(
    `echo '{kind: policy, name: db, groups: [Platform Team], rules: [{kinds: [service], namespace: default, name: db, verbs: [read]}]}' | meshctl apply -f -`,
  );
  await open(page, "now");
  await stage("kill server");
  await sees(page, "No response from server s1");
  await sees(page, "service db: not all instances are healthy");
  await inspect(page, "gone");
  await open(page, "policy?view=plan"); // which asks the server nothing
  await stage("start server for strangers");
  await sees(page, /^Live$/);

  await button(page, "Log out").click();
  await open(page, "service?name=db"); // the address outlasts the way to the provider
  await button(page, "Log in with single sign-on").click();
  await sees(page, "Ada Lovelace");
  await sees(panel(page, "Instances"), "Permission denied");
  await inspect(page, "forbidden");

  // The page follows a change to the user's policy, without a reload.
  await open(page, "edge?src=web&dst=db");
  await sees(panel(page, "Intention history"), "you need an access policy");
  const rules = "[{kinds: [service, instance, intention], namespace: default, name: '*', verbs: [write]}]";
  shell(`echo "{kind: policy, name: db, groups: [Platform Team], rules: ${rules}}" | meshctl apply -f -`);
  await button(page, "Undo…").click();
  await button(page, "Undo 2 changes").click();
  await button(page, "Dismiss").click();
  await sees(panel(page, "Intention history"), /ada/i);

  const [ended] = await Promise.all([page.waitForResponse(/logout/), button(page, "Log out").click()]);
  assert.ok(ended.ok());
  await page.reload();
  await sees(page, "read-only");
  await open(page, "now");
  await sees(page, "service db: not all instances are healthy");
  await open(page, "edge?src=batch/reports&dst=api");
  await sees(page, "DENIED by policy");
  await loaded(page);
  assert.equal(await page.getByRole("button", { name: /Allow|Undo/ }).count(), 0);
}

async function noLeader(page: Page) {
  await stage("kill the others");
  await sees(page, "has lost contact with the leader");
  await open(page, "service?name=db");
  await sees(panel(page, "Instances"), "vm-4/db");
  await open(page, "now");
  await sees(page, "service db:");

  await button(page, "Log in").click();
  await logIn(page, env("TOKEN"));
  await button(page, "Log out").waitFor();
  await open(page, "policy");
  await button(page, "Delete… web → db").click();
  await sees(page.getByRole("dialog").getByRole("alert"), /leader|quorum/);
  assert.equal(await button(page, "Delete intention").count(), 0);
  await inspect(page, "no-quorum");
}

await browse(async (page) => {
  page.setDefaultTimeout(60_000); // some alerts wait up to 30 seconds for a problem to persist
  for (const part of [
    login,
    faults,
    overview,
    allowAndUndo,
    existingIntention,
    service,
    rollout,
    time,
    policy,
    otherWaysIn,
    outageAndRights,
    noLeader,
  ])
    await part(page);
  console.log(`axe-core: ${inspected.faults} faults of any impact in ${inspected.views} views, light and dark`);
});
