// Which callers a stage change would break.
import { asError, request } from "../api";
import { count, duration } from "../format";
import { Acknowledge } from "../forms/fields";
import type { Access, DirectCall } from "../model";
import { Gaps, Table } from "../parts/basics";
import { useQuery } from "../query";
import { discover, unknownHosts } from "./calls";
import { type Adoption, bypassing, type Discovery, endpointName, milliseconds, type Stage, targets } from "./discovery";

interface Effect {
  verdict: "breaks" | "unknown";
  why: string;
}

/** Asks the server what would happen to a call that the stage may send through the mesh. */
async function whenRedirected(call: DirectCall, stage: Stage): Promise<Effect | undefined> {
  const body = { source: call.source.service, destination: call.destination.service, port: call.port };
  try {
    const access = await request<Access>("intentions/check", { body });
    if (access.reason === "depends-on-request") return { verdict: "unknown", why: access.text };
    const staysDirect = stage === "routed" && access.reason === "no-intention";
    return access.allowed || staysDirect ? undefined : { verdict: "breaks", why: access.text };
  } catch (e) {
    return { verdict: "unknown", why: asError(e).message };
  }
}

/** Reports whether a closed port still accepts a call: from the service itself or from uncaptured root, on the same host. */
function isExempt({ source, destination }: DirectCall): boolean {
  if (!source.node || source.node !== destination.node) return false;
  return source.captured ? source.service === destination.service : source.user === "root" && !source.container;
}

async function assess(service: string, { stage, addresses, open_ports }: Adoption) {
  const discovery = await discover({ service });
  const targetOf = targets(discovery);
  const direct = new Set(bypassing(discovery));

  const effectOn = async (call: DirectCall): Promise<Effect | undefined> => {
    const target = targetOf(call);
    if (target && (!target.workload.adoptable || target.port.excluded)) return undefined;
    if (stage === "seen") {
      const losesRoute = call.routed && target?.port.closed;
      return losesRoute ? { verdict: "unknown", why: "It may connect directly again, but the port is protected." } : undefined;
    }
    if (!direct.has(call)) return undefined;

    const redirected = call.source.captured && addresses?.some(({ address }) => address === call.to);
    if (stage === "closed" && !open_ports?.includes(call.port ?? "")) {
      if (isExempt(call)) return undefined;

      // Its open connections survive closing. A loopback-only listener has no address to adopt.
      const adopted = addresses?.some(({ address }) => address.endsWith(`:${target?.port.port}`));
      if (adopted && call.source.captured && target?.port.localhost?.includes(call.to)) return whenRedirected(call, stage);

      if (!redirected) return { verdict: "breaks", why: "It connects directly, and would be refused." };
      if (call.open) return { verdict: "breaks", why: `Closing would cut ${count(call.open, "open direct connection")}.` };
    }
    return redirected && !call.routed ? whenRedirected(call, stage) : undefined;
  };

  const affected: (Effect & { call: DirectCall })[] = [];
  for (const call of discovery.calls.filter((c) => c.destination.service === service)) {
    const effect = await effectOn(call);
    if (effect) affected.push({ ...effect, call });
  }
  return { discovery, affected };
}

function caveats({ workloads }: Discovery, service: string, { stage, addresses }: Adoption): string[] {
  if (stage === "seen") return [];
  const notes = [];
  if (!addresses?.length) notes.push("No address is approved, so no direct call is redirected to the mesh.");
  for (const { node, ports = [] } of workloads.filter((w) => w.service === service)) {
    for (const port of ports) {
      const name = `Port ${port.port} on ${node || "one host"}`;
      if (port.udp) notes.push(`${name} uses UDP, so its callers are unknown.`);
      if (port.excluded) notes.push(`${name} is not affected: ${port.excluded}`);
      if (port.no_caller_address) notes.push(`${name} won't see its callers' addresses: ${port.no_caller_address}`);
    }
  }
  return notes;
}

/** Saving requires an acknowledgment unless the preview is complete and names no caller. */
export function StageImpact({ service, spec }: { service: string; spec: Adoption }) {
  const { data, error } = useQuery(0, assess, service, spec);
  if (!data) {
    return (
      <Acknowledge key="pending">
        {error ? `The affected callers are unknown (${error.message}).` : "Checking which callers would break…"} Continue without a preview.
      </Acknowledge>
    );
  }

  const { discovery, affected } = data;
  const periods = discovery.hosts.filter((host) => host.observed).map((host) => milliseconds(host.observed));
  const unknown = unknownHosts(discovery);
  return (
    <>
      <div class="effects">
        <p>
          {periods.length
            ? `Based on ${duration(Math.min(...periods))} of observation. Jobs that run less often may be missing.`
            : "No host has observed any traffic."}
        </p>
        <Table
          heads={["Effect", "Caller"]}
          rows={affected}
          empty={
            periods.length
              ? "No observed caller would be denied or refused. Network paths were not tested."
              : "No evidence: no callers were observed."
          }
          size={8}
        >
          {({ call, verdict, why }) => (
            <tr>
              <td class={verdict === "breaks" ? "fail" : "warn"}>{verdict}</td>
              <td class="wide">
                {endpointName(call.source, call.from)} → <code>{call.to}</code>
                <p class="quiet small">{why}</p>
              </td>
            </tr>
          )}
        </Table>
      </div>
      <Gaps of={{ notes: caveats(discovery, service, spec) }} />
      {unknown && <Acknowledge>Callers are unknown on {unknown}. Continue anyway.</Acknowledge>}
      {affected.length > 0 && <Acknowledge>This change may break {count(affected.length, "caller")}. Continue anyway.</Acknowledge>}
    </>
  );
}
