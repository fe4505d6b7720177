// Changing a service's adoption stage.
import { useMemo, useState } from "preact/hooks";
import { duration, short } from "../format";
import { Checkbox, Select } from "../forms/fields";
import { ResourceForm, Snapshot } from "../forms/resource";
import type { Item } from "../model";
import { Gaps, Opener } from "../parts/basics";
import { useQuery } from "../query";
import { path } from "../read";
import { may } from "../session";
import { latest } from "../write";
import { discover } from "./calls";
import { type AdoptedAddress, type Adoption, type Discovery, milliseconds, type Stage, stageEffects, stages } from "./discovery";

export function ChangeStage({ service }: { service: string }) {
  if (!may("write", "service", service)) return null;
  return (
    <Opener text="Change stage…" title={`Change the stage of ${short(service)}`}>
      {(close) => (
        <Snapshot load={() => latest<Item<Adoption>>(path("adoptions", service))}>
          {(stored, reload) => <Fields service={service} stored={stored} reload={reload} done={close} />}
        </Snapshot>
      )}
    </Opener>
  );
}

/** Returns the addresses that the service's hosts report. They are untrusted, so the user approves each one. */
function reportedAddresses({ workloads }: Discovery, service: string): AdoptedAddress[] {
  return workloads
    .filter((w) => w.service === service && w.adoptable && w.node)
    .flatMap(({ node = "", instance, ports = [] }) =>
      ports
        .filter((port) => !port.udp && !port.excluded)
        .flatMap(({ name, addresses = [] }) => addresses.map((address) => ({ address, node, instance, port: name }))),
    );
}

/** Returns the limits of a stage and of its preview. */
function caveats({ workloads, hosts }: Discovery, service: string, { stage, addresses }: Adoption): string[] {
  if (stage === "seen") return [];

  const periods = hosts.filter((host) => host.observed).map((host) => milliseconds(host.observed));
  const notes = [
    periods.length
      ? `The preview is based on ${duration(Math.min(...periods))} of observation. Jobs that run less often may be missing.`
      : "No host has observed any direct calls yet.",
  ];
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

function Fields({ service, stored, ...outcome }: { service: string; stored: Item<Adoption> | null; reload: () => void; done: () => void }) {
  const [stage, setStage] = useState<Stage>(stored?.spec.stage ?? "seen");
  const [approved, setApproved] = useState<AdoptedAddress[]>([]);
  const existing = stored?.spec.addresses ?? [];
  const discovery = useQuery(0, discover, { service, opted_in: true }).data;
  const reported = useMemo(() => (discovery ? reportedAddresses(discovery, service) : []), [discovery]);
  const offered = stage === "seen" ? [] : reported.filter((a) => !existing.some(({ address }) => address === a.address));

  // Moving one stage at a time prepares destinations before their callers, and reverses that order going back.
  const position = stored ? stages.indexOf(stored.spec.stage) : -1;
  const options = Object.fromEntries(stages.filter((_, i) => Math.abs(i - position) <= 1).map((s) => [s, s]));

  const propose = () => {
    const [namespace, name = ""] = service.split("/");
    const spec: Adoption = { ...(stored?.spec ?? { namespace, name }), stage };
    const added = offered.filter((a) => approved.includes(a));
    if (added.length) spec.addresses = [...existing, ...added];
    const notices = discovery && <Gaps of={{ notes: caveats(discovery, service, spec) }} />;
    return { kind: "adoption", address: path("adoptions", service), stored, spec, notices };
  };
  return (
    <ResourceForm verb="Set stage" propose={propose} {...outcome}>
      <Select
        label="Stage"
        hint={stageEffects[stage]}
        options={options as Record<Stage, string>}
        value={stage}
        set={(s: Stage) => setStage(s)}
      />
      {offered.map((a) => (
        <Checkbox value={approved.includes(a)} set={(on) => setApproved(on ? [...approved, a] : approved.filter((other) => other !== a))}>
          Redirect calls to <code>{a.address}</code> on {a.node}
        </Checkbox>
      ))}
      <p class="quiet small">
        Unlike <code>meshctl adopt</code>, this form doesn't create intentions, test network paths, wait for open connections, or roll back
        if calls fail.
      </p>
    </ResourceForm>
  );
}
