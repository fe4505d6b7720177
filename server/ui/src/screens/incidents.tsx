// The list of open and resolved incidents, and the page for one. Notifications link to both addresses.
import { now, request, withQuery } from "../api";
import { clock, count, duration, endState, none, sentence } from "../format";
import { AlertActions } from "../forms/silence";
import type { Incident, IncidentAlert, Tone } from "../model";
import { Status } from "../parts/admin";
import { AlertBadges, AlertLinks, Diagnosis, Symptom } from "../parts/alert";
import { Ago, Choice, Empty, Filter, Heading, Loaded, Mark, Panel, Rank, Stat, Table } from "../parts/basics";
import { useQuery, useSteady } from "../query";
import { path } from "../read";
import { link, setParams, useParams } from "../route";

const maxListed = 500;
const states = { all: "All", open: "Open", resolved: "Ended" };

export async function listIncidents(state: string, service?: string) {
  const query = withQuery("incidents", { state: state === "all" ? undefined : state, service, limit: maxListed });
  const { incidents, total } = await request<{ incidents: Incident[] | null; total: number }>(query);
  return { incidents: incidents ?? [], total };
}

/** How long something lasted, or has lasted so far. */
const lasted = (start?: string, end?: string) => (start ? duration((end ? Date.parse(end) : now()) - Date.parse(start)) : none);

const stateOf = (i: Incident): [Tone, string] => (i.end ? endState(i.cause) : [i.severity, "open"]);
const alertState = (a: IncidentAlert): [Tone, string] => (a.end ? endState(a) : [a.severity, "active"]);

const severityName = (severity: Tone) => (severity === "fail" ? "Failure" : "Warning");
const symptomCount = (i: Incident) => (i.symptoms?.length ?? 0) + (i.more_symptoms ?? 0);

const Moment = ({ at }: { at?: string }) =>
  at ? (
    <time dateTime={at} title={at}>
      {clock(at)}
    </time>
  ) : (
    none
  );

export function Incidents() {
  const { service, state: chosen = "" } = useParams();
  const state = Object.hasOwn(states, chosen) ? chosen : "all";
  const query = useQuery(5, listIncidents, state, service);
  const { rows, rank } = useSteady(query.data?.incidents ?? [], (i) => i.id, `${state} ${service}`);

  return (
    <>
      <Heading title="Incidents" note="Each incident is the record of a root cause and its symptoms.">
        <Filter fields={{ service: "service or namespace/*" }} />
        <Choice label="State" options={states} value={state} set={(to) => setParams({ state: to, page: undefined })} />
      </Heading>
      <Panel title={query.data ? count(query.data.total, "incident") : "Incidents"} tools={<Rank rank={rank} />}>
        <Loaded query={query}>
          {({ incidents, total }) => (
            <>
              <Table
                heads={["State", "Root cause", "Severity", "#Symptoms", "#Started", "#Ended", "#Duration"]}
                rows={rows.filter((r) => !r.gone)}
                size={25}
                parameter="page"
                empty={
                  service || state !== "all" ? "No matching incidents." : "No incidents are on record for the resources you have access to."
                }
              >
                {({ key, row }) => <Row key={key} incident={row} />}
              </Table>
              {total > incidents.length && (
                <p class="notice">
                  Showing the latest {incidents.length} of {count(total, "incident")}. Filter by service to see older ones.
                </p>
              )}
            </>
          )}
        </Loaded>
      </Panel>
    </>
  );
}

const Row = ({ incident: i }: { incident: Incident }) => (
  <tr>
    <td>
      <Status of={stateOf(i)} />
    </td>
    <td class="wide">
      <a href={link("incidents", { id: i.id })}>{i.cause.summary}</a> <AlertBadges of={i.cause} />
    </td>
    <td>{severityName(i.severity)}</td>
    <td class="n">{symptomCount(i) || none}</td>
    <td class="n">
      <Moment at={i.start} />
    </td>
    <td class="n">
      <Moment at={i.end} />
    </td>
    <td class="n">{lasted(i.start, i.end)}</td>
  </tr>
);

export function OneIncident({ id }: { id: string }) {
  const query = useQuery(5, request<Incident>, path("incidents", id));
  const incident = query.data;

  return (
    <>
      <Heading title={incident?.cause.summary ?? "Incident"} note={`Incident ${incident?.id ?? id}`}>
        <a href={link("incidents")}>All incidents</a>
        {incident?.writable && <AlertActions alert={{ ...incident.cause, incident: incident.id }} resolved={!!incident.end} />}
      </Heading>
      <Loaded query={query}>
        {(i) => (
          <>
            <div class="stats">
              <Stat label="State" value={sentence(stateOf(i)[1])} tone={stateOf(i)[0]}>
                Severity: {severityName(i.severity).toLowerCase()}
              </Stat>
              <Stat label="Started" value={clock(i.start)}>
                <Ago at={i.start} />
              </Stat>
              <Stat label="Ended" value={i.end && clock(i.end)}>
                {i.end && <Ago at={i.end} />}
              </Stat>
              <Stat label="Duration" value={lasted(i.start, i.end)}>
                {!i.end && "so far"}
              </Stat>
            </div>
            <Cause incident={i} />
            <Symptoms incident={i} />
          </>
        )}
      </Loaded>
    </>
  );
}

const Cause = ({ incident: { cause, end } }: { incident: Incident }) => (
  <Panel title="Root cause">
    <ol class="rows alerts">
      <li>
        <h3>
          <Mark tone={alertState(cause)[0]} />
          {cause.summary}
        </h3>
        {cause.end && !end && <p class="quiet">The cause ended at {clock(cause.end)}, but some of its symptoms are still active.</p>}
        <Diagnosis of={cause} resolved={!!cause.end} />
        <div class="tools">
          <AlertLinks of={cause} resolved={!!cause.end} />
        </div>
      </li>
    </ol>
  </Panel>
);

function Symptoms({ incident }: { incident: Incident }) {
  const { symptoms = [], more_symptoms: more } = incident;
  if (!symptoms.length) {
    return (
      <Panel title="Symptoms">
        <Empty>No symptoms were recorded in the resources you have access to.</Empty>
      </Panel>
    );
  }

  const actionable = symptoms.some((s) => !s.end && s.writable);
  return (
    <Panel title="Symptoms">
      <Table
        heads={["State", "Symptom", "#Started", "#Ended", "#Duration", ...(actionable ? ["#Actions"] : [])]}
        rows={symptoms}
        parameter="page"
        empty=""
      >
        {(s) => (
          <tr key={s.incident ?? s.id}>
            <td>
              <Status of={alertState(s)} />
            </td>
            <td class="wide">
              <Symptom of={s} />
            </td>
            <td class="n">
              <Moment at={s.since} />
            </td>
            <td class="n">
              <Moment at={s.end} />
            </td>
            <td class="n">{lasted(s.since, s.end)}</td>
            {actionable && (
              <td class="n">
                <div class="row-actions">{!s.end && s.writable && <AlertActions alert={s} />}</div>
              </td>
            )}
          </tr>
        )}
      </Table>
      {!!more && <p class="notice">{count(more, "less severe symptom")} not shown.</p>}
    </Panel>
  );
}
