// Adding and draining hosts.
import { useState } from "preact/hooks";
import { request } from "../api";
import { meshctl } from "../commands";
import { type Host, joinTokens } from "../fleet";
import { clock, count, short } from "../format";
import type { Instance, Service } from "../model";
import { Button, Gaps, Mark, Opener } from "../parts/basics";
import { notify } from "../parts/change";
import { Code } from "../parts/copy";
import { useQuery } from "../query";
import { item, list, path, serviceOf } from "../read";
import { link } from "../route";
import { fullName, may } from "../session";
import { ActionForm } from "./action";
import { isHealthy } from "./capacity";
import { words } from "./drafts";
import { Acknowledge, Select, Step, Text, useDraft } from "./fields";
import { Snapshot } from "./resource";

interface JoinToken {
  token: string;
  accessor: string;
  expires: string;
  warnings?: string[];
}

export const AddHost = () =>
  may("write", "join_token") ? (
    <Opener look="primary" text="Add a host…" title="Add a host">
      {(close) => <Invite close={close} />}
    </Opener>
  ) : null;

function Invite({ close }: { close: () => void }) {
  const [draft, bind] = useDraft({ node: "", services: "", ttl: "1h" });
  const [token, setToken] = useState<JoinToken>();
  const body = { node: draft.node.trim(), services: words(draft.services).map(fullName), ttl: draft.ttl };
  if (token) return <Instructions node={body.node} token={token} close={close} />;
  return (
    <ActionForm
      verb="Create join token"
      equivalent={{ meshctl: meshctl(["token", "join"], body) }}
      submit={() => request<JoinToken>("join-tokens", { body, writes: true }).then(setToken)}
    >
      <p>A one-time join token lets one host join the mesh under the name that you choose.</p>
      <div class="fields">
        <Text label="Host name" hint="Lowercase letters, digits and hyphens" required {...bind("node")} />
        <Select label="Token expires" options={{ "10m": "In 10 minutes", "1h": "In 1 hour", "24h": "In 1 day" }} {...bind("ttl")} />
      </div>
      <Text
        label="Allowed services"
        hint="The host can run and act as these services. For example: web, batch/cron, shop/*"
        required
        {...bind("services")}
      />
    </ActionForm>
  );
}

/** Checks the token first, because another host may already be connected under the same name. */
async function progress(node: string, accessor: string) {
  const state = (await joinTokens(node)).find((t) => t.accessor === accessor)?.state ?? "revoked";
  if (state !== "used" || !may("read", "node", node)) return state;
  return (await item<Host>("nodes", node)).status.state === "connected" ? "used" : "unused";
}

function Instructions({ node, token, close }: { node: string; token: JoinToken; close: () => void }) {
  const state = useQuery(2, progress, node, token.accessor).data ?? "unused";
  return (
    <Step focus="button">
      <Gaps of={{ notes: token.warnings }} />
      <p>
        <strong>1.</strong> Install meshd on the host, and run:
      </p>
      <Code text={`sudo meshd join --node-name ${node}`} />
      <p>
        <strong>2.</strong> Paste this join token when prompted. It expires at {clock(token.expires)}, and can't be shown again.
      </p>
      <Code text={token.token} />
      <div class="spread">
        <p role="status">
          <Mark tone={state === "used" ? "ok" : state === "unused" ? "idle" : "fail"} />
          {state === "used" ? (
            <a href={link("host", { name: node })}>{node} has joined the mesh.</a>
          ) : state === "unused" ? (
            `Waiting for ${node} to join…`
          ) : (
            `The token is ${state}. Create another one.`
          )}
        </p>
        <Button look="primary" onClick={close}>
          Done
        </Button>
      </div>
    </Step>
  );
}

/** Returns the services whose only healthy instances are on a host, or null if the user can't see instances. */
async function servedOnlyBy(node: string): Promise<string[] | null> {
  if (!may("read", "instance") || !may("read", "service")) return null;
  const [instances, services] = await Promise.all([list<Instance>("instances"), list<Service>("services")]);
  const healthy = instances.filter(isHealthy);
  const served = (here: boolean) => new Set(healthy.filter((i) => (i.spec.node === node) === here).map(serviceOf));
  const [here, elsewhere] = [served(true), served(false)];
  return services
    .filter((s) => s.spec.ports?.length)
    .map(serviceOf)
    .filter((name) => here.has(name) && !elsewhere.has(name));
}

/** The keys close an open dialog if another user drains or undrains the host, so that its button never changes meaning. */
export function DrainHost({ host }: { host: Host }) {
  const { name } = host;
  if (!may("write", "node", name)) return null;
  const undrain = async () => notify(`Undrained ${name}.`, await request(path("nodes", name, "drain"), { method: "DELETE", writes: true }));
  return host.status.drain ? (
    <Opener key="undrain" look="primary" text="Undrain…" title={`Undrain ${name}`}>
      {(close) => (
        <ActionForm verb="Undrain host" equivalent={{ meshctl: meshctl(["undrain", name]) }} submit={() => undrain().then(close)}>
          <p>The host's healthy instances receive traffic again, except for those that were drained individually.</p>
        </ActionForm>
      )}
    </Opener>
  ) : (
    <Opener key="drain" text="Drain…" title={`Drain ${name}`}>
      {(close) => <Snapshot load={() => servedOnlyBy(name)}>{(lost) => <Drain host={host} lost={lost} close={close} />}</Snapshot>}
    </Opener>
  );
}

const sessionOptions = { "": "Leave them open", "30s": "Close them over 30 seconds", "5m": "Close them over 5 minutes" };

function Drain({ host: { name, status }, lost, close }: { host: Host; lost: string[] | null; close: () => void }) {
  const [{ reason, within }, bind] = useDraft({ reason: "", within: "" });
  const drain = async () => {
    const body = { reason, close_sessions_within: within || undefined };
    notify(`Drained ${name}.`, await request(path("nodes", name, "drain"), { method: "PUT", body, writes: true }));
    close();
  };
  const command = meshctl(["drain", name], { reason, "close-sessions": !!within, timeout: within });
  return (
    <ActionForm verb="Drain host" danger={!!lost?.length} equivalent={{ meshctl: command }} submit={drain}>
      <p>Callers stop sending new traffic to this host ({count(status.instances, "instance")}) until you undrain it.</p>
      <div class="fields">
        <Text label="Reason" placeholder="Optional, such as a ticket" {...bind("reason")} />
        <Select label="Open sessions" hint="Such as database connections and streams" options={sessionOptions} {...bind("within")} />
      </div>
      {!lost && <p class="notice">Your token can't check whether other hosts can take over this traffic.</p>}
      {!!lost?.length && (
        <Acknowledge>
          <strong>No other host has a healthy instance of {lost.map(short).join(", ")}.</strong> Calls will fail unless a failover is
          configured. Drain anyway.
        </Acknowledge>
      )}
    </ActionForm>
  );
}
