// The preview of a change's effect on live calls. The servers compute it, and every form shows it through this file.
import { asError, request } from "../api";
import { count } from "../format";
import { Acknowledge } from "../forms/fields";
import type { Effect, Finding, Item, Resource, Result } from "../model";
import { useQuery } from "../query";
import { usePage } from "./basics";

const missing = (why: string): Effect => ({ incomplete: [`There is no preview of this change's effect on live calls: ${why}`] });

/** Returns the effect in a dry run's result. Behind a load balancer, the server that responds may be older than the UI. */
const effectOf = (result: Result) => result.effect ?? missing("the server runs 0.7.0, which can't compute one.");

/** Never rejects: a preview that fails or times out is reported as missing. */
const orMissing = (preview: Promise<Effect>) => preview.catch((e) => missing(asError(e).message));

/** Previews an action such as a drain. It takes the path and the body of the real request. */
export const previewAction = (path: string, method: string, body?: object) =>
  orMissing(request<Result>(`dry-run/${path}`, { method, body }).then(effectOf));

/** Previews a request that has a dry_run field, such as an undo. */
export const previewRequest = (path: string, body: object) =>
  orMissing(request<Result>(path, { body: { ...body, dry_run: true } }).then(effectOf));

/** Previews writing and deleting resources. Unlike a dry run, this needs only permission to read them. */
export const previewChange = (body: { resources?: Resource[]; delete?: Item["ref"][] }) => orMissing(request<Effect>("preview", { body }));

export const isHarmful = (effect?: Effect) => !!effect?.findings?.some((f) => f.type !== "gain");

const labels: Record<Finding["type"], [text: string, tone: string]> = {
  cut: ["cut", "fail"],
  may_cut: ["may be cut", "warn"],
  unprotected: ["unprotected", "warn"],
  gain: ["gains access", "quiet"],
};

const sentence = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

interface Props {
  /** Undefined while the preview is loading. */
  effect?: Effect;
  /** Requires a confirmation if the change does harm, or might. A deny or a rollback must not set it, because they can't wait. */
  confirm?: boolean;
}

export function EffectPreview({ effect, confirm }: Props) {
  const { findings = [], omitted = 0, incomplete = [] } = effect ?? {};
  const { rows, pager } = usePage(findings, 6);
  const harmful = isHarmful(effect);

  return (
    <section class="effects" aria-label="Effect on live calls">
      <strong>Effect on live calls</strong>
      {!effect && <p class="quiet loading">Checking recent calls…</p>}
      {effect && !harmful && !incomplete.length && <p>No recent caller loses access or its destination.</p>}
      {rows.length > 0 && (
        <ul>
          {rows.map(({ type, text }) => {
            const [label, tone] = labels[type] ?? [type, "warn"];
            return (
              <li>
                <span class={`badge ${tone}`}>{label}</span>
                <p>{sentence(text)}</p>
              </li>
            );
          })}
        </ul>
      )}
      {pager}
      {omitted > 0 && <p class="notice warn">This change affects {count(omitted, "more caller")}.</p>}
      {incomplete.map((reason) => (
        <p key={reason} class="notice warn">
          {sentence(reason)}
        </p>
      ))}
      {confirm && !effect && <Acknowledge>Continue without waiting for the preview.</Acknowledge>}
      {confirm && (harmful || incomplete.length > 0) && (
        <Acknowledge>{harmful ? "This change affects live calls." : "The preview is incomplete."} Continue anyway.</Acknowledge>
      )}
    </section>
  );
}

export const WritePreview = ({ resources }: { resources: Resource[] }) => (
  <EffectPreview effect={useQuery(0, previewChange, { resources }).data} />
);
