// Unit tests of what may be green. unit.ts imports them.
import assert from "node:assert/strict";
import { test } from "node:test";
import { callRate, errorText, evidenceSummary, factTone, flowTone, recordTone, servingTone, throughput, worstFirst } from "../src/format";
import { gatewayCaveat, outcomeOf, sitesOf, withCaveat } from "../src/gateways";
import type { Alert, Flow, TapRecord, Tone } from "../src/model";
import { sumFlows } from "../src/sums";
import { call, stalled } from "./topologies";

const flow = (rest?: Partial<Flow>) => call("web", "api", 10, rest);
const overdue = flow({ verdict: "no-evidence", waiting: { count: 2, oldest_ms: 9000, overdue: 2 } });

test("a service with passing checks is green only if its calls succeed", () => {
  const cases: [string, Flow | undefined, Tone][] = [
    ["successful calls", flow(), "ok"],
    ["long polls", flow({ waiting: { count: 50, oldest_ms: 300_000 } }), "ok"],
    ["no data", undefined, "unknown"],
    ["no calls", sumFlows([]), "unknown"],
    ["overdue requests", overdue, "unknown"],
    ["silent connections", flow({ requests: 0, tcp_open: 4, verdict: "no-evidence" }), "unknown"],
    ["no verdict", flow({ verdict: undefined }), "unknown"],
    ["errors without a verdict", flow({ errors: 3000, verdict: undefined }), "fail"],
    ["a bad verdict without errors", flow({ verdict: "bad" }), "warn"],
    ["a stall after successful calls", flow(stalled), "fail"],
    ["a stall and denials", flow({ ...stalled, denied: 5 }), "fail"],
  ];
  for (const [name, inbound, want] of cases) assert.equal(servingTone("ok", inbound), want, name);

  assert.equal(servingTone("warn", flow()), "warn");
});

test("healthy traffic doesn't hide waiting requests", () => {
  const hung = call("cron", "api", 0, stalled);
  const sum = sumFlows([flow(), overdue, hung]);

  assert.deepEqual(sum.waiting, { count: 7, oldest_ms: 70_000, overdue: 7, stuck: 4 });
  assert.equal(flowTone(sum), "fail");
  assert.deepEqual([sum, overdue].map(errorText), ["stalled", "–"]);
  assert.equal(flowTone(sumFlows([flow(), overdue])), "unknown");
  assert.equal([flow(), hung].sort(worstFirst)[0], hung);
});

test("a gateway's rejections count only if the calls used to succeed", () => {
  const source = "default/edge";
  const accepted = flow({ source, site: { name: "shop" } });
  const scan = flow({ source, requests: 1e6, denied: 1e6, verdict: "no-evidence", site: { rejection: "no-site" } });
  const lost = flow({ source, requests: 1, denied: 1, verdict: "bad", site: { name: "shop", rejection: "address", regression: true } });
  const closed: Alert = { id: "", code: "gateway_rejecting", severity: "fail", service: source, summary: "" };

  const cases: [string, Flow[] | undefined, Alert[], Tone][] = [
    ["a scanner next to real traffic", [accepted, scan], [], "ok"],
    ["nothing but rejections", [scan], [], "unknown"],
    ["an idle proxy", [], [], "unknown"],
    ["unreadable results", undefined, [], "unknown"],
    ["one regression", [accepted, lost], [], "warn"],
    ["an overloaded gateway", [accepted, { ...lost, denied: 0, errors: 1, site: { rejection: "overload" } }], [], "warn"],
    ["a closed port", [accepted], [closed], "fail"],
  ];
  for (const [name, results, alerts, want] of cases) {
    const caveat = gatewayCaveat([source], results, alerts);
    assert.deepEqual(
      [outcomeOf(results ?? [], alerts).tone, withCaveat("ok", caveat), withCaveat("fail", caveat)],
      [want, want, "fail"],
      name,
    );
  }

  const lockedOut = { ...scan, site: { name: "admin", rejection: "token" } };
  assert.equal(gatewayCaveat([source], [accepted, lockedOut], [])?.tone, "unknown");
  assert.equal(gatewayCaveat([], undefined, []), undefined);
});

test("a site whose traffic stopped isn't green, although its earlier calls succeeded", () => {
  const source = "default/edge";
  const results = ["shop", "sale"].map((name) => flow({ source, site: { name } }));
  const warnings = [{ on: "vm-1", text: "", kind: "site-silent", subject: "sale", service: source }];

  const tones = sitesOf(null, results, [], warnings).map((site) => `${site.name} ${site.outcome.tone}`);
  assert.deepEqual(tones, ["sale warn", "shop ok"]);
  assert.equal(gatewayCaveat([source], results, [], warnings)?.tone, "unknown");
});

test("only requests have an error rate", () => {
  const tcp = { requests: 0, sessions: 10 };
  const flows = [flow(), sumFlows([]), flow(tcp), flow({ ...tcp, errors: 3 })];

  assert.deepEqual(flows.map(errorText), ["0%", "–", "–", "3 failed"]);
});

test("no evidence overrides a fact's mark, and is counted separately", () => {
  assert.equal(factTone({ mark: "ok", verdict: "no-evidence", text: "" }), "unknown");
  assert.equal(evidenceSummary(["ok", "unknown", "unknown"]), "1 working, 2 with no evidence");
});

test("a live request has the color of the server's outcome", () => {
  const tone = (record: Partial<TapRecord>) => recordTone({ kind: "http", verdict: "passed", ...record } as TapRecord);

  assert.equal(tone({ status: 200, grpc_status: "INTERNAL", outcome: "error" }), "fail");
  assert.equal(tone({ status: 400, verdict: "failed", outcome: "client-error" }), "warn");
  assert.equal(tone({ status: 200, outcome: "success" }), "ok");
  assert.equal(tone({ kind: "tcp", outcome: "success" }), "unknown");
  assert.equal(tone({ status: 200 }), "unknown");
});

test("a rate covers the time that its flow has data for", () => {
  const recent = flow({ requests: 75, rate: 75 / 3600, active_seconds: 15 });
  const older = flow({ requests: 75, rate: 75 / 3600, active_seconds: 30 });

  assert.equal(throughput(recent), "5/s");
  assert.equal(callRate(sumFlows([recent, older])), 5);
  assert.equal(callRate(sumFlows([flow(), flow()])), 20);
});
