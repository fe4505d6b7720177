import type {
  Call,
  Explanation,
  Fact,
  Flow,
  Import,
  IncidentAlert,
  Instance,
  Intention,
  Rule,
  Service,
  Silence,
  TapRecord,
  Tone,
  Verdict,
  Waiting,
  Way,
} from "./model";

export const none = "–";
export const short = (name = "") => name.replace(/^([a-z0-9-]+:)?default\/(?!\*)/, "$1") || "(no identity)";
export const edgeName = (c: Call) => `${short(c.source)} → ${short(c.destination)}`;
export const callName = (c: Call) => (c.method ? `${c.method} ${c.path ?? ""}` : `TCP ${c.port ?? ""}`);
export const pairs = (o: Record<string, string> = {}) =>
  Object.entries(o)
    .map((pair) => pair.join("="))
    .join(", ");

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const whole = new Intl.NumberFormat("en");
export const number = (n: number) => (n > 0 && n < 0.01 ? "<0.01" : compact.format(Number(n.toFixed(n < 1 ? 2 : 1))));
export const count = (n: number, noun: string, plural = `${noun}s`) => `${whole.format(n)} ${n === 1 ? noun : plural}`;
export const dependencies = (n: number) => count(n, "dependency", "dependencies");
export const perSecond = (n: number) => `${number(n)}/s`;
export const percentage = (n: number) => `${number(n)}%`;
export function bytes(n: number): string {
  const power = Math.max(
    0,
    [1, 1e3, 1e6, 1e9, 1e12].findLastIndex((size) => n >= size * 0.9995),
  );
  return `${number(n / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}
export const bytesPerSecond = (n: number) => `${bytes(n)}/s`;
export const latency = (ms?: number) => (!ms ? none : ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`);

/** Only none is 0%, and only all is 100%. */
export function percent(part: number, of: number): string {
  if (!of) return none;
  return `${number(part < of ? Math.min((100 * part) / of, 99.9) : 100)}%`;
}

export function duration(ms: number): string {
  const s = Math.max(0, Math.round(ms / 1000));
  if (s < 90) return `${s} s`;
  if (s < 90 * 60) return `${Math.round(s / 60)} min`;
  return s < 48 * 3600 ? `${Math.round(s / 3600)} h` : `${Math.round(s / 86400)} days`;
}

const timeOfDay = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const day = new Intl.DateTimeFormat("en-US", { day: "numeric", month: "short" });
export function clock(at: string | number): string {
  const date = new Date(at);
  return (date.toDateString() === new Date().toDateString() ? "" : `${day.format(date)} `) + timeOfDay.format(date);
}
export const iso = (ms: number) => new Date(ms).toISOString().replace(/\.\d+/, "");

export const calls = (f: Flow) => f.requests + f.sessions;
/** The calls per second over the time that a flow has data for, so that a long time range doesn't dilute new traffic. */
export const callRate = (f: Flow) => (f.active_seconds ? calls(f) / f.active_seconds : f.rate);
/** The calls that failed, were abandoned or were rejected. The server decides which calls are which. */
export const unsuccessful = (f: Flow) => f.errors + (f.abandoned ?? 0) + f.denied + f.limited;
export const errorRate = (f: Flow) => f.errors / (calls(f) || 1);
export const transferred = (f: Flow) => (f.bytes_sent ?? 0) + (f.bytes_received ?? 0);
export const isTCP = (f?: Flow) => !!f && !f.requests && !!(f.sessions || f.tcp_open || transferred(f));
/** The p99 latency of requests, or the p99 response time of TCP sessions. */
export const p99 = (f?: Flow) => f?.p99_ms ?? f?.tcp_response_p99_ms;
/** The call rate. For a connection pool, which is busy without opening sessions, it is the number of open sessions instead. */
export const throughput = (f: Flow) => (isTCP(f) && f.tcp_open && callRate(f) < 1 ? `${number(f.tcp_open)} open` : perSecond(callRate(f)));
export const hasTraffic = (f: Flow) => calls(f) > 0 || isTCP(f) || !!f.waiting;
export const isStalled = (f?: Flow) => f?.verdict === "bad" && !!f.waiting?.stuck;
export const waitingText = (w: Waiting) => `${number(w.count)} waiting, ${duration(w.oldest_ms)}`;

/** The error rate. The mesh can't see requests inside TCP, so that has only a count of failed connections. */
export function errorText(f?: Flow): string {
  if (!f) return none;
  if (isTCP(f)) return f.errors ? `${number(f.errors)} failed` : none;

  // A hung service completes no calls, so it has no errors either.
  if (!f.errors && f.waiting?.overdue) return isStalled(f) ? "stalled" : none;
  return percent(f.errors, calls(f));
}

const severities: Tone[] = ["fail", "warn", "ok", "unknown", "idle"];
export const bySeverity = (a: Tone, b: Tone) => severities.indexOf(a) - severities.indexOf(b);
export const worstTone = (...tones: Tone[]) => severities.find((tone) => tones.includes(tone)) ?? "idle";
export const isUnhealthy = (tone: Tone) => tone === "fail" || tone === "warn";

export const verdictTone = (verdict?: Verdict): Tone => (verdict === "good" ? "ok" : verdict === "bad" ? "fail" : "unknown");

/** Only the server's verdict makes traffic green. The counts grade how bad it is. */
export function flowTone(f?: Flow): Tone {
  if (!f) return "unknown";

  if (isStalled(f) || errorRate(f) >= 0.05) return "fail";
  if (f.verdict === "bad" || errorRate(f) >= 0.001 || f.denied || f.limited) return "warn";
  return verdictTone(f.verdict);
}

/** A service that denies a call is working as intended, so denials count neither against it nor as evidence for it. */
export function withoutDenials(f: Flow): Flow {
  if (!f.denied || isStalled(f)) return f;

  const succeeded = isTCP(f) ? !!f.bytes_received : f.requests > unsuccessful(f) + (f.client_errors ?? 0);
  const good = f.verdict && succeeded && !f.waiting?.overdue;
  return { ...f, denied: 0, verdict: good ? "good" : "no-evidence", evidence: undefined };
}

/** Combines health checks with inbound calls. Passing checks alone are no evidence that calls succeed. */
export function servingTone(health: Tone, inbound?: Flow): Tone {
  const traffic = flowTone(inbound && withoutDenials(inbound));
  return isUnhealthy(health) ? worstTone(health, traffic) : traffic;
}

/** Says how many of a list without failures were observed to work. */
export function evidenceSummary(tones: Tone[]): string {
  const working = tones.filter((tone) => tone === "ok").length;
  const unknown = tones.length - working;
  return `${whole.format(working)} working${unknown ? `, ${whole.format(unknown)} with no evidence` : ""}`;
}

export const factTone = (fact: Fact): Tone => (fact.verdict ? verdictTone(fact.verdict) : fact.mark);

/** A correct configuration is green only while calls are observed to succeed. */
export const configurationTone = (tone: Tone, { now }: Explanation): Tone => (tone === "ok" && now?.verdict !== "good" ? "unknown" : tone);

/** Some stored flows have only the class of a status, such as 5xx. */
export const statusName = (f: Flow) => (f.status ? String(f.status) : f.class ? `${f.class}xx` : "No response");

const outcomeTones = { success: "ok", error: "fail", "client-error": "warn", denied: "warn", limited: "warn" } as const;

/** An established TCP connection is no evidence until it has carried data both ways. */
export function recordTone(r: TapRecord): Tone {
  const tone = r.outcome ? outcomeTones[r.outcome] : "unknown";
  return tone === "ok" && r.kind === "tcp" && !(r.bytes_sent && r.bytes_received) ? "unknown" : tone;
}

/** The result of a recorded call. A gRPC call has HTTP status 200 even if it fails, so only its gRPC status is shown. */
export function resultText(r: TapRecord): string {
  const status = r.grpc_status && r.status === 200 ? `gRPC ${r.grpc_status}` : String(r.status || "");

  if (r.verdict === "failed") return `${status} ${r.reason ?? r.verdict}`;
  if (r.verdict !== "passed") return `${status} ${r.verdict}`;
  if (r.kind === "tcp") return r.opened ? "opened" : "closed";
  return status || (r.reason ?? "no response");
}

/** Sorts the worst first, and then the busiest. */
export function worstFirst(a?: Flow, b?: Flow): number {
  const trouble = (f?: Flow) => (f && calls(f) ? unsuccessful(f) / calls(f) : 0);
  const rate = (f?: Flow) => (f ? callRate(f) : 0);
  return Number(isStalled(b)) - Number(isStalled(a)) || trouble(b) - trouble(a) || rate(b) - rate(a);
}

export const healthText = ({ status: s }: Service) => (s.egress ? "external" : s.routed ? "routed" : `${s.healthy} of ${s.instances}`);

/** What health checks say about a service. Pass it to servingTone before you show it. */
export function serviceTone({ status: s }: Service): Tone {
  if (s.routing_problem) return "warn";
  if (s.routed || !s.instances) return "idle";
  if (!s.healthy) return "fail";
  return s.healthy < s.instances || s.problems?.length ? "warn" : "ok";
}

/** The name of a route's destination, which may be in a peer mesh. */
export const wayName = (w: Way) => short(w.peer ? `${w.peer}:${w.service}` : w.service);

export function importTone(i: Import, f?: Flow): Tone {
  if (i.healthy + i.stale === 0) return "fail";

  // The peer's denials are failures for this mesh's callers.
  const healthy = i.state === "connected" && i.healthy === i.instances;
  return healthy ? flowTone(f) : worstTone("warn", flowTone(f));
}

export function instanceState({ status: s }: Instance): [Tone, string] {
  if (s.stale) return ["warn", "unreachable"];
  if (s.down) return ["fail", "down"];
  if (s.drain) return ["idle", "drained"];
  if (s.health === "passing") return s.ejected ? ["warn", "ejected"] : ["ok", "passing"];
  return [s.health === "warning" ? "warn" : "fail", s.health];
}

/** Only evidence of recovery makes an alert green. */
export function endState({ end_reason: reason }: IncidentAlert): [Tone, string] {
  if (!reason) return ["ok", "resolved"];
  return ["unknown", reason === "no_traffic" ? "ended: traffic stopped" : "ended: recovery not confirmed"];
}

/** Names what a silence covers. `summary` is the headline of its alert, if that is known. */
export function silenceSubject({ alert, service, node }: Silence, summary?: string): string {
  if (service) return `service ${short(service)}`;
  return node ? `host ${node}` : `alert ${summary ? `"${summary}"` : alert}`;
}

/** The display name of a rollout state. */
export const rolloutState = (state: string) => ({ returned: "rolled back", held: "on hold" })[state] ?? state;

/** Capitalizes a message from the server. */
export const sentence = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

/** A short summary of an intention. */
export const gist = (i?: Intention) =>
  i
    ? [
        i.action ?? count(i.rules?.length ?? 0, "rule"),
        i.ports && `port ${i.ports.join(", ")}`,
        i.jwt && "requires a JWT",
        i.mode,
        i.observe && "pending change in observe mode",
        i.expires && `until ${clock(i.expires)}`,
        i.temporary?.length && `temporary access until ${clock(i.temporary[i.temporary.length - 1]?.expires ?? "")}`,
      ]
        .filter(Boolean)
        .join(" · ")
    : "none";

export function ruleGist(r: Rule): string {
  const path = r.path ?? (r.path_regex ? `~${r.path_regex}` : `${r.path_prefix ?? ""}*`);
  return `${r.action} ${r.methods?.join() ?? "*"} ${path}${r.headers || r.jwt || r.upgrades ? " with conditions" : ""}`;
}
