import { useState } from "preact/hooks";
import { ApiError, now, request } from "../api";
import { callName, edgeName, iso } from "../format";
import { grants, phases } from "../grant";
import type { Access, Call } from "../model";
import { peerOf } from "../names";
import { useAction, useQuery } from "../query";
import { denials } from "../read";
import { may } from "../session";
import { compareAndSet, dryRun, intentionPath, storedIntention } from "../write";
import { Button, Form, Loaded, Opener, Problem } from "./basics";
import { announce, Difference, Effects, Managed } from "./change";
import { CopyAs } from "./copy";

type Pair = Call & { source: string; destination: string };

const inTwoHours = () => iso(now() + 2 * 3_600_000);

async function decide({ source, destination }: Pair, { port, method, path, upgrade }: Call) {
  const call = { source, destination, port, method, path };
  const access = await request<Access>("intentions/check", { body: { ...call, headers: upgrade ? { upgrade: [upgrade] } : undefined } });
  return { call: { ...call, upgrade }, access };
}

/** If no request is specified, selects the most recent denied request that would still be denied. */
async function meant(asked: Pair) {
  const { source: src, destination: dst } = asked;
  const recent = !asked.method && may("tap", "service", dst) ? await denials({ src, dst, limit: 100 }) : [];
  const denied = recent.filter((r) => r.verdict === "denied" && !r.decision?.startsWith("jwt-"));
  const different = [...new Map(denied.map((r) => [r.port + callName(r), r])).values()].slice(0, 10);
  const decided = await Promise.all(different.map((r) => decide(asked, r)));
  return decided.find((d) => !d.access.allowed) ?? decided[0] ?? decide(asked, asked);
}

/** Reads the newest state, never a stale one. The intention comes first, so that its revision covers the decision. */
async function situation(asked: Pair) {
  const own = await storedIntention(asked);
  const address = intentionPath(own?.spec ?? asked);
  const { call, access } = await meant(asked);
  const loaded = now();
  const ways = grants({ call, access, own: own?.spec, now: loaded, expires: inTwoHours() });
  const spec = ways.at(-1)?.spec;
  const manager = own && spec && (await dryRun("apply", { resources: [{ kind: "intention", spec }] })).changes[0]?.managed_by;
  return { call, own, address, access, loaded, ways, manager };
}

/** Rejects a grant that is out of date in a way that the revision of the pair's intention doesn't reveal. */
async function checkCurrent(call: Pair, { intention: previewed }: Access, loaded: number): Promise<void> {
  const outdated = (why: string) =>
    new ApiError("conflict", `${why} Your change was not saved.`, "Close and reopen this dialog to review the latest version.");

  if (phases(previewed?.spec, now()).length !== phases(previewed?.spec, loaded).length) {
    throw outdated("The intention expired after the preview was loaded.");
  }

  const { intention } = (await decide(call, call)).access;
  if (intention?.name !== previewed?.name || intention?.revision !== previewed?.revision) {
    throw outdated("The intention that applies to this call changed after the preview was loaded.");
  }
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

function Decide({
  call,
  own,
  address,
  access,
  loaded,
  ways,
  manager,
  close,
}: Awaited<ReturnType<typeof situation>> & { close: () => void }) {
  const [way, choose] = useState(ways[0]);
  const { run, busy, error } = useAction();
  if (!way) {
    return (
      <p>
        {access.allowed ? "This call is already allowed" : "An exception cannot bypass the end user's token check"}: {access.text}.
      </p>
    );
  }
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
          <label key={g.scope} class="check">
            <input type="radio" name="scope" checked={g === way} onChange={() => choose(g)} />
            <span>
              {g.scope === "all" ? (
                "Every call"
              ) : (
                <>
                  Only <code>{callName(call)}</code>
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
      <Effects of={{ intentions: [way.spec] }} />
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
