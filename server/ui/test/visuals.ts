// The service map, charts and nested alerts, with canned responses so that every number and position is known.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import type { Alert, Explanation } from "../src/model";
import { spell } from "../src/names";
import { sumFlows } from "../src/sums";
import { browse, button, clippedNames, env, panel, sees } from "./browser";
import { item, reader, serve, show } from "./canned";
import { call, shop, stalled, tiers } from "./topologies";

let edges = shop;
let alerts: Alert[] = [];
const at = (step: number) => new Date(Date.UTC(2030, 0, 1, 12, 0, 10 * step)).toISOString();
const service = (name: string) =>
  item("service", name, { ports: [{ name: "main" }] }, { instances: 2, healthy: 2, egress: name === "default/bank" });

const explanation: Explanation = {
  verdict: "ALLOWED",
  works: true,
  access: { allowed: true, reason: "action", text: "allowed", rule: -1 },
  facts: [{ mark: "ok", text: "an intention allows the call" }],
  now: { verdict: "bad", summary: "calls have stalled", facts: [{ mark: "fail", text: "5 requests are waiting" }] },
};

function flows(query: URLSearchParams) {
  const selects = (side: string, name = "") => !query.has(side) || spell(query.get(side) ?? "", reader) === name;
  const selected = edges.filter((f) => selects("dst", f.destination) && selects("src", f.source));
  const total = { ...selected[0], ...sumFlows(selected) };
  if (query.get("by") === "time") return Array.from({ length: 31 }, (_, i) => ({ ...total, time: at(i), rate: 100 + i, p99_ms: 20 + i }));
  return query.has("by") ? [total] : selected;
}

function respond(path: string, query: URLSearchParams) {
  const names = new Set(edges.flatMap((f) => [f.source ?? "", f.destination ?? ""]).filter((name) => !name.includes(":")));
  return {
    whoami: reader,
    explain: explanation,
    alerts: { alerts },
    flows: { since: at(0), until: at(31), flows: flows(query), total: 0 },
    events: { events: [{ id: "1", time: at(16), kind: "apply", summary: "route web changed" }] },
    gateways: { items: [item("gateway", "edge", {}, {})] },
    services: { items: [...names].map(service) },
    "services/default/db": service("db"),
    instances: { items: [item("instance", "db", { id: "db", node: "vm-1", meta: { role: "primary" } }, { health: "passing" })] },
  }[path];
}

const node = (page: Page, name: string) => page.locator(`.map-node[data-id$="/${name}"]`);

/** The position of each node on the screen. */
async function boxes(page: Page): Promise<Record<string, DOMRect>> {
  await page.locator(".map-node").first().waitFor();
  return page
    .locator(".map-node")
    .evaluateAll((all) => Object.fromEntries(all.map((e) => [e.dataset.id, e.getBoundingClientRect().toJSON()])));
}

/** Checks that each service appears once, in view and to the right of its callers, without overlaps and with a legible name. */
async function assertReadable(page: Page, services: number, minFontSize: number) {
  const all = await boxes(page);
  if (env("MESH_UI_SHOTS")) await page.screenshot({ path: `${env("MESH_UI_SHOTS")}/map-${services}-services.png` });
  assert.equal(await page.locator(".map-node").count(), services);
  assert.equal(await page.locator(".map-edges [marker-end]").count(), edges.length);
  for (const { source = "", destination = "" } of edges)
    assert.ok(Number(all[source]?.right) < Number(all[destination]?.left), `${source} → ${destination}`);
  assert.deepEqual(await clippedNames(page), []);
  const frame = await page.locator(".map-frame").evaluate((e): DOMRect => e.getBoundingClientRect().toJSON());
  for (const [id, a] of Object.entries(all)) {
    assert.ok(a.left >= frame.left && a.right <= frame.right && a.top >= frame.top && a.bottom <= frame.bottom, `${id} is out of view`);
    assert.equal(
      Object.values(all).filter((b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom).length,
      1,
      id,
    );
  }
  const size = await page
    .locator(".map-node")
    .first()
    .evaluate((e: HTMLElement) => (Number.parseFloat(getComputedStyle(e).fontSize) * e.getBoundingClientRect().width) / e.offsetWidth);
  console.log(`${services} services and ${edges.length} dependencies fit the screen with names at ${size.toFixed(1)} px`);
  assert.ok(size >= minFontSize);
}

async function smallMap(page: Page) {
  await show(page, "edge");
  await assertReadable(page, 12, 12);
  for (const [name, kind] of Object.entries({
    edge: "Ingress gateway",
    db: "TCP service",
    bank: "External service",
    shipping: "Peer mesh",
  })) {
    await sees(page.getByRole("list", { name: "Legend" }), kind);
    assert.ok((await node(page, name).getAttribute("title"))?.startsWith(kind));
  }
  await sees(page.getByTitle("checkout → payments"), "11.1% errors");
  await sees(page.getByTitle("batch/reports → payments"), "denied");
  await sees(page.getByTitle("cart → db"), "8 open");
}

async function stableMap(page: Page) {
  const first = await boxes(page);
  edges = shop.toReversed().map((f, i) => ({ ...f, rate: i }));
  await page.reload();
  assert.deepEqual(await boxes(page), first);

  await page.mouse.move(600, 160);
  await page.mouse.down();
  await page.mouse.move(650, 160);
  await page.mouse.up();
  assert.equal(Math.round(Number((await boxes(page))["default/web"]?.x) - Number(first["default/web"]?.x)), 50);
  await page.getByRole("application").press("+");
  const zoomed = await boxes(page);
  assert.ok(Number(zoomed["default/web"]?.width) > 1.2 * Number(first["default/web"]?.width));

  edges = [...shop, call("web", "ads")];
  await page.clock.fastForward(10_000);
  await sees(page, "New services or dependencies");
  const { "default/ads": added, ...others } = await boxes(page);
  assert.ok(added);
  assert.deepEqual(others, zoomed);
  await button(page, "Rearrange").click();
  await assertReadable(page, 13, 11);
}

async function focus(page: Page) {
  await node(page, "payments").press("Enter");
  await button(panel(page, "Selection"), "Focus").click();
  await panel(page, "Focus on payments").waitFor();
  assert.deepEqual((await page.locator(".map-node strong").allInnerTexts()).sort(), [
    "bank",
    "checkout",
    "edge",
    "payments",
    "reports",
    "web",
  ]);
  await page.goBack();
  await sees(panel(page, "Selection"), "2 of 2 healthy");
  await show(page, "edge?q=reports");
  await page.getByRole("link", { name: "batch/reports" }).click();
  await panel(page, "Focus on batch/reports").waitFor();
}

async function charts(page: Page) {
  await show(page, "now");
  await sees(page, "calls 130/s");
  await page.locator(".u-over").first().hover();
  await sees(page, "calls 115/s");
  await sees(page, "p99 35 ms"); // in another chart
  const plot = await page.locator(".u-over").first().boundingBox();
  assert.ok(plot);
  await page.mouse.move(plot.x + plot.width / 2, plot.y - 4);
  await sees(page.locator(".markers").first(), "route web changed");

  await show(page, "service?name=db");
  for (const text of [/^Open sessions16/, /^Transferred3 MB/, /^p99 response time12 ms/, "to callers 296 kB/s"]) await sees(page, text);
  await sees(panel(page, "Instances"), "primary");
}

async function nestedAlerts(page: Page) {
  const symptom: Alert = { id: "errors:web", code: "errors", severity: "fail", summary: "calls to web fail", service: "default/web" };
  alerts = [symptom];
  await show(page, "alerts");
  await sees(page, symptom.summary);
  alerts = [
    { id: "down:db", code: "service_down", severity: "fail", summary: "db is down" },
    { ...symptom, caused_by: "down:db", path: "db → cart → web" },
  ];
  await sees(page.locator(".alerts > li", { hasText: "db is down" }), "db → cart → web");
  assert.equal(await page.locator(".alerts > li").count(), 1);
  await page.getByRole("link", { name: "Alerts 1" }).waitFor();
}

async function hungService(page: Page) {
  edges = [call("web", "db", 10, { ...stalled, class: 2 })];
  const pages = {
    edge: "5 waiting, 70 s",
    service: "5 waiting, 70 s",
    "service?name=db": "5 waiting, 70 s",
    "edge?src=web&dst=db": "ALLOWED, but calls have stalled",
  };

  for (const [address, text] of Object.entries(pages)) {
    await show(page, address);
    await sees(page, text);
    assert.equal(await page.locator("main .mark.ok").count(), 0, `${address} has a green mark`);
  }
}

async function mediumMap(page: Page) {
  edges = tiers([2, 6, 12, 16, 14, 10]);
  await show(page, "edge");
  await assertReadable(page, 60, 10);
}

async function longNames(page: Page) {
  const long = [
    call("checkout/inventory-reservations", "payment-authorization-api"),
    call("payment-authorization-api", "payments-platform/fraud-detection-feature-store-v2"),
    call("payment-authorization-api", "recommendationservice"),
  ];

  edges = [...shop, ...long];
  await show(page, "edge");
  await assertReadable(page, 16, 9);

  edges = [...tiers([2, 6, 8, 6]), ...long];
  await show(page, "edge");
  await assertReadable(page, 26, 10);
}

await browse(async (page) => {
  await page.clock.install();
  await serve(page, respond);
  for (const part of [smallMap, stableMap, focus, charts, nestedAlerts, hungService, mediumMap, longNames]) await part(page);
});
