// Previewing, applying and undoing changes to intentions.
import { ApiError, request, withQuery } from "../api";
import { diff } from "../compare";
import { callName, count, edgeName, number } from "../format";
import type { Change, Impact, Intention, Result } from "../model";
import { isService } from "../names";
import { useAction, useQuery } from "../query";
import { exported, named } from "../read";
import { fullName } from "../session";
import { Store, useStore } from "../store";
import { Ago, Button, Empty, Gaps, Loaded, Problem, Table, usePage } from "./basics";

const hcl = async (spec?: Intention) => (spec && (await exported([{ kind: "intention", spec }])).hcl) ?? "";
const lines = async (before?: Intention, after?: Intention) => diff(...(await Promise.all([hcl(before), hcl(after)])));

export const Difference = ({ before, after }: Pick<Change, "before" | "after">) => (
  <Loaded query={useQuery(0, lines, before, after)}>
    {(all) => (
      <pre class="diff">
        {all.map(([sign, line]) => (
          <span class={{ "+": "ok", "-": "fail", " ": "" }[sign]}>{`${sign} ${line}\n`}</span>
        ))}
      </pre>
    )}
  </Loaded>
);

interface PlanRequest {
  intentions: Intention[];
  delete?: Pick<Intention, "source" | "destination">[];
}

const plan = (body: PlanRequest) => request<Impact>("intentions/plan", { body });

/** Which recorded calls a change would break or open. */
export const Effects = ({ of }: { of: PlanRequest }) => (
  <Loaded query={useQuery(0, plan, of)}>
    {(impact) => (
      <div class="effects">
        <p>
          This change would <strong class={impact.breaks?.length ? "fail" : ""}>block {impact.breaks?.length ?? 0}</strong> and{" "}
          <strong>newly allow {impact.opens?.length ?? 0}</strong> of {count(impact.calls, "recorded call")}.
          {!!impact.unsure?.length && <strong class="warn"> The effect on {count(impact.unsure.length, "call")} is unknown.</strong>}
        </p>
        <Table
          heads={["Effect", "Call", "#Count (24 h)", "#Last seen"]}
          rows={(["breaks", "unsure", "opens"] as const).flatMap((effect) => (impact[effect] ?? []).map((c) => ({ ...named(c), effect })))}
          empty="No recorded calls would be affected."
          size={8}
        >
          {(c) => (
            <tr>
              <td class={{ breaks: "fail", unsure: "warn", opens: "ok" }[c.effect]}>
                {{ breaks: "blocked", unsure: "unknown", opens: "allowed" }[c.effect]}
              </td>
              <td class="wide">
                {edgeName(c)} <code>{callName(c)}</code>
                <p class="quiet small">{c.why}</p>
              </td>
              <td class="n">{number(c.count)}</td>
              <td class="n">
                <Ago at={c.last} />
              </td>
            </tr>
          )}
        </Table>
        <Gaps of={impact} />
      </div>
    )}
  </Loaded>
);

const real = (r: Result) => r.changes.filter((c) => c.change !== "unchanged");

export const receipt = new Store<{ text: string; undo?: number } | undefined>(undefined);

/** Confirms a write, and reports whether the source and destination proxies have applied it. */
export async function announce(text: string, result: Result, undoable = true): Promise<void> {
  const changes = real(result);
  const specs = changes.flatMap((c) => c.after ?? c.before ?? []);
  const services = [...new Set(specs.flatMap((i) => [fullName(i.source), fullName(i.destination)]))];
  let reach = "";
  if (services.length && services.length <= 20 && services.every(isService)) {
    const path = services.reduce((p, service) => withQuery(p, { service }), withQuery("rollout", { ...result.position, wait: "5s" }));
    reach = await request<{ done: boolean }>(path).then(
      ({ done }) => (done ? "All proxies have applied the change." : "Some proxies have not applied the change yet."),
      () => "", // it is written, which is what the receipt is for
    );
  }
  receipt.set({ text: [text, reach, ...(result.warnings ?? []).slice(0, 3)].join(" "), undo: undoable ? changes[0]?.revision : undefined });
}

export function Receipt() {
  const last = useStore(receipt);
  return <div role="status">{last && <LastChange key={last} {...last} />}</div>;
}

function LastChange({ text, undo: revision }: { text: string; undo?: number }) {
  const { run, busy, error } = useAction();
  const undo = async () =>
    announce("Change undone.", await request<Result>("intentions/undo", { body: { revision }, writes: true }), false);
  return (
    <div class="receipt">
      <p>{text}</p>
      {!!revision && (
        <Button onClick={() => run(undo)} disabled={busy}>
          Undo
        </Button>
      )}
      <Button look="plain" onClick={() => receipt.set(undefined)}>
        Dismiss
      </Button>
      <Problem error={error} />
    </div>
  );
}

const dryRun = (path: string, body: object) => request<Result>(path, { body: { ...body, dry_run: true } });

/** Shows what a write would do, and does it if the same still holds. */
export function Review({ path, body, verb, close }: { path: string; body: object; verb: string; close: () => void }) {
  const query = useQuery(0, dryRun, path, body);
  const changes = query.data ? real(query.data) : [];
  const { rows, pager } = usePage(changes, 5);
  const { run, busy, error } = useAction();
  const write = async () => {
    const state = (all: Change[]) => JSON.stringify(all.map((c) => [c.name, c.before]));
    if (state(real(await dryRun(path, body))) !== state(changes)) {
      throw new ApiError(
        "conflict",
        "These intentions changed after the preview was loaded. Your changes were not saved.",
        "Close and reopen this dialog to review the latest version.",
      );
    }
    await announce(`Changed ${count(changes.length, "intention")}.`, await request<Result>(path, { body, writes: true }));
    close();
  };
  const deleted = changes.flatMap(({ before, after }) =>
    before && !after ? { source: before.source, destination: before.destination } : [],
  );
  return (
    <Loaded query={query}>
      {({ warnings }) =>
        changes.length ? (
          <>
            {rows.map((c) => (
              <Difference key={c.name} before={c.before} after={c.after} />
            ))}
            {pager}
            <Effects of={{ intentions: changes.flatMap((c) => c.after ?? []), delete: deleted }} />
            <Gaps of={{ notes: warnings }} />
            <Problem error={error} />
            <div class="tools end">
              <Button look="primary" onClick={() => run(write)} disabled={busy}>
                {verb} {count(changes.length, "change")}
              </Button>
            </div>
          </>
        ) : (
          <Empty>There are no changes to apply.</Empty>
        )
      }
    </Loaded>
  );
}
