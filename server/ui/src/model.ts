// The bodies of the HTTP API, as far as the page reads them. server/client has the originals.
import type { Token } from "./users";

export interface Whoami {
  subject: string;
  server: string;
  trust_domain: string;
  peers?: Record<string, string>;
  token?: Token;
  rules: { kinds: string[]; namespace?: string; name?: string; verbs: string[] }[];
}

/** "unknown" means that there is no evidence either way, and "idle" that nothing is expected, as of a drained instance. */
export type Tone = "ok" | "warn" | "fail" | "unknown" | "idle";

/** A missing verdict counts as no evidence. */
export type Verdict = "good" | "bad" | "no-evidence";

export interface Alert {
  id: string;
  code: string;
  severity: Tone;
  summary: string;
  cause?: string;
  remedy?: string;
  command?: string;
  service?: string;
  source?: string;
  since?: string;
  node?: string;
  /** For a symptom, the ID of the root cause's alert, and the call chain between the two. */
  caused_by?: string;
  path?: string;
  /** Identifies this occurrence of the alert. It is missing if the alert isn't on record. */
  incident?: string;
  acknowledged?: Acknowledgment;
  silenced?: Silence;
}

/** What an acknowledgment and a silence have in common. */
export interface AlertMark {
  by: string;
  at: string;
  until: string;
  comment?: string;
}

export interface Acknowledgment extends AlertMark {
  /** The acknowledged alert, which may be a symptom's cause. It is missing if the user can't see that cause. */
  incident?: string;
}

/** One of alert, service and node is set. They and the ID are missing if a symptom is silenced through a cause that the user can't see. */
export interface Silence extends AlertMark {
  id?: string;
  writable?: boolean;
  alert?: string;
  service?: string;
  node?: string;
}

export interface IncidentAlert extends Alert {
  end?: string;
  /** Why it ended, unless it recovered. */
  end_reason?: string;
  writable?: boolean;
}

export interface Incident {
  id: string;
  severity: Tone;
  start: string;
  end?: string;
  cause: IncidentAlert;
  symptoms?: IncidentAlert[];
  more_symptoms?: number;
  writable?: boolean;
}

export interface Resource<Spec = unknown> {
  kind: string;
  spec: Spec;
}

export interface Item<Spec = unknown, Status = unknown> extends Resource<Spec> {
  name: string;
  ref: { parts: string[] };
  revision: number;
  status: Status;
}

export type Service = Item<
  { ports?: { name: string; protocol?: string }[] },
  {
    instances: number;
    healthy: number;
    egress?: boolean;
    /** Set if the service needs no instances of its own, because its calls go elsewhere. */
    routed?: boolean;
    routing_problem?: string;
    /** The peer meshes that its route, failover or roles name. */
    peers?: string[];
    failed_over?: boolean;
    problems?: HostProblem[];
  }
>;

export interface HostProblem {
  on: string;
  text: string;
  code?: string;
  kind?: string;
  subject?: string;
  service?: string;
}

export type Instance = Item<
  { id: string; node: string; zone?: string; mesh_address?: string; external?: string; tags?: string[]; meta?: Record<string, string> },
  {
    health: string;
    checks?: { name: string; health: string; output?: string }[];
    drain?: boolean;
    stale?: boolean;
    down?: string;
    ejected?: { by: Record<string, string>; callers: number };
  }
>;

export interface Site {
  name: string;
  hosts?: string[];
  listeners?: string[];
  service?: string;
  rules?: { to?: { service?: string }[] }[];
  access?: {
    paths?: string[];
    except?: string[];
    allow?: string[];
    deny?: string[];
    rate?: string;
    basic_auth?: { users: object };
    jwt?: unknown;
  }[];
}

export type Gateway = Item<{ listeners?: { name: string; port: number; protocol: string }[]; sites?: Site[] }, { nodes?: string[] }>;

export interface GatewayCertificate {
  gateway: string;
  name: string;
  state: string;
  error?: string;
  warning?: string;
  issuer?: string;
  hosts?: string[];
  leaf?: { not_after?: string };
}

export type Egress = Item<{ service: string }>;

export type Peer = Item<
  { datacenter?: boolean },
  { state: string; error?: string; no_way?: string; round_trip_ms?: number; exported: number; gateways: number; peer_gateways: number }
>;

export interface Import {
  peer: string;
  trust_domain: string;
  state: string;
  service: { namespace: string; name: string };
  instances: number;
  healthy: number;
  stale: number;
}

export interface HeaderMatch extends Partial<Record<"exact" | "prefix" | "suffix" | "regex", string>> {
  name: string;
  present?: boolean;
  invert?: boolean;
}

export interface Rule {
  action: "allow" | "deny";
  methods?: string[];
  path?: string;
  path_prefix?: string;
  path_regex?: string;
  upgrades?: string[];
  headers?: HeaderMatch[];
  jwt?: unknown;
}

export interface Intention {
  source: string;
  destination: string;
  action?: "allow" | "deny";
  rules?: Rule[];
  ports?: string[];
  reason?: string;
  expires?: string;
  mode?: string;
  jwt?: unknown;
  observe?: unknown;
  temporary?: Temporary[];
}

/** Access that overrides an intention until it expires. */
export interface Temporary extends Pick<Intention, "action" | "rules" | "ports" | "jwt" | "reason"> {
  expires: string;
}

export interface Call {
  source?: string;
  destination?: string;
  port?: string;
  method?: string;
  path?: string;
  upgrade?: string;
}

export interface Access {
  allowed: boolean;
  reason: string;
  text: string;
  intention?: Item<Intention>;
  rule: number;
  /** The peer mesh that has the last word. This mesh can't see its rules. */
  peer?: string;
}

export interface Way {
  peer?: string;
  service: string;
  subset?: string;
  percent: number;
  why?: string;
  instances: string[] | null;
}

export interface Fact {
  mark: Tone;
  text: string;
  verdict?: Verdict;
}

export interface Explanation {
  /** What recent calls show. The other fields describe only the configuration. */
  now?: { verdict: Verdict; summary: string; facts: Fact[] | null; alerts?: Alert[] };
  verdict: string;
  works: boolean;
  access: Access;
  facts: Fact[];
  next?: string[];
  routing?: { rule: number; redirect?: string; ways?: Way[] };
  records?: Denial[];
}

export interface Denial extends Call {
  time: string;
  verdict: string;
  reason?: string;
  decision?: string;
  error_id?: string;
}

export interface TapRecord extends Denial {
  kind: "http" | "tcp";
  direction: "inbound" | "outbound";
  /** What the call counts as in the traffic history. */
  outcome?: "success" | "client-error" | "error" | "denied" | "limited";
  opened?: boolean;
  node?: string;
  endpoint?: string;
  authority?: string;
  status?: number;
  grpc_status?: string;
  bytes_sent: number;
  bytes_received: number;
  duration_ms: number;
  cause?: string;
  intention?: string;
  trace_id?: string;
}

export interface TapAnswer {
  records?: TapRecord[];
  dropped?: number;
  /** Set when the hosts have started reporting, and again whenever `silent` changes. */
  caught?: boolean;
  silent?: string[];
}

export interface Change {
  kind: string;
  managed_by?: string;
  name: string;
  change: string;
  revision?: number;
  before?: Intention;
  after?: Intention;
}

export interface Result {
  position: { generation: string; revision: number };
  changes: Change[];
  warnings?: string[];
  /** Set for a dry run, and for a write that asks for it with the Mesh-Effect header. */
  effect?: Effect;
  /** Sending a dry run's digest with the write makes it fail unless it changes the same resources from the same values. */
  digest?: string;
}

export interface Finding {
  type: "cut" | "may_cut" | "unprotected" | "gain";
  text: string;
}

/** What a change would do to live calls. */
export interface Effect {
  findings?: Finding[];
  omitted?: number;
  /** The reasons why findings may be missing. */
  incomplete?: string[];
}

export interface Transaction {
  revision: number;
  at: string;
  by: string;
  by_name?: string;
  changes: Change[];
}

/** Requests that have no response headers yet. The count includes long polls, so only overdue and stuck ones suggest a problem. */
export interface Waiting {
  count: number;
  oldest_ms: number;
  overdue?: number;
  stuck?: number;
}

export interface Flow extends Call {
  verdict?: Verdict;
  /** What the verdict is based on. */
  evidence?: string;
  waiting?: Waiting;
  time?: string;
  node?: string;
  instance?: string;
  decision?: string;
  class?: number;
  status?: number;
  requests: number;
  sessions: number;
  errors: number;
  client_errors?: number;
  denied: number;
  limited: number;
  abandoned?: number;
  /** Covers the whole time range. Tables use callRate instead. */
  rate: number;
  /** The time from the first call to the end of the time range. The steps of a time series don't have it. */
  active_seconds?: number;
  p50_ms?: number;
  p95_ms?: number;
  p99_ms?: number;
  tcp_open?: number;
  bytes_sent?: number;
  bytes_received?: number;
  tcp_response_p50_ms?: number;
  tcp_response_p99_ms?: number;
  last?: string;
  /** Set in results by site. Without a name, no site matched. A regression is a rejection of calls that used to succeed. */
  site?: { name?: string; rejection?: string; regression?: boolean };
  /** Added by the service map: the calls between the same two ends that bypass the mesh. */
  direct?: DirectCall[];
}

export interface Endpoint {
  /** The defined or proposed service, as "namespace/name". */
  service?: string;
  proposed?: boolean;
  node?: string;
  unit?: string;
  user?: string;
  container?: string;
  captured?: boolean;
}

export interface DirectCall {
  source: Endpoint;
  destination: Endpoint;
  from?: string;
  to: string;
  port?: string;
  connections: number;
  refused?: number;
  open?: number;
  idle?: string;
  routed?: boolean;
}

export interface Coverage {
  silent?: string[];
  inexact?: string[];
  notes?: string[];
}

export interface Report extends Coverage {
  since: string;
  until: string;
  step?: string;
  flows: Flow[];
  total: number;
}

export interface Timeline {
  events: { id: string; time: string; kind: string; summary: string; service?: string; by?: string }[];
  total: number;
}

export interface Figures {
  instances?: number;
  /** How many of the requests were TCP connections. */
  connections?: number;
  client_errors?: number;
  requests: number;
  errors: number;
  p50_ms: number;
  p99_ms: number;
}

export type Rollout = Item<
  { to: Record<string, string>; steps?: number[]; every?: string; except?: string[] },
  {
    state: string;
    reason?: string;
    since: string;
    from?: Record<string, string>[];
    percent?: number;
    step: number;
    steps: number;
    watched: string;
    requests: number;
    old: Figures;
    new: Figures;
    guards?: { guard: string; result: "pass" | "unclear" | "fail"; verdict?: Verdict; text: string }[];
    verdict?: Verdict;
    guard_limit?: string;
    log?: { number: number; at: string; state: string; percent: number; reason: string; by?: string }[];
  }
>;
