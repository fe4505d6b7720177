// All services, the worst first.
import { bySeverity, count, healthText, isUnhealthy, serviceTone, servingTone, short, worstFirst } from "../format";
import type { Flow, Service } from "../model";
import { Filter, Gaps, Heading, Loaded, Mark, Panel, Problem, Rank, ServiceLink, Switch, Table } from "../parts/basics";
import { CopyAs } from "../parts/copy";
import { PeerServices, Peers } from "../parts/peers";
import { Figures, figureHeads, figureKeys, useWindow } from "../parts/traffic";
import { useQuery } from "../query";
import { flows, list, serviceOf } from "../read";
import { useParams } from "../route";
import { may, session } from "../session";
import { useSorted } from "../sort";

export function Services() {
  const { q = "", unhealthy } = useParams();
  const { since, picker } = useWindow();
  return (
    <>
      <Heading title="Services" note="Unhealthy services come first, unless you sort by a column.">
        <Filter fields={{ q: "Name contains" }} />
        <Switch parameter="unhealthy">Unhealthy only</Switch>
        {picker}
      </Heading>
      <Ranking key={[q, unhealthy, since].join()} part={q.toLowerCase()} unhealthy={!!unhealthy} />
    </>
  );
}

function Ranking({ part, unhealthy }: { part: string; unhealthy: boolean }) {
  const { since, every } = useWindow();
  const services = useQuery(10, list<Service>, "services");
  const traffic = useQuery(2 * every, flows, { by: "service", since });
  const ready = traffic.data || traffic.error ? services : {}; // the first order stays, so it needs both
  const byName = new Map(traffic.data?.flows.map((f) => [f.destination, f]));
  const ranked = (ready.data ?? [])
    .map((service) => {
      const flow = byName.get(serviceOf(service));
      return { service, flow, tone: servingTone(serviceTone(service), flow) };
    })
    .filter((r) => r.service.name.includes(part) && (!unhealthy || isUnhealthy(r.tone)))
    .sort((a, b) => bySeverity(a.tone, b.tone) || worstFirst(a.flow, b.flow));
  const { rows, rank, sorting } = useSorted(ranked, (r) => r.service.name, {
    Service: (r) => short(serviceOf(r.service)),
    ...figureKeys((r: { flow?: Flow }) => r.flow),
  });
  const empty = services.data?.length
    ? "No matching services."
    : "There are no services yet. To add one, create a service file in the services.d directory on its host.";
  const who = session.value?.who;
  return (
    <>
      <Panel title={ready.data ? count(ranked.length, "service") : "Services"} tools={<Rank rank={rank} />}>
        <Loaded query={ready}>
          {() => (
            <Table
              heads={["Service", "#Healthy", ...figureHeads, "#Definition"]}
              rows={rows}
              sorting={sorting}
              size={40}
              parameter="page"
              empty={empty}
            >
              {({ key, gone, row: { service, flow, tone } }) => (
                <tr key={key} class={gone ? "over" : undefined}>
                  <td class="wide">
                    <Mark tone={gone ? "idle" : tone} evidence={flow?.evidence} />
                    <ServiceLink name={serviceOf(service)} />
                  </td>
                  <td class="n">{!gone && healthText(service)}</td>
                  <Figures of={gone ? undefined : flow} />
                  <td class="n">
                    <CopyAs name={`service ${key}`} resources={[service]} />
                  </td>
                </tr>
              )}
            </Table>
          )}
        </Loaded>
        {!services.error && <Problem error={traffic.error} />}
        <Gaps of={traffic.data} />
      </Panel>
      {who?.peers && <PeerServices part={part} unhealthy={unhealthy} traffic={byName} />}
      {who?.peers && may("read", "peer") && <Peers />}
    </>
  );
}
