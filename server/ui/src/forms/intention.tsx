// Creating, editing and deleting intentions.
import { useRef } from "preact/hooks";
import { ApiError, now } from "../api";
import { meshctl } from "../commands";
import { clock, edgeName } from "../format";
import { keepingPrevious } from "../grant";
import type { Intention, Item } from "../model";
import { intentionSide } from "../names";
import { Opener } from "../parts/basics";
import { useQuery } from "../query";
import { list } from "../read";
import { fullName, may } from "../session";
import { intentionPath, type Pair, storedIntention } from "../write";
import { intentionDraft, intentionSpec } from "./drafts";
import { Kept, Select, Text, useDraft } from "./fields";
import { DeleteForm, ResourceForm, Snapshot } from "./resource";
import { Rules } from "./rules";

const actions = [
  ["allow", "Allow", "Allow all calls"],
  ["deny", "Deny", "Deny all calls"],
  ["rules", "HTTP rules", "Decide by method, path and headers"],
] as const;
const lifetimes = { "": "Never", "1h": "In 1 hour", "8h": "In 8 hours", "24h": "In 1 day", "168h": "In 7 days", "720h": "In 30 days" };

const mayWrite = ({ destination }: Pair) => may("write", "intention", intentionSide(destination).slice(0, 2).join("/"));
const serviceNames = async () => (may("read", "service") ? (await list("services")).map((s) => s.name) : []);

export function NewIntention({ destination = "" }: { destination?: string }) {
  const pair = { source: "", destination };
  if (destination ? !mayWrite(pair) : !may("write", "intention")) return null;
  return (
    <Opener look={destination ? undefined : "primary"} text="New intention…" title="New intention">
      {(close) => <Editor pair={pair} close={close} />}
    </Opener>
  );
}

export function EditIntention({ pair }: { pair: Pair }) {
  if (!mayWrite(pair)) return null;
  return (
    <Opener look="plain" text="Edit…" label={`Edit… ${edgeName(pair)}`} title={`Edit intention ${edgeName(pair)}`}>
      {(close) => <Editor pair={pair} close={close} />}
    </Opener>
  );
}

/** An edit must not turn into a new intention, whose default is to allow. */
async function existing(pair: Pair): Promise<Item<Intention>> {
  const stored = await storedIntention(pair);
  if (stored) return stored;
  throw new ApiError("not_found", `Intention ${edgeName(pair)} does not exist.`, "It may have been deleted after this page was loaded.");
}

function Editor({ pair, close }: { pair: Pair; close: () => void }) {
  const edited = useRef(pair); // changes if a new intention turns out to exist
  return (
    <Snapshot load={async () => (edited.current.source ? existing(edited.current) : null)}>
      {(stored, reload) => (
        <Fields
          stored={stored}
          pair={edited.current}
          close={close}
          open={(other) => {
            edited.current = other;
            reload();
          }}
        />
      )}
    </Snapshot>
  );
}

function Fields({
  stored,
  pair,
  open,
  close,
}: {
  stored: Item<Intention> | null;
  pair: Pair;
  open: (pair: Pair) => void;
  close: () => void;
}) {
  const [draft, bind] = useDraft(intentionDraft(stored?.spec ?? { source: pair.source, destination: pair.destination, action: "allow" }));
  const services = useQuery(0, serviceNames).data;
  const side = { required: true, readOnly: !!stored, suggestions: services };
  const expires = stored?.spec.expires;
  const propose = () => {
    const spec = keepingPrevious(intentionSpec(draft, now()), stored?.spec);
    return { kind: "intention", address: intentionPath(spec), stored, spec };
  };
  return (
    <ResourceForm verb={stored ? "Save intention" : "Create intention"} propose={propose} reload={() => open(propose().spec)} done={close}>
      <div class="fields">
        <Text label="Source" hint="The caller, such as web, shop/web, shop/* or label:pci" {...side} {...bind("source")} />
        <Text label="Destination" hint="The service that it calls, such as api, shop/api or shop/*" {...side} {...bind("destination")} />
      </div>
      <fieldset class="fields" aria-label="Decision">
        {actions.map(([action, title, text]) => (
          <label key={action} class="check form-card option">
            <input type="radio" name="action" checked={draft.action === action} onChange={() => bind("action").set(action)} />
            <span>
              <strong>{title}</strong> <span class="quiet small">{text}</span>
            </span>
          </label>
        ))}
      </fieldset>
      {draft.action === "rules" && <Rules {...bind("rules")} />}
      <div class="fields">
        <Text label="Port names" placeholder="All ports" {...bind("ports")} />
        <Select label="Expires" options={{ ...(expires ? { [expires]: clock(expires) } : {}), ...lifetimes }} {...bind("expires")} />
        <Text label="Reason" placeholder="Optional, such as a ticket" {...bind("reason")} />
      </div>
      {stored?.spec.mode === "observe" && <p class="notice warn">This intention is in observe mode, so it isn't enforced.</p>}
      {stored?.spec.temporary?.some((t) => Date.parse(t.expires) > now()) && (
        <p class="notice warn">Saving ends this intention's temporary access.</p>
      )}
      <Kept fields={draft.kept} />
    </ResourceForm>
  );
}

export function DeleteIntention({ pair }: { pair: Pair }) {
  if (!mayWrite(pair)) return null;
  const qualified = (name: string) => (name.includes(":") ? name : fullName(name)); // meshctl would use its context's namespace
  const command = meshctl(["intention", "delete", qualified(pair.source), qualified(pair.destination)]);
  return (
    <Opener look="plain" text="Delete…" label={`Delete… ${edgeName(pair)}`} title={`Delete intention ${edgeName(pair)}`}>
      {(close) => <DeleteForm kind="intention" address={intentionPath(pair)} command={command} done={close} />}
    </Opener>
  );
}
