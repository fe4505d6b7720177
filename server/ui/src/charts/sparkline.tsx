import type { Parameters } from "../api";
import { isTCP, p99, transferred } from "../format";
import { useWindow } from "../parts/traffic";
import { useQuery } from "../query";
import { flows } from "../read";
import { sumFlows } from "../sums";
import { type Step, shareOf, stepsOf } from "./steps";

const metrics = {
  rate: { label: "Call rate", color: "blue", value: (s: Step) => s.flow.rate },
  bytes: { label: "Throughput", color: "teal", value: (s: Step) => transferred(s.flow) / s.seconds },
  errors: { label: "Error rate", color: "red", value: (s: Step) => shareOf(s.flow, "errors") },
  latency: { label: "p99 latency", color: "violet", value: (s: Step) => p99(s.flow) },
};

/** A small chart without axes. It loads its own data, less often than the full charts do. */
export function Sparkline({ of, metric }: { of: Parameters; metric?: keyof typeof metrics }) {
  const { since, every } = useWindow();
  const report = useQuery(4 * every, flows, { by: "time", since, ...of }).data;
  const { label, color, value } = metrics[metric ?? (isTCP(sumFlows(report?.flows ?? [])) ? "bytes" : "rate")];
  const values = report ? stepsOf(report).map((s) => value(s) ?? 0) : [];
  const top = Math.max(0, ...values) || 1;
  const line = values.map((v, i) => `${(100 * i) / (values.length - 1)} ${19 - (17 * v) / top}`).join("L");
  return (
    <svg class={`sparkline ${color}`} viewBox="0 0 100 20" preserveAspectRatio="none" role="img">
      <title>{`${label} over the last ${since}`}</title>
      {values.length > 1 && (
        <>
          <path class="area" d={`M${line}V20H0z`} />
          <path d={`M${line}`} />
        </>
      )}
    </svg>
  );
}
