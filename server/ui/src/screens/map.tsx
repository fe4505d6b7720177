// The service map page: the call graph, and the same dependencies as a table.
import { useMemo, useRef, useState } from "preact/hooks";
import { DirectCalls, Protection, useDiscovery } from "../adoption/calls";
import type { Discovery } from "../adoption/discovery";
import { count, dependencies, edgeName, evidenceSummary, flowTone, isUnhealthy, short, worstFirst } from "../format";
import { Canvas } from "../map/canvas";
import { applyScope, buildGraph, chooseScope, type Graph, isOutside, matches, type NodeKind, type Scope } from "../map/graph";
import { Layout } from "../map/layout";
import { withOutside } from "../map/outside";
import { canvasMeasure } from "../map/size";
import { Legend } from "../map/symbols";
import type { Egress, Flow, Instance, Service } from "../model";
import { Ago, Button, EdgeLink, Empty, Filter, Gaps, Heading, Loaded, Mark, Panel, Rank, Switch, Table } from "../parts/basics";
import { Figures, figureHeads, figureKeys, useWindow } from "../parts/traffic";
import { useQuery } from "../query";
import { edgesOf, flows, isMeshGateway, list, maxFlows, serviceOf } from "../read";
import { link, useParams } from "../route";
import { fullName, may } from "../session";
import { useSorted } from "../sort";

async function load(since: string, focus: string) {
  const params = { since, sort: "errors", limit: maxFlows };
  const [all, services] = await Promise.all([flows(params), list<Service>("services")]);
  const report = focus && all.total > all.flows.length ? await edgesOf(focus, params) : all;
  return { report, services };
}

/** Finds the gateways and external services. This lists every instance, so it is polled rarely. */
async function loadBorders() {
  const [gateways, rules, instances] = await Promise.all([
    may("read", "gateway") ? list("gateways") : [],
    may("read", "egress") ? list<Egress>("egresses") : [],
    may("read", "instance") ? list<Instance>("instances") : [],
  ]);
  const kinds = new Map<string, NodeKind>(rules.map((r) => [fullName(r.spec.service), "egress"]));
  for (const i of instances) {
    if (i.spec.external) kinds.set(serviceOf(i), "egress");
    if (isMeshGateway(i)) kinds.set(serviceOf(i), "mesh-gateway");
  }
  for (const g of gateways) kinds.set(serviceOf(g), "gateway");
  return kinds;
}

export function ServiceMap() {
  const { q = "", healthy } = useParams();
  const { since, every, picker } = useWindow();
  const focus = fullName(q);
  const { data, error } = useQuery(2 * every, load, since, focus);
  const borders = useQuery(60, loadBorders).data;
  const { data: discovery, error: discoveryError } = useDiscovery();
  const mesh = useMemo(() => {
    if (!data) return undefined;
    const graph = buildGraph(data.report.flows, data.services, borders);
    return { report: data.report, graph, whole: withOutside(graph, discovery) };
  }, [data, borders, discovery]);
  return (
    <>
      <Heading title="Service map" note="Click for details, drag to pan, and scroll to zoom.">
        <Filter fields={{ q: "service or namespace/*" }} verb="Find" />
        {picker}
      </Heading>
      <Loaded query={{ data: mesh, error }}>
        {({ graph, whole, report }) => (
          <>
            {/* Direct calls can load after the rest, and need a new layout. */}
            <MapPanel key={discovery ? "observed" : "mesh"} whole={whole} focus={focus} discovery={discovery} />
            {discoveryError && !discoveryError.forbidden && discovery !== null && (
              <p class="notice warn">Calls outside the mesh may be missing: {discoveryError.message}</p>
            )}
            {report.total > report.flows.length && (
              <p class="notice">Showing the least healthy of {dependencies(report.total)}. Find a service or namespace to see others.</p>
            )}
            <Gaps of={report} />
            {discovery && (
              <Panel title="Calls outside the mesh">
                <DirectCalls of={discovery} calls={edgesAt(whole, focus).flatMap((e) => e.flow.direct ?? [])} />
              </Panel>
            )}
            <Dependencies key={healthy} graph={graph} focus={focus} healthy={!!healthy} />
          </>
        )}
      </Loaded>
      <Panel title="Explain a call between two services">
        <div class="pad">
          <Filter fields={{ src: "Source service", dst: "Destination service" }} verb="Explain" navigates />
        </div>
      </Panel>
    </>
  );
}

const edgesAt = (graph: Graph, focus: string) => graph.edges.filter((e) => !focus || matches(focus, e.from) || matches(focus, e.to));

function arrange(whole: Graph, focus: string) {
  const scope = chooseScope(whole, focus);
  const first = applyScope(whole, scope);
  const known = new Set([...first.nodes, ...first.edges].map((item) => item.id));
  return { scope, known, nodes: first.nodes.length, edges: first.edges.length, layout: new Layout(first, canvasMeasure()) };
}

/** Keeps one layout across refreshes, until the user asks for a new one or the graph has more than doubled. */
function useArrangement(whole: Graph, focus: string) {
  const kept = useRef<ReturnType<typeof arrange>>(undefined);
  const [requests, setRequests] = useState(0);
  const arrangement = useMemo(() => {
    kept.current ??= arrange(whole, focus);
    let scoped = applyScope(whole, kept.current.scope);
    const { nodes, edges } = kept.current;
    if (Math.max(scoped.nodes.length, kept.current.layout.size) > 2 * nodes || scoped.edges.length > 2 * edges) {
      kept.current = arrange(whole, focus);
      scoped = applyScope(whole, kept.current.scope);
    }
    const { layout, scope, known } = kept.current;
    layout.extend(scoped);
    const drawn = layout.drawable(scoped.edges);
    const grown = [...scoped.nodes, ...drawn].some((item) => !known.has(item.id));
    return { layout, scope, scoped, grown, graph: { nodes: scoped.nodes, edges: drawn } };
  }, [whole, requests]);
  const rearrange = () => {
    kept.current = undefined;
    setRequests(requests + 1);
  };
  return { ...arrangement, rearrange };
}

function describe({ nodes, edges }: Graph, { focus, hops, folding }: Scope, drawn: number): string {
  const all = nodes.flatMap((node) => node.members ?? node);
  const outside = all.filter(isOutside).length;
  return [
    count(all.length - outside, "service"),
    outside > 0 && `${outside} outside the mesh`,
    folding ? "grouped by namespace" : dependencies(edges.length),
    focus && Number.isFinite(hops) && `up to ${count(hops, "hop")} away`,
    drawn < edges.length && `showing the ${drawn} least healthy or busiest of ${count(edges.length, "arrow")}`,
  ]
    .filter(Boolean)
    .join(" · ");
}

function MapPanel({ whole, focus, discovery }: { whole: Graph; focus: string; discovery?: Discovery | null }) {
  const { graph, scoped, layout, scope, grown, rearrange } = useArrangement(whole, focus);
  return (
    <Panel
      title={focus ? `Focus on ${short(focus)}` : "All services"}
      tools={
        <>
          {grown && <span class="badge">New services or dependencies</span>}
          <span class="quiet">{describe(scoped, scope, graph.edges.length)}</span>
          {focus && <a href={link("edge")}>Show all</a>}
          <Button look="plain" onClick={rearrange}>
            Rearrange
          </Button>
        </>
      }
    >
      {discovery && <Protection of={discovery} />}
      {graph.nodes.length ? (
        <>
          <Canvas graph={graph} layout={layout} focus={focus} />
          <Legend kinds={new Set(graph.nodes.map((n) => n.kind))} direct={!!discovery} />
        </>
      ) : (
        <NoMatch whole={whole} focus={focus} />
      )}
    </Panel>
  );
}

function NoMatch({ whole, focus }: { whole: Graph; focus: string }) {
  if (!focus) return <Empty>There are no services yet. They appear here as soon as a host registers them.</Empty>;
  const similar = whole.nodes.filter((n) => n.id.includes(short(focus).toLowerCase())).slice(0, 12);
  return (
    <>
      <Empty>
        No service is named {short(focus)}. {similar.length > 0 && "Did you mean one of these?"}
      </Empty>
      <ul class="rows">
        {similar.map(({ id }) => (
          <li key={id}>
            <a href={link("edge", { q: short(id) })}>{short(id)}</a>
          </li>
        ))}
      </ul>
    </>
  );
}

function Dependencies({ graph, focus, healthy }: { graph: Graph; focus: string; healthy: boolean }) {
  const { since } = useWindow();
  const all = useMemo(
    () =>
      edgesAt(graph, focus)
        .map((e) => e.flow)
        .sort(worstFirst),
    [graph, focus],
  );
  const { rows, rank, sorting } = useSorted(
    all.filter((f) => healthy || isUnhealthy(flowTone(f))),
    edgeName,
    { Dependency: edgeName, ...figureKeys<Flow>((f) => f) },
  );
  return (
    <Panel
      title={healthy ? dependencies(all.length) : "Unhealthy dependencies"}
      tools={
        <>
          <Switch parameter="healthy">Include healthy</Switch>
          <Rank rank={rank} />
        </>
      }
    >
      <Table
        heads={["Dependency", ...figureHeads, "#Last used"]}
        rows={rows}
        sorting={sorting}
        parameter="page"
        empty={
          all.length
            ? `${dependencies(all.length)} in the last ${since}: ${evidenceSummary(all.map(flowTone))}.`
            : `No calls in the last ${since}.`
        }
      >
        {({ key, row, gone }) => (
          <tr key={key}>
            <td class="wide">
              <Mark tone={gone ? "idle" : flowTone(row)} evidence={row.evidence} />
              <EdgeLink of={row} />
            </td>
            <Figures of={gone ? undefined : row} />
            <td class="n">
              <Ago at={gone ? undefined : row.last} />
            </td>
          </tr>
        )}
      </Table>
    </Panel>
  );
}
