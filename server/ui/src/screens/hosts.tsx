// The list of hosts, and the page for one host.
import { anyAge, request, withQuery } from "../api";
import { type Host, hostState, members } from "../fleet";
import { count, instanceState, none, pairs } from "../format";
import { AddHost, DrainHost } from "../forms/host";
import type { Instance } from "../model";
import { HostLink, Leaves, Requires, Status, Tags } from "../parts/admin";
import { Ago, EdgeLink, Filter, Heading, Loaded, Panel, Properties, Rank, ServiceLink, Stat, Table } from "../parts/basics";
import { CopyAs } from "../parts/copy";
import { OldProxies, oldProxiesByHost, summarizeOldProxies } from "../parts/oldproxies";
import { useQuery } from "../query";
import { item, list, named, path, serviceOf } from "../read";
import { useParams } from "../route";
import { may } from "../session";
import { useSorted } from "../sort";

const quarantinedHosts = async () => (may("read", "operator") ? (await members()).held : undefined);
const labelsOf = (host: Host) => Object.entries(host.spec.labels ?? {}).map((pair) => pair.join("="));

export const Hosts = () => (
  <>
    <Heading title="Hosts" note="The machines, pods and tasks that run an agent and a proxy. In meshctl, they are called nodes.">
      <AddHost />
    </Heading>
    <Requires kind="node">
      <HostList />
    </Requires>
  </>
);

function HostList() {
  const { q = "" } = useParams();
  const query = useQuery(5, list<Host>, "nodes");
  const quarantined = useQuery(10, quarantinedHosts).data;
  const oldProxies = useQuery(10, oldProxiesByHost).data;
  const hosts = (query.data ?? []).map((host) => ({ ...host, state: hostState(host, quarantined) }));
  type Row = (typeof hosts)[number];
  const severity = (h: Row) => ["fail", "warn", "ok", "idle"].indexOf(h.state[0]);
  const { rows, rank, sorting } = useSorted(
    hosts.toSorted((a, b) => severity(a) - severity(b) || a.name.localeCompare(b.name, "en", { numeric: true })),
    (h) => h.name,
    {
      Host: (h) => h.name,
      State: (h) => h.state[1],
      Address: (h) => h.status.address,
      Version: (h) => h.status.version,
      "#Instances": (h) => h.status.instances,
    },
  );
  const searchable = (h: Row) => [
    h.name,
    h.state[1],
    h.status.drain ? "drained" : "",
    h.status.address,
    h.status.version,
    pairs(h.spec.labels),
  ];
  const troubled = hosts.filter((h) => severity(h) < 2).length;
  const connected = hosts.filter((h) => h.state[1] === "connected").length;
  const versions = [...new Set(hosts.flatMap((h) => h.status.version || []))];
  const tools = (
    <>
      <Filter fields={{ q: "Name, state, address or label" }} />
      <Rank rank={rank} />
    </>
  );
  return (
    <Loaded query={query}>
      {() => (
        <>
          <div class="stats">
            <Stat label="Connected" value={connected}>
              of {count(hosts.length, "host")}
            </Stat>
            <Stat label="Need attention" value={troubled} tone={troubled ? "warn" : connected ? "ok" : "unknown"}>
              {troubled ? "Unreachable or reporting problems" : connected ? "Connected agents report no problems" : "No host is connected"}
            </Stat>
            <Stat label="Drained" value={hosts.filter((h) => h.status.drain).length}>
              Receiving no new traffic
            </Stat>
            <Stat label="Agent versions" value={versions.length}>
              {versions.slice(0, 3).join(", ")}
            </Stat>
          </div>
          <Panel title="All hosts" tools={tools}>
            <Table
              heads={["Host", "State", "Address", "Version", "Labels and problems", "#Instances", "#Since"]}
              rows={rows.filter(({ row }) => searchable(row).join(" ").toLowerCase().includes(q.toLowerCase()))}
              sorting={sorting}
              size={25}
              parameter="page"
              empty={hosts.length ? "No matching hosts." : "No hosts have joined yet."}
            >
              {({ key, row: h, gone }) => (
                <tr key={key}>
                  <td>
                    <HostLink name={key} />
                  </td>
                  <td>
                    <Status of={gone ? ["idle", "removed"] : h.state} /> {h.status.drain && <span class="badge warn">drained</span>}
                  </td>
                  <td>{h.status.address || none}</td>
                  <td class="cut">{h.status.version || none}</td>
                  <td class="notes">
                    <Tags of={labelsOf(h)} />
                    {h.status.old_proxies && <p class="quiet small">{summarizeOldProxies(oldProxies?.[key] ?? h.status.old_proxies)}</p>}
                    <p class="warn small">{h.status.problems?.[0]?.text}</p>
                  </td>
                  <td class="n">{h.status.instances}</td>
                  <td class="n">
                    <Ago at={h.status.since} />
                  </td>
                </tr>
              )}
            </Table>
          </Panel>
        </>
      )}
    </Loaded>
  );
}

interface DrainStatus {
  reason?: string;
  open_sessions: number;
  sessions: { source: string; destination: string; port: string; count: number; since: string }[];
  incomplete?: string;
}

export function OneHost({ name }: { name: string }) {
  const query = useQuery(3, item<Host>, "nodes", name);
  return (
    <>
      <Heading title={name} note={query.data?.status.address ? `Host at ${query.data.status.address}` : "Host"}>
        {query.data && <CopyAs name={`node ${name}`} resources={[query.data]} />}
        {query.data && <DrainHost host={query.data} />}
      </Heading>
      <Loaded query={query}>{(host) => <HostDetails host={host} />}</Loaded>
    </>
  );
}

function HostDetails({ host }: { host: Host }) {
  const { name, spec, status } = host;
  const drain = useQuery(5, request<DrainStatus>, withQuery(path("nodes", name, "drain"), anyAge));
  const [tone, state] = hostState(host, useQuery(10, quarantinedHosts).data);
  return (
    <>
      <div class="stats">
        <Stat label="State" value={state} tone={tone}>
          Changed <Ago at={status.since} />
        </Stat>
        <Stat label="Maintenance" value={status.drain ? "drained" : "not drained"} tone={status.drain ? "warn" : undefined}>
          {status.drain && (drain.data?.reason || "Receiving no new traffic")}
        </Stat>
        <Stat label="Instances" value={status.instances} />
        <Stat label="Open sessions" value={drain.data?.incomplete ? undefined : drain.data?.open_sessions}>
          Inbound connections and requests
        </Stat>
      </div>
      {status.problems?.slice(0, 10).map((p) => (
        <p class={`notice ${p.severity === "warning" ? "warn" : "fail"}`}>{p.text}</p>
      ))}
      <div class="with-sidebar">
        <div class="stack">
          <Panel title="Instances">
            <Requires kind="instance">
              <Instances node={name} />
            </Requires>
          </Panel>
          <Panel title="Open sessions">
            <Loaded query={drain}>{(data) => <Sessions {...data} />}</Loaded>
          </Panel>
          {status.old_proxies && <OldProxies node={name} />}
        </div>
        <Panel title="Details">
          <div class="pad">
            <Properties
              of={{
                "Agent version": status.version || none,
                Proxy: status.version ? (status.proxy ?? "mesh-proxy") : none,
                "Allowed services": spec.services?.length ? <Tags of={spec.services} /> : "none",
                Labels: spec.labels ? <Tags of={labelsOf(host)} /> : "none",
                Ephemeral: status.forget_after ? `removed when unreachable for ${status.forget_after}` : "no",
              }}
            />
          </div>
        </Panel>
      </div>
      {may("read", "operator") && (
        <Panel title="Certificates">
          <Leaves node={name} />
        </Panel>
      )}
    </>
  );
}

const Instances = ({ node }: { node: string }) => (
  <Loaded query={useQuery(5, list<Instance>, "instances", { node })}>
    {(all) => (
      <Table heads={["Service", "Instance", "State", "Version", "Health checks"]} rows={all} parameter="page" empty="No instances to show.">
        {(i) => (
          <tr key={i.name}>
            <td>
              <ServiceLink name={serviceOf(i)} />
            </td>
            <td class="cut" title={i.spec.id}>
              {i.spec.id}
            </td>
            <td>
              <Status of={instanceState(i)} />
            </td>
            <td class="cut">{i.spec.meta?.version ?? none}</td>
            <td class="notes">
              {i.status.checks?.map((c) => (
                <p class={c.health === "passing" ? "quiet" : undefined}>
                  {c.name}: {c.health === "passing" ? c.health : c.output || c.health}
                  {i.status.stale && " (last report)"}
                </p>
              )) ?? none}
            </td>
          </tr>
        )}
      </Table>
    )}
  </Loaded>
);

const Sessions = ({ sessions, incomplete }: DrainStatus) => (
  <>
    {incomplete && <p class="notice warn">This list may be incomplete: {incomplete}</p>}
    <Table heads={["Call", "Port", "#Sessions", "#Oldest"]} rows={sessions} empty="No open sessions to show.">
      {(s) => (
        <tr>
          <td class="wide">
            <EdgeLink of={named(s)} />
          </td>
          <td>{s.port}</td>
          <td class="n">{s.count}</td>
          <td class="n">
            <Ago at={s.since} />
          </td>
        </tr>
      )}
    </Table>
  </>
);
