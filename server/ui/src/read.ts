// The questions that several screens ask. Services are "namespace/name" in all answers.
import { anyAge, type Parameters, request, withQuery } from "./api";
import { gapsOf } from "./compare";
import { redact } from "./gateways";
import type { Call, Coverage, Denial, Instance, Intention, Item, Report, Resource, Timeline } from "./model";
import { exactly } from "./names";
import { fullName, identityOf, may, session } from "./session";

export const named = <C extends Call>(c: C): C => ({ ...c, source: fullName(c.source ?? ""), destination: fullName(c.destination ?? "") });

/** A path of the API. Its parts come from the address, so none may lead to another route. */
export const path = (...parts: string[]) =>
  parts
    .flatMap((part) => part.split("/"))
    .map((part) => (/^\.*$/.test(part) ? "-" : encodeURIComponent(part)))
    .join("/");

export const item = <I extends Item>(collection: string, name: string) => request<I>(withQuery(path(collection, name), anyAge));

export const list = async <I extends Item>(collection: string, params: Parameters = {}) =>
  (await request<{ items: I[] | null }>(withQuery(collection, { ...params, ...anyAge }))).items ?? [];

export const serviceOf = (i: Item) => i.ref.parts.slice(0, 2).join("/");

export async function belongingTo<I extends Item>(collection: string, service: string): Promise<I[]> {
  const [namespace, prefix] = service.split("/");
  return (await list<I>(collection, { namespace, prefix })).filter((i) => serviceOf(i) === service);
}

/** The agent marks a mesh gateway's instance with this metadata key. */
export const isMeshGateway = (i: Instance) => i.spec.meta?.["mesh-proxy"] !== undefined;

export const instancesOf = (service: string) => belongingTo<Instance>("instances", service);

/** With `withPeers`, a local destination includes the services of the same name in peer meshes, which may serve its calls. */
export const atProxies = ({ src, dst, withPeers, ...rest }: Parameters): Parameters => ({
  ...rest,
  src: src && exactly(String(src), session.value?.who),
  dst: dst && (withPeers ? identityOf(String(dst)) : exactly(String(dst), session.value?.who)),
});

export async function flows(params: Parameters): Promise<Report> {
  const report = await request<Report>(withQuery("flows", atProxies(params)));
  return { ...report, flows: (report.flows ?? []).map(named) };
}

/** What one gateway, or all, accepted and rejected. It is undefined if the user may not read traffic. */
export const siteResults = async (since: string, src?: string) => (may("read", "service") ? flows({ by: "site", since, src }) : undefined);

/** The most dependencies that a page loads. */
export const maxFlows = 20_000;

/** The edges that have one of the services on either side; all edges without any. */
export async function edgesOf(services: string | undefined, params: Parameters): Promise<Report> {
  if (!services) return flows(params);
  const [to, from] = await Promise.all([flows({ ...params, dst: services, withPeers: true }), flows({ ...params, src: services })]);
  const both = [...new Map([...to.flows, ...from.flows].map((f) => [`${f.source} ${f.destination}`, f])).values()];
  const cut = to.total - to.flows.length + from.total - from.flows.length;
  return { ...to, flows: both, total: both.length + cut, ...gapsOf(to, from) };
}

export async function events(params: Parameters): Promise<Timeline> {
  const timeline = await request<Timeline>(withQuery("events", params));
  return { ...timeline, events: timeline.events ?? [] };
}

export const denials = async (params: Parameters) =>
  ((await request<{ records?: Denial[] }>(withQuery("denials", atProxies(params)))).records ?? []).map(named);

export const suggest = (params: Parameters) =>
  request<Coverage & { intentions: Intention[] | null; calls: number }>(withQuery("intentions/suggest", atProxies(params)));

/** Every resource that the UI shows as text or as a diff passes through here, which removes password hashes. */
export async function exported(resources: Resource[], exist = false): Promise<Record<string, string>> {
  const texts = await request<Record<string, string>>("export", {
    body: { resources: resources.map(({ kind, spec }) => ({ kind, spec })), import: exist },
  });
  return Object.fromEntries(Object.entries(texts).map(([format, text]) => [format, redact(text)]));
}
