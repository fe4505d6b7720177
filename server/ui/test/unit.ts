import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { test } from "node:test";
import "./graph";
import "./verdicts";
import { meshctl } from "../src/commands";
import { callChain, diff, gapsOf, shifts } from "../src/compare";
import { eventParser } from "../src/events";
import { failureTolerance, type Server } from "../src/fleet";
import { dependencies, importTone, percent, resultText, rolloutState, serviceTone, short } from "../src/format";
import { intentionDraft, intentionSpec, rolloutDraft, rolloutSpec } from "../src/forms/drafts";
import { type Grant, grants, keepingPrevious } from "../src/grant";
import type { Flow, Import, Intention, Rule, Service, TapRecord } from "../src/model";
import { exactly, identity, intentionSide, spell } from "../src/names";
import { append, emptyLog, maxRecords } from "../src/tap/log";
import { call, pool } from "./topologies";

const pair = { source: "default/web", destination: "default/api" };
const expires = "2030-01-01T02:00:00Z";
const get: Rule = { action: "allow", methods: ["GET"] };
const added: Rule = { action: "allow", methods: ["POST"], path: "/jobs" };

/** The grants as the server would get them. */
function offered(reason: string, decider?: Intention, own?: Intention, path = "/jobs"): Grant[] {
  const intention = decider && { kind: "intention", name: "", ref: { parts: [] }, revision: 1, status: null, spec: decider };
  const access = { allowed: false, reason, text: "", rule: 1, intention };
  return JSON.parse(
    JSON.stringify(grants({ call: { ...pair, method: "POST", path }, access, own, now: Date.parse("2030-01-01"), expires })),
  );
}

test("without an intention, or with an expired one, both ways are temporary", () => {
  for (const old of [undefined, { ...pair, rules: [get], expires: "2029-01-01T00:00:00Z" }]) {
    assert.deepEqual(offered("expired", old, old), [
      { scope: "request", spec: { ...pair, rules: [added], expires } },
      { scope: "all", spec: { ...pair, action: "allow", expires } },
    ]);
  }
});

test("an intention stays as it is, and gets temporary access", () => {
  const kept = { ports: ["http"], jwt: { a: 1 } };
  const own: Intention = { ...pair, ...kept, rules: [get, { action: "deny" }], reason: "OPS-1", observe: { b: 2 } };
  const [request, all] = offered("rule", own, own);
  assert.deepEqual(request?.spec, { ...own, temporary: [{ ...kept, rules: [get, added, { action: "deny" }], expires }] });
  assert.deepEqual(all?.spec, { ...own, temporary: [{ action: "allow", jwt: own.jwt, expires }] });
});

test("earlier temporary access is neither extended nor cut short", () => {
  const put: Rule = { action: "allow", methods: ["PUT"] };
  const [soon, late] = ["2030-01-01T01:00:00Z", "2030-01-01T09:00:00Z"];
  const until = (end: string) => {
    const own: Intention = { ...pair, action: "deny", temporary: [{ rules: [put], expires: end }] };
    return offered("no-rule-matched", own, own)[0]?.spec.temporary;
  };
  assert.deepEqual(until(soon), [
    { rules: [put, added], expires: soon },
    { rules: [added], expires },
  ]);
  assert.deepEqual(until(late), [
    { rules: [put, added], expires },
    { rules: [put], expires: late },
  ]);
});

test("an edit with an expiry is temporary only if it adds access", () => {
  const stored: Intention = { ...pair, rules: [get] };
  assert.equal(keepingPrevious({ ...pair, action: "allow", expires }, stored).temporary?.[0]?.action, "allow");
  for (const edited of [{ ...stored, expires }, { ...pair, action: "deny", expires } as const, { ...pair, action: "allow" } as const]) {
    assert.equal(keepingPrevious(edited, stored), edited);
  }
});

test("what a wildcard allows and demands goes on", () => {
  const kept = { ports: ["http"], jwt: { a: 1 } };
  assert.deepEqual(offered("no-rule-matched", { ...pair, ...kept, source: "*", rules: [get] })[0]?.spec, {
    ...pair,
    ...kept,
    rules: [get, added],
    expires,
  });
});

test("an observed intention is still only observed", () => {
  const [request] = offered("no-intention", undefined, { ...pair, mode: "observe", rules: [get] });
  assert.deepEqual(request?.spec, { ...pair, rules: [added], observe: { rules: [get] }, expires });
});

test("odd requests", () => {
  assert.deepEqual(offered("jwt-invalid"), []);
  assert.equal(offered("no-intention", undefined, undefined, "/a.*?q")[0]?.spec.rules?.[0]?.path_regex, "/a\\.\\*");
  assert.equal(offered("no-intention", undefined, undefined, "/".repeat(256))[0]?.scope, "all");
});

test("edges that differ, and noise", () => {
  const edge = (source: string, more: Partial<Flow> = {}): Flow => ({
    source,
    requests: 100,
    sessions: 0,
    errors: 0,
    denied: 0,
    limited: 0,
    rate: 1,
    p99_ms: 2,
    ...more,
  });
  const before = ["lost", "slower", "failing", "jitter", "rare"].map((name) => edge(name));
  const after = [
    edge("new"),
    edge("slower", { p99_ms: 40 }),
    edge("failing", { errors: 9 }),
    edge("jitter", { p99_ms: 6 }),
    edge("rare", { requests: 2, p99_ms: 90 }),
  ];
  assert.deepEqual(
    shifts(before, after, 1).map((s) => `${s.edge.source} ${s.what}`),
    ["failing failing", "slower slower", "lost lost", "new new"],
  );
});

test("a short window shows the dependencies that failed, and loses none by chance", () => {
  const before = [call("web", "rare", 0.2), call("web", "busy", 50), call("web", "api"), call("api", "db", 0, pool)];
  const after = [call("web", "api", 0, { requests: 4, denied: 4 }), call("api", "db", 0, pool)];
  assert.deepEqual(
    shifts(before, after, 0.01).map((s) => `${short(s.edge.destination)} ${s.what}`),
    ["api failing", "busy lost"],
  );
});

test("a connection pool that opens no sessions is lost only when it closes", () => {
  const opening = call("api", "db", 0, { ...pool, sessions: 80 });
  const idle = call("api", "db", 0, { tcp_open: 8 });
  assert.deepEqual(shifts([opening], [idle], 1), []);
  assert.equal(shifts([idle], [], 1)[0]?.what, "lost");
});

test("a call chain leads down through cycles, but not up to other callers", () => {
  const edges = [call("edge", "web"), call("web", "api"), call("api", "web"), call("api", "db"), call("cron", "db")];
  assert.deepEqual([...callChain(["default/web"], edges)].map(short), ["web", "api", "db"]);
});

test("a gRPC call shows its gRPC status instead of 200", () => {
  const records = [
    { verdict: "denied", status: 200, grpc_status: "PERMISSION_DENIED" },
    { verdict: "passed", status: 200, grpc_status: "INTERNAL" },
    { verdict: "passed", status: 502, grpc_status: "none" },
  ] as TapRecord[];
  assert.deepEqual(records.map(resultText), ["gRPC PERMISSION_DENIED denied", "gRPC INTERNAL", "502"]);
});

test("plurals and rollout states are displayed in plain English", () => {
  assert.deepEqual([1, 2000].map(dependencies), ["1 dependency", "2,000 dependencies"]);
  assert.deepEqual(["returned", "held", "paused"].map(rolloutState), ["rolled back", "on hold", "paused"]);
});

test("a difference ignores alignment", () => {
  assert.deepEqual(diff("a = 1\nb = 2\n", "a   = 1\nccc = 3\n"), [
    [" ", "a   = 1"],
    ["-", "b = 2"],
    ["+", "ccc = 3"],
  ]);
});

test("one failure in a million is neither none nor all", () => {
  assert.deepEqual(
    [0, 1, 999_999, 1e6].map((n) => percent(n, 1e6)),
    ["0%", "<0.01%", "99.9%", "100%"],
  );
});

test("no report loses its gaps beside another", () => {
  assert.deepEqual(gapsOf({ silent: ["a"] }, { silent: ["a"], inexact: ["b"] }), { silent: ["a"], inexact: ["b"] });
});

test("a peer's service has one spelling, and proxies are asked for its SPIFFE ID", () => {
  const mesh = { trust_domain: "a.test", peers: { b: "b.test" } };
  const id = "spiffe://b.test/ns/default/svc/pay";
  for (const name of [id, "b:pay", "b:default/pay"]) {
    assert.deepEqual([spell(name, mesh), short(spell(name, mesh)), identity(name, mesh)], ["b:default/pay", "b:pay", id]);
  }
  assert.equal(spell("spiffe://a.test/ns/shop/svc/cart", mesh), "shop/cart");
  assert.equal(spell("web", mesh), "default/web");
  for (const name of ["*", "shop/*", "b:*", "b:default/*", "label:pci", "c:pay", "spiffe://c.test/ns/default/svc/pay"]) {
    assert.deepEqual([spell(name, mesh), short(name), identity(name, mesh)], [name, name, name]);
  }
});

test("a local service's traffic excludes a peer's service of the same name", () => {
  const mesh = { trust_domain: "a.test", peers: { b: "b.test" } };
  const filters = ["web", "shop/cart", "b:web", "shop/*"].map((name) => exactly(name, mesh));
  assert.deepEqual(filters, [
    "spiffe://a.test/ns/default/svc/web",
    "spiffe://a.test/ns/shop/svc/cart",
    "spiffe://b.test/ns/default/svc/web",
    "shop/*",
  ]);
  assert.equal(exactly("web", { trust_domain: "a.test" }), "web");
});

test("a service that has moved to a peer mesh isn't failing, unless its calls have no target", () => {
  const tone = (status: Service["status"]) => serviceTone({ status } as Service);
  assert.equal(tone({ instances: 2, healthy: 0, routed: true }), "idle");
  assert.equal(tone({ instances: 0, healthy: 0, routed: true, routing_problem: "no target" }), "warn");
  assert.equal(tone({ instances: 2, healthy: 0, failed_over: true }), "fail");
});

test("passing checks don't make a service healthy whose calls fail, or whose host has a problem with it", () => {
  const imported = { state: "connected", instances: 1, healthy: 1, stale: 0 } as Import;
  const tones = [0, 1, 50].map((errors) =>
    importTone(imported, { requests: 100, sessions: 0, errors, verdict: errors ? "bad" : "good" } as Flow),
  );
  assert.deepEqual([importTone(imported), ...tones], ["unknown", "ok", "warn", "fail"]);
  assert.equal(serviceTone({ status: { instances: 1, healthy: 1, problems: [{ on: "gw", text: "no link" }] } } as Service), "warn");
});

test("an intention survives the form, including fields from a newer version", () => {
  const headers = [
    { name: "a", present: true, invert: true },
    { name: "b", regex: " x ", future: 1 },
  ];
  const rules = [
    { action: "deny" as const, methods: ["GET", "PUT"], path_regex: "/a b", headers, jwt: { provider: "p" } },
    { action: "allow" as const },
  ];
  const spec = { source: "label:pci", destination: "*", rules, ports: ["a", "b"], expires: "2001-02-03T04:05:06.7+01:00", future: [1] };
  assert.deepEqual(JSON.parse(JSON.stringify(intentionSpec(intentionDraft(spec), 0))), spec);
  assert.equal(intentionSpec({ ...intentionDraft(spec), expires: "8h" }, 0).expires, "1970-01-01T08:00:00Z");
});

test("a new rollout keeps the previous settings, but not the previous versions", () => {
  const kept = { steps: [0.5, 100], every: "1m", guards: ["p99<1s"], min_requests: 7, sticky: { source: true } };
  const draft = rolloutDraft({ to: { version: "v2" }, from: { version: "v1" }, ...kept });
  assert.deepEqual(rolloutSpec("shop/api", { ...draft, to: "v3, build = a=b" }), {
    spec: { namespace: "shop", name: "api", to: { version: "v3", build: "a=b" }, ...kept },
    command: undefined,
  });
});

test("a rollout of TCP traffic shows the flag that allows it", () => {
  const { spec, command } = rolloutSpec("shop/db", { ...rolloutDraft({ allow_tcp: true }), to: "v2" });
  assert.equal(spec.allow_tcp, true);
  assert.match(command ?? "", / --allow-tcp$/);
});

test("every form of an intention's source has a URL", () => {
  const sources = {
    web: "default web",
    "*": "* *",
    "shop/*": "shop *",
    "label:pci": "label: pci",
    "site-b:web": "default web site-b:",
    "site-b:*": "* * site-b:",
    "spiffe://b.example/*": "* * b.example",
    "spiffe://b.example/ns/shop/svc/web": "shop web b.example",
  };
  for (const [source, want] of Object.entries(sources)) assert.equal(intentionSide(source).join(" ").trim(), want);
});

test("a shell passes each value of a command as one argument", () => {
  for (const reason of ["*", "it's", "$HOME `date`", "a;b", "~", "a\\b"]) {
    const command = meshctl(["drain"], { reason, wait: false, services: [] });
    assert.equal(String(execSync(`meshctl() { printf '%s|' "$@"; }; ${command}`)), `drain|--reason|${reason}|`);
  }
});

test("failure tolerance counts the reachable voters", () => {
  const up: Server = { name: "s", voter: true, leader: false, version: "", started: "", agents: 0, position: { revision: 1 } };
  const [down, learner, external] = [
    { ...up, problem: "timeout" },
    { ...up, voter: false },
    { ...up, voter: false, store: "etcd" },
  ];
  const clusters = [[up], [up, up, up], [up, up, down, learner], [up, down, down], [external, external, external]];
  assert.deepEqual(clusters.map(failureTolerance), [0, 1, 0, -1, 2]);
});

test("events are parsed wherever the stream is split, and heartbeats are skipped", () => {
  const text = ': welcome\n\nevent: answer\ndata: {"path":"/event: x"}\n\n: alive\n\nevent: error\ndata: {}\n\nevent: unfinished\n';
  for (let at = 0; at <= text.length; at++) {
    const parse = eventParser();
    assert.deepEqual(
      [...parse(text.slice(0, at)), ...parse(text.slice(at))],
      [
        { name: "answer", data: '{"path":"/event: x"}' },
        { name: "error", data: "{}" },
      ],
    );
  }
});

test("the live log keeps the newest records, and counts all of them", () => {
  const batch = (name: string) => Array.from({ length: 400 }, (_, i) => ({ path: `/${name}/${i}` }) as TapRecord);
  const answers = [
    { caught: true, silent: ["vm-1: timed out"] },
    { records: batch("a"), dropped: 3 },
    { records: batch("b"), dropped: 4 },
  ];
  const log = answers.reduce(append, emptyLog);

  assert.deepEqual([log.received, log.dropped, log.silent], [800, 7, ["vm-1: timed out"]]);
  assert.deepEqual([log.records[0]?.path, log.records.at(-1)?.path], ["/b/399", "/a/300"]);
  assert.equal(new Set(log.records.map((r) => r.key)).size, maxRecords);
  assert.deepEqual(append(log, { caught: true }).silent, []);
});
