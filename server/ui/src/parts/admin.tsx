// Components shared by the pages for hosts, servers, certificates and tokens.
import { now } from "../api";
import { leaves } from "../fleet";
import { duration, short } from "../format";
import type { Tone } from "../model";
import { useQuery } from "../query";
import { link } from "../route";
import { fullName, may, session } from "../session";
import { Ago, type Children, Empty, Loaded, Mark, Table } from "./basics";

/** Names the missing permission instead of sending requests that the server would deny and audit. */
export function Requires({ kind, name, children }: { kind: string; name?: string } & Children) {
  if (may("read", kind, name)) return <>{children}</>;
  if (session.value?.who?.subject === "anonymous") return <Empty>Log in to see this.</Empty>;
  return (
    <Empty>
      To see this, you need an access policy with <code>read</code> on <code>{kind}</code>
      {name && ` ${short(name)}`}.
    </Empty>
  );
}

export const Status = ({ of: [tone, text] }: { of: [Tone, string] }) => (
  <>
    <Mark tone={tone} />
    {text}
  </>
);

export function timeLeft(at: string): string {
  const left = Date.parse(at) - now();
  const years = left / (365.25 * 86_400_000);
  return left <= 0 ? "expired" : `in ${years >= 2 ? `${Math.round(years)} years` : duration(left)}`;
}

export const Expiry = ({ at }: { at?: string }) =>
  at ? (
    <time dateTime={at} title={at} class={Date.parse(at) <= now() ? "fail" : undefined}>
      {timeLeft(at)}
    </time>
  ) : (
    <span class="quiet">never</span>
  );

export const Tags = ({ of }: { of: string[] }) => (
  <span class="tags">
    {of.map((tag) => (
      <span key={tag}>{tag}</span>
    ))}
  </span>
);

export const HostLink = ({ name }: { name: string }) =>
  may("read", "node", name) ? <a href={link("host", { name })}>{name}</a> : <span>{name}</span>;

/** Lists the unexpired certificates of one host, or of all hosts. */
export const Leaves = ({ node, filter = "" }: { node?: string; filter?: string }) => (
  <Loaded query={useQuery(30, leaves, node)}>
    {(all) => (
      <Table
        heads={["Identity", ...(node ? [] : ["Host"]), "Serial", "#Issued", "#Expires"]}
        rows={all.filter((c) => `${c.id} ${short(fullName(c.id))} ${c.node} ${c.serial}`.includes(filter.toLowerCase()))}
        empty="No matching certificates."
      >
        {(c) => (
          <tr key={c.serial}>
            <td class="wide">
              {c.id} {c.revoked && <span class="badge fail">revoked</span>} {c.root_removed && <span class="badge warn">root removed</span>}
            </td>
            {!node && (
              <td>
                <HostLink name={c.node} />
              </td>
            )}
            <td class="quiet">
              <code>{c.serial}</code>
            </td>
            <td class="n">
              <Ago at={c.signed} />
            </td>
            <td class="n">{c.root_removed ? <span class="quiet">no longer valid</span> : <Expiry at={c.expires} />}</td>
          </tr>
        )}
      </Table>
    )}
  </Loaded>
);
