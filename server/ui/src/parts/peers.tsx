// Other meshes, and the services that they export to this one. A mesh without peers shows nothing of it.

import { anyAge, request, withQuery } from "../api";
import { count, importTone, isUnhealthy } from "../format";
import type { Flow, Import, Peer } from "../model";
import { useQuery } from "../query";
import { list } from "../read";
import { fullName } from "../session";
import { Loaded, Mark, Panel, ServiceLink, Table } from "./basics";
import { Figures, figureHeads } from "./traffic";

export const imports = async () => (await request<{ items: Import[] }>(withQuery("imports", anyAge))).items;

export const nameOf = ({ peer, service: s }: Import) => `${peer}:${s.namespace === "default" ? "" : `${s.namespace}/`}${s.name}`;

/** Traffic has the flows by destination. */
export function PeerServices({ part, unhealthy, traffic }: { part: string; unhealthy: boolean; traffic: Map<string | undefined, Flow> }) {
  const all = useQuery(10, imports);
  const flowOf = (i: Import) => traffic.get(fullName(nameOf(i)));
  const tone = (i: Import) => importTone(i, flowOf(i));
  const rows = (all.data ?? []).filter((i) => nameOf(i).includes(part) && (!unhealthy || isUnhealthy(tone(i))));
  return (
    <Panel title={`${all.data ? count(rows.length, "service") : "Services"} from peer meshes`}>
      <Loaded query={all}>
        {() => (
          <Table heads={["Service", "#Healthy", ...figureHeads]} rows={rows} size={20} empty="No peer mesh exports a matching service.">
            {(i) => (
              <tr key={nameOf(i)}>
                <td class="wide">
                  <Mark tone={tone(i)} />
                  <ServiceLink name={fullName(nameOf(i))} />
                </td>
                <td class="n">{`${i.healthy} of ${i.instances}${i.state === "connected" ? "" : " (last known)"}`}</td>
                <Figures of={flowOf(i)} />
              </tr>
            )}
          </Table>
        )}
      </Loaded>
    </Panel>
  );
}

export function Peers() {
  const all = useQuery(10, list<Peer>, "peers");
  return (
    <Panel title="Peer meshes">
      <Loaded query={all}>
        {() => (
          <Table
            heads={["Peer mesh", "State", "#Round trip", "#Mesh gateways", "#Exported", "Problem"]}
            rows={all.data ?? []}
            size={20}
            empty="No peer meshes."
          >
            {({ name, spec, status: s }) => (
              <tr key={name}>
                <td>
                  <Mark tone={s.state === "connected" && !s.no_way ? "ok" : "warn"} />
                  {spec.datacenter ? `${name} (datacenter)` : name}
                </td>
                <td>{s.state}</td>
                <td class="n">{s.round_trip_ms && `${s.round_trip_ms.toFixed(1)} ms`}</td>
                <td class="n">{`${s.gateways} local, ${s.peer_gateways} remote`}</td>
                <td class="n">{s.exported}</td>
                <td class="wide">{s.error ?? s.no_way}</td>
              </tr>
            )}
          </Table>
        )}
      </Loaded>
    </Panel>
  );
}
