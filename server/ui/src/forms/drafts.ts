// Conversions between specs and form state. A draft carries the fields that its form doesn't show, so that saving keeps them.
import { meshctl } from "../commands";
import { iso } from "../format";
import type { HeaderMatch, Intention, Rule } from "../model";

export const words = (text: string) => text.split(/[\s,]+/).filter(Boolean);
const nonEmpty = <T>(all: T[]) => (all.length ? all : undefined);
const firstSet = (fields: Record<string, string | undefined>) => Object.entries(fields).find(([, value]) => value);

export function headerDraft({ name, present: _, exact, prefix, suffix, regex, invert, ...kept }: HeaderMatch) {
  const [test, value = ""] = firstSet({ exact, prefix, suffix, regex }) ?? ["present"];
  return { key: Symbol(), name, test: invert ? `!${test}` : test, value, kept };
}
export type HeaderDraft = ReturnType<typeof headerDraft>;

function headerSpec({ name, test, value, kept }: HeaderDraft): HeaderMatch {
  const field = test.replace("!", "");
  return { name: name.trim(), [field]: field === "present" || value, invert: field !== test || undefined, ...kept };
}

export function ruleDraft({ action, methods, path, path_prefix, path_regex, headers, ...kept }: Rule) {
  const [match, value = ""] = firstSet({ path, path_prefix, path_regex }) ?? ["any"];
  return { key: Symbol(), action, methods: methods?.join(", ") ?? "", match, path: value, headers: headers?.map(headerDraft) ?? [], kept };
}
export type RuleDraft = ReturnType<typeof ruleDraft>;

const ruleSpec = (r: RuleDraft): Rule => ({
  action: r.action,
  methods: nonEmpty(words(r.methods.toUpperCase())),
  ...(r.match === "any" ? {} : { [r.match]: r.path }),
  headers: nonEmpty(r.headers.map(headerSpec)),
  ...r.kept,
});

/** A new rule requires a path, so that an unfinished one can't allow every request. */
export const newRule = (): RuleDraft => ({ ...ruleDraft({ action: "allow" }), match: "path_prefix" });

/** Drops temporary access, which would override the edit. */
export const intentionDraft = ({ source, destination, action, rules, ports, reason, expires, temporary: _, ...kept }: Intention) => ({
  source,
  destination,
  action: action || ("rules" as const),
  rules: rules?.length ? rules.map(ruleDraft) : [newRule()],
  ports: ports?.join(", ") ?? "",
  reason: reason ?? "",
  /** A timestamp, a number of hours such as "2h", or "" for never. */
  expires: expires ?? "",
  kept,
});

export function intentionSpec(d: ReturnType<typeof intentionDraft>, now: number): Intention {
  const hours = Number(/^(\d+)h$/.exec(d.expires)?.[1]);
  return {
    source: d.source.trim(),
    destination: d.destination.trim(),
    ...(d.action === "rules" ? { rules: d.rules.map(ruleSpec) } : { action: d.action }),
    ports: nonEmpty(words(d.ports)),
    reason: d.reason || undefined,
    expires: hours ? iso(now + hours * 3_600_000) : d.expires || undefined,
    ...d.kept,
  };
}

type Version = Record<string, string>;

export interface RolloutSpec {
  namespace?: string;
  name?: string;
  to: Version;
  from?: Version;
  steps?: number[];
  every?: string;
  guards?: string[];
  allow_tcp?: boolean;
  min_requests?: number;
}

/** Starts from the previous rollout's settings, except for its versions. */
export function rolloutDraft(previous: Partial<RolloutSpec> = {}) {
  const { namespace: _namespace, name: _name, to: _to, from: _from, steps, every, guards, allow_tcp, min_requests, ...kept } = previous;
  return {
    to: "",
    steps: (steps ?? [1, 5, 25, 100]).join(", "),
    every: every ?? "10m",
    guards: guards?.join(", ") ?? "",
    allowTCP: allow_tcp ?? false,
    minRequests: String(min_requests || 50),
    kept,
  };
}

const commaSeparated = (text: string) => text.split(",").flatMap((part) => part.trim() || []);

function parseVersion(text: string): Version {
  const pairs = commaSeparated(text).map((pair) => /^(?:([^=]*)=)?(.*)$/.exec(pair) ?? []);
  return Object.fromEntries(pairs.map(([, key = "version", value = ""]) => [key.trim(), value.trim()]));
}

/** Returns the spec and, if the form shows all of its fields, the short command. */
export function rolloutSpec(service: string, d: ReturnType<typeof rolloutDraft>): { spec: RolloutSpec; command?: string } {
  const [namespace, name] = service.split("/");
  const [to, steps, every] = [parseVersion(d.to), words(d.steps.replaceAll("%", " ")).map(Number), d.every.trim()];
  const [guards, min_requests] = [nonEmpty(commaSeparated(d.guards)), Number(d.minRequests)];
  const flags = { to: Object.entries(to).map((pair) => pair.join("=")), steps, every, guard: guards, "min-requests": min_requests };
  return {
    spec: { namespace, name, to, steps, every, guards, ...(d.allowTCP && { allow_tcp: true }), min_requests, ...d.kept },
    command: Object.keys(d.kept).length ? undefined : meshctl(["rollout", "start", service], { ...flags, "allow-tcp": d.allowTCP }),
  };
}
