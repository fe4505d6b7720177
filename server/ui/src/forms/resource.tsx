// Editing a resource in two steps: fill in the fields, then review the server's dry run and save.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { ApiError, asError, request } from "../api";
import type { Item } from "../model";
import { Button, type Children, Gaps, Loaded } from "../parts/basics";
import { announce, Difference, Managed } from "../parts/change";
import type { Texts } from "../parts/copy";
import { EffectPreview, isHarmful, previewChange } from "../parts/effect";
import { useQuery } from "../query";
import { exported } from "../read";
import { compareAndSet, dryRun, latest } from "../write";
import { ActionForm } from "./action";
import { Acknowledge } from "./fields";

export interface Proposal {
  kind: string;
  /** The resource's path in the API. */
  address: string;
  /** The resource as it was when the form opened. */
  stored: Item | null;
  /** Without a spec, the resource is deleted. */
  spec?: object;
  /** Replaces the exported command. */
  command?: string;
  /** Notices about the resource itself, to show in the review. Effects on calls come from the server. */
  notices?: ComponentChildren;
}

/** Loads a resource once, so that refreshes never disturb a form. Calling reload discards the form and starts over. */
export function Snapshot<T>({ load, children }: { load: () => Promise<T>; children: (data: T, reload: () => void) => ComponentChildren }) {
  const [attempt, setAttempt] = useState(0);
  const query = useQuery(0, (_attempt: number) => load(), attempt);
  return <Loaded query={query}>{(data) => children(data, () => setAttempt(attempt + 1))}</Loaded>;
}

async function requireUnchanged({ kind, address, stored }: Proposal): Promise<void> {
  const current = await latest(address);
  if (current?.revision === stored?.revision) return;
  const what = !stored ? "already exists" : `was ${current ? "changed" : "deleted"} after you opened it`;
  throw new ApiError("outdated", `This ${kind} ${what}, so nothing was saved.`, "Load the latest version, and make your change again.");
}

async function equivalentOf({ kind, stored, spec, command }: Proposal): Promise<Texts> {
  if (!spec) return { meshctl: command };
  const texts = await exported([{ kind, spec }], !!stored);
  // Unlike apply, "meshctl intention" refuses to overwrite by default.
  const replaces = stored && texts.meshctl?.startsWith("meshctl intention ");
  return { ...texts, meshctl: command ?? (replaces ? `${texts.meshctl?.trimEnd()} --replace` : texts.meshctl) };
}

/** Removes the API's wrapping from a validation error, and numbers rules as the form does. */
function forForm(e: unknown): never {
  const { code, message, next, fields } = asError(e);
  const text = (code === "invalid" && fields.length ? fields.join("\n") : message)
    .replace(/^resources\[0\](\.|: )/gm, "")
    .replace(/^rules\[(\d+)\](\.)?/gm, (_, index, field) => `Rule ${Number(index) + 1}${field ? ", " : ""}`);
  throw new ApiError(code, text, next);
}

async function preview(proposal: Proposal) {
  const { kind, stored, spec } = proposal;
  const check = spec ? dryRun("apply", { resources: [{ kind, spec }] }) : dryRun("delete", { resources: [stored?.ref] });
  const result = await check.catch(forForm);
  await requireUnchanged(proposal);
  return { ...proposal, change: result.changes[0], warnings: result.warnings, equivalent: await equivalentOf(proposal) };
}
type Preview = Awaited<ReturnType<typeof preview>>;

/** Offers to reload the resource after a task has found that it changed. */
function useReload(reload: () => void) {
  const [outdated, setOutdated] = useState(false);
  const watch = (task: Promise<unknown>) =>
    task.catch((e) => {
      setOutdated(asError(e).code === "outdated");
      throw e;
    });
  return { watch, button: outdated && <Button onClick={reload}>Load the latest version</Button> };
}

interface Outcome {
  verb: string;
  reload: () => void;
  done: () => void;
}

function ReviewStep({ preview, verb, reload, done, back }: Outcome & { preview: Preview; back?: () => void }) {
  const { kind, address, stored, spec, change, warnings, notices, equivalent } = preview;
  const { watch, button } = useReload(reload);
  const effect = useQuery(0, previewChange, spec ? { resources: [{ kind, spec }] } : { delete: stored ? [stored.ref] : [] }).data;
  const save = async () => {
    const result = await compareAndSet(address, stored, spec).catch(async (e) => {
      if (["conflict", "not_found"].includes(asError(e).code)) await requireUnchanged(preview);
      throw e;
    });
    await announce(`${!spec ? "Deleted" : stored ? "Updated" : "Created"} ${kind} ${change?.name}.`, result);
    done();
  };
  const unchanged = change?.change === "unchanged";
  return (
    <ActionForm
      verb={verb}
      danger={!spec || isHarmful(effect)}
      disabled={unchanged}
      equivalent={equivalent}
      submit={() => watch(save())}
      secondary={
        <>
          {back && <Button onClick={back}>Back</Button>}
          {button}
        </>
      }
    >
      {unchanged && <p class="notice">There are no changes to save.</p>}
      {change?.managed_by && !unchanged && (
        <Acknowledge>
          <Managed what={`this ${kind}`} by={change.managed_by} /> Continue anyway.
        </Acknowledge>
      )}
      <Gaps of={{ notes: warnings }} />
      {!unchanged && notices}
      {!unchanged && <EffectPreview effect={effect} confirm={kind !== "intention"} />}
      <Difference kind={kind} before={stored?.spec} after={spec} />
    </ActionForm>
  );
}

/** Reviews and deletes the resource at an address, as it is when the dialog opens. */
export function DeleteForm({ done, ...target }: Pick<Proposal, "kind" | "address" | "command"> & Pick<Outcome, "done">) {
  return (
    <Snapshot load={async () => preview({ ...target, stored: await request<Item>(target.address) })}>
      {(deletion, reload) => <ReviewStep preview={deletion} verb={`Delete ${target.kind}`} reload={reload} done={done} />}
    </Snapshot>
  );
}

/** The review is a separate step because each dry run is audited, and its preview queries the hosts. */
export function ResourceForm({ propose, children, ...outcome }: Outcome & Children & { propose: () => Proposal }) {
  const [reviewing, review] = useState<Preview>();
  const { watch, button } = useReload(outcome.reload);
  if (reviewing) return <ReviewStep preview={reviewing} back={() => review(undefined)} {...outcome} />;
  return (
    <ActionForm verb="Review" secondary={button} submit={() => watch(preview(propose()).then(review))}>
      {children}
    </ActionForm>
  );
}
