// Loading and listing the calls that bypass the mesh.
import { type Parameters, request, withQuery } from "../api";
import { duration, number } from "../format";
import type { DirectCall } from "../model";
import { Mark, Table } from "../parts/basics";
import { useQuery } from "../query";
import { type Discovery, endpointName, milliseconds, protection } from "./discovery";

/** Every request queries the agents, so it is repeated rarely. */
const pollSeconds = 30;

export async function discover(params: Parameters): Promise<Discovery> {
  const found = await request<Discovery>(withQuery("discovery", params));
  return { ...found, hosts: found.hosts ?? [], workloads: found.workloads ?? [], calls: found.calls ?? [] };
}

async function fromOptedInHosts(service?: string) {
  const found = await discover({ service, opted_in: true });
  return found.hosts.length ? found : null;
}

/** Polls the hosts that have discovery turned on. The data is null if there are none. */
export const useDiscovery = (service?: string) => useQuery(pollSeconds, fromOptedInHosts, service);

export function Protection({ of }: { of: Discovery }) {
  const { figure, detail, complete } = protection(of);
  return (
    <p class="protection">
      {!complete && <Mark tone={of.coverage.direct ? "warn" : "unknown"} />}
      <strong>Protected dependencies: {figure}</strong>{" "}
      <span class="quiet">{detail}. This shows which calls use the mesh, not whether they succeed.</span>
    </p>
  );
}

function unknownHosts({ hosts }: Discovery): string {
  const names = hosts.filter((host) => host.unknown).map((host) => `${host.node || "hosts that you can't view"} (${host.unknown})`);
  return names.slice(0, 5).join(", ") + (names.length > 5 ? ` and ${names.length - 5} more` : "");
}

export const DirectCalls = ({ calls, of }: { calls: DirectCall[]; of: Discovery }) => (
  <>
    <Table
      heads={["Direct caller", "Destination", "Address", "#Connections", "#Open", "#Last connected"]}
      rows={calls}
      empty="No direct calls observed."
    >
      {(call) => (
        <tr>
          <td class="wide">{endpointName(call.source, call.from)}</td>
          <td>{endpointName(call.destination, "external host")}</td>
          <td>
            <code>{call.to}</code>
          </td>
          <td class="n">{number(call.connections)}</td>
          <td class="n">{number(call.open ?? 0)}</td>
          <td class="n">{duration(milliseconds(call.idle))} ago</td>
        </tr>
      )}
    </Table>
    {unknownHosts(of) && <p class="notice warn">Direct calls are unknown on {unknownHosts(of)}.</p>}
  </>
);
