// Who can call a service: every intention that applies to it, in the server's order of precedence.
import { anyAge, request, withQuery } from "../api";
import { gist, short } from "../format";
import { EditIntention, NewIntention } from "../forms/intention";
import type { Intention, Item } from "../model";
import { useQuery } from "../query";
import { link } from "../route";
import { Requires } from "./admin";
import { Gaps, Loaded, Panel, Table } from "./basics";
import { CopyAs } from "./copy";

interface Applicable {
  items: (Item<Intention> & { state: string; note?: string })[] | null;
  notes?: string[];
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
      <Intentions service={service} />
    </Requires>
  </Panel>
);

const Intentions = ({ service }: { service: string }) => (
  <Loaded query={useQuery(10, applicable, service)}>
    {({ items, notes }) => (
      <>
        <Table heads={["Intention", "Decision", "State", "#Actions"]} rows={items ?? []} empty="No intentions to show.">
          {(i) => (
            <tr key={i.name}>
              <td class="wide">{i.name}</td>
              <td class="wide">{gist(i.spec)}</td>
              <td class="wide">
                <span class={`badge ${i.state === "active" ? "" : "quiet"}`}>{i.state}</span> <span class="quiet">{i.note}</span>
              </td>
              <td class="n">
                <div class="row-actions">
                  <EditIntention pair={i.spec} />
                  <CopyAs name={`intention ${i.name}`} resources={[i]} />
                </div>
              </td>
            </tr>
          )}
        </Table>
        <Gaps of={{ notes }} />
        <p class="pad quiet small">Intentions are listed in order of precedence, including wildcards, labels and peer meshes.</p>
      </>
    )}
  </Loaded>
);
