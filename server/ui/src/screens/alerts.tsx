// Active alerts. Each root cause comes with its remedy, and its symptoms are nested below it.
import { useLayoutEffect } from "preact/hooks";
import { now, request } from "../api";
import { clock, count, duration, endState, flowTone, isUnhealthy, worstTone } from "../format";
import { AlertActions, mayRespond } from "../forms/silence";
import type { Alert, Incident, Tone } from "../model";
import { AlertBadges, AlertLinks, Diagnosis, gatewayLink, Symptom } from "../parts/alert";
import { Ago, type Children, Heading, Loaded, Mark, Panel, Rank, usePage } from "../parts/basics";
import { type Query, useQuery, useSteady } from "../query";
import { flows, path } from "../read";
import { link, route } from "../route";
import { fullName, may } from "../session";
import { Store, useStore } from "../store";
import { type RootCause, rootCauses } from "../sums";

const load = async () => (await request<{ alerts: Alert[] | null }>("alerts")).alerts ?? [];
const latest = new Store<Query<Alert[]>>({});
const pageSize = 20;

/** The menu's alert count. It also polls for the pages, so that they always agree with it. */
export function AlertBadge() {
  const query = useQuery(["now", "alerts"].includes(useStore(route).screen) ? 1 : 5, load);
  useLayoutEffect(() => {
    latest.set(query);
    return () => latest.set({}); // the next user may not be allowed to see these alerts
  }, [query.data, query.error]);
  const { data, tone } = useAlerts();
  return data?.length ? <span class={`badge ${tone}`}>{data.length}</span> : null;
}

/** The root causes. `all` includes symptoms, and `omitted` is the server's note about alerts beyond its limit. */
export function useAlerts() {
  const { data: all, error } = useStore(latest);
  if (!all) return { error };
  const omitted = all.find((a) => a.code === "more");
  const data = rootCauses(all.filter((a) => a !== omitted));
  const failing = data.filter((a) => a.severity === "fail").length;
  const summary = `${count(failing, "failure")}, ${count(data.length - failing, "warning")}`;
  return { data, all, error, omitted, summary, tone: worstTone(error ? "unknown" : "idle", ...data.map((a) => a.severity)) };
}

/** This is never green, because a mesh without any traffic has no alerts either. */
const NoAlerts = ({ stale }: { stale: boolean }) => (
  <div class="calm">
    <h3>
      <Mark tone={stale ? "unknown" : "idle"} />
      {stale ? "Status unknown" : "No active alerts"}
    </h3>
    <p class="quiet">
      {stale
        ? "There were no alerts when the server last responded."
        : "This covers the resources that you can read. A new problem can take a minute or two to raise an alert."}
    </p>
  </div>
);

const Headline = ({ of: a, children }: { of: RootCause } & Children) => (
  <li>
    <Mark tone={a.severity} />
    <a class="text" href={gatewayLink(a) ?? (a.incident ? link("incidents", { id: a.incident }) : link("alerts"))}>
      {a.summary}
    </a>
    <p class="quiet small">
      {a.since && <Ago at={a.since} />}
      {a.symptoms.length > 0 && ` · ${count(a.symptoms.length, "symptom")}`} <AlertBadges of={a} />
    </p>
    {children}
  </li>
);

export const concerns = (service: string) => (a: Alert) => a.service === service || fullName(a.source ?? "") === service;

const upstreamsOf = async (src: string) => (may("read", "service", src) ? (await flows({ src, since: "5m" })).flows : []);

/**
 * Returns the root causes of a service's problems, wherever they are. `own` is the alert that links a cause to the service: one about
 * the service itself, or about an upstream that is failing its calls.
 */
export function useRelatedAlerts(service: string) {
  const upstreams = useQuery(10, upstreamsOf, service).data ?? [];
  const failing = new Set(upstreams.filter((f) => isUnhealthy(flowTone(f))).map((f) => f.destination));
  const related = (a: Alert) => concerns(service)(a) || (!a.source && failing.has(a.service));

  return (useAlerts().data ?? []).flatMap((cause) => {
    const own = [cause, ...cause.symptoms].find(related);
    return own ? [{ cause, own }] : [];
  });
}

/** With `detailed`, each root cause comes with its remedy. */
export function RelatedAlerts({ service, detailed }: { service: string; detailed?: boolean }) {
  const { rows, pager } = usePage(useRelatedAlerts(service), 3);
  if (!rows.length) return null;

  return (
    <Panel title="Alerts" tools={<a href={link("alerts")}>All alerts</a>}>
      <ol class="rows top-alerts">
        {rows.map(({ cause: a, own }) => (
          <Headline key={a.id} of={a}>
            {own !== a && <p>Symptom: {own.summary}</p>}
            {detailed && (
              <div class="stack">
                <Diagnosis of={a} resolved={false} />
                <div class="tools">
                  <AlertLinks of={a} resolved={false} />
                </div>
              </div>
            )}
          </Headline>
        ))}
      </ol>
      {pager}
    </Panel>
  );
}

/** The most important alerts, for the overview. */
export function TopAlerts() {
  const query = useAlerts();
  return (
    <Panel title="Alerts" tools={<a href={link("alerts")}>All alerts</a>}>
      <Loaded query={query}>
        {(all) =>
          all.length ? (
            <ol class="rows top-alerts">
              {all.slice(0, 5).map((a) => (
                <Headline key={a.id} of={a} />
              ))}
            </ol>
          ) : (
            <NoAlerts stale={!!query.error} />
          )
        }
      </Loaded>
    </Panel>
  );
}

export function Alerts() {
  const query = useAlerts();
  const steady = useSteady(query.data ?? [], (a) => a.id);
  // An alert that turns out to be a symptom moves under its cause. It hasn't been resolved.
  const nested = new Set(query.data?.flatMap((a) => a.symptoms.map((s) => s.id)));
  const listed = steady.rows.filter((r) => !nested.has(r.key));
  const { rows, pager } = usePage(listed, pageSize, "page");
  const later = new Set(listed.slice(pageSize).map((r) => r.key));
  const buried = query.data?.slice(0, pageSize).filter((a) => later.has(a.id)).length;
  return (
    <>
      <Heading title="Alerts" note={[query.summary, query.omitted?.summary].filter(Boolean).join("; ")} />
      <Panel
        title="Root causes"
        tools={
          <>
            {!!buried && <strong class="fail">{count(buried, "high-priority alert")} on later pages</strong>}
            <Rank rank={steady.rank} />
          </>
        }
      >
        <Loaded query={query}>
          {() =>
            rows.length ? (
              <ol class="rows alerts">
                {rows.map(({ key, row, gone }) => (
                  <Entry key={key} alert={row} over={gone} />
                ))}
              </ol>
            ) : (
              <NoAlerts stale={!!query.error} />
            )
          }
        </Loaded>
        {pager}
      </Panel>
    </>
  );
}

function Symptoms({ of }: { of: Alert[] }) {
  const { rows, pager } = usePage(of, 5);
  return (
    <details class="symptoms" open>
      <summary>{count(of.length, "symptom")}</summary>
      <ul>
        {rows.map((s) => (
          <li key={s.id}>
            <Mark tone={s.severity} />
            <Symptom of={s} />
          </li>
        ))}
      </ul>
      {pager}
    </details>
  );
}

/** An alert can leave the list without having recovered, so only its incident can say how it ended. */
async function findEnd(id: string, incident?: string): Promise<[Tone, string] | undefined> {
  if (!incident) return undefined;
  const { cause, symptoms = [] } = await request<Incident>(path("incidents", incident));
  const recorded = [cause, ...symptoms].find((a) => a.id === id);
  return recorded?.end ? endState(recorded) : undefined;
}

function Entry({ alert: a, over }: { alert: RootCause; over: boolean }) {
  const [tone, state] = useQuery(over ? 5 : 0, findEnd, a.id, over ? a.incident : undefined).data ?? ["unknown", "no longer active"];
  return (
    <li class={over ? "over" : undefined}>
      <div class="spread">
        <h3>
          <Mark tone={over ? tone : a.severity} />
          {a.summary}
        </h3>
        <span class="quiet small">{over ? state : a.since && `since ${clock(a.since)} · ${duration(now() - Date.parse(a.since))}`}</span>
      </div>
      <Diagnosis of={a} resolved={over} />
      <div class="tools">
        <AlertLinks of={a} resolved={over} />
        {a.incident && <a href={link("incidents", { id: a.incident })}>Incident</a>}
        <div class="tools end grow">{!over && mayRespond(a) && <AlertActions alert={a} />}</div>
      </div>
      {!over && a.symptoms.length > 0 && <Symptoms of={a.symptoms} />}
    </li>
  );
}
