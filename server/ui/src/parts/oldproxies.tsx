// The proxy processes that keep their sessions after a restart or an upgrade.
import { anyAge, request, withQuery } from "../api";
import type { OldProxy } from "../fleet";
import { count, none } from "../format";
import { useQuery } from "../query";
import { path } from "../read";
import { Ago, Loaded, Panel, Table } from "./basics";

interface Response {
  hosts: { node: string; processes: OldProxy[]; error?: string }[];
}

export async function oldProxiesByHost(): Promise<Record<string, OldProxy[]>> {
  const { hosts } = await request<Response>(withQuery(path("old-proxies"), anyAge));
  return Object.fromEntries(hosts.map((host) => [host.node, host.processes]));
}

export function summarizeOldProxies(processes: OldProxy[]): string {
  const describe = (p: OldProxy) => {
    const sessions = p.sessions === undefined ? "sessions unknown" : count(p.sessions, "session");
    return `${p.version} (${p.active ? "active, " : ""}${sessions})`;
  };
  return processes.length ? `Old proxies: ${processes.map(describe).join(", ")}` : "";
}

function closing(p: OldProxy): string {
  if (p.until) return `by ${new Date(p.until).toLocaleString()}`;
  if (p.closes_at === "next_upgrade") return "at the next upgrade or restart";
  if (p.closes_at === "next_minor_version") return "at the next minor version";
  return "when they end";
}

export function OldProxies({ node }: { node: string }) {
  const query = useQuery(5, request<Response>, withQuery(path("nodes", node, "old-proxies"), anyAge));
  return (
    <Panel title="Old proxy processes">
      <Loaded query={query}>
        {({ hosts: [host] }) => (
          <>
            {host?.error && <p class="notice warn">This is the host's last report: {host.error}</p>}
            <Table heads={["Process", "Version", "Sessions close", "#Sessions", "#Attached"]} rows={host?.processes ?? []} empty="None.">
              {(p) => (
                <tr key={p.pid}>
                  <td>
                    {p.pid || none} {p.active && <span class="badge warn">active</span>}
                  </td>
                  <td class="cut">{p.version}</td>
                  <td>{closing(p)}</td>
                  <td class="n">{p.sessions ?? none}</td>
                  <td class="n">
                    <Ago at={p.since} />
                  </td>
                </tr>
              )}
            </Table>
            <p class="pad quiet small">
              To close their sessions gradually, run <code>meshctl proxy close-old --node {node}</code>
            </p>
          </>
        )}
      </Loaded>
    </Panel>
  );
}
