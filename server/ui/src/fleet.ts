// Hosts, servers and certificates: their API types and status.
import { anyAge, request, withQuery } from "./api";
import type { Item, Tone } from "./model";

export type Host = Item<
  { services?: string[]; labels?: Record<string, string> },
  {
    state: string;
    since?: string;
    address: string;
    version: string;
    proxy?: string;
    instances: number;
    drain?: boolean;
    drain_since?: string;
    forget_after?: string;
    certificate_expired?: string;
    problems?: { severity: string; text: string }[];
    old_proxies?: OldProxy[];
  }
>;

/** A proxy process that has outlived a restart or an upgrade. Only a live query has its sessions. */
export interface OldProxy {
  pid: number;
  version: string;
  active?: boolean;
  since?: string;
  until?: string;
  closes_at?: string;
  sessions?: number;
}

export interface Server {
  name: string;
  address?: string;
  voter: boolean;
  leader: boolean;
  store?: string;
  version: string;
  started: string;
  agents: number;
  position: { revision: number };
  contact?: string;
  state?: string;
  strangers?: string[];
  broken?: string[];
  problem?: string;
}

export interface Leaf {
  serial: string;
  id: string;
  node: string;
  signed: string;
  expires: string;
  revoked?: boolean;
  /** Set if the mesh no longer trusts the root that it was issued under. */
  root_removed?: boolean;
}

export interface Rotation {
  phase: string;
  since: string;
  started: string;
  by: string;
  aborted?: boolean;
  waiting?: { kind: string; name?: string; reason: string }[];
}

export interface Authority {
  roots: { provider: string; subject: string; role: string; fingerprint: string; expires: string; issuer_expires?: string }[];
  rotation?: Rotation;
  first_expiry?: Leaf;
  revocations?: { node: string; serial?: string; time: string; by: string; reason?: string }[];
  notes?: string[];
}

/** Returns the servers, and the names of the quarantined hosts. */
export const members = () => request<{ members: Server[]; held?: string[] }>("members");

export const leaves = async (node?: string) =>
  (await request<{ certificates: Leaf[] | null }>(withQuery("ca/leaves", { node, ...anyAge }))).certificates ?? [];

export function hostState({ name, status: s }: Host, quarantined: string[] = []): [Tone, string] {
  if (s.certificate_expired) return ["fail", "certificate expired"];
  if (quarantined.includes(name)) return ["warn", "quarantined"];
  if (s.state === "stale") return ["fail", "unreachable"];
  if (s.state !== "connected") return ["idle", s.state === "unknown" ? "not joined" : s.state];
  if (s.problems?.some((p) => p.severity === "down")) return ["fail", "not serving"];
  return [s.problems?.length ? "warn" : "ok", "connected"];
}

export function serverState(s: Server): [Tone, string] {
  if (s.problem) return ["fail", "unreachable"];
  if (s.state === "different") return ["fail", "diverged"];
  if (s.contact) return ["fail", `no ${s.store ?? "leader"} for ${s.contact}`];
  if (s.strangers?.length) return ["warn", "cluster mismatch"];
  return s.broken?.length ? ["warn", "degraded"] : ["ok", "healthy"];
}

/** Returns how many more servers can fail before writes stop. It is negative if the quorum is already lost. */
export function failureTolerance(servers: Server[]): number {
  const external = servers.some((s) => s.store);
  const voters = servers.filter((s) => external || s.voter);
  const quorum = external ? 1 : Math.floor(voters.length / 2) + 1;
  return voters.filter((s) => !s.problem && !s.contact).length - quorum;
}

export interface JoinTokenInfo {
  accessor: string;
  state: string;
  node: string;
  name_prefix?: string;
  services?: string[];
  uses?: number;
  max_uses?: number;
  expires: string;
  created_by?: string;
  root_state?: string;
  creator_state?: string;
}

export const joinTokens = async (node?: string) =>
  (await request<{ tokens: JoinTokenInfo[] | null }>(withQuery("join-tokens", { node, ...anyAge }))).tokens ?? [];
