// The page for one dependency: its request path, recent denials and intention history.
import { anyAge, orNull, request, withQuery } from "../api";
import {
  callName,
  clock,
  configurationTone,
  count,
  edgeName,
  factTone,
  gist,
  instanceState,
  none,
  number,
  short,
  verdictTone,
  wayName,
} from "../format";
import { EditIntention } from "../forms/intention";
import type { Call, Denial, Explanation, Fact, Instance, Service, Tone, Transaction } from "../model";
import { peerOf } from "../names";
import { Requires } from "../parts/admin";
import { Allow } from "../parts/allow";
import { Ago, type Children, Empty, Filter, Heading, Loaded, Mark, Opener, Panel, ServiceLink, Table } from "../parts/basics";
import { Review } from "../parts/change";
import { Code, CopyAs } from "../parts/copy";
import { Figures, figureHeads, TapLink, Traffic, useWindow } from "../parts/traffic";
import { useQuery, useSteady } from "../query";
import { denials, flows, instancesOf, item, named, path } from "../read";
import { link, useParams } from "../route";
import { may } from "../session";

interface Ends {
  src: string;
  dst: string;
  withPeers?: boolean;
}

const explain = (body: Call) => request<Explanation>(withQuery("explain", { now: true, ...anyAge }), { body });
const callLink = (c: Call) => link("edge", { src: c.source, dst: c.destination, port: c.port, method: c.method, path: c.path });

/** Returns the page that explains a record. Intentions play no part in a refusal, so only its own record can explain it. */
export function explainLink(r: Denial): string | undefined {
  if (r.verdict === "refused") return r.error_id && link("request", { id: r.error_id });
  return r.source && r.destination ? callLink(r) : undefined;
}

interface Destination {
  instances?: Instance[];
  /** Where it is, if it needs no instance in this mesh. */
  elsewhere?: string;
  /** Set if peer meshes can serve its calls. */
  withPeers?: boolean;
}

async function find(name: string): Promise<Destination> {
  if (peerOf(name)) return { elsewhere: `in peer mesh ${peerOf(name)}` };
  const [instances, service] = await Promise.all([
    instancesOf(name),
    may("read", "service", name) ? orNull(item<Service>("services", name)) : null,
  ]);
  return service?.status.egress ? { elsewhere: "outside the mesh" } : { instances, withPeers: !!service?.status.peers };
}

export function Edge({ src, dst }: Ends) {
  const { method, path, port } = useParams();
  const { picker } = useWindow();
  const call = {
    source: src,
    destination: dst,
    port,
    ...(method || path ? { method: method?.toUpperCase() ?? "GET", path: path ?? "/" } : {}),
  };
  const query = useQuery(5, explain, call);
  const destination = useQuery(5, find, dst);
  const called = { src, dst, withPeers: !!destination.data?.withPeers };
  const taps = may("tap", "service", dst);
  const forbidden = <Empty>To see individual requests, log in with a token that has the tap permission on {short(dst)}.</Empty>;
  return (
    <>
      <Heading
        title={edgeName(call)}
        note={
          <>
            From <ServiceLink name={src} /> to <ServiceLink name={dst} />
          </>
        }
      >
        <TapLink src={src} dst={dst} />
        <Allow call={call} disabled={query.data?.access.allowed} />
        {picker}
      </Heading>
      <Panel
        title="Request path"
        tools={<Filter fields={{ method: "Method", path: "Path, such as /v1/jobs", port: "Port name" }} verb="Explain" />}
      >
        <Loaded query={query}>
          {(e) => (
            <div class="pad stack">
              <Now of={e} />
              <h3>
                Configuration <span class="quiet">(not proof that calls succeed)</span>
              </h3>
              <Stages of={e} dst={dst} {...destination.data} />
              <Facts of={e.facts.map((fact) => ({ ...fact, mark: configurationTone(fact.mark, e) }))} />
              <Advice of={e} />
            </div>
          )}
        </Loaded>
      </Panel>
      {!peerOf(dst) && (
        <Panel title="Intention history">
          <Requires kind="intention" name={dst}>
            <History src={src} dst={dst} />
          </Requires>
        </Panel>
      )}
      <Traffic title="Traffic" of={called} />
      <div class="halves">
        <Panel title="Calls">{taps ? <Calls {...called} /> : forbidden}</Panel>
        <Panel title="Recent denials and failures">{taps ? <Denials {...called} /> : forbidden}</Panel>
      </div>
    </>
  );
}

const depends = (e: Explanation) => e.access.reason === "depends-on-request";

const accessTone = (e: Explanation): Tone => (depends(e) ? "warn" : e.works ? "ok" : "fail");

const Verdict = ({ tone, children }: { tone: Tone } & Children) => (
  <p class="verdict">
    <Mark tone={tone} />
    {children}
  </p>
);

/** The headline and the recent calls. They come first, because a correct configuration doesn't mean that calls succeed. */
function Now({ of }: { of: Explanation }) {
  const { now } = of;
  const allowed = accessTone(of) === "ok";

  return (
    <>
      <Verdict tone={allowed ? verdictTone(now?.verdict) : accessTone(of)}>
        {of.verdict}
        {allowed && now?.verdict === "bad" && `, but ${now.summary}`}
      </Verdict>
      <h3>Now</h3>
      <Facts of={now?.facts ?? [{ mark: "unknown", text: "No evidence: the server didn't report recent calls." }]} />
      {!!now?.alerts?.length && <a href={link("alerts")}>View alerts</a>}
    </>
  );
}

/** Advice quotes a path, which a caller or the author of a link has chosen. No shell may find a command in it. */
const harmless = (advice: string) => !advice.startsWith("meshctl ") || !/[$`!;&|<>\n]/.test(advice);

const Facts = ({ of }: { of: Fact[] }) => (
  <ul class="facts">
    {of.map((fact) => (
      <li>
        <Mark tone={factTone(fact)} />
        {fact.text}
      </li>
    ))}
  </ul>
);

const Advice = ({ of }: { of: Explanation }) => (
  <>{of.next?.filter(harmless).map((next) => (next.startsWith("meshctl ") ? <Code text={next} /> : <p class="notice">{next}</p>))}</>
);

const Stage = ({ name, tone, children }: { name: string; tone: Tone } & Children) => (
  <li data-tone={tone}>
    <h3>
      <Mark tone={tone} />
      {name}
    </h3>
    {children}
  </li>
);

const maxNamed = 4;

function Stages({ of, dst, instances, elsewhere }: { of: Explanation; dst: string } & Destination) {
  const { access, routing } = of;
  const ways = routing?.ways ?? [];
  const usable = instances?.filter((i) => ["ok", "warn"].includes(instanceState(i)[0])).map((i) => `${i.spec.node}/${i.spec.id}`);
  const serving = routing ? [...new Set(ways.flatMap((w) => w.instances ?? []))] : usable;
  const onlyPeers = ways.length > 0 && ways.every((w) => w.peer);
  const unwell = onlyPeers ? 0 : instances?.filter((i) => instanceState(i)[0] !== "ok").length;
  const reached = access.allowed || depends(of);
  const passed = configurationTone("ok", of);
  return (
    <ol class="stages">
      <Stage name="Discovery" tone={elsewhere || instances?.length || serving?.length ? passed : instances ? "fail" : "idle"}>
        <p>
          {elsewhere
            ? `The service is ${elsewhere}.`
            : instances
              ? `${short(dst)} has ${count(instances.length, "instance")}.`
              : "Unknown."}
        </p>
      </Stage>
      <Stage name="Policy" tone={depends(of) ? "warn" : !access.allowed ? "fail" : access.peer ? "unknown" : passed}>
        {access.intention ? (
          <>
            <p>
              {access.intention.name}: {gist(access.intention.spec)}
              {access.rule >= 0 && `. Rule ${access.rule + 1} applies.`}
            </p>
            <CopyAs name={`intention ${access.intention.name}`} resources={[access.intention]} />{" "}
            <EditIntention key={access.intention.name} pair={access.intention.spec} />
          </>
        ) : (
          <p>{access.text}</p>
        )}
      </Stage>
      <Stage name="Route" tone={!reached ? "idle" : ways.some((w) => !w.instances?.length) ? "fail" : passed}>
        {!routing && <p>{elsewhere ? "No route." : "No route. Requests go to any healthy instance."}</p>}
        {routing?.redirect && <p>Redirect to {routing.redirect}</p>}
        {ways.map((w) => (
          <p>
            {number(w.percent)}% to {wayName(w)} {w.subset}
          </p>
        ))}
      </Stage>
      <Stage
        name="Instance"
        tone={!reached || !serving || routing?.redirect ? "idle" : !serving.length ? "fail" : unwell ? "warn" : passed}
      >
        <p>
          {serving
            ? serving.slice(0, maxNamed).join(", ") || "No instances are available."
            : elsewhere
              ? `A host ${elsewhere}.`
              : "Unknown."}
          {serving && serving.length > maxNamed && ` and ${serving.length - maxNamed} more`}
        </p>
        {!!unwell && <a href={link("service", { name: dst })}>{unwell} unhealthy</a>}
      </Stage>
    </ol>
  );
}

function Calls({ src, dst, withPeers }: Ends) {
  const { since, every } = useWindow();
  const query = useQuery(every, flows, { by: "call", src, dst, withPeers, since, sort: "errors" });
  const { rows } = useSteady(query.data?.flows ?? [], (f) => [f.destination, f.port, callName(f), f.upgrade, f.decision, f.class].join());
  return (
    <Loaded query={query}>
      {() => (
        <Table heads={["Call", "Status", ...figureHeads]} rows={rows} size={8} empty={`No calls in the last ${since}.`}>
          {({ key, row, gone }) => (
            <tr key={key}>
              <td class="wide">
                <code>{callName(row)}</code>
                {row.destination !== dst && peerOf(row.destination) && <span class="quiet small"> in {peerOf(row.destination)}</span>}
              </td>
              <td>{row.class && !row.denied ? `${row.class}xx` : row.decision}</td>
              <Figures of={gone ? undefined : row} />
            </tr>
          )}
        </Table>
      )}
    </Loaded>
  );
}

const Denials = ({ src, dst, withPeers }: Ends) => (
  <Loaded query={useQuery(5, denials, { src, dst, withPeers, failed: true, limit: 8 })}>
    {(rows) => (
      <Table heads={["Time", "Request", "Reason", "Error ID"]} rows={rows} empty="No recent denials or failures.">
        {(r) => (
          <tr>
            <td>{clock(r.time)}</td>
            <td class="wide">
              <a href={explainLink(r)}>
                <code>{callName(r)}</code>
              </a>
            </td>
            <td>{r.verdict === "denied" ? (r.decision ?? r.reason) : (r.reason ?? r.verdict)}</td>
            <td>
              {r.error_id ? (
                <a href={link("request", { id: r.error_id })}>
                  <code>{r.error_id}</code>
                </a>
              ) : (
                none
              )}
            </td>
          </tr>
        )}
      </Table>
    )}
  </Loaded>
);

const history = async (source: string, destination: string) =>
  (await request<{ transactions: Transaction[] | null }>(withQuery("intentions/history", { source, destination, limit: 5, ...anyAge })))
    .transactions ?? [];

const History = ({ src, dst }: Ends) => (
  <Loaded query={useQuery(10, history, src, dst)}>
    {(rows) => (
      <Table
        heads={["Time", "Changed by", "Change", "#Revision"]}
        rows={rows}
        empty="No intention changes are recorded for this exact source and destination."
      >
        {({ revision, at, by, by_name, changes: [change] }) => (
          <tr key={revision}>
            <td>
              <Ago at={at} />
            </td>
            <td class="cut">{by_name ?? by}</td>
            <td class="wide">
              {gist(change?.before)} ⇒ {gist(change?.after)} <span class="quiet">{change?.after?.reason}</span>
            </td>
            <td class="n">
              {revision === rows[0]?.revision && may("write", "intention", dst) && (
                <Opener text="Undo…" title={`Undo revision ${revision}`}>
                  {(close) => <Review path="intentions/undo" body={{ revision }} verb="Undo" close={close} />}
                </Opener>
              )}{" "}
              {revision}
            </td>
          </tr>
        )}
      </Table>
    )}
  </Loaded>
);

/** Shows the outcome of one request, identified by its mesh-error-id or trace ID. */
export function Request({ id }: { id: string }) {
  const query = useQuery(0, request<Explanation>, path("explain", id));
  const first = query.data?.records?.map(named)[0];
  // An outside name without a rule has no destination, and a gateway that turns a client away names itself.
  const record = first?.destination && !(first.verdict === "refused" && first.source === first.destination) ? first : undefined;
  return (
    <>
      <Heading title={`Request ${id}`} note="Proxies keep a record of their most recent rejected and failed requests." />
      <Panel title="Outcome" tools={record?.source && <a href={callLink(record)}>{edgeName(record)}</a>}>
        <Loaded query={query}>
          {(e) => (
            <div class="pad stack">
              <Verdict tone={accessTone(e)}>{e.verdict}</Verdict>
              <Facts of={e.facts} />
              <Advice of={e} />
            </div>
          )}
        </Loaded>
      </Panel>
    </>
  );
}
