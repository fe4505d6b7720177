// The page has one spelling for each service: "namespace/name" in this mesh, and "peer:namespace/name" at a peer.
import type { Whoami } from "./model";

type Mesh = Pick<Whoami, "trust_domain" | "peers">;

/** Returns the trust domain, the namespace and the name, or nothing. */
export const partsOfID = (id: string) => /^spiffe:\/\/([^/]+)\/ns\/([^/]+)\/svc\/([^/]+)$/.exec(id)?.slice(1) ?? [];

/** Returns the peer, the namespace and the name, or nothing. */
export const partsAtPeer = (name = "") => /^([a-z0-9-]+):([a-z0-9-]+)\/([a-z0-9-]+)$/.exec(name)?.slice(1) ?? [];

export const isService = (name = "") => /^[a-z0-9-]+\/[a-z0-9-]+$/.test(name);

export const peerOf = (name?: string) => partsAtPeer(name)[0];

/** Wildcards, labels and other identities stay as they are. */
export function spell(name: string, mesh?: Mesh): string {
  const [domain, namespace, service] = partsOfID(name);
  if (domain && domain === mesh?.trust_domain) return `${namespace}/${service}`;
  for (const [peer, its] of Object.entries(mesh?.peers ?? {})) {
    if (domain === its) return `${peer}:${namespace}/${service}`;
    if (name.startsWith(`${peer}:`) && !/[/*]/.test(name)) return name.replace(":", ":default/");
  }
  return /^[^/:*]+$/.test(name) ? `default/${name}` : name;
}

/** Proxies know a peer's service only by its SPIFFE ID. Other names stay as they are. */
export function identity(name: string, mesh?: Mesh): string {
  const [peer = "", namespace, service] = partsAtPeer(spell(name, mesh));
  const domain = mesh?.peers?.[peer];
  return domain ? `spiffe://${domain}/ns/${namespace}/svc/${service}` : name;
}

/** To a proxy, a plain name matches that service in every mesh. This returns the filter for only the one that `name` means. */
export function exactly(name: string, mesh?: Mesh): string {
  const own = spell(name, mesh);
  if (!mesh?.peers || !isService(own)) return identity(name, mesh);
  return `spiffe://${mesh.trust_domain}/ns/${own.replace("/", "/svc/")}`;
}

/** Splits either side of an intention into the namespace, name and trust domain that the API's URLs use. */
export function intentionSide(text: string): [namespace: string, name: string, trustDomain?: string] {
  if (text.startsWith("label:")) return ["label:", text.slice("label:".length)];
  const id = /^spiffe:\/\/([^/]+)\/(?:ns\/([^/]+)\/svc\/([^/]+)|\*)$/.exec(text);
  if (id) return [id[2] ?? "*", id[3] ?? "*", id[1]];
  const [, peer, namespace, name = ""] = /^([^:/]+:)?(?:([^/]*)\/)?(.*)$/.exec(text) ?? [];
  return [namespace ?? (name === "*" ? "*" : "default"), name, peer];
}
