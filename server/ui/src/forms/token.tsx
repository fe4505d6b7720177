// Creating and revoking API tokens.
import { useState } from "preact/hooks";
import { now, request, withQuery } from "../api";
import { meshctl, type TokenRequest, tokenCommand, tokenTerraform } from "../commands";
import { clock } from "../format";
import type { Item } from "../model";
import { Button, Loaded, Opener, usePage } from "../parts/basics";
import { notify } from "../parts/change";
import { Code } from "../parts/copy";
import { useQuery } from "../query";
import { list, path } from "../read";
import { may, session } from "../session";
import { type Token, tokenName } from "../users";
import { ActionForm } from "./action";
import { Acknowledge, Checkbox, Select, Step, Text, useDraft } from "./fields";
import { useSecret } from "./secret";

type Grant = Pick<Item<{ description?: string; policies?: string[] }>, "kind" | "name" | "spec">;

/** Lists the policies and roles to choose from. A user who can't list them can still pass on their own. */
async function grantable(): Promise<Grant[]> {
  const own = session.value?.who?.token;
  const of = async (kind: string, collection: "policies" | "roles"): Promise<Grant[]> =>
    may("read", kind) ? list<Grant & Item>(collection) : (own?.[collection] ?? []).map((name) => ({ kind, name, spec: {} }));
  return (await Promise.all([of("policy", "policies"), of("role", "roles")])).flat();
}

const namespaceNames = async () => (may("read", "namespace") ? (await list("namespaces")).map((n) => n.name) : []);

/** A token can't outlive its creator, so longer lifetimes aren't offered. */
function lifetimes(): Record<string, string> {
  const limit = session.value?.who?.token?.expires;
  const all = Object.entries({ "1h": "In 1 hour", "24h": "In 1 day", "168h": "In 7 days", "720h": "In 30 days", "8760h": "In 1 year" });
  const possible = all.filter(([ttl]) => !limit || now() + Number.parseInt(ttl, 10) * 3_600_000 < Date.parse(limit));
  return { ...Object.fromEntries(possible), "": limit ? `With your own token (${clock(limit)})` : "Never" };
}

export const NewToken = () =>
  may("write", "token", "*") ? (
    <Opener look="primary" text="New token…" title="New API token">
      {(close) => <Create close={close} />}
    </Opener>
  ) : null;

const TokenSecret = ({ name, secret, close }: { name: string; secret: string; close: () => void }) => (
  <Step focus="button">
    <p class="notice warn">
      <strong>Copy the secret of {name} now.</strong> It can't be shown again.
    </p>
    <Code text={secret} />
    <div class="tools end">
      <Button look="primary" onClick={close}>
        Done
      </Button>
    </div>
  </Step>
);

function Create({ close }: { close: () => void }) {
  const [options] = useState(lifetimes);
  const [draft, bind] = useDraft({
    description: "",
    ttl: "720h" in options ? "720h" : "",
    grants: [] as Grant[],
    namespace: "",
    access: "read",
  });
  const { secret, reveal } = useSecret();
  const query = useQuery(0, grantable);
  const { rows, pager } = usePage(query.data ?? [], 8);
  const chosen = (kind: string) => draft.grants.filter((g) => g.kind === kind).map((g) => g.name);
  const namespaces = useQuery(0, namespaceNames).data;
  const namespace = draft.namespace.trim();
  const body: TokenRequest = {
    description: draft.description.trim(),
    policies: chosen("policy"),
    roles: chosen("role"),
    ...(namespace && { [`${draft.access}_namespaces`]: [namespace] }),
    ttl: draft.ttl || undefined,
  };
  if (secret) return <>{secret.render(close)}</>;

  const submit = async () => {
    const created = await request<{ secret: string; warnings?: string[] }>("tokens", { body, writes: true });
    notify(`Created token ${body.description}.`, created);
    reveal({ title: "New API token", render: (done) => <TokenSecret name={body.description} secret={created.secret} close={done} /> });
  };
  const toggle = (grant: Grant, on: boolean) => bind("grants").set(on ? [...draft.grants, grant] : draft.grants.filter((g) => g !== grant));
  return (
    <ActionForm
      verb="Create token"
      equivalent={{ meshctl: tokenCommand(body), terraform: namespace ? undefined : tokenTerraform(body) }}
      submit={submit}
    >
      <div class="fields">
        <Text label="Name" hint="Who or what uses the token. It appears in the history." required {...bind("description")} />
        <Select label="Expires" options={options} {...bind("ttl")} />
      </div>
      <div class="fields">
        <Text
          label="Namespace"
          hint="Grants access to everything in one namespace. No access policy is needed."
          placeholder="None"
          suggestions={namespaces}
          {...bind("namespace")}
        />
        <Select
          label="Namespace access"
          options={{ read: "Read", write: "Read and write" } as Record<string, string>}
          {...bind("access")}
        />
      </div>
      <fieldset class="form-card" aria-label="Access policies and roles">
        <strong>Access policies and roles</strong>
        <div>
          <Loaded query={query}>
            {() =>
              rows.map((g) => (
                <Checkbox key={g.kind + g.name} value={draft.grants.includes(g)} set={(on) => toggle(g, on)}>
                  {g.name} {g.kind === "role" && <span class="badge">role</span>}{" "}
                  <span class="quiet small">{g.spec.description ?? g.spec.policies?.join(", ")}</span>
                </Checkbox>
              ))
            }
          </Loaded>
        </div>
        {pager}
      </fieldset>
    </ActionForm>
  );
}

export const RevokeToken = ({ token }: { token: Token }) =>
  may("write", "token", token.accessor) ? (
    <Opener look="plain" text="Revoke…" label={`Revoke… ${tokenName(token)}`} title={`Revoke ${tokenName(token)}`}>
      {(close) => <Revoke token={token} close={close} />}
    </Opener>
  ) : null;

function Revoke({ token, close }: { token: Token; close: () => void }) {
  const [cascade, setCascade] = useState(false);
  const [keep, setKeep] = useState(false);
  const choose = (revokeChildren: boolean, keepChildren: boolean) => {
    setCascade(revokeChildren);
    setKeep(keepChildren);
  };
  const revoke = async () => {
    const address = withQuery(path("tokens", token.accessor), { cascade, keep_children: keep });
    notify(`Revoked ${tokenName(token)}.`, await request(address, { method: "DELETE", writes: true }));
    close();
  };
  return (
    <ActionForm
      verb="Revoke token"
      danger
      equivalent={{ meshctl: meshctl(["token", "delete", token.accessor], { cascade, "keep-children": keep }) }}
      submit={revoke}
    >
      <p>The token stops working immediately, along with the unused join and peering tokens that it created. You can't undo this.</p>
      {token.managed_by && (
        <Acknowledge>
          <strong>Terraform manages this token.</strong> The next apply will fail until you remove the resource or give it a new secret.
          Continue anyway.
        </Acknowledge>
      )}
      {token.accessor === session.value?.who?.token?.accessor && (
        <Acknowledge>
          <strong>You are logged in with this token.</strong> Revoke it and log out.
        </Acknowledge>
      )}
      <p>If it created API tokens that are still valid, choose what happens to them.</p>
      <Checkbox value={cascade} set={(on) => choose(on, false)}>
        Also revoke the API tokens that it created. Do this if its secret has leaked.
      </Checkbox>
      <Checkbox value={keep} set={(on) => choose(false, on)}>
        Keep the API tokens that it created.
      </Checkbox>
    </ActionForm>
  );
}
