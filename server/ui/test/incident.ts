// One outage on the mesh of TestIncident, from the first alert to the resolved incident.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import type { Locator, Page } from "playwright-core";
import { browse, button, clippedNames, env, home, inspect, loaded, logIn, open, panel, sees, shell, stage, switchUser } from "./browser";

const api = "payment-authorization-api";
const caller = "checkout/inventory-reservations";
const comment = `<img src=x onerror=alert(1)> it's $(date)`;
const row = (within: Page | Locator, name: RegExp) => within.getByRole("row", { name }).first();
const link = (within: Page | Locator, name: string) => within.getByRole("link", { name, exact: true }).first();
const dialog = (page: Page) => page.getByRole("dialog");
const tapClosed = (page: Page) => page.waitForEvent("requestfailed", (r) => r.url().includes("/v1/tap"));

/** Inspecting a view takes seconds, so the minor ones are inspected only along with screenshots. */
const inspectMinor = (page: Page, name: string) => (env("MESH_UI_SHOTS") ? inspect(page, name) : undefined);

let incidentAddress = "";

async function submit(page: Page, verb: string) {
  await button(dialog(page), verb).click();
  await button(page, "Dismiss").click();
}

async function mapNames(page: Page) {
  await open(page, "edge");
  await page.getByTitle(`Service ${caller}`).waitFor();
  assert.deepEqual(await clippedNames(page), []);
  await inspectMinor(page, "long-names");
}

async function acknowledge(page: Page) {
  await page.keyboard.press("a");
  const alert = page.locator(".alerts > li:not(.over)", { has: page.getByRole("heading", { name: /service ledger.*healthy/ }) });
  await sees(alert.locator(".symptoms"), api);

  await button(alert, "Acknowledge…").click({ trial: true }); // waits until the incident is on record
  await button(alert, "Acknowledge…").press("Enter");
  await page.getByLabel("Comment").fill(comment);
  await page.keyboard.press("Enter");
  await sees(alert.locator(".notice", { hasText: "Acknowledged by" }), comment);
  await button(page, "Dismiss").click();
  await inspectMinor(page, "alerts-acknowledged");

  await link(alert, "Incident").click();
  await row(panel(page, "Symptoms"), new RegExp(`active.*${api}`)).waitFor();
  incidentAddress = new URL(page.url()).hash.slice("#/".length);
  await sees(panel(page, "Root cause"), comment);

  await button(page.locator(".heading"), "Unacknowledge…").click();
  await submit(page, "Unacknowledge");
  await button(page.locator(".heading"), "Acknowledge…").click();

  // The form's command does the same as its button.
  await page.getByLabel("Comment").fill(comment);
  shell(await dialog(page).locator("pre").innerText());
  await page.keyboard.press("Escape");
  await sees(panel(page, "Root cause"), comment);
}

async function silence(page: Page) {
  await button(page.locator(".heading"), "Silence…").click();
  await page.getByLabel("Comment").fill("€".repeat(200)); // the limit is in bytes
  await button(dialog(page), "Silence").click();
  await sees(dialog(page).getByRole("alert"), "400");

  await page.getByLabel("Comment").fill(comment);
  await page.getByLabel("Scope").selectOption("service");
  await page.getByLabel("Duration").selectOption("8h");
  const serviceSilence = await dialog(page).locator("pre").innerText();
  await page.getByLabel("Scope").selectOption("alert");
  await inspectMinor(page, "silence-form");
  await submit(page, "Silence");
  await sees(panel(page, "Root cause"), "Silenced by");
  await row(panel(page, "Symptoms"), new RegExp(`${api}.*silenced`)).waitFor();
  assert.equal(
    await row(panel(page, "Symptoms"), new RegExp(`${api}.*silenced`))
      .getByRole("button", { name: /^End silence/ })
      .count(),
    0,
  );
  await inspect(page, "incident-open");

  shell(serviceSilence);
  await link(page, "Silences").click();
  await sees(row(page, /^service ledger.*in 8 h/), comment);
  await sees(row(page, /^alert .*ledger.*in 8 h/), comment);
  await inspect(page, "silences");
}

async function readOnly(page: Page) {
  await switchUser(page, shell("meshctl token create --policy read-only").trim());
  const actions = page.getByRole("button", { name: /cknowledge|ilence/ });
  for (const address of ["silences", "alerts", incidentAddress]) {
    await open(page, address);
    await sees(page, comment);
    assert.equal(await actions.count(), 0, address);
  }

  const denied: string[] = [];
  page.on("response", (r) => r.status() === 403 && denied.push(r.url()));
  await open(page, `service?name=${api}&path=/v1`);
  await row(panel(page, "Status codes"), /401/).waitFor();
  await sees(panel(page, "Endpoints"), "tap permission");
  assert.doesNotMatch(await page.locator("main").innerText(), /\/v1\/\w|Watch requests/);

  await open(page, `tap?dst=${api}`);
  await sees(page, "tap permission");
  assert.deepEqual(denied, []);

  // Another team sees neither the ledger's silences nor its incident.
  shell(
    `echo '{kind: policy, name: checkout, rules: [{kinds: [service], namespace: checkout, name: "*", verbs: [write]}]}' | meshctl apply -f -`,
  );
  await switchUser(page, shell("meshctl token create --policy checkout").trim());
  await open(page, "silences");
  await sees(page, "No active silences");
  await open(page, incidentAddress);
  await page.getByRole("alert").waitFor();
  assert.doesNotMatch(await page.locator("main").innerText(), /service ledger/);

  await switchUser(page, env("TOKEN"));
}

async function endSilences(page: Page) {
  await open(page, "silences");
  await button(page, "End silence… service ledger").click();
  await submit(page, "End silence");
  await row(page, /^service ledger/).waitFor({ state: "detached" });

  await page.getByRole("button", { name: /^End silence… alert/ }).click();
  shell(await dialog(page).locator("pre").innerText());
  await page.reload();
  await sees(page, "No active silences");
}

async function endpoints(page: Page) {
  await open(page, `service?name=${api}`);
  const [list, codes] = [panel(page, "Endpoints"), panel(page, "Status codes")];
  await row(list, /^POST \/v1\/charges\/\{n\}/).waitFor();
  for (const status of [/200/, /401/, /500/]) await row(codes, status).waitFor();
  await inspectMinor(page, "endpoints");

  await button(codes, "401").press("Enter");
  await page.reload();
  await row(list, /^POST \/v1\/login.*100%$/).waitFor();
  assert.equal(await list.locator("tbody tr").count(), 1);

  await list.getByLabel("Status").fill("teapot");
  await page.keyboard.press("Enter");
  await sees(list.getByRole("alert"), 'invalid status "teapot"');
  await list.getByLabel("Status").fill("");
  await list.getByLabel("Path prefix").fill("/v1/charges");
  await page.keyboard.press("Enter");

  await link(list, "POST /v1/charges/{n}").click();
  await row(panel(page, "Requests"), /POST \/v1\/charges\/17/).waitFor();
}

async function liveRequests(page: Page) {
  await open(page, `edge?src=${caller}&dst=${api}`);
  await link(page, "Watch requests").click();
  const requests = panel(page, "Requests");
  await row(requests, /POST \/v1\/charges\/17/).waitFor();

  await page.getByLabel("Method").fill("GET"); // hides the background traffic, which would push these requests off the page
  await page.keyboard.press("Enter");
  await sees(page, "Waiting for a matching request");
  const [, errorID = ""] = (await stage("GET 9001/admin")).split(" ");
  await stage("GET 9001/v1/<b>bold</b>?secret=1");
  await row(requests, /GET \/v1\/.*bold.*404/).waitFor();
  await row(requests, /GET \/admin/).waitFor();
  await Promise.all([tapClosed(page), button(page, "Pause").click()]);
  assert.doesNotMatch(await requests.innerText(), /secret/);
  await inspect(page, "live");

  await row(requests, /GET \/admin.*403 denied/)
    .getByRole("button")
    .press("Enter");
  await link(dialog(page), errorID).waitFor();
  await inspectMinor(page, "live-details");
  await page.keyboard.press("Escape");
  await button(page, "Resume").click();
  await sees(page, "paused or disconnected are missing");

  await page.getByLabel("Path prefix").fill("/v1/rates");
  await Promise.all([tapClosed(page), page.keyboard.press("Enter")]);
  await sees(page, "Waiting for a matching request");
  for (const total of [200, 400, 600]) {
    await stage("burst");
    await sees(page, `${total} records received`);
  }
  await sees(page, "600 records received, showing the latest 500");
  assert.equal(await requests.locator("tbody tr").count(), 25);
  await button(page, "Clear").click();
  await sees(page, /^0 records received/);

  await Promise.all([tapClosed(page), link(page, "Incidents").click()]);
  await open(page, "tap?status=teapot");
  await sees(page.getByRole("alert"), 'invalid status "teapot"');
}

/** A healthy mesh doesn't drop records on demand, so the first response is canned. The view then reconnects to the real server. */
async function incompleteStream(page: Page) {
  const body = 'event: answer\ndata: {"caught":true,"silent":["vm-9: timed out"]}\n\nevent: answer\ndata: {"dropped":1200}\n\n';
  await page.route(/\/v1\/tap/, (route) => route.abort());
  await page.route(/\/v1\/tap/, (route) => route.fulfill({ body }), { times: 1 });
  await open(page, `tap?dst=${api}`);
  for (const text of ["1,200 records dropped", "vm-9: timed out", "Reconnecting…"]) await sees(page, text);
  if (env("MESH_UI_SHOTS")) await page.screenshot({ path: `${env("MESH_UI_SHOTS")}/live-incomplete.png` });

  await page.unrouteAll();
  await row(page, /POST \/v1\/charges\/17/).waitFor();
}

/**
 * Runs in the page: hides it, and returns the timers that this sets instead of starting them. Playwright's fake clock
 * can't be used here. Each setTimeout postpones its next tick, so it stands still while a busy stream resets its timeout.
 */
function hideAndHoldTimers() {
  const held: { fire: () => void; delay: number }[] = [];
  const realSetTimeout = window.setTimeout;

  Object.assign(window, { setTimeout: (fire: () => void, delay: number) => held.push({ fire, delay }) });
  Object.defineProperty(document, "hidden", { value: true });
  document.dispatchEvent(new Event("visibilitychange"));
  window.setTimeout = realSetTimeout;

  return held;
}

/** The stream also passes through meshctl's local proxy, and closes when the tab stays hidden. */
async function hiddenTab(page: Page) {
  const gateway = spawn("meshctl", ["ui"]);
  const tab = await page.context().newPage();
  try {
    await tab.goto(String(await once(gateway.stdout, "data")).trim());
    await link(tab, "Live requests").click();
    await row(tab, /POST \/entries/).waitFor();

    const timers = await tab.evaluateHandle(hideAndHoldTimers);
    assert.deepEqual(await timers.evaluate((held) => held.map((timer) => timer.delay)), [60_000]);

    await button(tab, "Clear").click();
    await row(tab, /POST \/entries/).waitFor();
    await Promise.all([tapClosed(tab), timers.evaluate(([timer]) => timer?.fire())]);
  } finally {
    await tab.close();
    gateway.kill();
  }
}

async function resolved(page: Page) {
  await open(page, "incidents?state=resolved&service=ledger");
  await row(page, /resolved.*service ledger/).waitFor();
  await open(page, "incidents");
  await inspectMinor(page, "incidents");

  await open(page, incidentAddress);
  await sees(page, /^Resolved$/);
  await sees(page.locator(".stat", { hasText: "Duration" }), /^\d+ (s|min)$/);
  await row(panel(page, "Symptoms"), new RegExp(`resolved.*${api}`)).waitFor();
  assert.equal(await page.getByRole("button", { name: /cknowledge/ }).count(), 0);
  await inspectMinor(page, "incident-resolved");

  await open(page, "incidents?service=nothing");
  await sees(page, "No matching incidents");
}

await browse(async (page) => {
  page.setDefaultTimeout(60_000); // alerts wait for a problem to persist, and to stay fixed
  await page.goto(home);
  await logIn(page, env("TOKEN"));
  await panel(page, "Alerts").waitFor();
  await loaded(page);

  await stage("POST 9001/v1/login");
  await stage("stop ledger");
  for (const part of [mapNames, acknowledge, silence, readOnly, endSilences]) await part(page);

  await stage("start ledger");
  for (const part of [endpoints, liveRequests, incompleteStream, hiddenTab, resolved]) await part(page);
});
