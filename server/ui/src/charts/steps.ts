// Turns traffic reports into the points of a time series.
import { calls } from "../format";
import type { Flow, Instance, Report, Rollout } from "../model";
import { groupBy, sumFlows } from "../sums";

export interface Step {
  /** The start of the step, in milliseconds. */
  time: number;
  seconds: number;
  flow: Flow;
}

/** Returns the steps of a report by time. A last step that has only just started is omitted, because its rate is mostly noise. */
export function stepsOf({ flows, until }: Report): Step[] {
  const steps = flows.map((flow, i) => {
    const time = Date.parse(flow.time ?? until);
    return { time, seconds: Math.max(1, (Date.parse(flows[i + 1]?.time ?? until) - time) / 1000), flow };
  });
  return steps.filter((s, i) => i === 0 || i < steps.length - 1 || s.seconds >= 3);
}

/** Steps are plotted at their end, so that an effect never appears before the marker of its cause. */
export const endOf = (s: Step) => s.time + 1000 * s.seconds;

/** Returns a count as a percentage of a flow's calls. Without calls, the chart has a gap instead of a reassuring zero. */
export const shareOf = (f: Flow, field: "errors" | "denied" | "limited") => (calls(f) ? (100 * f[field]) / calls(f) : undefined);

/** Splits a time series by instance into a rollout's versions. A version's p99 is that of its slowest instance. */
export function versionSteps(
  steps: Step[],
  flows: Flow[],
  instances: Instance[],
  { spec, status }: Rollout,
): Record<"old" | "new", Flow[]> {
  const versionOf = ({ spec: { meta } }: Instance) => {
    const has = (version: Record<string, string>) => Object.entries(version).every(([key, value]) => (meta?.[key] ?? "") === value);
    if (has(spec.to)) return "new";
    return !status.from?.length || status.from.some(has) ? "old" : "other";
  };
  const versions = new Map(instances.map((i) => [`${i.spec.node}/${i.spec.id}`, versionOf(i)]));
  const groups = groupBy(flows, (f) => `${versions.get(`${f.node}/${f.instance}`)} ${Date.parse(f.time ?? "")}`);
  const series = (version: string) =>
    steps.map(({ time }) => {
      const own: Flow[] = groups.get(`${version} ${time}`) ?? [];
      return { ...sumFlows(own), p99_ms: Math.max(0, ...own.map((f) => f.p99_ms ?? 0)) || undefined };
    });
  return { old: series("old"), new: series("new") };
}
