// Canary releases: traffic weights, per-version metrics, guards and controls.
import { VersionCharts } from "../charts/versions";
import { clock, count, latency, none, number, pairs, percent, rolloutState, short, verdictTone } from "../format";
import { hasMetadata, healthyInstances } from "../forms/capacity";
import { DeleteRollout, StartRollout, Steer } from "../forms/rollout";
import type { Figures, Rollout, Tone, Verdict } from "../model";
import { Ago, Heading, Loaded, Mark, Metrics, Panel, ServiceLink, Table } from "../parts/basics";
import { Code, CopyAs } from "../parts/copy";
import { useQuery, useSteady } from "../query";
import { item, list, serviceOf } from "../read";
import { link } from "../route";
import { may } from "../session";

export const isActive = (r: Rollout) => !["done", "returned"].includes(r.status.state);

/** Takes a rollout's state or a guard's result. Neither is green without the server's verdict. */
function stateTone(state: string, verdict?: Verdict): Tone {
  if (verdict === "bad" || state === "returned" || state === "fail") return "fail";
  if (state === "held") return "warn";
  return ["waiting", "paused", "deleted"].includes(state) ? "idle" : verdictTone(verdict);
}

const State = ({ of, verdict }: { of: string; verdict?: Verdict }) => (
  <>
    <Mark tone={stateTone(of, verdict)} />
    {rolloutState(of)}
  </>
);

export function Rollouts() {
  const query = useQuery(5, list<Rollout>, "rollouts");
  const { rows } = useSteady(query.data?.toSorted((a, b) => Number(isActive(b)) - Number(isActive(a))) ?? [], (r) => r.name);
  return (
    <>
      <Heading
        title="Rollouts"
        note="A rollout is a canary release. It shifts traffic to a new version in steps and rolls back automatically if a guard fails."
      >
        <StartRollout />
      </Heading>
      <Panel title="All rollouts">
        <Loaded query={query}>
          {() => (
            <Table
              heads={["Service", "New version", "State", "#Weight", "Reason", "#Since"]}
              rows={rows}
              size={25}
              parameter="page"
              empty="There are no rollouts. To start one, run:"
            >
              {({ key, row: r, gone }) => (
                <tr key={key}>
                  <td>
                    <a href={link("rollout", { name: serviceOf(r) })}>{key}</a>
                  </td>
                  <td class="cut">{pairs(r.spec.to)}</td>
                  <td>
                    <State of={gone ? "deleted" : r.status.state} verdict={r.status.verdict} />
                  </td>
                  <td class="n">{r.status.percent ?? 0}%</td>
                  <td class="wide">{r.status.reason}</td>
                  <td class="n">
                    <Ago at={r.status.since} />
                  </td>
                </tr>
              )}
            </Table>
          )}
        </Loaded>
        {query.data && !rows.length && (
          <div class="pad">
            <Code text="meshctl rollout SERVICE --to version=v2" />
          </div>
        )}
      </Panel>
    </>
  );
}

export function OneRollout({ name }: { name: string }) {
  const query = useQuery(2, item<Rollout>, "rollouts", name);
  const r = query.data;
  return (
    <>
      <Heading
        title={`Rollout of ${short(name)}`}
        note={
          r && (
            <>
              Canary release of <ServiceLink name={name} /> to {pairs(r.spec.to)}
            </>
          )
        }
      >
        {r && <CopyAs name={`rollout ${r.name}`} resources={[r]} />}
        {r && may("write", "service", name) && <Steering rollout={r} />}
      </Heading>
      <Loaded query={query}>{(rollout) => <Progress rollout={rollout} />}</Loaded>
    </>
  );
}

function Steering({ rollout }: { rollout: Rollout }) {
  const { state, percent: at = 0 } = rollout.status;
  const to = pairs(rollout.spec.to);

  // Each button keeps its place and its meaning, whatever the rollout does meanwhile.
  return (
    <>
      <Steer
        rollout={rollout}
        action="pause"
        enabled={isActive(rollout) && state !== "paused"}
        outcome={`${to} keeps its current share of traffic until you resume the rollout.`}
      />
      <Steer
        rollout={rollout}
        action="resume"
        enabled={state === "paused" || state === "returned"}
        outcome={
          state === "returned"
            ? `This rollout was rolled back. Resuming starts the release of ${to} over.`
            : `The rollout to ${to} continues with its remaining steps.`
        }
      />
      <Steer
        rollout={rollout}
        action="promote"
        enabled={isActive(rollout)}
        outcome={
          at === 100
            ? `The rollout to ${to} finishes without waiting for the guards.`
            : `${to} advances from ${at}% to the next step without waiting for the guards.`
        }
      />
      <Steer
        rollout={rollout}
        action="undo"
        enabled={state !== "returned"}
        outcome={`All traffic immediately shifts from ${to} back to the old version.`}
      />
      <DeleteRollout rollout={rollout} deleted={() => location.assign(link("rollout"))} />
    </>
  );
}

const requestMetrics = (of: Figures) => ({
  Success: percent(of.requests - of.errors, of.requests),
  "4xx": percent(of.client_errors ?? 0, of.requests),
  p50: latency(of.p50_ms),
  p99: latency(of.p99_ms),
  Requests: number(of.requests),
});

/** An established connection isn't a successful request, so there is no success rate. */
const connectionMetrics = ({ requests, connections = 0, errors, p99_ms }: Figures) => ({
  Connections: number(connections),
  ...(requests > connections && { Requests: number(requests - connections), p99: latency(p99_ms) }),
  Failed: number(errors),
});

interface VersionProps {
  age: "Old" | "New";
  name?: string;
  weight: number;
  of: Figures;
  healthy?: number;
}

const Version = ({ age, name, weight, of, healthy }: VersionProps) => (
  <section class={`version stack ${age === "New" ? "blue" : "gray"}`} aria-label={`${age} version`}>
    <div class="spread">
      <h3>
        {age} <span class="quiet">{name || "version"}</span>
      </h3>
      <span class="badge">{number(weight)}% of traffic</span>
    </div>
    <Metrics
      of={{
        ...(of.connections ? connectionMetrics(of) : requestMetrics(of)),
        "Healthy instances": healthy ?? none,
      }}
    />
  </section>
);

/** Counts instances itself, because the rollout's own counts date from its last check, and a finished rollout has no more checks. */
function Versions({ rollout }: { rollout: Rollout }) {
  const { spec, status } = rollout;
  const { from = [], percent: share = 0 } = status;
  const instances = useQuery(5, healthyInstances, serviceOf(rollout)).data;

  if (from.length === 1 && pairs(from[0]) === pairs(spec.to)) {
    return <p class="notice">There was nothing to roll out: {pairs(spec.to)} was already receiving all traffic.</p>;
  }

  const fresh = instances?.filter((i) => hasMetadata(i, spec.to));
  const old = instances?.filter((i) => !hasMetadata(i, spec.to) && (!from.length || from.some((version) => hasMetadata(i, version))));
  return (
    <div class="halves">
      <Version age="Old" name={from.map(pairs).join("; ")} weight={100 - share} of={status.old} healthy={old?.length} />
      <Version age="New" name={pairs(spec.to)} weight={share} of={status.new} healthy={fresh?.length} />
    </div>
  );
}

function stepSummary({ spec, status: s }: Rollout): string {
  const watched = s.watched.replace(/\.\d+/, "");
  const calls = count(s.requests, "call");

  if (s.state === "done") return watched === "0s" ? "" : ` · the last step was monitored for ${watched} with ${calls}`;
  if (!s.step) return "";
  return ` · step ${s.step} of ${s.steps}, monitored for ${watched}${spec.every ? ` of ${spec.every}` : ""} with ${calls}`;
}

function Progress({ rollout }: { rollout: Rollout }) {
  const { status: s } = rollout;
  const share = s.percent ?? 0;
  return (
    <>
      <Panel title="Weights">
        <div class="pad stack">
          <p class="verdict">
            <State of={s.state} verdict={s.verdict} /> at {share}%
          </p>
          <div class="weights blue" role="img" aria-label={`${share}% of traffic goes to the new version`}>
            <div class="gray" style={{ width: `${100 - share}%` }} />
          </div>
          <p class="quiet">
            {s.reason && `${s.reason} · `}since {clock(s.since)}
            {stepSummary(rollout)}
          </p>
          {s.guard_limit && <p class="notice warn">Limited evidence: {s.guard_limit}.</p>}
          <Versions rollout={rollout} />
        </div>
      </Panel>
      <VersionCharts rollout={rollout} />
      <div class="halves">
        <Panel title="Guards">
          <Table heads={["Guard", "Result", "Details"]} rows={s.guards ?? []} empty="No guards have been evaluated yet.">
            {(g) => (
              <tr>
                <td>
                  <code>{g.guard}</code>
                </td>
                <td>
                  <State of={g.result} verdict={g.verdict} />
                </td>
                <td class="wide">{g.text}</td>
              </tr>
            )}
          </Table>
        </Panel>
        <Panel title="History">
          <Table heads={["Time", "State", "#Weight", "Reason"]} rows={s.log?.toReversed() ?? []} size={8} empty="No events yet.">
            {(t) => (
              <tr key={t.number}>
                <td>{clock(t.at)}</td>
                <td>{rolloutState(t.state)}</td>
                <td class="n">{t.percent}%</td>
                <td class="wide">
                  {t.reason} <span class="quiet">{t.by && `by ${t.by}`}</span>
                </td>
              </tr>
            )}
          </Table>
        </Panel>
      </div>
    </>
  );
}
