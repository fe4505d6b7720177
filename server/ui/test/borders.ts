// The screens for gateways and peers. Fixed answers stand in for the server, so no mesh has to start.
import assert from "node:assert/strict";
import type { Locator, Page } from "playwright-core";
import type { Denial, Explanation, Gateway, GatewayCertificate, Instance, Service } from "../src/model";
import { browse, button, panel, sees } from "./browser";
import { item, reader, serve, show } from "./canned";

const service = (name: string, spec: Service["spec"] = {}): Service => item("service", name, spec, { instances: 1, healthy: 1 });
const instance = (name: string, meta = {}): Instance => item("instance", name, { id: name, node: "vm-1", meta }, { health: "passing" });
const gateway: Gateway = item("gateway", "edge", { listeners: [{ name: "https", port: 443, protocol: "https" }] }, {});

const certificates: GatewayCertificate[] = [
  { gateway: "edge", name: "shop", state: "valid", leaf: { not_after: "2031-05-06T07:08:09Z" } },
  { gateway: "edge", name: "blog", state: "missing", error: "<img src=x> failed" },
  { gateway: "other", name: "wiki", state: "valid" },
];

const explained = (record: Omit<Denial, "time">): Explanation => ({
  verdict: "It did not pass.",
  works: false,
  access: { allowed: false, reason: "", text: "", rule: 0 },
  facts: [],
  records: [{ time: "2030-01-01T00:00:00Z", ...record }],
});

/** By the path below /v1/. Any other path has an empty list. */
const answers: Record<string, unknown> = {
  whoami: reader,
  flows: { since: "2030-01-01T00:00:00Z", until: "2030-01-01T00:05:00Z", flows: [], total: 0 },
  "services/default/api": service("api", { ports: [{ name: "http" }] }),
  "services/default/cron": service("cron"),
  "services/default/edge": service("edge"),
  "services/default/bridge": service("bridge"),
  instances: { items: [instance("api"), instance("cron"), instance("edge"), instance("bridge", { "mesh-proxy": "1" })] },
  gateways: { items: [gateway] },
  "gateway-certificates": { certificates },
  "explain/denied": explained({ verdict: "denied", source: "edge", destination: "api" }),
  "explain/unproven": explained({ verdict: "refused", source: "edge", destination: "api" }),
  "explain/turned-away": explained({ verdict: "refused", source: "edge", destination: "edge" }),
  "explain/no-rule": explained({ verdict: "denied", source: "api" }),
};

const row = (within: Locator, name: RegExp) => within.getByRole("row", { name }).waitFor();

async function peersWithoutAnswer(page: Page) {
  const empty = { "Peer meshes": "No peer meshes.", "0 services from peer meshes": "No peer mesh exports a matching service." };
  await show(page, "service");
  for (const [title, text] of Object.entries(empty)) await sees(panel(page, title), text);

  await page.route(/\/v1\/(peers|imports)\b/, (route) => route.abort());
  await show(page, "service");
  for (const title of ["Peer meshes", "Services from peer meshes"]) {
    await sees(panel(page, title), "The server is not responding.");
    assert.doesNotMatch(await panel(page, title).innerText(), /No peer mesh/);
  }
}

async function lastCalled(page: Page) {
  await show(page, "service?name=api");
  await row(panel(page, "Instances"), /vm-1\/api.*none in 24 h$/);

  // The instances come last, because the cell is also blank until the calls of the day are known.
  const day = page.waitForResponse(/flows\?.*since=24h.*dst=[^&]*svc\/edge/).then((response) => response.finished());
  await page.route(/\/v1\/instances\?.*prefix=edge/, (route) => day.then(() => route.fallback()));
  await show(page, "service?name=edge");
  await row(panel(page, "Instances"), /vm-1\/edge/);
  assert.equal(await panel(page, "Instances").getByRole("cell").last().innerText(), "–");
}

async function meshGateway(page: Page) {
  await show(page, "service?name=cron");
  await sees(page, "This service has no ports and only makes outbound calls.");
  await show(page, "service?name=bridge");
  await sees(page, "This mesh gateway forwards calls to and from peer meshes");
  assert.equal(await page.getByText("only makes outbound calls").count(), 0);
}

/** api has moved to site-b, which also has an unrelated caller named api. */
async function servedByPeer(page: Page) {
  const moved = item("service", "api", { ports: [{ name: "http" }] }, { instances: 1, healthy: 0, routed: true, peers: ["site-b"] });
  const [local, remote] = ["mesh", "b"].map((site) => (name: string) => `spiffe://${site}.example.com/ns/default/svc/${name}`);
  const counts = { requests: 10, sessions: 0, errors: 0, denied: 0, limited: 0, rate: 1, verdict: "good" };
  const recorded = [
    { source: local?.("web"), destination: local?.("api"), ...counts },
    { source: local?.("web"), destination: remote?.("api"), ...counts },
    { source: remote?.("api"), destination: local?.("db"), ...counts },
  ];
  const route = item("route", "api", { rules: [{ to: [{ weight: 0 }, { service: "site-b:api", weight: 1 }] }] }, {});
  const imported = { peer: "site-b", state: "connected", service: { namespace: "default", name: "api" }, instances: 2, healthy: 2 };
  const ways = [{ peer: "site-b", service: "default/api", percent: 100, instances: ["site-b:vm-9/api"] }];
  const access = { allowed: true, reason: "action", text: "only peer site-b knows", rule: -1, peer: "site-b" };
  const own: Record<string, unknown> = {
    whoami: { ...reader, rules: [{ ...reader.rules[0], verbs: ["read", "write"] }] },
    "services/default/api": moved,
    routes: { items: [route] },
    "routes/default/api": route,
    "rollouts/default/api": item("rollout", "api", { to: {} }, { state: "done" }),
    imports: { items: [imported] },
    explain: { verdict: "ALLOWED, if peer site-b agrees", works: true, access, facts: [], routing: { rule: 0, ways } },
  };

  await serve(page, (path, query) => {
    // Like a proxy, this matches a plain name in every mesh.
    const selects = (side: string, id = "") => !query.has(side) || id.endsWith(query.get(side)?.replace(/^default\//, "/") ?? "");
    const flows = query.has("step") || query.get("by") === "time" ? [] : recorded;
    if (path !== "flows") return own[path] ?? answers[path];
    return { ...(answers.flows as object), flows: flows.filter((f) => selects("src", f.source) && selects("dst", f.destination)) };
  });
  await page.unroute(/\/v1\/(peers|imports)\b/);
  await page.reload();

  await show(page, "service?name=api");
  await sees(page, "20 calls in the last 5m");
  await row(panel(page, "Callers"), /web → site-b:api/);
  await sees(panel(page, "Upstreams"), "No calls in the last 5m.");

  await button(page, "Change weights… api").click();
  await sees(page, "2 healthy instances in all subsets");

  await show(page, "edge?src=web&dst=api");
  await sees(page, "100% to site-b:api");
  assert.equal(await page.locator(".stages li", { hasText: "only peer site-b knows" }).getAttribute("data-tone"), "unknown");
}

async function refusedRequests(page: Page) {
  const links = { denied: ["edge → api"], unproven: ["edge → api"], "turned-away": [], "no-rule": [] };
  for (const [id, expected] of Object.entries(links)) {
    await show(page, `request?id=${id}`);
    await sees(page, "It did not pass.");
    assert.deepEqual(await panel(page, "Outcome").getByRole("link").allInnerTexts(), expected, `the links of request ${id}`);
  }
}

async function gatewayCertificates(page: Page) {
  await show(page, "service?name=edge");
  const table = panel(page, "Certificates");
  await row(table, /^failing ?blog missing – files <img src=x> failed$/);
  await row(table, /^healthy ?shop valid 2031-05-06 files$/);
  assert.deepEqual(await table.locator("td:first-child").allInnerTexts(), ["blog", "shop"]); // its own, the faulty one first
}

await browse(async (page) => {
  await serve(page, (path) => answers[path]);
  for (const part of [peersWithoutAnswer, lastCalled, meshGateway, refusedRequests, gatewayCertificates, servedByPeer]) await part(page);
});
