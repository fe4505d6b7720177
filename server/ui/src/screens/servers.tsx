// The servers and their quorum.
import { failureTolerance, members, type Server, serverState } from "../fleet";
import { count } from "../format";
import { Requires, Status } from "../parts/admin";
import { Ago, Heading, Loaded, Panel, Properties, Stat } from "../parts/basics";
import { useQuery } from "../query";
import { link } from "../route";

export const Servers = () => (
  <>
    <Heading
      title="Servers"
      note="The servers store the configuration and issue certificates. Service traffic doesn't pass through them."
    />
    <Requires kind="operator">
      <Cluster />
    </Requires>
  </>
);

const Cluster = () => (
  <Loaded query={useQuery(3, members)}>
    {({ members: servers, held = [] }) => {
      const healthy = servers.filter((s) => serverState(s)[0] === "ok").length;
      const leader = servers.find((s) => s.leader && !s.problem && !s.contact);
      const tolerance = failureTolerance(servers);
      return (
        <>
          <div class="stats">
            <Stat label="Healthy" value={healthy} tone={healthy === servers.length ? "ok" : "fail"}>
              of {count(servers.length, "server")}
            </Stat>
            <Stat label="Leader" value={leader?.name ?? "none"} tone={leader ? undefined : "fail"}>
              {leader ? `State is stored in ${leader.store ?? "Raft"}` : "Changes will fail"}
            </Stat>
            <Stat label="Failure tolerance" value={Math.max(0, tolerance)} tone={tolerance > 0 ? "ok" : tolerance ? "fail" : "warn"}>
              {tolerance > 0
                ? `${count(tolerance, "server")} can fail safely`
                : tolerance
                  ? "No quorum"
                  : "One failure would block changes"}
            </Stat>
            <Stat
              label="Agents"
              value={servers.reduce((sum, s) => sum + s.agents, 0)}
              href={link("host")}
              tone={held.length ? "warn" : undefined}
            >
              {held.length ? `${count(held.length, "host")} quarantined` : "View hosts"}
            </Stat>
          </div>
          <div class="server-cards">
            {servers.map((s) => (
              <Card key={s.name} server={s} leads={s === leader} />
            ))}
          </div>
        </>
      );
    }}
  </Loaded>
);

const Card = ({ server: s, leads }: { server: Server; leads: boolean }) => (
  <Panel
    title={s.name}
    tools={<span class={`badge ${leads ? "ok" : "quiet"}`}>{leads ? "leader" : s.store ? "member" : s.voter ? "voter" : "non-voter"}</span>}
  >
    <div class="pad">
      <Properties
        of={{
          State: <Status of={serverState(s)} />,
          Address: s.address ?? "local",
          ...(!s.problem && {
            Version: s.version,
            Started: <Ago at={s.started} />,
            Agents: String(s.agents),
            Revision: String(s.position.revision),
          }),
        }}
      />
    </div>
    {[s.problem ?? [], s.broken ?? [], s.strangers ?? []].flat().map((text) => (
      <p class="notice fail">{text}</p>
    ))}
  </Panel>
);
