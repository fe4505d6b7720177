// Changing the weights of a route.
import { useState } from "preact/hooks";
import { request } from "../api";
import { count, pairs, rolloutState, short } from "../format";
import type { Rollout } from "../model";
import { Opener } from "../parts/basics";
import { imports, nameOf } from "../parts/peers";
import { type Destination, destinationName, isSplit, type Route, RuleTitle, SplitBar, shareOf } from "../parts/split";
import { useQuery } from "../query";
import { path, serviceOf } from "../read";
import { link } from "../route";
import { fullName, may } from "../session";
import { latest } from "../write";
import { subsetSize } from "./capacity";
import { ResourceForm, Snapshot } from "./resource";

const maxWeight = 1_000_000;

export function EditWeights({ route }: { route: Route }) {
  const service = serviceOf(route);
  if (!may("write", "service", service) || !route.spec.rules?.some(isSplit)) return null;
  const load = () => Promise.all([request<Route>(path("routes", service)), latest<Rollout>(path("rollouts", service))]);
  return (
    <Opener look="plain" text="Change weights…" label={`Change weights… ${route.name}`} title={`Change the weights of ${route.name}`}>
      {(close) => (
        <Snapshot load={load}>
          {([stored, rollout], reload) => <Fields stored={stored} rollout={rollout} reload={reload} done={close} />}
        </Snapshot>
      )}
    </Opener>
  );
}

export const RolloutOverride = ({ rollout }: { rollout: Rollout }) => (
  <p class="notice warn">
    The <a href={link("rollout", { name: serviceOf(rollout) })}>rollout to {pairs(rollout.spec.to)}</a> (
    {rolloutState(rollout.status.state)}) sends {rollout.status.percent ?? 0}% of the traffic for its old and new versions to{" "}
    {pairs(rollout.spec.to)}, whatever their weights. Delete the rollout to make these weights apply.
  </p>
);

function Fields({ stored, rollout, ...outcome }: { stored: Route; rollout: Rollout | null; reload: () => void; done: () => void }) {
  const [rules, setRules] = useState(stored.spec.rules ?? []);
  const notices = rollout && <RolloutOverride rollout={rollout} />;
  const propose = () => ({ kind: "route", address: path("routes", serviceOf(stored)), stored, spec: { ...stored.spec, rules }, notices });
  return (
    <ResourceForm verb="Save weights" propose={propose} {...outcome}>
      {notices}
      {rules.map(
        (rule, i) =>
          isSplit(rule) && (
            <fieldset class="form-card" aria-label={rule.name || `Rule ${i + 1}`}>
              <RuleTitle rule={rule} index={i} />
              <Weights service={stored.name} to={rule.to ?? []} set={(to) => setRules(rules.with(i, { ...rule, to }))} />
            </fieldset>
          ),
      )}
      <p class="quiet small">Weights are relative, so they don't need to add up to 100. A weight of 0 receives no traffic.</p>
    </ResourceForm>
  );
}

/** The subset, the rollout and the intentions that apply are the peer mesh's, so this only counts its instances. */
function PeerCapacity({ service }: { service: string }) {
  const all = useQuery(0, imports).data;
  const imported = all?.find((i) => nameOf(i) === short(service));
  if (!all || !may("read", "service")) return null;
  if (!imported) return <span class="badge fail">not exported to this mesh</span>;
  if (imported.state !== "connected") return <span class="badge warn">health unknown: the peer mesh is {imported.state}</span>;
  if (!imported.healthy) return <span class="badge fail">no healthy instances</span>;
  return <span class="quiet small">{count(imported.healthy, "healthy instance")} in all subsets</span>;
}

function Capacity({ service, subset }: { service: string; subset?: string }) {
  const size = useQuery(0, subsetSize, service, subset).data;
  if (size === 0) return <span class="badge fail">no healthy instances</span>;
  return size ? <span class="quiet small">{count(size, "healthy instance")}</span> : null;
}

function Weights({ service, to, set }: { service: string; to: Destination[]; set: (to: Destination[]) => void }) {
  const [initial] = useState(to);
  return (
    <>
      <SplitBar to={to} />
      <div class="stack split-colors">
        {to.map((d, i) => (
          <label class="weight">
            <span class="swatch">
              {destinationName(d, service)}{" "}
              {d.service?.includes(":") ? (
                <PeerCapacity service={d.service} />
              ) : (
                <Capacity service={fullName(d.service || service)} subset={d.subset} />
              )}
            </span>
            <input
              type="number"
              min={0}
              max={maxWeight}
              required
              defaultValue={initial[i]?.weight}
              onInput={(e) => set(to.with(i, { ...d, weight: Math.max(0, e.currentTarget.valueAsNumber || 0) }))}
            />
            <strong>{shareOf(d, to)}</strong>
          </label>
        ))}
      </div>
    </>
  );
}
