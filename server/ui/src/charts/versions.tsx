// Charts that compare the old and new versions of a rollout.
import { isTCP, latency, number, percentage, perSecond } from "../format";
import type { Flow, Rollout } from "../model";
import { Gaps, Loaded, Panel } from "../parts/basics";
import { useChanges, useWindow } from "../parts/traffic";
import { useQuery } from "../query";
import { flows, instancesOf, serviceOf } from "../read";
import { link } from "../route";
import { may } from "../session";
import { sumFlows } from "../sums";
import { Chart, type Series } from "./chart";
import { endOf, shareOf, stepsOf, versionSteps } from "./steps";
import { TrafficCharts } from "./traffic";

async function load(dst: string, since: string) {
  const [total, instances] = await Promise.all([flows({ by: "time", dst, since }), may("read", "instance", dst) ? instancesOf(dst) : []]);
  return { total, instances, byInstance: await flows({ by: "instance", dst, since, step: total.step }) };
}

export function VersionCharts({ rollout }: { rollout: Rollout }) {
  const service = serviceOf(rollout);
  const { since, every, picker } = useWindow();
  const query = useQuery(every, load, service, since);
  const changes = useChanges(service);
  return (
    <Panel
      title="Traffic by version"
      tools={
        <>
          <a href={link("time", { service })}>What changed?</a>
          {picker}
        </>
      }
    >
      <div class="charts">
        <Loaded query={query}>
          {({ total, instances, byInstance }) => {
            if (!instances.length) return <TrafficCharts report={total} changes={changes} />;
            const steps = stepsOf(total).filter((s) => s.time >= Date.parse(byInstance.since));
            const versions = versionSteps(steps, byInstance.flows, instances, rollout);
            const axis = { changes, times: steps.map(endOf) };
            const both = (value: (f: Flow) => number | undefined): Series[] => [
              { name: "old", color: "gray", values: versions.old.map(value) },
              { name: "new", color: "blue", values: versions.new.map(value) },
            ];
            return (
              <>
                <Chart {...axis} title="Call rate" unit={perSecond} series={both((f) => f.rate)} />
                {isTCP(sumFlows(total.flows)) ? (
                  <Chart {...axis} key="tcp" title="Failed connections" unit={number} series={both((f) => f.errors)} />
                ) : (
                  <Chart {...axis} title="Error rate" unit={percentage} series={both((f) => shareOf(f, "errors"))} />
                )}
                <Chart {...axis} title="p99 of the slowest instance" unit={latency} series={both((f) => f.p99_ms)} />
              </>
            );
          }}
        </Loaded>
      </div>
      <Gaps of={query.data?.total} />
    </Panel>
  );
}
