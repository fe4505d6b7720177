// The service map's data: building the call graph, narrowing it to a focus, and folding it by namespace.
import type { Workload } from "../adoption/discovery";
import { bySeverity, hasTraffic, isTCP, serviceTone, servingTone, short, withoutDenials, worstFirst } from "../format";
import type { Flow, Service, Tone } from "../model";
import { isService, peerOf } from "../names";
import { groupBy, sumFlows } from "../sums";

export type NodeKind = "service" | "tcp" | "gateway" | "mesh-gateway" | "egress" | "peer" | "unknown" | "group" | "proposed" | "outside";

export interface MapNode {
  /** A service's full name, or "NAMESPACE/*" for a group. */
  id: string;
  label: string;
  /** For a peer mesh's service, "PEER:NAMESPACE". Empty if there is none. */
  namespace: string;
  kind: NodeKind;
  tone: Tone;
  service?: Service;
  /** Inbound traffic, or outbound traffic if the node has no callers. */
  flow?: Flow;
  /** The services in a group, least healthy first. */
  members?: MapNode[];
  /** Where a proposed service runs. */
  workloads?: Workload[];
}

export interface MapEdge {
  id: string;
  from: string;
  to: string;
  flow: Flow;
  /** The dependencies that flow adds up. There is exactly one unless an end is a group. */
  members: Flow[];
}

export interface Graph {
  nodes: MapNode[];
  edges: MapEdge[];
}

/** The ID of the node for callers without an identity. */
const anonymous = short("");
/** The ID of the group for the namespaces that don't get their own. */
export const overflow = "*/*";
const maxUnfolded = 80;
const maxGroups = 30;
/** How many services stay visible in a folded focus. */
const maxKept = 16;

export const isOutside = ({ kind }: MapNode) => kind === "proposed" || kind === "outside";
export const onlyDirect = (flow: Flow) => !!flow.direct && !hasTraffic(flow);

export const edgeID = (from: string, to: string) => `${from} ${to}`;
const worstNodeFirst = (a: MapNode, b: MapNode) => bySeverity(a.tone, b.tone) || worstFirst(a.flow, b.flow) || a.id.localeCompare(b.id);

/** `borders` has the kinds of the services that connect the mesh to the outside. */
export function buildGraph(flows: Flow[], services: Service[], borders?: Map<string, NodeKind>): Graph {
  const edges = flows.flatMap((flow): MapEdge[] => {
    const [from, to] = [flow.source || anonymous, flow.destination];
    return to ? [{ id: edgeID(from, to), from, to, flow, members: [flow] }] : [];
  });
  const [inbound, outbound] = [groupBy(edges, (e) => e.to), groupBy(edges, (e) => e.from)];
  const catalog = new Map(services.map((s) => [s.ref.parts.join("/"), s]));
  const kindOf = (id: string, flow?: Flow): NodeKind => {
    if (peerOf(id)) return "peer";
    if (!isService(id)) return "unknown";
    if (catalog.get(id)?.status.egress) return "egress";
    return inbound.has(id) && isTCP(flow) ? "tcp" : "service";
  };
  const nodes = [...new Set([...catalog.keys(), ...inbound.keys(), ...outbound.keys()])].map((id): MapNode => {
    const service = catalog.get(id);
    const own = inbound.get(id) ?? outbound.get(id);
    const flow = own && sumFlows(own.map((e) => e.flow));
    const kind = borders?.get(id) ?? kindOf(id, flow);
    const [namespace = "", label = id] = kind === "unknown" ? [] : id.split("/");
    const served = sumFlows(inbound.get(id)?.map((e) => withoutDenials(e.flow)) ?? []);
    return { id, label, namespace, kind, service, flow, tone: servingTone(service ? serviceTone(service) : "idle", served) };
  });
  return { nodes, edges };
}

/** Reports whether a node ID matches a full service name or a pattern that ends in "*". */
export const matches = (focus: string, id: string) => (focus.endsWith("*") ? id.startsWith(focus.replace(/\*.*/, "")) : id === focus);

/** Returns the given nodes with their callers and their dependencies, up to a number of hops away. */
export function chain(graph: Graph, start: string[], hops = Infinity): Graph {
  const edges = new Set<MapEdge>();
  const walk = (near: "from" | "to", far: "from" | "to") => {
    const next = groupBy(graph.edges, (e) => e[near]);
    const distance = new Map(start.map((id) => [id, 0]));
    for (const [id, d] of distance) {
      if (d >= hops) break;
      for (const edge of next.get(id) ?? []) {
        edges.add(edge);
        if (!distance.has(edge[far])) distance.set(edge[far], d + 1);
      }
    }
    return distance;
  };
  const [dependencies, callers] = [walk("from", "to"), walk("to", "from")];
  return { nodes: graph.nodes.filter((n) => dependencies.has(n.id) || callers.has(n.id)), edges: [...edges] };
}

/** What the map shows of a graph. It is chosen once and then applied to every refresh, so that services don't move between groups. */
export interface Scope {
  focus: string;
  hops: number;
  /** If set, only these services and namespaces get their own node. */
  folding?: { services: Set<string>; namespaces: Set<string> };
}

function narrow(graph: Graph, { focus, hops }: Scope): Graph {
  return focus
    ? chain(
        graph,
        graph.nodes.map((n) => n.id).filter((id) => matches(focus, id)),
        hops,
      )
    : graph;
}

export function chooseScope(graph: Graph, focus: string): Scope {
  const fits = (hops: number) => narrow(graph, { focus, hops }).nodes.length <= maxUnfolded;
  const hops = focus.endsWith("*") ? 1 : ([Infinity, 3, 2].find(fits) ?? 1);
  if (fits(hops)) return { focus, hops };

  const ranked = narrow(graph, { focus, hops }).nodes.toSorted(worstNodeFirst);
  const namespaces = groupBy(ranked, (n) => n.namespace);
  const focused = ranked.filter((n) => matches(focus, n.id));
  let kept = focused.length <= maxUnfolded / 2 ? focused : focused.slice(0, maxKept);
  // A service with thousands of callers usually has few upstreams, or the other way around.
  for (const [near, far] of [
    ["from", "to"],
    ["to", "from"],
  ] as const) {
    const side = new Set(graph.edges.filter((e) => e[near] === focus).map((e) => e[far]));
    if (side.size <= maxKept) kept = [...kept, ...ranked.filter((n) => side.has(n.id))];
  }
  // A handful of groups would say little, so the services that most need attention stay visible.
  if (namespaces.size < 4) kept = [...kept, ...ranked.slice(0, maxKept)];
  return {
    focus,
    hops,
    folding: { services: new Set(kept.map((n) => n.id)), namespaces: new Set([...namespaces.keys()].filter(Boolean).slice(0, maxGroups)) },
  };
}

export function applyScope(whole: Graph, scope: Scope): Graph {
  const graph = narrow(whole, scope);
  if (!scope.folding) return graph;
  const { services, namespaces } = scope.folding;
  const groupOf = (n: MapNode) => (services.has(n.id) ? n.id : namespaces.has(n.namespace) ? `${n.namespace}/*` : overflow);
  const nodes = [...groupBy(graph.nodes, groupOf)].map(([id, members]): MapNode => {
    if (services.has(id)) return members[0];
    members.sort(worstNodeFirst);
    const { namespace, tone } = members[0];
    return { id, label: id === overflow ? "All others" : namespace, namespace: "", kind: "group", tone, members };
  });
  const groups = new Map(graph.nodes.map((n) => [n.id, groupOf(n)]));
  const crossing = graph.edges
    .map((e) => ({ from: groups.get(e.from) ?? overflow, to: groups.get(e.to) ?? overflow, flow: e.flow }))
    .filter((e) => e.from !== e.to);
  const edges = [...groupBy(crossing, (e) => edgeID(e.from, e.to))].map(([id, all]) => {
    const members = all.map((e) => e.flow);
    return { ...all[0], id, members, flow: sumFlows(members) };
  });
  return { nodes, edges };
}
