// What allowing a denied call writes. A pair has one intention, which expires as a whole, and the most
// specific one decides alone. Both make it easy to take away more than one gives.
import { clock } from "./format";
import type { Access, Call, Intention, Rule } from "./model";

export interface Grant {
  /** request: one rule more. all: every call of the pair. */
  scope: "request" | "all";
  spec: Intention;
  /** What happens to the pair's intention. Only "create" is temporary: an added rule expires with its intention, and a replaced one is gone. */
  effect: "create" | "add" | "replace";
}

interface Situation {
  call: Call & { source: string; destination: string };
  access: Access;
  /** The intention of exactly this pair. */
  own?: Intention;
  now: number;
  expires: string;
}

/** Whether a grant is still in force after the time that was asked for. */
export const outlasts = ({ spec }: Grant, asked: string) => !spec.expires || Date.parse(spec.expires) > Date.parse(asked);

export const unexpired = (i: Intention | undefined, now: number) => (i?.expires && Date.parse(i.expires) <= now ? undefined : i);

export const temporaryLabel = "Allow for 2 h";

/** The text of a button that writes the grant. */
export function grantLabel({ effect, spec }: Grant): string {
  if (effect === "create") return temporaryLabel;
  if (effect === "replace") return "Replace intention";
  return spec.expires ? `Allow until ${clock(spec.expires)}` : "Allow permanently";
}

/** How long the grant lasts, as the end of a sentence. */
export function grantTerm({ effect, spec }: Grant): string {
  if (effect === "create") return "for 2 h";
  if (effect === "replace") return "by replacing the intention with one that expires in 2 h";
  return spec.expires ? `until ${clock(spec.expires)}` : "permanently";
}

/** Records cut a path at this length. */
const maxPath = 256;

function ruleFor({ method, path, upgrade }: Call): Rule | undefined {
  if (!method || !path?.startsWith("/") || path.length >= maxPath) return undefined;
  const bare = path.replace(/\?.*/, "");
  const match = bare.includes("*") ? { path_regex: bare.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&") } : { path: bare };
  return { action: "allow", methods: [method], ...match, ...(upgrade && upgrade !== "websocket" ? { upgrades: [upgrade] } : {}) };
}

/** The ways to let a denied call pass, the most careful first. */
export function grants({ call, access, own, now, expires }: Situation): Grant[] {
  if (access.allowed || access.reason.startsWith("jwt-")) return [];
  const existing = unexpired(own, now);
  const effect = existing ? "replace" : "create";
  // A new intention hides the wildcard that decides now, so it takes over what that demands and allows.
  const decider = unexpired(access.intention?.spec, now);
  const { source, destination } = own ?? call; // spelled as they are stored
  const fresh = { source, destination, jwt: decider?.jwt, observe: existing?.observe, expires };
  const all: Grant = { scope: "all", spec: { ...fresh, action: "allow" }, effect };

  const rule = ruleFor(call);
  if (!rule || access.reason === "port-not-covered" || access.reason === "not-http") return [all];
  const rules = [...(decider?.rules ?? [])];
  rules.splice(access.reason === "rule" ? access.rule : rules.length, 0, rule);
  if (existing && existing.mode !== "observe") {
    return [{ scope: "request", spec: { ...existing, action: undefined, rules }, effect: "add" }, all];
  }
  return [{ scope: "request", spec: { ...fresh, ports: decider?.ports, rules }, effect }, all];
}
