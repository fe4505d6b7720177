// Unit tests of the logic behind the service map, the charts and the alert list. unit.ts imports them.
import assert from "node:assert/strict";
import { test } from "node:test";
import { stepsOf, versionSteps } from "../src/charts/steps";
import { applyScope, buildGraph, chooseScope } from "../src/map/graph";
import { Layout } from "../src/map/layout";
import type { Measure } from "../src/map/size";
import type { Alert, Flow, Instance, Rollout } from "../src/model";
import { rootCauses } from "../src/sums";
import { call, shop, tiers } from "./topologies";

const measure: Measure = (text, fontSize) => 0.6 * fontSize * text.length;

function shown(flows: Flow[], focus = "") {
  const graph = buildGraph(flows, []);
  return applyScope(graph, chooseScope(graph, focus));
}

test("a large map is bounded and counts every service once", () => {
  for (const namespaces of [1, 3, 20, 500]) {
    const graph = shown(tiers([100, 300, 500, 500, 400, 200], namespaces));
    assert.ok(graph.nodes.length > 10 && graph.nodes.length <= 80, `${namespaces} namespaces`);
    assert.equal(graph.nodes.flatMap((n) => n.members ?? n).length, 2000);
    assert.ok(new Layout(graph, measure).drawable(graph.edges).length <= 230);
  }
});

test("nodes never overlap, whatever the shape of the graph", () => {
  const names = [..."abcdefghijkl"];
  const shapes = [
    [],
    [call("a", "a")],
    [call("a", "b"), call("b", "a")],
    names.flatMap((a) => names.map((b) => call(a, b))),
    tiers([1, 19]),
    tiers([1, 70, 3]),
    shop,
  ];
  for (const flows of shapes) {
    const layout = new Layout(shown(flows), measure);
    const grown = shown([...flows, call("a", "new"), call("x", "y")]);
    layout.extend(grown);
    const centers = grown.nodes.map((n) => layout.center(n.id));
    for (const p of centers) {
      assert.equal(centers.filter((q) => Math.abs(p.x - q.x) < layout.node.width && Math.abs(p.y - q.y) < layout.node.height).length, 1);
    }
    for (const { path } of layout.routes(grown.edges)) assert.doesNotMatch(path, /NaN|Infinity/);
  }
});

test("denials count neither for nor against a service", () => {
  const tone = (...flows: Flow[]) => shown(flows).nodes.find((n) => n.label === "b")?.tone;
  const denied = call("a", "b", 1, { denied: 300 });

  assert.equal(tone(denied), "unknown");
  assert.equal(tone(denied, call("c", "b")), "ok");
  assert.equal(tone(call("a", "b", 1, { denied: 100 })), "ok");
});

test("a symptom whose cause is hidden is still listed", () => {
  const alert = (id: string, caused_by?: string): Alert => ({ id, caused_by, code: "errors", severity: "fail", summary: id });
  const nested = rootCauses([alert("a", "b"), alert("b"), alert("c", "hidden")]);
  assert.deepEqual(
    nested.map((a) => [a, ...a.symptoms].map((s) => s.id).join()),
    ["b,a", "c"],
  );
});

test("a cause is as severe as its worst symptom", () => {
  const cause: Alert = { id: "a", code: "denied", severity: "warn", summary: "a" };
  assert.equal(rootCauses([cause])[0]?.severity, "warn");
  assert.equal(rootCauses([cause, { ...cause, id: "b", caused_by: "a", severity: "fail" }])[0]?.severity, "fail");
});

test("a version has the calls of all its instances and the p99 of the slowest", () => {
  const time = "2030-01-01T00:00:00Z";
  const instances = ["v1", "v1", "v2", "v0"].map(
    (version, i) => ({ spec: { id: "api", node: `vm-${i}`, meta: { version } as Record<string, string> } }) as Instance,
  );
  const flows = instances.map(({ spec }, i) => call("web", "api", 1, { time, node: spec.node, instance: spec.id, p99_ms: 10 + i }));
  const rollout = { spec: { to: { version: "v2" } }, status: { from: [{ version: "v1" }] } } as unknown as Rollout;
  const steps = stepsOf({ since: time, until: "2030-01-01T00:00:10Z", flows: flows.slice(0, 1), total: 1 });
  const { old, new: canary } = versionSteps(steps, flows, instances, rollout);
  assert.deepEqual([old[0]?.rate, old[0]?.p99_ms, canary[0]?.rate, canary[0]?.p99_ms], [2, 11, 1, 12]);
});
