// Adding and draining hosts.
import { request, withQuery } from "../api";
import { meshctl } from "../commands";
import { type Host, joinTokens } from "../fleet";
import { clock, count } from "../format";
import { Button, Gaps, Mark, Opener } from "../parts/basics";
import { notify } from "../parts/change";
import { Code } from "../parts/copy";
import { EffectPreview, isHarmful, previewAction } from "../parts/effect";
import { useQuery } from "../query";
import { item, path } from "../read";
import { link } from "../route";
import { fullName, may } from "../session";
import { requireSame } from "../write";
import { ActionForm } from "./action";
import { words } from "./drafts";
import { Select, Step, Text, useDraft } from "./fields";
import { useSecret } from "./secret";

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
  const { secret, reveal } = useSecret();
  const body = { node: draft.node.trim(), services: words(draft.services).map(fullName), ttl: draft.ttl };
  if (secret) return <>{secret.render(close)}</>;

  const submit = async () => {
    const token = await request<JoinToken>("join-tokens", { body: { ...body, new_node: true }, writes: true });
    notify(`Created a join token for ${body.node}.`, {});
    reveal({ title: "Add a host", render: (done) => <Instructions node={body.node} token={token} close={done} /> });
  };
  return (
    <ActionForm verb="Create join token" equivalent={{ meshctl: meshctl(["token", "join"], body) }} submit={submit}>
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

const drainPath = (host: Host) => path("nodes", host.name, "drain");

export function DrainHost({ host }: { host: Host }) {
  const { name } = host;
  if (!may("write", "node", name)) return null;
  return host.status.drain ? (
    <Opener look="primary" text="Undrain…" title={`Undrain ${name}`}>
      {(close) => <Undrain host={host} close={close} />}
    </Opener>
  ) : (
    <Opener text="Drain…" title={`Drain ${name}`}>
      {(close) => <Drain host={host} close={close} />}
    </Opener>
  );
}

function Undrain({ host, close }: { host: Host; close: () => void }) {
  const effect = useQuery(0, previewAction, drainPath(host), "DELETE").data;
  const undrain = async () => {
    const address = withQuery(drainPath(host), { since: host.status.drain_since });
    notify(`Undrained ${host.name}.`, await request(address, { method: "DELETE", writes: true }));
    close();
  };
  return (
    <ActionForm verb="Undrain host" equivalent={{ meshctl: meshctl(["undrain", host.name]) }} submit={undrain}>
      <p>The host's healthy instances receive traffic again, except for those that were drained individually.</p>
      <EffectPreview effect={effect} />
    </ActionForm>
  );
}

const sessionOptions = { "": "Leave them open", "30s": "Close them over 30 seconds", "5m": "Close them over 5 minutes" };

function Drain({ host, close }: { host: Host; close: () => void }) {
  const { name, status } = host;
  const effect = useQuery(0, previewAction, drainPath(host), "PUT", {}).data;
  const [{ reason, within }, bind] = useDraft({ reason: "", within: "" });
  const drain = async () => {
    const body = { reason, close_sessions_within: within || undefined };
    const current = await request<Host>(path("nodes", name));
    requireSame(`The drain of ${name}`, status.drain, current.status.drain);
    notify(`Drained ${name}.`, await request(drainPath(host), { method: "PUT", body, writes: true }));
    close();
  };
  const command = meshctl(["drain", name], { reason, "close-sessions": !!within, timeout: within });
  return (
    <ActionForm verb="Drain host" danger={isHarmful(effect)} equivalent={{ meshctl: command }} submit={drain}>
      <p>Callers stop sending new traffic to this host ({count(status.instances, "instance")}) until you undrain it.</p>
      <div class="fields">
        <Text label="Reason" placeholder="Optional, such as a ticket" {...bind("reason")} />
        <Select label="Open sessions" hint="Such as database connections and streams" options={sessionOptions} {...bind("within")} />
      </div>
      <EffectPreview effect={effect} confirm />
    </ActionForm>
  );
}
