// Routes and their traffic splits.
import { DeleteRollout } from "../forms/rollout";
import { EditWeights, RolloutOverride } from "../forms/weights";
import type { Rollout } from "../model";
import { Empty, Filter, Heading, Loaded, Panel, usePage } from "../parts/basics";
import { CopyAs } from "../parts/copy";
import { type Destination, destinationName, type Route, RuleTitle, routeContains, SplitBar, shareOf } from "../parts/split";
import { useQuery } from "../query";
import { list, serviceOf } from "../read";
import { link, useParams } from "../route";
import { fullName } from "../session";

export function Routes() {
  const { q = "" } = useParams();
  const query = useQuery(10, list<Route>, "routes");
  const rollouts = useQuery(10, list<Rollout>, "rollouts").data;
  const { rows, pager } = usePage(query.data?.filter((r) => routeContains(r, q)) ?? [], 10, "page");
  return (
    <>
      <Heading title="Routes" note="A route sends a service's requests to subsets or other services. The first matching rule applies.">
        <Filter fields={{ q: "Service, host or path" }} />
      </Heading>
      <Loaded query={query}>
        {(all) =>
          rows.length ? (
            rows.map((route) => <Card key={route.name} route={route} rollout={rollouts?.find((r) => r.name === route.name)} />)
          ) : (
            <Empty>{all.length ? "No matching routes." : "There are no routes. Create one with meshctl apply or Terraform."}</Empty>
          )
        }
      </Loaded>
      {pager}
    </>
  );
}

function Card({ route, rollout }: { route: Route; rollout?: Rollout }) {
  const { rows, pager } = usePage([...(route.spec.rules ?? []).entries()], 8);
  const isOwn = ({ service }: Destination) => !service || fullName(service) === serviceOf(route);
  const tools = (
    <>
      <a href={link("service", { name: serviceOf(route) })}>View service</a>
      <CopyAs name={`route ${route.name}`} resources={[route]} />
      <EditWeights route={route} />
      {rollout && <DeleteRollout rollout={rollout} />}
    </>
  );
  return (
    <Panel title={route.name} tools={tools}>
      {rollout && <RolloutOverride rollout={rollout} />}
      <ul class="rows">
        {rows.map(([index, rule]) => {
          const to = rule.to?.length ? rule.to : [{}];
          const overridden = rollout && !rollout.spec.except?.includes(rule.name ?? "") && to.some(isOwn);
          return (
            <li key={index} class="fields route-rule">
              <RuleTitle rule={rule} index={index} />
              {rule.redirect ? (
                <p>Responds with a redirect</p>
              ) : (
                <div>
                  <SplitBar to={to} />
                  <p class="tools split-colors">
                    {to.map((d) => (
                      <span class="swatch">
                        {destinationName(d, route.name)} <strong>{shareOf(d, to)}</strong>
                      </span>
                    ))}
                    {overridden && <span class="badge warn">subject to the rollout</span>}
                  </p>
                </div>
              )}
            </li>
          );
        })}
      </ul>
      {pager}
    </Panel>
  );
}
