// The traffic that hosts observe outside the mesh. server/client/discovery.go has the original types.
import { count, percent, short } from "../format";
import type { DirectCall, Endpoint } from "../model";

export const stages = ["seen", "routed", "enforced", "closed"] as const;
export type Stage = (typeof stages)[number];

export const stageEffects: Record<Stage, string> = {
  seen: "Calls to the service's real addresses stay direct, and are reported.",
  routed: "Captured callers use the mesh if an intention matches them. Other calls stay direct.",
  enforced: "All captured callers use the mesh, which denies them by default. Other clients can still connect directly.",
  closed: "All captured callers use the mesh, and direct connections are refused.",
};

export interface AdoptedAddress {
  address: string;
  node: string;
  instance?: string;
  port?: string;
}

export interface Adoption {
  name: string;
  namespace?: string;
  stage: Stage;
  addresses?: AdoptedAddress[];
  open_ports?: string[];
}

export interface Workload extends Endpoint {
  instance?: string;
  adoptable?: boolean;
  stage?: Stage;
  ports?: {
    name?: string;
    port: number;
    udp?: boolean;
    addresses?: string[];
    closed?: boolean;
    excluded?: string;
    no_caller_address?: string;
  }[];
}

export interface Discovery {
  hosts: { node: string; observed?: string; unknown?: string }[];
  workloads: Workload[];
  calls: DirectCall[];
  coverage: { protected: number; direct: number; unknown: number };
}

export const processAt = ({ container, unit, user }: Endpoint) => container || unit || (user && `user ${user}`);

export function endpointName(end: Endpoint, address?: string): string {
  const service = end.service;
  const name = service ? `${short(service)}${end.proposed ? " (proposed)" : ""}` : processAt(end);
  return end.node ? `${name || "unknown process"} on ${end.node}` : name || address || "unidentified clients";
}

/** Returns a function that finds the workload and port that a call connects to. */
function targets({ workloads }: Discovery) {
  const key = (end: Endpoint, port?: number | string) => `${end.node} ${end.service} ${port}`;
  const all = workloads.flatMap((workload) => (workload.ports ?? []).filter((port) => !port.udp).map((port) => ({ workload, port })));
  const index = new Map(all.map((target) => [key(target.workload, target.port.port), target]));
  return (call: DirectCall) => index.get(key(call.destination, call.to.split(":").at(-1)));
}

/** Returns the calls that still bypass the mesh. The server also lists calls that have since been routed or refused. */
export function bypassing(discovery: Discovery): DirectCall[] {
  const targetOf = targets(discovery);
  return discovery.calls.filter(
    (call) => call.open || (!call.routed && (call.refused ?? 0) < call.connections && !targetOf(call)?.port.closed),
  );
}

/** Summarizes how much traffic is protected. Unobserved traffic never counts as protected. */
export function protection({ coverage, hosts }: Discovery) {
  const observed = coverage.protected + coverage.direct;
  const incomplete = hosts.filter((host) => host.unknown).length;
  const counts = `${coverage.protected} protected, ${coverage.direct} direct, ${coverage.unknown} unknown`;
  return {
    figure: observed ? percent(coverage.protected, observed + coverage.unknown) : "unknown",
    detail: incomplete ? `${counts}; ${count(incomplete, "host")} not fully observed` : counts,
    complete: observed > 0 && !coverage.direct && !coverage.unknown && !incomplete,
  };
}

/** Converts one of the API's durations, such as "1m30.5s", to milliseconds. */
export function milliseconds(text = ""): number {
  const units: Record<string, number> = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
  return [...text.matchAll(/([\d.]+)([^\d.]+)/g)].reduce((sum, [, amount, unit = ""]) => sum + Number(amount) * (units[unit] ?? 0), 0);
}
