// Tables of intentions, including the answer to "who can call this service?".
import { anyAge, now, request, withQuery } from "../api";
import { edgeName, gist, ruleGist, sentence, short } from "../format";
import { DeleteIntention, EditIntention, NewIntention } from "../forms/intention";
import { phases } from "../grant";
import type { Intention, Resource } from "../model";
import { isService, peerOf } from "../names";
import { useQuery } from "../query";
import { named } from "../read";
import { link } from "../route";
import { Requires } from "./admin";
import { EdgeLink, Gaps, Loaded, Panel, Table } from "./basics";
import { CopyAs } from "./copy";

const maxRules = 4;

/** An intention and, in a list of those that apply to a service, whether it decides any calls and why not. */
type Row = Resource<Intention> & { state?: string; note?: string };

function Decision({ spec, state }: Row) {
  const [decision, ...conditions] = gist(spec).split(" · ");
  const expired = Date.parse(spec.expires ?? "") <= now() && !phases(spec, now()).length;
  const tone = expired || (state && state !== "active") ? "quiet" : { allow: "ok", deny: "fail", rules: "" }[spec.action ?? "rules"];

  return (
    <>
      <span class={`badge ${tone}`}>{decision}</span> {conditions.join(" · ")}
      {expired && <span class="warn"> · expired</span>}
    </>
  );
}

export const Intentions = ({ rows, empty, size = 25 }: { rows: Row[]; empty: string; size?: number }) => (
  <Table heads={["Intention", "Decision", "Details", "#Actions"]} rows={rows} size={size} parameter="page" empty={empty}>
    {(r) => {
      const pair = named(r.spec);
      return (
        <tr key={edgeName(r.spec)}>
          <td class="wide">
            {(isService(pair.source) || peerOf(pair.source)) && isService(pair.destination) ? <EdgeLink of={pair} /> : edgeName(pair)}
          </td>
          <td>
            <Decision {...r} />
          </td>
          <td class="wide">
            {r.note && <p class={r.state === "active" ? undefined : "warn"}>{sentence(r.note)}</p>}
            {r.spec.rules?.slice(0, maxRules).map((rule) => (
              <p>
                <code>{ruleGist(rule)}</code>
              </p>
            ))}
            {r.spec.rules?.[maxRules] && <p>and {r.spec.rules.length - maxRules} more</p>}
            <p class="quiet">{r.spec.reason}</p>
          </td>
          <td class="n">
            <div class="row-actions">
              {"revision" in r && <EditIntention pair={r.spec} />}
              {"revision" in r && <DeleteIntention pair={r.spec} />}
              <CopyAs name={`intention ${edgeName(pair)}`} resources={[r]} />
            </div>
          </td>
        </tr>
      );
    }}
  </Table>
);

interface Applicable {
  /** In order of precedence. */
  items: Row[] | null;
  notes?: string[];
  incomplete?: boolean;
}

const applicable = (destination: string) => request<Applicable>(withQuery("intentions/applicable", { destination, ...anyAge }));

export const WhoCanCall = ({ service }: { service: string }) => (
  <Panel
    title="Who can call this service"
    tools={
      <>
        <a href={link("policy", { view: "suggest", dst: service })}>Suggest intentions</a>
        <NewIntention destination={short(service)} />
      </>
    }
  >
    <Requires kind="intention" name={service}>
      <ApplicableIntentions service={service} />
    </Requires>
  </Panel>
);

const ApplicableIntentions = ({ service }: { service: string }) => (
  <Loaded query={useQuery(10, applicable, service)}>
    {({ items, notes, incomplete }) => (
      <>
        <Intentions rows={items ?? []} size={12} empty={`No intention ${incomplete ? "that you can read " : ""}applies to this service.`} />
        <Gaps of={{ notes: notes?.map(sentence) }} />
        <p class="pad quiet small">
          Intentions are listed in order of precedence, including wildcards, labels and peer meshes.
          {!notes?.length && " The mesh denies callers that match none."}
        </p>
      </>
    )}
  </Loaded>
);
