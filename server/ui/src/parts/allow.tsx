import { useState } from "preact/hooks";
import { ApiError, now, request } from "../api";
import { callName, edgeName, gist, iso } from "../format";
import { type Grant, grantLabel, grants, grantTerm, outlasts, temporaryLabel, unexpired } from "../grant";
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
  const expires = inTwoHours();
  const ways = grants({ call, access, own: own?.spec, now: now(), expires });
  const spec = ways.at(-1)?.spec;
  const manager = own && spec && (await dryRun("apply", { resources: [{ kind: "intention", spec }] })).changes[0]?.managed_by;
  return { call, own, address, access, expires, ways, manager };
}

/** Returns the label of the dialog's default choice, if it has one. */
async function offer(asked: Pair): Promise<string | undefined> {
  const own = unexpired((await storedIntention(asked))?.spec, now());
  if (!own) return temporaryLabel;

  const [first] = grants({ ...(await meant(asked)), own, now: now(), expires: inTwoHours() });
  return first && grantLabel(first);
}

/** Rejects a grant that is out of date in a way that the revision of the pair's intention doesn't reveal. */
async function checkCurrent({ effect, spec }: Grant, call: Pair, { intention: previewed }: Access): Promise<void> {
  const outdated = (why: string) =>
    new ApiError("conflict", `${why} Your change was not saved.`, "Close and reopen this dialog to review the latest version.");

  if (effect === "add") {
    if (!unexpired(spec, now())) throw outdated("The intention expired after the preview was loaded.");
    return;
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
  return <AllowButton call={call} disabled={disabled} />;
}

function AllowButton({ call, disabled }: AllowProps) {
  const { data, error } = useQuery(10, async (asked?: Pair) => asked && offer(asked), disabled ? undefined : call);
  const label = error || !data ? "Allow" : data; // promises no duration while the intention is unknown
  return (
    <Opener look="primary" text={`${label}…`} title={`Allow ${edgeName(call)}`} disabled={disabled}>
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
  expires,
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
  const replaces = way.effect === "replace";
  const lasting = outlasts(way, expires);
  const save = async (reason?: string) => {
    await checkCurrent(way, call, access);

    const end = way.effect === "add" ? way.spec.expires : inTwoHours(); // the dialog may have been open for a while
    const body = { ...way.spec, expires: end, reason: [way.spec.reason, reason].filter(Boolean).join("; ") || undefined };
    const result = await compareAndSet(address, own, body);
    await announce(`Allowed ${edgeName(call)} ${grantTerm(way)}.`, result);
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
              , {grantTerm(g)}
            </span>
          </label>
        ))}
      </fieldset>
      {way.scope === "all" && !replaces && access.intention && access.intention.name !== own?.name && (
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
      {/* The keys keep a tick for one risk from counting for the other. */}
      {lasting && (
        <label key="lasting" class="check notice fail">
          <input type="checkbox" required />
          <span>
            <strong>Add the rule {grantTerm(way)}.</strong> These services already have an intention ({gist(own?.spec)}), and individual
            rules cannot expire. To remove the rule, undo this change.
          </span>
        </label>
      )}
      {replaces && (
        <label key="destroys" class="check notice fail">
          <input type="checkbox" required />
          <span>
            Replace the existing intention ({gist(own?.spec)}). <strong>It will not be restored after 2 h.</strong> Once the exception
            expires, either a wildcard intention applies, which may allow more calls permanently, or all calls are denied. To restore the
            original intention, undo this change.
          </span>
        </label>
      )}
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
        <Button look={replaces || lasting ? "danger" : "primary"} disabled={busy}>
          {grantLabel(way)}
        </Button>
      </div>
    </Form>
  );
}
