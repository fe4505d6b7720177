// Ingress gateways: their sites, listeners and certificates, and the calls that they accept and reject.
import { orNull } from "../api";
import { bySeverity, calls, count, errorText, none, number, short } from "../format";
import {
  accessOf,
  backendsOf,
  certificateTone,
  gatewayCaveat,
  type Outcome,
  outcomeOf,
  rejectionCauses,
  sitesOf,
  warningsOf,
} from "../gateways";
import type { Alert, Flow, Gateway, GatewayCertificate, HostProblem, Report, Service } from "../model";
import { HostLink, Requires, Status } from "../parts/admin";
import { Ago, Filter, Gaps, Heading, Loaded, Mark, Panel, ServiceLink, Stat, Table } from "../parts/basics";
import { CopyAs } from "../parts/copy";
import { GatewayCertificates, gatewayCertificates, Hostnames } from "../parts/gateway";
import { ErrorStat, TapLink, useWindow } from "../parts/traffic";
import { type Query, useQuery, useSteady } from "../query";
import { item, list, serviceOf, siteResults } from "../read";
import { link, useParams } from "../route";
import { fullName, may } from "../session";
import { groupBy } from "../sums";
import { concerns, RelatedAlerts, useAlerts, useRelatedAlerts } from "./alerts";

/** Polls the results of one gateway, or of all. After an error there is no data, so that old successes don't look current. */
function useResults(gateway?: string): Query<Report | undefined> {
  const { since, every } = useWindow();
  const query = useQuery(every, siteResults, since, gateway);
  return query.error ? { error: query.error } : query;
}

function ResultGaps({ of: { data, error } }: { of: Query<Report | undefined> }) {
  if (!may("read", "service")) {
    return (
      <p class="notice">
        Traffic is hidden, so this page can't show whether the sites work. To see it, you need an access policy with <code>read</code> on{" "}
        <code>service</code>.
      </p>
    );
  }
  return error ? <p class="notice warn">Traffic results are unavailable: {error.message}</p> : <Gaps of={data} />;
}

/** Reads the warnings of gateways, whose names are separated by spaces. Their hosts report them for the gateways' services. */
async function gatewayWarnings(names: string): Promise<HostProblem[]> {
  const readable = names.split(" ").filter((name) => name && may("read", "service", name));
  return warningsOf(await Promise.all(readable.map((name) => orNull(item<Service>("services", name)))));
}

const concerning = (gateway: string, alerts: Alert[] = []) => alerts.filter(concerns(gateway));

const outcomeHeads = ["#Accepted", "#Rejected", "#Errors"];

const OutcomeCells = ({ of }: { of?: Outcome }) => (
  <>
    <td class="n">{of ? number(of.accepted) : none}</td>
    <td class={`n ${of?.regressed ? "fail" : "quiet"}`}>{of ? number(of.rejected) : none}</td>
    <td class={`n ${of?.traffic.errors ? "fail" : "quiet"}`}>
      {errorText(of?.traffic)}
      {!!of?.traffic.denied && <p class="small warn">{number(of.traffic.denied)} denied</p>}
    </td>
  </>
);

export const Gateways = () => (
  <>
    <Heading title="Gateways" note="Ingress gateways accept traffic from outside the mesh, and forward it to your services.">
      {useWindow().picker}
    </Heading>
    <Requires kind="gateway">
      <GatewayList />
    </Requires>
  </>
);

function GatewayList() {
  const query = useQuery(10, list<Gateway>, "gateways");
  const certificates = useQuery(10, gatewayCertificates).data;
  const results = useResults();
  const alerts = useAlerts().all;

  // A gateway that a Nomad job defines has results, but no resource.
  const byGateway = groupBy(results.data?.flows ?? [], (f) => f.source ?? "");
  const resources = new Map(query.data?.map((gateway) => [serviceOf(gateway), gateway]));
  const names = [...new Set([...resources.keys(), ...byGateway.keys()])].filter((name) => may("read", "gateway", name));
  const warnings = groupBy(useQuery(10, gatewayWarnings, [...names].sort().join(" ")).data ?? [], (p) => p.service ?? "");
  const rows = names.map((name) => {
    const gateway = resources.get(name);
    const hosts = gateway && (gateway.status.nodes?.length ?? 0);
    return {
      name,
      spec: gateway?.spec,
      hosts,
      outcome: outcomeOf(byGateway.get(name) ?? [], concerning(name, alerts), warnings.get(name)),
    };
  });
  const ranked = useRanked(
    rows.sort((a, b) => bySeverity(a.outcome.tone, b.outcome.tone)),
    !!results.data,
  );

  return (
    <>
      <ResultGaps of={results} />
      <Panel title="Ingress gateways">
        <Loaded query={query}>
          {() => (
            <Table
              heads={["Gateway", "Hostnames", "Certificates", "#Hosts", ...outcomeHeads]}
              rows={ranked}
              parameter="page"
              empty="There are no ingress gateways that you can read."
            >
              {({ name, spec, hosts, outcome }) => (
                <tr key={name}>
                  <td>
                    <Mark tone={hosts === 0 ? "fail" : outcome.tone} />
                    <a href={link("gateway", { name })}>{short(name)}</a>
                  </td>
                  <td>
                    <Hostnames of={[...new Set(spec?.sites?.flatMap((site) => site.hosts ?? []))]} />
                  </td>
                  <td>{spec && certificates ? <CertificateSummary of={certificates.filter((c) => c.gateway === name)} /> : none}</td>
                  <td class={`n ${hosts === 0 ? "fail" : ""}`}>{hosts ?? none}</td>
                  <OutcomeCells of={results.data && outcome} />
                </tr>
              )}
            </Table>
          )}
        </Loaded>
      </Panel>
    </>
  );
}

/** Keeps rows in the order that they had when the results arrived. */
const useRanked = <T extends { name: string }>(rows: T[], hasResults: boolean) =>
  useSteady(rows, (row) => row.name, String(hasResults)).rows.flatMap(({ row, gone }) => (gone ? [] : [row]));

function CertificateSummary({ of, of: [worst] }: { of: GatewayCertificate[] }) {
  if (!worst) return <span class="quiet">none</span>;

  const alike = of.filter((c) => c.state === worst.state);
  return <Status of={[certificateTone(worst), `${alike.length} of ${of.length} ${worst.state}`]} />;
}

export function OneGateway({ name }: { name: string }) {
  const { since, picker } = useWindow();
  const [related] = useRelatedAlerts(name);
  return (
    <>
      <Heading title={`Gateway ${short(name)}`} note={`Requests and connections from outside the mesh over the last ${since}.`}>
        {may("read", "service", name) && (
          <>
            <a href={link("service", { name })}>Service</a>
            <a href={link("time", { service: name, at: related?.cause.since })}>What changed?</a>
          </>
        )}
        <TapLink src={name} />
        {picker}
      </Heading>
      <Requires kind="gateway" name={name}>
        <GatewayDetails name={name} />
      </Requires>
    </>
  );
}

const findGateway = (name: string) => orNull(item<Gateway>("gateways", name));

function GatewayDetails({ name }: { name: string }) {
  const query = useQuery(5, findGateway, name);
  const results = useResults(name);
  const alerts = concerning(name, useAlerts().all);
  const flows = results.data?.flows;
  const outcome = flows && outcomeOf(flows, alerts);
  const warnings = useQuery(5, gatewayWarnings, name).data ?? [];

  return (
    <Loaded query={query}>
      {(gateway) => (
        <>
          {!gateway && (
            <p class="notice">
              There is no gateway resource named {short(name)}. If a Nomad job defines this gateway, see the job for its configuration.
            </p>
          )}
          {gateway && !gateway.status.nodes?.length && (
            <p class="notice fail">
              No host runs this gateway. On a host, define the service {short(name)} with a <code>gateway</code> block.
            </p>
          )}
          {warnings.slice(0, 5).map((p) => (
            <p key={p.on + p.text} class="notice warn">
              On <HostLink name={p.on} />: {p.text}
            </p>
          ))}
          <ResultGaps of={results} />
          <div class="stats">
            <Stat label="Accepted" value={outcome && number(outcome.accepted)} />
            <Stat label="Rejected" value={outcome && number(outcome.rejected)}>
              {outcome && `${count(outcome.regressed, "call")} counted as failed`}
            </Stat>
            <ErrorStat of={outcome?.traffic} caveat={gatewayCaveat([name], flows, alerts, warnings)} />
          </div>
          <RelatedAlerts service={name} detailed />
          <Sites gateway={gateway} results={flows} alerts={alerts} warnings={warnings} />
          {flows && <Rejections results={flows} />}
          {gateway && <GatewayCertificates name={name} />}
          {gateway && <Deployment gateway={gateway} />}
        </>
      )}
    </Loaded>
  );
}

function Sites({
  gateway,
  results,
  alerts,
  warnings,
}: {
  gateway: Gateway | null;
  results?: Flow[];
  alerts: Alert[];
  warnings: HostProblem[];
}) {
  const { q = "" } = useParams();
  const sites = useRanked(sitesOf(gateway, results ?? [], alerts, warnings), !!results);
  const matching = sites.filter(({ name, spec }) => [name, ...(spec?.hosts ?? [])].some((text) => text.includes(q.toLowerCase())));

  return (
    <Panel title="Sites" tools={<Filter fields={{ q: "Site or hostname" }} />}>
      <Table
        heads={["Site", "Hostnames", "Listeners", "Services", "Access", ...outcomeHeads]}
        rows={matching}
        parameter="page"
        empty="No matching sites."
      >
        {({ name, spec, outcome }) => (
          <tr key={name}>
            <td>
              <Status of={[outcome.tone, name]} /> {gateway && !spec && <span class="badge quiet">removed</span>}
            </td>
            <td>
              <Hostnames of={spec?.hosts} />
            </td>
            <td>{spec && (spec.listeners?.join(", ") || "all HTTP(S)")}</td>
            <td>
              {spec &&
                backendsOf(spec)
                  .map(fullName)
                  .map((service) => (
                    <p key={service}>{may("read", "service", service) ? <ServiceLink name={service} /> : short(service)}</p>
                  ))}
            </td>
            <td class="wide">{spec && (spec.access?.length ? accessOf(spec).map((rule) => <p key={rule}>{rule}</p>) : "Unrestricted")}</td>
            <OutcomeCells of={results && outcome} />
          </tr>
        )}
      </Table>
    </Panel>
  );
}

function Rejections({ results }: { results: Flow[] }) {
  const order = ({ site }: Flow) => `${site?.regression ? 0 : 1} ${site?.name ?? ""} ${site?.rejection}`;
  const rows = results.filter((f) => f.site?.rejection).sort((a, b) => order(a).localeCompare(order(b)));

  return (
    <Panel title="Rejections">
      <Table heads={["Cause", "Site", "#Calls", "#Last seen"]} rows={rows} empty="No rejections were recorded in this time range.">
        {(f) => (
          <tr key={order(f) + f.destination}>
            <td class="wide">
              {rejectionCauses[f.site?.rejection ?? ""]} <code class="quiet">{f.site?.rejection}</code>{" "}
              {f.site?.regression && <span class="badge fail">used to succeed</span>}
            </td>
            <td>{f.site?.name ?? none}</td>
            <td class="n">{number(calls(f))}</td>
            <td class="n">
              <Ago at={f.last} />
            </td>
          </tr>
        )}
      </Table>
      <p class="pad quiet small">
        Public gateways routinely reject scanners, so only overload and calls that used to succeed count as errors.
      </p>
    </Panel>
  );
}

const Deployment = ({ gateway }: { gateway: Gateway }) => (
  <div class="halves">
    <Panel title="Listeners" tools={<CopyAs name={`gateway ${gateway.name}`} resources={[gateway]} />}>
      <Table heads={["Listener", "Protocol", "#Port"]} rows={gateway.spec.listeners ?? []} empty="This gateway has no listeners.">
        {({ name, protocol, port }) => (
          <tr key={name}>
            <td>{name}</td>
            <td>{protocol}</td>
            <td class="n">{port}</td>
          </tr>
        )}
      </Table>
    </Panel>
    <Panel title="Hosts">
      <Table heads={["Host"]} rows={gateway.status.nodes ?? []} empty="No host runs this gateway.">
        {(node) => (
          <tr key={node}>
            <td>
              <HostLink name={node} />
            </td>
          </tr>
        )}
      </Table>
    </Panel>
  </div>
);
