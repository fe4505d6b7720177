// Direct calls on the map, and changing an adoption stage, with canned responses.
import assert from "node:assert/strict";
import type { Page, Route } from "playwright-core";
import type { Discovery, Stage } from "../src/adoption/discovery";
import type { Endpoint } from "../src/model";
import { browse, button, effect, env, inspect, panel, sees } from "./browser";
import { item, reader, serve, show } from "./canned";
import { call } from "./topologies";

const markup = "<img src=x>.service";
const address = "10.77.0.2:3306";

function application(accepted: boolean): Discovery {
  const end = (name: string, node: string): Endpoint => ({
    service: `default/${name}`,
    node,
    unit: `${name}.service`,
    ...(accepted ? { captured: true } : { proposed: true }),
  });
  const [wiki, backup, db] = [end("wiki", "app"), end("backup", "ops"), end("db", "db")];
  const toDatabase = { destination: db, to: address, port: "sql", connections: 12, idle: "1.5s" };
  return {
    hosts: ["app", "db", "ops"].map((node) => ({ node, observed: "10m0.2s" })),
    workloads: [wiki, backup, { ...db, adoptable: accepted, ports: [{ name: "sql", port: 3306, addresses: [address] }] }],
    calls: [
      { ...toDatabase, source: wiki, open: 2 },
      { ...toDatabase, source: backup },
      { ...toDatabase, source: { node: "ops", unit: markup } },
      { ...toDatabase, source: end("moved", "app"), routed: true },
      ...["192.0.2.1", "192.0.2.2"].map((from) => ({ source: {}, from, destination: wiki, to: "10.77.0.1:80", connections: 3 })),
    ],
    coverage: { protected: 1, direct: 2, unknown: 1 },
  };
}

const report = { since: "2030-01-01T00:00:00Z", until: "2030-01-01T00:05:00Z", flows: [], total: 0 };
const result = { position: { generation: "g", revision: 2 }, changes: [{ kind: "adoption", name: "db", change: "updated" }] };
const responses: Record<string, unknown> = {
  whoami: reader,
  alerts: { alerts: [] },
  flows: report,
  "services/default/db": item("service", "db", { ports: [{ name: "sql", protocol: "tcp" }] }, { instances: 1, healthy: 1 }),
  apply: result,
  preview: {},
  export: { hcl: "" },
};

function store(stage: Stage, addresses = [{ address, node: "db" }]) {
  const adoption = item("adoption", "db", { name: "db", stage, addresses, gateways: ["edge"] }, {});
  Object.assign(responses, { adoptions: { items: [adoption] }, "adoptions/default/db": adoption });
  return adoption.spec;
}

/** The accessibility checks are slow, so only the full run has them. */
const review = (page: Page, name: string) => (env("FULL") ? inspect(page, name) : undefined);

async function map(page: Page) {
  await show(page, "edge");
  await sees(page, "There are no services yet.");
  assert.doesNotMatch(await page.locator("main").innerText(), /protected|outside the mesh/i);

  responses.discovery = application(false);
  await show(page, "edge");
  await sees(page, "Protected dependencies: 25%");
  assert.deepEqual((await page.locator(".map-node strong").allInnerTexts()).sort(), [markup, "Other clients", "backup", "db", "wiki"]);
  assert.deepEqual(await page.locator(".map-label strong").allInnerTexts(), Array(4).fill("direct"));
  await page.locator('.map-label[title="Other clients → wiki"]').click();
  await sees(panel(page, "Selection"), "192.0.2.2");
  await review(page, "map-direct");

  responses.flows = { ...report, flows: [call("wiki", "db")], total: 1 };
  await show(page, "edge");
  await page.locator('.map-node[data-id="default/db (proposed)"]').waitFor();

  responses.discovery = { ...application(true), coverage: { protected: 0, direct: 0, unknown: 3 } };
  await show(page, "edge");
  await sees(page, "Protected dependencies: unknown");
  await sees(page.locator('.map-label[title="wiki → db"]'), "also direct");
  responses.flows = report;
}

async function choose(page: Page, stage: Stage) {
  await show(page, "service?name=db");
  await button(page, "Change stage…").click();
  await page.getByRole("dialog").getByLabel("Stage").selectOption(stage);
}

async function stageForm(page: Page) {
  const seen = store("seen", []);
  await show(page, "service?name=db");
  await sees(panel(page, "Adoption"), `${markup} on ops`);
  assert.equal(await page.locator(".adoption-stages [aria-current]").innerText(), "seen");
  assert.equal(await button(page, "Change stage…").count(), 0);
  await review(page, "service-adoption");

  const writes: unknown[] = [];
  await page.route(/adoptions\/default\/db\?revision=1$/, (route) => {
    writes.push(route.request().postDataJSON());
    return route.fulfill({ json: result });
  });
  responses.whoami = { ...reader, rules: [{ kinds: ["*"], namespace: "*", name: "*", verbs: ["write"] }] };
  await page.reload();

  await choose(page, "routed");
  await page.getByLabel("Redirect calls to").check();
  await button(page, "Review").click();
  await sees(effect(page), "No recent caller loses");
  await sees(page, "based on 10 min of observation");
  await button(page, "Set stage").click();
  await sees(page, "Updated adoption db.");
  assert.deepEqual(writes, [{ ...seen, stage: "routed", addresses: [{ address, node: "db", port: "sql" }] }]);

  // Harm and an incomplete preview each need a confirmation.
  store("enforced");
  for (const [preview, text] of [
    [{ incomplete: ["host old didn't respond"] }, "Host old didn't respond"],
    [{ findings: [{ type: "cut", text: `this change cuts ${markup} → db` }], omitted: 3 }, `This change cuts ${markup} → db`],
  ] as const) {
    responses.preview = preview;
    await choose(page, "closed");
    await button(page, "Review").click();
    await sees(effect(page), text);
    assert.doesNotMatch(await effect(page).innerText(), /No recent caller loses/);
    assert.equal(await page.locator("dialog input:invalid").count(), 1);
  }
  await sees(effect(page), "3 more callers");
  await review(page, "stage-review");

  const oldServer = (route: Route) => route.fulfill({ status: 404, json: { error: { code: "not_found", message: "no route" } } });
  for (const [respond, reason] of [
    [oldServer, /There is no preview.*0\.7\.0/],
    [(route: Route) => route.abort(), /There is no preview.*not responding/],
  ] as const) {
    await page.route(/v1\/preview/, respond);
    await choose(page, "closed");
    await button(page, "Review").click();
    await sees(effect(page), reason);
  }
}

assert.deepEqual(application(true).workloads[0], JSON.parse(env("WORKLOAD")), "the canned responses must use the API's encoding");

await browse(async (page) => {
  await serve(page, (path) => responses[path]);
  await map(page);
  await stageForm(page);
});
