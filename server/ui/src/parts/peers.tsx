// Other meshes, and the services that they export to this one. A mesh without peers shows nothing of it.

import { anyAge, request, withQuery } from "../api";
import { count } from "../format";
import type { Flow, Import, Peer, Tone } from "../model";
import { useQuery } from "../query";
import { list } from "../read";
import { fullName } from "../session";
import { Mark, Panel, Problem, ServiceLink, Table } from "./basics";
import { Figures, figureHeads } from "./traffic";

const imports = async () => (await request<{ items: Import[] }>(withQuery("imports", anyAge))).items;

const nameOf = ({ peer, service: s }: Import) => `${peer}:${s.namespace === "default" ? "" : `${s.namespace}/`}${s.name}`;

function importTone(i: Import): Tone {
  if (i.healthy + i.stale === 0) return "fail";
  return i.state === "connected" && i.healthy === i.instances ? "ok" : "warn";
}

/** Traffic has the flows by destination. */
export function PeerServices({ part, unhealthy, traffic }: { part: string; unhealthy: boolean; traffic: Map<string | undefined, Flow> }) {
  const all = useQuery(10, imports);
  const rows = (all.data ?? []).filter((i) => nameOf(i).includes(part) && (!unhealthy || importTone(i) !== "ok"));
  return (
    <Panel title={`${count(rows.length, "service")} of peers`}>
      <Table heads={["Service", "#Healthy", ...figureHeads]} rows={rows} size={20} empty="No peer exports such a service.">
        {(i) => (
          <tr key={nameOf(i)}>
            <td class="wide">
              <Mark tone={importTone(i)} />
              <ServiceLink name={fullName(nameOf(i))} />
            </td>
            <td class="n">{`${i.healthy} of ${i.instances}${i.state === "connected" ? "" : ", when last heard"}`}</td>
            <Figures of={traffic.get(fullName(nameOf(i)))} />
          </tr>
        )}
      </Table>
      <Problem error={all.error} />
    </Panel>
  );
}

export function Peers() {
  const all = useQuery(10, list<Peer>, "peers");
  return (
    <Panel title="Peers">
      <Table heads={["Peer", "State", "#Round trip", "#Gateways", "#Exported", "Problem"]} rows={all.data ?? []} size={20} empty="None.">
        {({ name, status: s }) => (
          <tr key={name}>
            <td>
              <Mark tone={s.state === "connected" && !s.no_way ? "ok" : "warn"} />
              {name}
            </td>
            <td>{s.state}</td>
            <td class="n">{s.round_trip_ms && `${s.round_trip_ms.toFixed(1)} ms`}</td>
            <td class="n">{`${s.gateways} here, ${s.peer_gateways} there`}</td>
            <td class="n">{s.exported}</td>
            <td class="wide">{s.error ?? s.no_way}</td>
          </tr>
        )}
      </Table>
      <Problem error={all.error} />
    </Panel>
  );
}
