// Adds the workloads and calls outside the mesh to the service map.
import { bypassing, type Discovery, endpointName, processAt } from "../adoption/discovery";
import type { Endpoint } from "../model";
import { sumFlows } from "../sums";
import { edgeID, type Graph, type MapNode } from "./graph";

/** Returns the node for an endpoint. Addresses outside all hosts share the node named `external`, because a public port has thousands. */
function nodeFor(end: Endpoint, external: string, meshed: Set<string>): MapNode {
  const service = end.service;
  if (!service) {
    const id = end.node ? endpointName(end) : external;
    return { id, label: end.node ? processAt(end) || id : external, namespace: "", kind: "outside", tone: "idle" };
  }
  // A host can propose any name, so a proposal must not pass for the service that already has it.
  const id = end.proposed && meshed.has(service) ? `${service} (proposed)` : service;
  const [namespace = "", label = service] = service.split("/");
  return { id, label, namespace, kind: end.proposed ? "proposed" : "service", tone: "idle" };
}

export function withOutside(graph: Graph, discovery?: Discovery | null): Graph {
  if (!discovery) return graph;
  const nodes = new Map(graph.nodes.map((node) => [node.id, node]));
  const edges = new Map(graph.edges.map((edge) => [edge.id, edge]));
  const meshed = new Set([...nodes.keys(), ...discovery.workloads.flatMap((w) => (w.proposed ? [] : (w.service ?? [])))]);
  const add = (end: Endpoint, external = "") => {
    const node = nodeFor(end, external, meshed);
    if (!nodes.has(node.id)) nodes.set(node.id, node);
    return node.id;
  };

  for (const workload of discovery.workloads.filter((w) => w.service)) {
    const node = nodes.get(add(workload));
    if (node?.kind === "proposed") node.workloads = [...(node.workloads ?? []), workload];
  }

  for (const call of bypassing(discovery)) {
    const from = add(call.source, "Other clients");
    const to = add(call.destination, "Other hosts");
    const id = edgeID(from, to);
    const before = edges.get(id)?.flow ?? { ...sumFlows([]), source: from, destination: to };
    const flow = { ...before, direct: [...(before.direct ?? []), call] };
    edges.set(id, { id, from, to, flow, members: [flow] });
  }
  return { nodes: [...nodes.values()], edges: [...edges.values()] };
}
