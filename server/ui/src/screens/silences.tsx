// The active silences.
import { request } from "../api";
import { none, silenceSubject } from "../format";
import { EndSilence } from "../forms/silence";
import type { Silence } from "../model";
import { Expiry, HostLink } from "../parts/admin";
import { markedBy } from "../parts/alert";
import { Ago, Heading, Loaded, Panel, ServiceLink, Table } from "../parts/basics";
import { useQuery } from "../query";
import { useAlerts } from "./alerts";
import { listIncidents } from "./incidents";

const load = async () => (await request<{ silences: Silence[] | null }>("silences")).silences ?? [];

/** Returns a function that finds the headline of a silenced alert, which may have ended since. */
function useSummaries() {
  const incidents = useQuery(60, listIncidents, "all").data?.incidents ?? [];
  const alerts = [...(useAlerts().all ?? []), ...incidents.flatMap((i) => [i.cause, ...(i.symptoms ?? [])])];
  return (silence: Silence) => alerts.find((a) => a.id === silence.alert)?.summary;
}

function Subject({ of, summary }: { of: Silence; summary?: string }) {
  if (of.service) {
    return (
      <>
        service <ServiceLink name={of.service} />
      </>
    );
  }

  if (of.node) {
    return (
      <>
        host <HostLink name={of.node} />
      </>
    );
  }

  return <>{silenceSubject(of, summary)}</>;
}

export function Silences() {
  const summaryOf = useSummaries();
  return (
    <>
      <Heading title="Silences" note="A silence stops notifications until it expires. Silenced alerts are still listed and recorded." />
      <Panel title="Active silences">
        <Loaded query={useQuery(5, load)}>
          {(all) => (
            <Table
              heads={["Silenced", "Comment", "Created by", "#Created", "#Expires", "#Actions"]}
              rows={all}
              size={25}
              parameter="page"
              empty="No active silences. To create one, click Silence on an alert or an incident."
            >
              {(s) => (
                <tr key={s.id}>
                  <td class="wide">
                    <p>
                      <Subject of={s} summary={summaryOf(s)} />
                    </p>
                  </td>
                  <td class="notes">{s.comment ?? none}</td>
                  <td class="cut">{markedBy(s)}</td>
                  <td class="n">
                    <Ago at={s.at} />
                  </td>
                  <td class="n">
                    <Expiry at={s.until} />
                  </td>
                  <td class="n">
                    <div class="row-actions">{s.writable && <EndSilence silence={s} summary={summaryOf(s)} />}</div>
                  </td>
                </tr>
              )}
            </Table>
          )}
        </Loaded>
      </Panel>
    </>
  );
}
