// The history page: traffic and changes on one timeline, with a comparison before and after the selected time.
import { useState } from "preact/hooks";
import { now } from "../api";
import { TrafficCharts } from "../charts/traffic";
import { callChain, gapsOf, shifts } from "../compare";
import {
  calls,
  clock,
  count,
  dependencies,
  duration,
  edgeName,
  hasTraffic,
  iso,
  latency,
  none,
  p99,
  percent,
  short,
  throughput,
  unsuccessful,
} from "../format";
import { outcomeOf } from "../gateways";
import { matches } from "../map/graph";
import type { Flow, Timeline } from "../model";
import { Button, EdgeLink, Filter, Gaps, Heading, Loaded, Panel, Table } from "../parts/basics";
import { useWindow } from "../parts/traffic";
import { useQuery, useSettled } from "../query";
import { edgesOf, events, flows, maxFlows } from "../read";
import { link, setParams, useParams } from "../route";
import { fullName } from "../session";
import { RelatedAlerts } from "./alerts";

const maxEvents = 1000;
const notches = 120;

const changes = (params: { service?: string; kind?: string; since: string; until: string }) =>
  events({ ...params, dependencies: params.service && true, limit: maxEvents });

/** Loads the calls to a service. A gateway or a job receives none, so it gets the calls that it makes instead. */
async function loadTraffic(service: string | undefined, length: number, end?: number) {
  const until = Math.ceil((end ?? now()) / 1000) * 1000;
  const range = { since: iso(until - length), until: iso(until) };
  const [inbound, timeline] = await Promise.all([
    flows({ by: "time", dst: service, ...range }),
    changes({ service, ...range }).catch(() => undefined), // the list of changes reports the error
  ]);
  if (!service || inbound.flows.some(hasTraffic)) return { until, timeline, report: inbound, direction: "to" };

  const [outbound, sites] = await Promise.all([
    flows({ by: "time", src: service, ...range }),
    flows({ by: "site", src: service, ...range }),
  ]);
  const { rejected } = outcomeOf(sites.flows, []);
  return { until, timeline, rejected, report: outbound, direction: outbound.flows.some(hasTraffic) ? "from" : "to or from" };
}

interface Selection {
  service?: string;
  /** The length of each window, in milliseconds. */
  span: number;
  /** Without a selected time, the second window ends now. */
  at?: number;
}

function windowsOf({ span, at = now() - span }: Selection) {
  const middle = Math.min(at, now() - 1000);
  return { since: iso(middle - span), at: iso(middle), until: iso(Math.min(middle + span, now())) };
}

function changesAround(selection: Selection, kind?: string) {
  const { since, until } = windowsOf(selection);
  return changes({ service: selection.service, kind, since, until });
}

export function Time() {
  const params = useParams();
  const { service, kind } = params;
  const { length, every, picker } = useWindow("1h");
  const [dragged, drag] = useState<number>();
  const span = length / 4;
  const chosen = Date.parse(params.at ?? "") || undefined;

  // The axis follows the present, unless the selected time would not be on it.
  const pinned = Date.parse(params.until ?? "") || undefined;
  const end = chosen && chosen < (pinned ?? now()) - length ? chosen + length / 2 : pinned;
  const traffic = useQuery(end ? 0 : every, loadTraffic, service, length, end);
  const until = traffic.data?.until ?? end ?? now();
  const since = until - length;

  const selected = dragged ?? chosen ?? (end && end - span);
  const at = selected ?? until - span;
  const selection = { service, span, at: useSettled(selected) };
  const refresh = !selection.at || selection.at + span > now() ? every : 0;
  const near = useQuery(refresh, changesAround, selection, kind);

  const choose = (time: number) => {
    setParams({ at: iso(time), until: end && iso(end) });
    drag(undefined);
  };
  const x = (time: number) => (100 * (Math.max(since, Math.min(until, time)) - since)) / length;
  const moment = (slider: HTMLInputElement) => since + (slider.valueAsNumber * length) / notches;
  return (
    <>
      <Heading title="History" note={`Move the slider to compare the ${duration(span)} before and after a point in time.`}>
        <Filter fields={{ service: "service or namespace/*" }} />
        {picker}
      </Heading>
      {service && !end && <RelatedAlerts service={fullName(service)} />}
      <Panel
        title={`Around ${clock(at)}`}
        tools={
          <>
            <span class="quiet">
              {service && traffic.data && `Calls ${traffic.data.direction} ${short(service)}. `}
              {end && "This time range is fixed, and doesn't update."}
            </span>
            <Button look="plain" onClick={() => setParams({ until: undefined, at: undefined })}>
              Jump to now
            </Button>
          </>
        }
      >
        {!!traffic.data?.rejected && (
          <p class="notice">
            The charts omit {count(traffic.data.rejected, "call")} that the gateway rejected. See <a href={link("gateway")}>Gateways</a>.
          </p>
        )}
        <div class="timeline">
          <div>
            <div class="window" style={{ left: `${x(at - span)}%`, right: `${100 - x(at)}%` }} />
            <div class="window after" style={{ left: `${x(at)}%`, right: `${100 - x(at + span)}%` }} />
            <div class="above">
              <Loaded query={traffic}>{({ report }) => <TrafficCharts report={report} range={[since, until]} />}</Loaded>
            </div>
            <input
              type="range"
              aria-label="Point in time"
              aria-valuetext={clock(at)}
              max={notches}
              value={Math.round((x(at) * notches) / 100)}
              onInput={(e) => drag(moment(e.currentTarget))}
              onChange={(e) => choose(moment(e.currentTarget))}
            />
            {traffic.data?.timeline && <Lanes timeline={traffic.data.timeline} x={x} only={kind} />}
          </div>
        </div>
      </Panel>
      <div class="halves">
        <Comparison selection={selection} refresh={refresh} />
        <Panel
          title={`Changes in both windows${kind ? `: ${kind}` : ""}`}
          tools={
            kind && (
              <Button look="plain" onClick={() => setParams({ kind: undefined })}>
                All kinds
              </Button>
            )
          }
        >
          <Loaded query={near}>
            {(timeline) => (
              <>
                <Table heads={["Time", "Kind", "Change"]} rows={timeline.events} empty="No changes in either window.">
                  {(e) => (
                    <tr key={e.id}>
                      <td>
                        <Button look="plain" onClick={() => choose(Date.parse(e.time))}>
                          {clock(e.time)}
                        </Button>
                      </td>
                      <td>{e.kind}</td>
                      <td class="wide">
                        {e.summary} <span class="quiet">{e.by && `by ${e.by}`}</span>
                      </td>
                    </tr>
                  )}
                </Table>
                <Cut timeline={timeline} />
              </>
            )}
          </Loaded>
        </Panel>
      </div>
    </>
  );
}

const Cut = ({ timeline: { events, total } }: { timeline: Timeline }) =>
  total > events.length ? (
    <p class="notice">
      Showing the latest {events.length} of {count(total, "change")}. Filter by service to see others.
    </p>
  ) : null;

/** A lane for each kind of change. Changes that are too close to tell apart share a tick. */
function Lanes({ timeline, x, only }: { timeline: Timeline; x: (time: number) => number; only?: string }) {
  const kinds = [...new Set(timeline.events.map((e) => e.kind))].sort();
  return (
    <>
      {kinds.map((kind) => {
        const own = timeline.events.filter((e) => e.kind === kind);
        const ticks = new Set(own.map((e) => `M${Math.round(2 * x(Date.parse(e.time))) / 2} 0v1`));
        return (
          <button
            type="button"
            key={kind}
            class="lane"
            aria-pressed={kind === only}
            onClick={() => setParams({ kind: kind === only ? undefined : kind })}
          >
            {kind} · {own.length}
            <svg viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true">
              <path d={[...ticks].join("")} />
            </svg>
          </button>
        );
      })}
      <Cut timeline={timeline} />
    </>
  );
}

async function compare(selection: Selection) {
  const { service } = selection;
  const { since, at, until } = windowsOf(selection);
  const load = (range: { since: string; until: string }) =>
    Promise.all([edgesOf(service, range), service ? flows({ ...range, sort: "errors", limit: maxFlows }) : undefined]);

  // The traffic history rounds a window out to its resolution, so the first window ends where the second actually starts.
  const [after, meshAfter] = await load({ since: at, until });
  const border = Date.parse(after.since);
  const start = Math.min(Date.parse(since), border - 1000);
  const [before, meshBefore] = await load({ since: iso(start), until: after.since });

  // The cause of a service's failures can be anywhere down its call chain.
  const mesh = [...(meshBefore?.flows ?? []), ...(meshAfter?.flows ?? [])];
  const subjects = mesh.flatMap(({ source = "" }) => (matches(fullName(service ?? ""), source) ? [source] : []));
  const chain = callChain(subjects, mesh);
  const inChain = (all: Flow[] = []) => all.filter((f) => chain.has(f.source ?? ""));
  const later = [...inChain(meshAfter?.flows), ...after.flows];

  return {
    rows: shifts([...inChain(meshBefore?.flows), ...before.flows], later, (Date.parse(until) - border) / (border - start)),
    edges: Math.max(after.total, new Set(later.map(edgeName)).size),
    border,
    ...gapsOf(before, after, meshBefore ?? {}, meshAfter ?? {}),
  };
}

const Side = ({ of }: { of?: Flow }) => (
  <td class="n">
    {of ? throughput(of) : none}
    {of && <p class="quiet small">p99 {latency(p99(of))}</p>}
    {of && unsuccessful(of) > 0 && <p class="fail small">{percent(unsuccessful(of), calls(of))} failed</p>}
  </td>
);

const Comparison = ({ selection, refresh }: { selection: Selection; refresh: number }) => (
  <Panel title="Changed dependencies">
    <Loaded query={useQuery(refresh, compare, selection)}>
      {({ rows, edges, border, silent, inexact }) => (
        <>
          <Table
            heads={["Change", "Dependency", `#Before ${clock(border)}`, "#After"]}
            rows={rows}
            parameter="page"
            empty={
              edges
                ? `No dependencies are new, lost, slower or failing more often (${dependencies(edges)} checked).`
                : "No evidence: no calls were recorded after this time."
            }
          >
            {(s) => (
              <tr>
                <td class={{ failing: "fail", slower: "warn", lost: "warn", new: "" }[s.what]}>{s.what}</td>
                <td class="wide">
                  <EdgeLink of={s.edge} />
                </td>
                <Side of={s.before} />
                <Side of={s.after} />
              </tr>
            )}
          </Table>
          <Gaps of={{ silent, inexact }} />
        </>
      )}
    </Loaded>
  </Panel>
);
