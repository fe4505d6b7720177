// The card that describes the selected node or edge of the service map.
import { X } from "lucide-preact";
import { endpointName, processAt } from "../adoption/discovery";
import { Sparkline } from "../charts/sparkline";
import { count, errorText, flowTone, healthText, latency, number, p99, short, throughput, waitingText, worstFirst } from "../format";
import type { DirectCall, Flow } from "../model";
import { Allow } from "../parts/allow";
import { Button, EdgeLink, edgeLink, Mark, Metrics, usePage } from "../parts/basics";
import { TapLink, useWindow } from "../parts/traffic";
import { useQuery } from "../query";
import { flows } from "../read";
import { link, setParams, useParams } from "../route";
import { type Graph, type MapEdge, type MapNode, onlyDirect, overflow } from "./graph";
import { nodeKinds } from "./symbols";

/** Returns the URL of the map that is focused on a service or namespace. */
export const focusOn = (id: string) => link("edge", { q: id === overflow ? undefined : short(id) });

const pageSize = 8;

export function Details({ of, graph, side, close }: { of: MapNode | MapEdge; graph: Graph; side: "left" | "right"; close: () => void }) {
  return (
    <section class={`panel map-details ${side}`} aria-label="Selection">
      <header>
        <h2>
          <Mark tone={"to" in of ? flowTone(of.flow) : of.tone} />
          {"to" in of ? `${short(of.from)} → ${short(of.to)}` : of.members ? of.label : short(of.id)}
        </h2>
        <Button look="plain" label="Clear selection" onClick={close}>
          <X />
        </Button>
      </header>
      <div class="pad stack">
        {"to" in of ? !onlyDirect(of.flow) && <EdgeDetails edge={of} /> : <NodeDetails node={of} graph={graph} />}
        {"to" in of && of.flow.direct && <DirectDetails direct={of.flow.direct} />}
      </div>
    </section>
  );
}

const FlowMetrics = ({ of }: { of: Flow }) => (
  <>
    <Metrics of={{ Rate: throughput(of), Errors: errorText(of), p99: latency(p99(of)), Denied: number(of.denied) }} />
    {of.evidence && <p class="quiet">{of.evidence}</p>}
    {of.waiting && <p class="quiet">{waitingText(of.waiting)}</p>}
  </>
);

const AllowDenied = ({ of: { source, destination, denied } }: { of: Flow }) =>
  denied && source && destination ? <Allow call={{ source, destination }} /> : null;

function EdgeDetails({ edge: { flow, members } }: { edge: MapEdge }) {
  const { rows, pager } = usePage(members.filter((f) => !onlyDirect(f)).sort(worstFirst), pageSize);
  return (
    <>
      <FlowMetrics of={flow} />
      {flow.source ? (
        <>
          <Sparkline of={{ src: flow.source, dst: flow.destination }} />
          <div class="tools">
            <AllowDenied of={flow} />
            <a href={edgeLink(flow)}>Explain this call</a>
            <TapLink src={flow.source} dst={flow.destination} />
          </div>
        </>
      ) : (
        <ul>
          {rows.map((f) => (
            <li key={edgeLink(f)}>
              <span>
                <Mark tone={flowTone(f)} />
                <EdgeLink of={f} />
              </span>
              <AllowDenied of={f} />
            </li>
          ))}
        </ul>
      )}
      {pager}
    </>
  );
}

function DirectDetails({ direct }: { direct: DirectCall[] }) {
  const { rows, pager } = usePage(direct, pageSize);
  return (
    <>
      <p>These connections are outside the mesh, so it doesn't encrypt them or apply intentions.</p>
      <ul>
        {rows.map((call) => (
          <li>
            <span>
              {endpointName(call.source, call.from)} → <code>{call.to}</code>
            </span>
            <span class="quiet">
              {count(call.connections, "connection")}, {call.open ?? 0} open
            </span>
          </li>
        ))}
      </ul>
      {pager}
    </>
  );
}

/** Percentiles can't be added up from the edges, so the server computes the service's. */
function Inbound({ name, estimate }: { name: string; estimate: Flow }) {
  const { since, every } = useWindow();
  const flow = useQuery(2 * every, flows, { by: "service", dst: name, since }).data?.flows[0];
  return (
    <>
      <FlowMetrics of={flow ?? estimate} />
      <Sparkline of={{ dst: name }} />
    </>
  );
}

function NodeDetails({ node: { id, kind, service, flow, members, workloads }, graph }: { node: MapNode; graph: Graph }) {
  const { q } = useParams();
  const callers = graph.edges.filter((e) => e.to === id);
  const { rows, pager } = usePage(members ?? [], pageSize);
  return (
    <>
      <p class="quiet">
        {members ? `${count(members.length, "service")}, least healthy first` : nodeKinds[kind].name}
        {service && !service.status.egress && (service.status.routed ? " · routed elsewhere" : ` · ${healthText(service)} healthy`)}
        {service?.status.peers && ` · can be served by ${service.status.peers.join(", ")}`}
      </p>
      {workloads?.slice(0, pageSize).map((w) => (
        <p>
          <code>{processAt(w)}</code> on {w.node}
          {w.ports?.map(({ port }) => `, port ${port}`)}
        </p>
      ))}
      {kind === "proposed" && (
        <p>
          To add it to the mesh, run <code>meshctl adopt --all --to seen</code>, and then <code>meshd service accept</code> on its host.
        </p>
      )}
      {flow && (callers.some((e) => !onlyDirect(e.flow)) ? <Inbound name={id} estimate={flow} /> : <FlowMetrics of={flow} />)}
      <div class="tools">
        {id !== overflow && short(id) !== q && (
          <Button look="primary" onClick={() => location.assign(focusOn(id))}>
            {members ? "Expand" : "Focus"}
          </Button>
        )}
        {service && <a href={link("service", { name: id })}>Open service</a>}
      </div>
      {members && (
        <ul>
          {rows.map((m) => (
            <li key={m.id}>
              <a href={focusOn(m.id)}>
                <Mark tone={m.tone} />
                {short(m.id)}
              </a>
              {m.flow && throughput(m.flow)}
            </li>
          ))}
        </ul>
      )}
      {pager}
      <Neighbors title="Callers" edges={callers} end="from" />
      <Neighbors title="Upstreams" edges={graph.edges.filter((e) => e.from === id)} end="to" />
    </>
  );
}

const Neighbors = ({ title, edges, end }: { title: string; edges: MapEdge[]; end: "from" | "to" }) =>
  edges.length ? (
    <div>
      <h3>{title}</h3>
      <ul>
        {edges.map((e) => (
          <li key={e.id}>
            <Button look="plain" onClick={() => setParams({ selected: e.id })}>
              <Mark tone={flowTone(e.flow)} />
              {short(e[end])}
            </Button>
            {onlyDirect(e.flow) ? "direct" : throughput(e.flow)}
          </li>
        ))}
      </ul>
    </div>
  ) : null;
