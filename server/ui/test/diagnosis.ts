// The path from a failing site to its cause, with canned responses. A deny of catalog → inventory breaks the gateway's site.
import assert from "node:assert/strict";
import type { Locator, Page } from "playwright-core";
import type { Alert, Explanation, Flow, IncidentAlert, TapRecord } from "../src/model";
import { spell } from "../src/names";
import { sumFlows } from "../src/sums";
import { browse, button, env, panel, sees } from "./browser";
import { item, reader, serve, show } from "./canned";
import { call, shop } from "./topologies";

const laptop = { width: 1280, height: 800 };
const phone = { width: 390, height: 844 };

const deniedAt = Date.now() - 60_000;
const since = new Date(deniedAt).toISOString();
const denial: Alert = {
  id: "denied/default/catalog>default/inventory",
  code: "denied",
  severity: "fail",
  summary: "calls from catalog to inventory are denied",
  service: "default/inventory",
  source: "default/catalog",
  incident: "a1",
  since,
};
const symptom: Alert = {
  id: "errors/default/web",
  code: "errors",
  severity: "fail",
  summary: "service web: calls fail",
  service: "default/web",
  caused_by: denial.id,
  since,
};

const explanation: Explanation = {
  verdict: "ALLOWED",
  works: true,
  access: { allowed: true, reason: "action", text: "allowed", rule: -1 },
  facts: [],
};

const figures = { requests: 0, errors: 0, p50_ms: 0, p99_ms: 0 };
const rollout = item(
  "rollout",
  "web",
  { to: { version: "v2" } },
  { state: "running", since, percent: 100, step: 3, steps: 3, watched: "1s", requests: 0, old: figures, new: figures },
);

let alerts = [denial, symptom];
let ending: Partial<IncidentAlert> = {};
let events = [{ id: "1", time: since, kind: "intention", summary: "intention catalog -> inventory now denies all calls" }];

function flows(query: URLSearchParams): Flow[] {
  const broken = Date.parse(query.get("until") ?? "") > deniedAt + 5000 || !query.has("until");
  const edges = [
    ...shop.slice(1),
    call("edge", "web", 120, { errors: broken ? 9000 : 0 }),
    call("catalog", "inventory", 20, { denied: broken ? 6000 : 0 }),
    call("cron", "db", 5, { errors: broken ? 900 : 0 }),
  ];
  const selects = (side: string, name = "") => !query.has(side) || spell(query.get(side) ?? "", reader) === name;
  const selected = edges.filter((f) => selects("dst", f.destination) && selects("src", f.source));
  if (query.get("by") !== "time") return selected;

  const step = (i: number) => ({ ...sumFlows(selected), time: new Date(Date.now() - 10_000 * (30 - i)).toISOString() });
  return Array.from({ length: 30 }, (_, i) => step(i));
}

function respond(path: string, query: URLSearchParams) {
  const incident = { id: "a1", severity: "fail", start: since, end: ending.end, cause: { ...denial, ...ending } };
  const ownChangesOnly = query.has("service") && !query.has("dependencies");
  return {
    whoami: { ...reader, rules: [{ ...reader.rules[0], verbs: ["read", "write", "tap"] }] },
    alerts: { alerts },
    incidents: { incidents: [incident], total: 1 },
    "incidents/a1": incident,
    silences: { silences: [{ id: "s1", alert: denial.id, by: "ann", at: since, until: since }] },
    flows: { since: query.get("since"), until: new Date().toISOString(), flows: flows(query), total: 0 },
    events: { events: ownChangesOnly ? [] : events },
    explain: explanation,
    "explain/abc123": { ...explanation, verdict: "REFUSED: no site matches the host", works: false },
    "gateways/default/edge": item("gateway", "edge", {}, { nodes: ["vm-1"] }),
    "services/default/edge": item("service", "edge", {}, { instances: 1, healthy: 1 }),
    "services/default/web": item("service", "web", { ports: [{ name: "http" }] }, { instances: 1, healthy: 1 }),
    "rollouts/default/web": rollout,
    "nodes/vm-1": item("node", "vm-1", {}, { state: "connected", instances: 10 }),
    "nodes/vm-1/drain": { sessions: [], warnings: Array.from({ length: 10 }, (_, i) => `Service s${i} has no other instance.`) },
    "dry-run/nodes/vm-1/drain": { effect: {} },
  }[path];
}

const row = (within: Page | Locator, name: RegExp) => within.getByRole("row", { name }).first().waitFor();
const link = (within: Page | Locator, name: string) => within.getByRole("link", { name, exact: true }).first();

async function shoot(page: Page, name: string) {
  if (env("MESH_UI_SHOTS")) await page.screenshot({ path: `${env("MESH_UI_SHOTS")}/diagnosis-${name}.png` });
}

async function assertInView(page: Page, element: Locator) {
  const [box, view] = [await element.boundingBox(), page.viewportSize()];
  assert.ok(box && view && box.x >= 0 && box.x + box.width <= view.width && box.y + box.height <= view.height, `${element} is out of view`);
}

/** The size of an element's text on the screen, after the map's zoom. */
const textSize = (element: Locator) =>
  element.evaluate((e: HTMLElement) => (Number.parseFloat(getComputedStyle(e).fontSize) * e.getBoundingClientRect().width) / e.offsetWidth);

async function fromTheSite(page: Page) {
  for (const address of ["service?name=web", "service?name=edge", "gateway?name=edge"]) {
    await show(page, address);
    assert.match((await link(panel(page, "Alerts"), denial.summary).getAttribute("href")) ?? "", /incidents\?id=a1/);
    await sees(panel(page, "Alerts"), symptom.summary);
  }

  await link(page, "What changed?").click();
  for (const text of ["Calls from edge", "calls 120/s", "errors 25%", denial.summary]) await sees(page, text);
  await row(panel(page, "Changes in both windows"), /catalog -> inventory/);
  const changed = panel(page, "Changed dependencies");
  await row(changed, /^failing catalog → inventory/);
  assert.doesNotMatch(await changed.innerText(), /cron|lost/);

  events = [...events, { id: "2", time: new Date().toISOString(), kind: "undo", summary: "the deny was undone" }];
  await page.clock.fastForward(30_000);
  await row(panel(page, "Changes in both windows"), /the deny was undone/);
  await page.getByRole("button", { name: "undo · 1" }).waitFor();
}

async function alertEnds(page: Page) {
  alerts = [{ ...denial, incident: undefined }];
  await show(page, "alerts");
  await sees(page, "once it is recorded as an incident");

  alerts = [denial];
  await button(page, "Acknowledge…").click();
  await page.getByLabel("Comment").fill("looking into it");

  alerts = [
    { id: "down", code: "service_down", severity: "fail", summary: "db is down" },
    { ...denial, caused_by: "down" },
  ];
  await sees(page, "1 symptom");
  alerts = [];
  const entry = page.locator(".alerts > li", { hasText: denial.summary });
  await sees(entry, "no longer active");
  assert.equal(await page.getByLabel("Comment").inputValue(), "looking into it");
  await page.keyboard.press("Escape");

  ending = { end: new Date().toISOString(), end_reason: "no_traffic" };
  await page.clock.fastForward(5000);
  await sees(entry, "ended: traffic stopped");
  assert.equal(await page.locator("main .mark.ok").count(), 0);

  for (const address of ["incidents", "incidents?id=a1"]) {
    await show(page, address);
    await sees(page, "traffic stopped");
    assert.equal(await page.locator("main .mark.ok").count(), 0, `${address} has a green mark`);
  }

  await show(page, "silences");
  await sees(page, denial.summary);
  assert.ok(!(await page.locator("main").innerText()).includes(denial.id));
}

async function liveRequests(page: Page) {
  const record: TapRecord = {
    time: since,
    kind: "http",
    direction: "outbound",
    verdict: "refused",
    source: "edge",
    destination: "edge",
    method: "GET",
    path: "/products/42/recommendations",
    status: 404,
    error_id: "abc123",
    bytes_sent: 0,
    bytes_received: 0,
    duration_ms: 1,
  };
  const body = `event: answer\ndata: ${JSON.stringify({ caught: true, records: [record] })}\n\n`;
  const error = { code: "not_found", message: "service wep does not exist", next: "did you mean web?" };
  await page.route(/\/v1\/tap/, (route) => route.fulfill({ body }));
  await page.route(/\/services\/default\/wep/, (route) => route.fulfill({ status: 404, json: { error } }));

  await show(page, "tap");
  await page.getByLabel("Destination service").fill("wep");
  await Promise.all([page.waitForRequest(/\/v1\/tap(?=.*denied=true)(?=.*dst=.*wep)/), page.getByLabel("Denied only").check()]);
  await sees(page, "did you mean web?");

  await page.setViewportSize(phone);
  await show(page, "tap");
  const result = page.getByText("404 refused").first();
  await result.evaluate((e) => scrollBy(0, e.getBoundingClientRect().top - 400));
  await assertInView(page, result);
  await link(page, "client → edge").waitFor();
  await shoot(page, "live-phone");

  await page.setViewportSize(laptop);
  await page
    .getByRole("button", { name: /show details/ })
    .first()
    .click();
  await link(page, "Explain this call").click();
  await sees(page, "no site matches the host");
  assert.equal(await page.getByRole("button", { name: /Allow/ }).count(), 0);
}

async function map(page: Page) {
  await show(page, "edge");
  await assertInView(page, link(page, "Tokens"));
  assert.ok(await page.getByRole("navigation").evaluate((e) => e.scrollHeight <= e.clientHeight), "the menu doesn't fit");
  assert.ok((await textSize(page.locator(".map-label").first())) > 10.5);
  await shoot(page, "map");

  await page.getByLabel("Source service").fill("edge");
  await page.getByLabel("Destination service").fill("web");
  await button(page, "Explain").click();
  await panel(page, "Request path").waitFor();
  await page.goBack();
  await panel(page, "All services").waitFor();

  await page.setViewportSize(phone);
  await show(page, "edge?q=catalog");
  const node = page.getByTitle("Service catalog");
  await node.evaluate((e) => scrollBy(0, e.getBoundingClientRect().top - 400));
  await assertInView(page, node);
  assert.ok((await textSize(node)) > 11);
  await shoot(page, "map-phone");
  await page.setViewportSize(laptop);
}

/** Runs in the page: records the time labels that each canvas has drawn. */
function recordTimeLabels() {
  const { fillText } = CanvasRenderingContext2D.prototype;
  CanvasRenderingContext2D.prototype.fillText = function (text, x, y) {
    if (/^\d\d:\d\d/.test(text)) this.canvas.dataset[`label${text.replaceAll(":", "")}`] = "";
    fillText.call(this, text, x, y);
  };
}

async function timeLabels(page: Page) {
  await page.evaluate(recordTimeLabels);
  await show(page, "now");
  await page.waitForFunction(() => Object.keys(document.querySelector("canvas")?.dataset ?? {}).length >= 2);
}

async function wording(page: Page) {
  await show(page, "rollout?name=web");
  await button(page, "Promote…").click();
  await sees(page.getByRole("dialog"), "The rollout to version=v2 finishes");

  await show(page, "host?name=vm-1");
  await button(page, "Drain…").click();
  await sees(page, "No recent caller loses");
  await button(page, "Drain host").click();
  await sees(page.getByRole("status"), "7 more warnings");
}

await browse(async (page) => {
  await page.setViewportSize(laptop);
  await page.clock.install();
  await serve(page, respond);
  for (const part of [fromTheSite, alertEnds, liveRequests, map, timeLabels, wording]) await part(page);
});
