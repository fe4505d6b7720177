// Previewing, applying and undoing changes.
import { ApiError, request, withQuery } from "../api";
import { diff } from "../compare";
import { callName, count, edgeName, number } from "../format";
import type { Change, Impact, Intention, Result } from "../model";
import { intentionSide, isService } from "../names";
import { useAction, useQuery } from "../query";
import { exported, named } from "../read";
import { fullName, may } from "../session";
import { Store, useStore } from "../store";
import { dryRun } from "../write";
import { Ago, Button, Empty, Gaps, Loaded, Problem, Table, usePage } from "./basics";

const hcl = async (kind: string, spec: unknown) => (spec ? ((await exported([{ kind, spec }])).hcl ?? "") : "");
const lines = async (kind: string, before: unknown, after: unknown) => diff(...(await Promise.all([hcl(kind, before), hcl(kind, after)])));

/** Explains that a tool will revert a manual change. by is "terraform" or "set:NAME". */
export const Managed = ({ what, by }: { what: string; by: string }) => (
  <>
    <strong>
      {by === "terraform" ? "Terraform" : by.replace("set:", "The set ")} manages {what}.
    </strong>{" "}
    The next <code>{by === "terraform" ? "terraform apply" : "meshctl apply"}</code> will revert this change unless you also update the
    source files.
  </>
);

export const Difference = ({ kind = "intention", before, after }: { kind?: string; before?: unknown; after?: unknown }) => (
  <Loaded query={useQuery(0, lines, kind, before, after)}>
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
export function Effects({ of }: { of: PlanRequest }) {
  const destinations = [...of.intentions, ...(of.delete ?? [])].map((i) => intentionSide(i.destination).slice(0, 2).join("/"));
  return (
    <>
      {!destinations.every((name) => may("tap", "service", name)) && (
        <p class="notice warn">
          This change may affect calls that you can't preview, because you don't have the <code>tap</code> permission on the destination.
        </p>
      )}
      {destinations.some((name) => may("tap", "service", isService(name) ? name : undefined)) && <AffectedCalls of={of} />}
    </>
  );
}

const AffectedCalls = ({ of }: { of: PlanRequest }) => (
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
          empty={
            impact.calls ? "No recorded calls would be affected." : "No evidence: there are no recorded calls to test this change against."
          }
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

interface Confirmation {
  text: string;
  undo?: { kind: string; revision: number };
}

export const receipt = new Store<Confirmation | undefined>(undefined);

/** Confirms a write, and shows the server's warnings about it. */
export function notify(text: string, { warnings = [] }: { warnings?: string[] }, undo?: Confirmation["undo"]): void {
  receipt.set({ text: [text, ...warnings.slice(0, 3)].join(" "), undo });
}

/** Confirms a write to a resource, and reports whether the affected proxies have applied it. */
export async function announce(text: string, result: Result, undoable = true): Promise<void> {
  const changes = real(result);
  const { kind = "", revision = result.position.revision } = changes[0] ?? {};
  const specs = changes.flatMap((c) => c.after ?? c.before ?? []);
  const names = kind === "intention" ? specs.flatMap((i) => [i.source, i.destination]) : changes.map((c) => c.name);
  const services = [...new Set(names.map(fullName))];
  let reach = "";
  if (services.length && services.length <= 20 && services.every(isService)) {
    const parameter = kind === "intention" ? "service" : "callers_of";
    const path = services.reduce(
      (p, name) => withQuery(p, { service: kind === "adoption" ? name : undefined, [parameter]: name }),
      withQuery("rollout", { ...result.position, wait: "5s" }),
    );
    reach = await request<{ done: boolean }>(path).then(
      ({ done }) => (done ? "All proxies have applied the change." : "Some proxies have not applied the change yet."),
      () => "", // it is written, which is what the receipt is for
    );
  }
  notify(`${text} ${reach}`, result, undoable && ["intention", "route"].includes(kind) ? { kind, revision } : undefined);
}

export function Receipt() {
  const last = useStore(receipt);
  return <div role="status">{last && <LastChange key={last} {...last} />}</div>;
}

function LastChange({ text, undo: target }: Confirmation) {
  const { kind, revision } = target ?? {};
  const { run, busy, error } = useAction();
  const undo = async () => announce("Change undone.", await request<Result>(`${kind}s/undo`, { body: { revision }, writes: true }), false);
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
            {[...new Set(changes.flatMap((c) => c.managed_by ?? []))].map((by) => (
              <p key={by} class="notice warn">
                <Managed
                  by={by}
                  what={changes.length > 1 ? `${changes.filter((c) => c.managed_by === by).length} of these intentions` : "this intention"}
                />
              </p>
            ))}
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
