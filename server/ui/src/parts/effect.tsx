// The preview of a change's effect on live calls. The servers compute it, and every form shows it through this file.
import { asError, orNull, request } from "../api";
import { count, sentence } from "../format";
import { Acknowledge } from "../forms/fields";
import type { Effect, Finding, Item, Resource, Result } from "../model";
import { useQuery } from "../query";
import { Gaps, usePage } from "./basics";

/** An effect and, for an action that has no other review, its dry run's warnings. */
type Preview = Effect & Pick<Result, "warnings">;

const missing = (why: string): Effect => ({ incomplete: [`There is no preview of this change's effect on live calls: ${why}`] });

/** Behind a load balancer, the server that responds may be older than the UI. */
const unsupported = missing("the server runs 0.7.0, which can't compute one.");

const effectOf = (result: Result) => result.effect ?? unsupported;

/** Never rejects: a preview that fails or times out is reported as missing. */
const orMissing = (preview: Promise<Preview>) =>
  preview.catch((e): Preview => {
    const { code, message } = asError(e);
    return code === "conflict" ? { incomplete: [`The servers would reject this change: ${message}`] } : missing(message);
  });

/** Previews an action such as a drain. It takes the path and the body of the real request. */
export const previewAction = (path: string, method: string, body?: object) =>
  orMissing(request<Result>(`dry-run/${path}`, { method, body }).then((result) => ({ ...effectOf(result), warnings: result.warnings })));

/** Previews a request that has a dry_run field, such as an undo. */
export const previewRequest = (path: string, body: object) =>
  orMissing(request<Result>(path, { body: { ...body, dry_run: true } }).then(effectOf));

/** Previews writing and deleting resources. Unlike a dry run, this needs only permission to read them. */
export const previewChange = (body: { resources?: Resource[]; delete?: Item["ref"][] }) =>
  orMissing(orNull(request<Effect>("preview", { body })).then((effect) => effect ?? unsupported));

const harms = (effect?: Effect) => effect?.findings?.filter((f) => f.type !== "gain") ?? [];

export const isHarmful = (effect?: Effect) => harms(effect).length > 0;

/** Returns an effect's harmful findings and gaps as sentences, for a write that had no review step. */
export const effectWarnings = (effect?: Effect) =>
  [...harms(effect).map((f) => f.text), ...(effect?.incomplete ?? [])].map((text) => `${sentence(text)}.`);

const labels: Record<Finding["type"], [text: string, tone: string]> = {
  cut: ["cut", "fail"],
  may_cut: ["may be cut", "warn"],
  unprotected: ["unprotected", "warn"],
  gain: ["gains access", "quiet"],
};

interface Props {
  /** Undefined while the preview is loading. */
  effect?: Preview;
  /** Requires a confirmation if the change does harm, or might. A deny or a rollback must not set it, because they can't wait. */
  confirm?: boolean;
}

/** Returns why a change needs a confirmation, if it does. */
function concernOf(preview?: Preview): string | undefined {
  if (isHarmful(preview)) return "This change affects live calls.";
  if (preview?.incomplete?.length) return "The preview is incomplete.";
  return preview?.warnings?.length ? "This change has warnings." : undefined;
}

export function EffectPreview({ effect, confirm }: Props) {
  const { findings = [], omitted = 0, incomplete = [], warnings = [] } = effect ?? {};
  const { rows, pager } = usePage(findings, 6);
  const harmful = isHarmful(effect);
  const concern = concernOf(effect);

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
      <Gaps of={{ notes: warnings.map(sentence) }} />
      {confirm && !effect && <Acknowledge>Continue without waiting for the preview.</Acknowledge>}
      {confirm && concern && <Acknowledge>{concern} Continue anyway.</Acknowledge>}
    </section>
  );
}

export const WritePreview = ({ resources }: { resources: Resource[] }) => (
  <EffectPreview effect={useQuery(0, previewChange, { resources }).data} />
);
