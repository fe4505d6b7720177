import { useState } from "preact/hooks";
import { ApiError, now, request } from "../api";
import { callName, edgeName, iso } from "../format";
import { grants, phases } from "../grant";
import type { Access, Call } from "../model";
import { peerOf } from "../names";
import { useAction, useQuery } from "../query";
import { denials } from "../read";
import { may } from "../session";
import { groupBy } from "../sums";
import { compareAndSet, dryRun, intentionPath, requireSame, storedIntention } from "../write";
import { Button, Form, Loaded, Opener, Problem } from "./basics";
import { announce, Difference, Managed } from "./change";
import { CopyAs } from "./copy";
import { WritePreview } from "./effect";

type Pair = Call & { source: string; destination: string };

const inTwoHours = () => iso(now() + 2 * 3_600_000);

async function decide({ source, destination }: Pair, { port, method, path, upgrade }: Call) {
  const call = { source, destination, port, method, path };
  const access = await request<Access>("intentions/check", { body: { ...call, headers: upgrade ? { upgrade: [upgrade] } : undefined } });
  return { call: { ...call, upgrade }, access };
}

const maxChoices = 10;

/** If no request is specified, returns the recently denied requests that would still be denied, the most frequent first. */
async function candidates(asked: Pair) {
  const { source: src, destination: dst } = asked;
  const recent = !asked.method && may("tap", "service", dst) ? await denials({ src, dst, limit: 100 }) : [];
  const denied = recent.filter((r) => r.verdict === "denied" && !r.decision?.startsWith("jwt-"));
  const groups = [...groupBy(denied, (r) => r.port + callName(r)).values()].sort((a, b) => b.length - a.length);
  const decided = await Promise.all(groups.slice(0, maxChoices).map(([first]) => decide(asked, first)));

  const stillDenied = decided.filter((d) => !d.access.allowed);
  const [first = decided[0] ?? (await decide(asked, asked)), ...others] = stillDenied;
  return [first, ...others] as const;
}

/** Reads the newest state, never a stale one. The intention comes first, so that its revision covers the decision. */
async function situation(asked: Pair) {
  const own = await storedIntention(asked);
  const address = intentionPath(own?.spec ?? asked);
  const calls = await candidates(asked);
  const loaded = now();

  const all = calls.flatMap((c) => grants({ ...c, own: own?.spec, now: loaded, expires: inTwoHours() }).map((g) => ({ ...c, ...g })));
  const ways = [...all.filter((g) => g.scope === "request"), ...all.filter((g) => g.scope === "all").slice(0, 1)];

  const spec = ways.at(-1)?.spec;
  const manager = own && spec && (await dryRun("apply", { resources: [{ kind: "intention", spec }] })).changes[0]?.managed_by;
  return { own, address, decision: calls[0].access, loaded, ways, manager };
}

/** Rejects a grant that is out of date in a way that the revision of the pair's intention doesn't reveal. */
async function checkCurrent(call: Pair, { intention: previewed }: Access, loaded: number): Promise<void> {
  if (phases(previewed?.spec, now()).length !== phases(previewed?.spec, loaded).length) {
    throw new ApiError(
      "conflict",
      "The intention expired after the preview was loaded. Your change was not saved.",
      "Close and reopen this dialog to review the latest version.",
    );
  }

  const { intention } = (await decide(call, call)).access;
  requireSame("The intention that applies to this call", [previewed?.name, previewed?.revision], [intention?.name, intention?.revision]);
}

interface AllowProps {
  call: Pair;
  disabled?: boolean;
}

export function Allow({ call, disabled }: AllowProps) {
  if (peerOf(call.destination) || !may("write", "intention", call.destination)) return null;
  return (
    <Opener look="primary" text="Allow for 2 h…" title={`Allow ${edgeName(call)}`} disabled={disabled}>
      {(close) => <Prepare call={call} close={close} />}
    </Opener>
  );
}

const Prepare = ({ call, close }: { call: Pair; close: () => void }) => (
  <Loaded query={useQuery(0, situation, call)}>{(s) => <Decide {...s} close={close} />}</Loaded>
);

function Decide({ own, address, decision, loaded, ways, manager, close }: Awaited<ReturnType<typeof situation>> & { close: () => void }) {
  const [way, choose] = useState(ways[0]);
  const { run, busy, error } = useAction();
  if (!way) {
    return (
      <p>
        {decision.allowed ? "This call is already allowed" : "An exception cannot bypass the end user's token check"}: {decision.text}.
      </p>
    );
  }
  const { call, access } = way;
  const save = async (reason?: string) => {
    await checkCurrent(call, access, loaded);

    // The dialog may have been open for a while.
    const current = grants({ call, access, own: own?.spec, now: now(), expires: inTwoHours(), reason: reason || undefined });
    const result = await compareAndSet(address, own, (current.find((g) => g.scope === way.scope) ?? way).spec);
    await announce(`Allowed ${edgeName(call)} for 2 h.`, result);
    close();
  };
  return (
    <Form look="stack" submit={({ reason }) => run(() => save(reason))}>
      <p class="quiet">Current decision: {access.text}.</p>
      <fieldset aria-label="What to allow">
        {ways.map((g) => (
          <label class="check">
            <input type="radio" name="scope" checked={g === way} onChange={() => choose(g)} />
            <span>
              {g.scope === "all" ? (
                "Every call"
              ) : (
                <>
                  Only <code>{callName(g.call)}</code>
                  {ways.some((other) => other.call.port !== g.call.port) && ` on port ${g.call.port}`}
                </>
              )}
              , for 2 h
            </span>
          </label>
        ))}
      </fieldset>
      {way.scope === "all" && access.intention && (
        <p class="notice warn">
          While this exception is active, intention {access.intention.name} and its deny rules will not apply to these two services.
        </p>
      )}
      {manager && (
        <p class="notice warn">
          <Managed what="this intention" by={manager} />
        </p>
      )}
      <Difference before={own?.spec} after={way.spec} />
      <WritePreview resources={[{ kind: "intention", spec: way.spec }]} />
      <Problem error={error} />
      <div class="tools end">
        <input
          class="grow"
          name="reason"
          aria-label="Reason"
          placeholder="Reason, such as a ticket number"
          maxLength={200}
          autocomplete="off"
        />
        <CopyAs name={`intention ${edgeName(call)}`} resources={[{ kind: "intention", spec: way.spec }]} />
        <Button look="primary" disabled={busy}>
          Allow for 2 h
        </Button>
      </div>
    </Form>
  );
}
