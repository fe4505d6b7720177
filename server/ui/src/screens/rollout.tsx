// Canary releases: traffic weights, per-version metrics, guards and controls.
import { useState } from "preact/hooks";
import { request } from "../api";
import { VersionCharts } from "../charts/versions";
import { clock, count, latency, number, pairs, percent, rolloutState, short, verdictTone } from "../format";
import { StartRollout } from "../forms/rollout";
import type { Figures, Rollout, Tone, Verdict } from "../model";
import { Ago, Button, Form, Heading, Loaded, Mark, Metrics, Opener, Panel, Problem, ServiceLink, Table } from "../parts/basics";
import { Code, CopyAs } from "../parts/copy";
import { useAction, useQuery, useSteady } from "../query";
import { item, list, path, serviceOf } from "../read";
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
  const button = (text: string, verb: string, enabled: boolean, effect: string) => (
    <Opener
      text={`${text}…`}
      title={`${text} the rollout of ${rollout.name}`}
      look={verb === "undo" ? "danger" : undefined}
      disabled={!enabled}
    >
      {(close) => (
        <Confirm
          route={path("rollouts", serviceOf(rollout), verb)}
          at={verb === "promote" ? at : undefined}
          text={text}
          effect={effect}
          close={close}
        />
      )}
    </Opener>
  );
  // Each button keeps its place and its meaning, whatever the rollout does meanwhile.
  return (
    <>
      {button(
        "Pause",
        "pause",
        isActive(rollout) && state !== "paused",
        `${to} keeps its current share of traffic until you resume the rollout.`,
      )}
      {button(
        "Resume",
        "resume",
        state === "paused" || state === "returned",
        state === "returned"
          ? `This rollout was rolled back. Resuming starts the release of ${to} over.`
          : "The rollout continues with its remaining steps.",
      )}
      {button("Promote", "promote", isActive(rollout), `${to} advances from ${at}% to the next step without waiting for the guards.`)}
      {button("Roll back", "undo", state !== "returned", `All traffic immediately shifts from ${to} back to the old version.`)}
    </>
  );
}

function Confirm(props: { route: string; at?: number; text: string; effect: string; close: () => void }) {
  const [{ route, at, text, effect, close }] = useState(props); // what people confirm stays as they read it
  const { run, busy, error } = useAction();
  return (
    <Form look="stack" submit={({ reason }) => run(() => request(route, { body: { reason, at }, writes: true }).then(close))}>
      <p>{effect}</p>
      <Problem error={error} />
      <div class="tools end">
        <input
          class="grow"
          name="reason"
          aria-label="Reason"
          placeholder="Reason, such as a ticket number"
          maxLength={200}
          autocomplete="off"
          autofocus
        />
        <Button look="primary" disabled={busy}>
          {text}
        </Button>
      </div>
    </Form>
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

const Version = ({ age, name, weight, of }: { age: "Old" | "New"; name?: string; weight: number; of: Figures }) => (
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
        "Healthy instances": of.instances ?? 0,
      }}
    />
  </section>
);

function Progress({ rollout }: { rollout: Rollout }) {
  const { spec, status: s } = rollout;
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
            {s.step > 0 &&
              ` · step ${s.step} of ${s.steps}, monitored for ${s.watched.replace(/\.\d+/, "")}${spec.every ? ` of ${spec.every}` : ""} with ${count(s.requests, "call")}`}
          </p>
          {s.guard_limit && <p class="notice warn">Limited evidence: {s.guard_limit}.</p>}
          <div class="halves">
            <Version age="Old" name={s.from?.map(pairs).join("; ")} weight={100 - share} of={s.old} />
            <Version age="New" name={pairs(spec.to)} weight={share} of={s.new} />
          </div>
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
