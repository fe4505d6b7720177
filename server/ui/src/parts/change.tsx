// Previewing, applying and undoing changes.
import { request, withQuery } from "../api";
import { diff } from "../compare";
import { count } from "../format";
import type { Result } from "../model";
import { isService } from "../names";
import { useAction, useQuery } from "../query";
import { exported } from "../read";
import { fullName } from "../session";
import { Store, useStore } from "../store";
import { dryRun } from "../write";
import { Button, Empty, Gaps, Loaded, Problem, usePage } from "./basics";
import { EffectPreview, effectWarnings, previewRequest } from "./effect";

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

const real = (r: Result) => r.changes.filter((c) => c.change !== "unchanged");

interface Confirmation {
  text: string;
  undo?: { kind: string; revision: number };
}

export const receipt = new Store<Confirmation | undefined>(undefined);

const maxWarnings = 3;

/** Confirms a write, and shows the server's warnings about it. */
export function notify(text: string, { warnings = [], effect }: Pick<Result, "warnings" | "effect">, undo?: Confirmation["undo"]): void {
  const all = [...effectWarnings(effect), ...warnings];
  const hidden = Math.max(all.length - maxWarnings, 0) + (effect?.omitted ?? 0);
  const rest = hidden ? [`(${count(hidden, "more warning")})`] : [];

  receipt.set({ text: [text, ...all.slice(0, maxWarnings), ...rest].join(" "), undo });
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

  // An undo takes one click, so the server reports its effect with the write instead of before it.
  const undo = async () => {
    const result = await request<Result>(`${kind}s/undo`, { body: { revision }, headers: { "Mesh-Effect": "include" }, writes: true });
    await announce("Change undone.", result, false);
  };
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
  const effect = useQuery(0, previewRequest, path, body).data;
  const changes = query.data ? real(query.data) : [];
  const { rows, pager } = usePage(changes, 5);
  const { run, busy, error } = useAction();
  const write = async () => {
    const result = await request<Result>(withQuery(path, { digest: query.data?.digest }), { body, writes: true });
    await announce(`Changed ${count(changes.length, "intention")}.`, result);
    close();
  };
  return (
    <Loaded query={query}>
      {(result) =>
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
            <EffectPreview effect={effect} />
            <Gaps of={{ notes: result.warnings }} />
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
