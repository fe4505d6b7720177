// What allowing a denied call writes: access that ends by itself, after which what applied before applies again.
import type { Access, Call, Intention, Rule, Temporary } from "./model";

export interface Grant {
  /** request: one rule more. all: every call of the pair. */
  scope: "request" | "all";
  spec: Intention;
}

interface Situation {
  call: Call & { source: string; destination: string };
  access: Access;
  /** The intention of exactly this pair. */
  own?: Intention;
  now: number;
  expires: string;
  reason?: string;
}

type Phase = Partial<Temporary>;

const endOf = ({ expires }: Phase) => (expires ? Date.parse(expires) : Number.POSITIVE_INFINITY);
const terms = ({ action, rules, ports, jwt }: Phase): Phase => ({ action, rules, ports, jwt });
const same = (a: unknown, b: unknown) => JSON.stringify(a) === JSON.stringify(b);

/** The enforced parts of an intention that are still to come, starting with the one that applies now. */
export function phases(i: Intention | undefined, now: number): Phase[] {
  if (!i || i.mode === "observe") return [];
  const temporary = (i.temporary ?? []).filter((t) => endOf(t) > now);
  return endOf(i) > (temporary.length ? endOf(temporary[temporary.length - 1] ?? i) : now) ? [...temporary, i] : temporary;
}

const allowRules = (p: Phase) => p.rules?.filter((r) => r.action === "allow") ?? [];
const deniesAll = (p: Phase) => p.action !== "allow" && !allowRules(p).length;

/** Whether next may allow a call that old denies. Rules are compared as written. */
function widens(next: Phase, old: Phase): boolean {
  if (deniesAll(next)) return false;
  if (deniesAll(old) || (old.ports && !next.ports?.every((port) => old.ports?.includes(port)))) return true;
  if (old.action === "allow") return false;
  const lacks = (p: Phase) => (rule: Rule) => !p.rules?.some((r) => same(ruleKey(r), ruleKey(rule)));
  return next.action === "allow" || allowRules(next).some(lacks(old)) || !!old.rules?.some((r) => r.action === "deny" && lacks(next)(r));
}

const ruleKey = (r: Rule) => [
  r.action,
  r.methods,
  r.path,
  r.path_prefix,
  r.path_regex,
  r.headers?.map((h) =>
    Object.entries(h)
      .filter(([, v]) => v)
      .sort(),
  ),
];

/** Turns an edit that grants access until a time into temporary access, so that the stored intention applies again afterward. */
export function keepingPrevious(edited: Intention, stored?: Intention): Intention {
  const { expires, reason } = edited;
  if (!stored || !expires || stored.mode === "observe" || endOf(stored) <= endOf(edited) || !widens(edited, stored)) return edited;
  return { ...stored, temporary: [{ ...terms(edited), reason, expires }] };
}

/** Records cut a path at this length. */
const maxPath = 256;

function ruleFor({ method, path, upgrade }: Call): Rule | undefined {
  if (!method || !path?.startsWith("/") || path.length >= maxPath) return undefined;
  const bare = path.replace(/\?.*/, "");
  const match = bare.includes("*") ? { path_regex: bare.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&") } : { path: bare };
  return { action: "allow", methods: [method], ...match, ...(upgrade && upgrade !== "websocket" ? { upgrades: [upgrade] } : {}) };
}

/** Stores access that lasts until expires. change returns what to allow instead of a phase, or once all phases have expired. */
function temporarily({ call, own, now, expires, reason }: Situation, change: (phase?: Phase) => Phase): Intention {
  const ahead = phases(own, now);
  if (!own || !ahead.length) {
    const { source, destination } = own ?? call; // spelled as they are stored
    const observe = own?.mode === "observe" ? terms(own) : undefined;
    return { source, destination, ...change(), observe, reason, expires };
  }

  const end = Date.parse(expires);
  const temporary: Temporary[] = [];
  for (const phase of [...ahead.filter((p) => endOf(p) < end), ahead.find((p) => endOf(p) >= end)]) {
    const access = change(phase);
    if (temporary.length && same(terms(temporary[temporary.length - 1] ?? {}), terms(access))) temporary.pop();
    temporary.push({ ...access, reason, expires: phase?.expires && endOf(phase) < end ? phase.expires : expires });
  }
  return { ...own, temporary: [...temporary, ...(own.temporary ?? []).filter((t) => endOf(t) > end)] };
}

/** The ways to let a denied call pass, the most careful first. */
export function grants(situation: Situation): Grant[] {
  const { call, access, own, now } = situation;
  if (access.allowed || access.reason.startsWith("jwt-")) return [];
  // A new intention hides the wildcard that decides now, so it takes over what that demands and allows.
  const decider = access.reason === "action" ? undefined : phases(access.intention?.spec, now)[0];
  const all: Grant = { scope: "all", spec: temporarily(situation, (phase) => ({ action: "allow", jwt: phase?.jwt ?? decider?.jwt })) };

  const rule = ruleFor(call);
  if (!rule || access.reason === "port-not-covered" || access.reason === "not-http") return [all];
  const denying = access.reason === "rule" ? decider?.rules?.[access.rule] : undefined;
  const inherited = phases(own, now).length ? undefined : decider?.rules;

  const withRule = (phase?: Phase): Phase => {
    if (phase?.action === "allow") return terms(phase);
    const { ports, jwt } = (phase?.rules ? phase : decider) ?? {};
    const rules = [...(phase?.rules ?? inherited ?? [])];
    const before = rules.findIndex((r) => same(r, denying));
    rules.splice(before < 0 ? rules.length : before, 0, rule);
    return { rules, ports, jwt };
  };
  return [{ scope: "request", spec: temporarily(situation, withRule) }, all];
}
