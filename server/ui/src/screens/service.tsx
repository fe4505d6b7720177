// The page for one service: callers on the left, upstreams on the right, and its instances.
import { AdoptionPanel } from "../adoption/panel";
import {
  bytes,
  callRate,
  calls,
  count,
  edgeName,
  errorText,
  flowTone,
  healthText,
  instanceState,
  isTCP,
  latency,
  none,
  number,
  p99,
  pairs,
  perSecond,
  serviceTone,
  servingTone,
  short,
  throughput,
  transferred,
  waitingText,
  worstFirst,
} from "../format";
import { StartRollout } from "../forms/rollout";
import { EditWeights } from "../forms/weights";
import type { Egress, Flow, Gateway, Instance, Item, Service } from "../model";
import { Ago, Empty, edgeLink, Heading, Loaded, Mark, Opener, Panel, Properties, Rank, Stat, Table } from "../parts/basics";
import { Code, CopyAs, Exported } from "../parts/copy";
import { Requests } from "../parts/endpoints";
import { GatewayCertificates } from "../parts/gateway";
import { WhoCanCall } from "../parts/intentions";
import type { Route } from "../parts/split";
import { Changes, ErrorStat, Figures, figureHeads, figureKeys, LatencyCell, TapLink, Traffic, useWindow } from "../parts/traffic";
import { useQuery, useSteady } from "../query";
import { belongingTo, events, flows, instancesOf, isMeshGateway, item, list } from "../read";
import { link } from "../route";
import { fullName, may, session } from "../session";
import { useSorted } from "../sort";
import { sumFlows } from "../sums";
import { RelatedAlerts } from "./alerts";

const ofKind = async <I extends Item>(kind: string, name: string) => (may("read", kind, name) ? belongingTo<I>(`${kind}s`, name) : []);

/** What connects a service with the world outside the mesh, as far as the token may read it. */
async function borders(name: string) {
  const [gateways, exports, rules, instances] = await Promise.all([
    ofKind<Gateway>("gateway", name),
    ofKind("export", name),
    may("read", "egress") ? list<Egress>("egresses") : [],
    session.value?.who?.peers ? ofKind<Instance>("instance", name) : [],
  ]);
  const toPeers = instances.some(isMeshGateway);
  return { gateway: gateways[0], toPeers, all: [...gateways, ...exports, ...rules.filter((r) => fullName(r.spec.service) === name)] };
}

function describe({ spec, status }: Service, gateway?: Gateway, toPeers?: boolean): string {
  if (status.egress) return "This service represents hosts outside the mesh. Callers connect to them through an egress rule.";
  if (toPeers)
    return "This mesh gateway forwards calls to and from peer meshes. Those calls are counted under their source and destination services.";
  const listeners = gateway?.spec.listeners?.map((l) => `${l.port} (${l.protocol})`).join(", ");
  const ports = spec.ports?.map((p) => `port ${p.name} (${p.protocol ?? "auto"})`) ?? [];
  return (
    [...(listeners ? [`Ingress gateway on ${listeners}`] : []), ...ports].join(", ") ||
    "This service has no ports and only makes outbound calls."
  );
}

export function OneService({ name }: { name: string }) {
  const { since, every, picker } = useWindow();
  const query = useQuery(5, item<Service>, "services", name);
  const called = { dst: name, withPeers: !!query.data?.status.peers };
  const report = useQuery(every, flows, { by: "service", ...called, since }).data;
  const inbound = report && sumFlows(report.flows);
  const changes = useQuery(10, events, { service: name, since: "1h", limit: 4 });
  const { gateway, toPeers, all = [] } = useQuery(10, borders, name).data ?? {};
  return (
    <>
      <Heading title={short(name)} note={query.data && describe(query.data, gateway, toPeers)}>
        {query.data && <CopyAs name={`service ${short(name)}`} resources={[query.data]} />}
        {gateway && <a href={link("gateway", { name })}>Gateway</a>}
        <a href={link("edge", { q: short(name) })}>Show on map</a>
        <a href={link("incidents", { service: name })}>Incidents</a>
        {query.data && (query.data.spec.ports?.length ? <TapLink dst={name} /> : <TapLink src={name} />)}
        {!!query.data?.spec.ports?.length && !query.data.status.egress && <StartRollout service={name} />}
        {picker}
      </Heading>
      <Loaded query={query}>
        {(service) => (
          <>
            <ServedElsewhere of={service} />
            {!!service.spec.ports?.length && <Headline inbound={inbound} service={service} />}
            <RelatedAlerts service={name} />
            {service.spec.ports?.length ? (
              <Traffic title="Inbound calls" of={called} />
            ) : (
              <Traffic title="Outbound calls" of={{ src: name }} />
            )}
            <div class="neighbours" key={since}>
              <Neighbours name={name} side="source" withPeers={called.withPeers} empty={gateway && "Clients outside the mesh."} />
              <div class="hub">
                <strong>{short(name)}</strong>
                <span>
                  <Mark tone={servingTone(serviceTone(service), inbound)} evidence={inbound?.evidence} />
                  {healthText(service)} {service.status.egress ? "service" : service.status.routed ? "elsewhere" : "up"}
                </span>
              </div>
              <Neighbours name={name} side="destination" />
            </div>
            {service.spec.ports?.some((p) => p.protocol !== "tcp") && <Requests service={name} withPeers={called.withPeers} />}
            {(!!service.spec.ports?.length || !(gateway || toPeers || service.status.routed)) && <WhoCanCall service={name} />}
            <AdoptionPanel service={name} />
            <Panel title="Instances">
              {service.status.egress ? (
                <Empty>External services have no instances.</Empty>
              ) : (
                <Instances name={name} called={!!service.spec.ports?.length} />
              )}
              {service.status.problems?.slice(0, 5).map((p) => (
                <p class="notice warn">
                  {p.on}: {p.text}
                </p>
              ))}
            </Panel>
            {gateway && <GatewayCertificates name={name} />}
            <div class="halves">
              <Configuration name={name} borders={all} />
              <Panel title="Recent changes">
                <Loaded query={changes}>{(timeline) => <Changes events={timeline.events} />}</Loaded>
              </Panel>
            </div>
          </>
        )}
      </Loaded>
    </>
  );
}

function ServedElsewhere({ of: { status } }: { of: Service }) {
  return (
    <>
      {status.routing_problem && <p class="notice warn">Not all calls reach a healthy target: {status.routing_problem}.</p>}
      {status.failed_over && <p class="notice warn">No instance is healthy, so calls fail over.</p>}
      {status.peers && (
        <p class="notice">
          Calls can also go to peer mesh {status.peers.join(", ")}. The figures include the calls to a service of the same name there.
        </p>
      )}
    </>
  );
}

/** The service's inbound traffic in a few numbers. A database or other TCP service has sessions and bytes instead of requests. */
function Headline({ service, inbound: f }: { service: Service; inbound?: Flow }) {
  const { since } = useWindow();
  const tcp = isTCP(f) || service.spec.ports?.every((p) => p.protocol === "tcp");
  return (
    <div class="stats">
      {tcp ? (
        <>
          <Stat label="Open sessions" value={f && number(f.tcp_open ?? 0)}>
            {f && `${count(f.sessions, "session")} in the last ${since}`}
          </Stat>
          <Stat label="Transferred" value={f && bytes(transferred(f))}>
            {f && `${bytes(f.bytes_sent ?? 0)} in, ${bytes(f.bytes_received ?? 0)} out`}
          </Stat>
        </>
      ) : (
        <Stat label="Average call rate" value={f && perSecond(callRate(f))}>
          {f && `${count(calls(f), "call")} in the last ${since}`}
        </Stat>
      )}
      <ErrorStat of={f} tcp={tcp} />
      <Stat label={tcp ? "p99 response time" : "p99 latency"} value={latency(p99(f))}>
        p50 {latency(f?.p50_ms ?? f?.tcp_response_p50_ms)}
        {f?.waiting && ` · ${waitingText(f.waiting)}`}
      </Stat>
    </div>
  );
}

function Neighbours(props: { name: string; side: "source" | "destination"; withPeers?: boolean; empty?: string }) {
  const { name, side, withPeers, empty } = props;
  const { since, every } = useWindow();
  const [title, filter, parameter] = side === "source" ? ["Callers", "dst", "callers"] : ["Upstreams", "src", "callees"];
  const query = useQuery(every, flows, { [filter]: name, withPeers, since });
  const { rows, rank, sorting } = useSorted(
    query.data?.flows.toSorted(worstFirst) ?? [],
    edgeName,
    { Service: (f) => short(f[side] ?? ""), ...figureKeys<Flow>((f) => f) },
    parameter,
  );
  const label = (f: Flow) =>
    side === "destination" ? `→ ${short(f.destination)}` : f.destination === name ? `${short(f.source)} →` : edgeName(f);
  return (
    <Panel title={title} tools={<Rank rank={rank} />}>
      <Loaded query={query}>
        {() => (
          <Table
            heads={["Service", ...figureHeads]}
            rows={rows}
            sorting={sorting}
            parameter={parameter}
            empty={empty ?? `No calls in the last ${since}.`}
          >
            {({ key, row, gone }) => (
              <tr key={key}>
                <td class="wide">
                  <Mark tone={gone ? "idle" : flowTone(row)} evidence={row.evidence} />
                  <a href={edgeLink(row)}>{label(row)}</a>
                </td>
                <Figures of={gone ? undefined : row} />
              </tr>
            )}
          </Table>
        )}
      </Loaded>
    </Panel>
  );
}

/** Only calls to ports are recorded by instance: a gateway is busy without any. */
function Instances({ name, called }: { name: string; called: boolean }) {
  const { since, every } = useWindow();
  const query = useQuery(5, instancesOf, name);
  const recent = useQuery(every, flows, { by: "instance", dst: name, since }).data?.flows;
  const today = useQuery(60, flows, { by: "instance", dst: name, since: "24h" }).data?.flows;
  const well = (i: Instance) => Number(instanceState(i)[0] === "ok");
  const { rows } = useSteady(query.data?.toSorted((a, b) => well(a) - well(b)) ?? [], (i) => i.name);
  const roles = query.data?.some((i) => i.spec.meta?.role);
  const heads = [
    "Instance",
    "State",
    ...(roles ? ["Role"] : []),
    "Version",
    "Zone",
    "#Rate",
    "#Errors",
    "#p50",
    "#p99",
    "#Ejected by",
    "#Last call",
  ];
  return (
    <Loaded query={query}>
      {() => (
        <Table heads={heads} rows={rows} size={20} parameter="page" empty="No hosts are running this service.">
          {({ key, row, gone }) => {
            const { spec, status } = row;
            const its = (f: Flow) => f.node === spec.node && f.instance === spec.id;
            const flow = recent?.find(its);
            const last = flow?.last ?? today?.find(its)?.last;
            const [tone, state] = gone ? (["idle", "removed"] as const) : instanceState(row);
            return (
              <tr key={key}>
                <td>
                  <Opener look="plain" text={`${spec.node}/${spec.id}`} title={`instance ${key}`}>
                    {() => <Details instance={row} />}
                  </Opener>
                </td>
                <td>
                  <Mark tone={tone === "idle" ? tone : servingTone(tone, flow)} evidence={flow?.evidence} />
                  {state}
                </td>
                {roles && <td>{spec.meta?.role ? <span class="badge">{spec.meta.role}</span> : none}</td>}
                <td class="cut">{spec.meta?.version ?? none}</td>
                <td>{spec.zone ?? none}</td>
                <td class="n">{flow ? throughput(flow) : none}</td>
                <td class={`n ${flow?.errors ? "fail" : "quiet"}`}>{errorText(flow)}</td>
                <td class="n">{latency(flow?.p50_ms ?? flow?.tcp_response_p50_ms)}</td>
                <LatencyCell of={flow} />
                <td class="n">
                  {status.ejected ? `${Object.keys(status.ejected.by).length} of ${count(status.ejected.callers, "caller")}` : none}
                </td>
                <td class="n">{called && today && !last ? "none in 24 h" : <Ago at={last} />}</td>
              </tr>
            );
          }}
        </Table>
      )}
    </Loaded>
  );
}

function Details({ instance: { spec, status, ref } }: { instance: Instance }) {
  const node = useQuery(0, item, "nodes", spec.node);
  return (
    <>
      <Properties
        of={{
          Address: spec.external ?? spec.mesh_address,
          Tags: spec.tags?.join(", "),
          Metadata: pairs(spec.meta),
          Down: status.down,
          Ejected: pairs(status.ejected?.by),
          Checks: status.checks?.map((c) => <p key={c.name}>{`${c.name}: ${c.health}. ${c.output ?? ""}`}</p>),
        }}
      />
      <Code text={`meshctl ${status.drain ? "undrain" : "drain"} -n ${ref.parts[0]} ${ref.parts[1]}/${spec.id} --node ${spec.node}`} />
      <p class="quiet">Instances are defined on their hosts. The servers store this definition of the instance's node:</p>
      <Loaded query={node}>{(n) => <Exported resources={[n]} />}</Loaded>
    </>
  );
}

const routing = async (name: string) =>
  (await Promise.all(["rollouts", "routes", "service_policies"].map((kind) => belongingTo(kind, name)))).flat();

function Configuration({ name, borders }: { name: string; borders: Item[] }) {
  const own = useQuery(10, routing, name);
  return (
    <Panel title="Configuration">
      <Loaded query={borders.length ? { data: [...borders, ...(own.data ?? [])], error: own.error } : own}>
        {(rows) => (
          <Table heads={["Kind", "Name", "#Definition"]} rows={rows} empty="This service has no route or service policy.">
            {(i) => (
              <tr key={i.kind + i.name}>
                <td>{i.kind}</td>
                <td class="wide">{i.kind === "rollout" ? <a href={link("rollout", { name })}>{i.name}</a> : i.name}</td>
                <td class="n">
                  <div class="row-actions">
                    {i.kind === "route" && <EditWeights route={i as Route} />}
                    <CopyAs name={`${i.kind} ${i.name}`} resources={[i]} />
                  </div>
                </td>
              </tr>
            )}
          </Table>
        )}
      </Loaded>
    </Panel>
  );
}
