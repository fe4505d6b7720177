// A service's inbound requests by endpoint and by status code.
import { callName, count, none, number, percent, short, statusName, unsuccessful, worstFirst } from "../format";
import type { Flow, Tone } from "../model";
import { peerOf } from "../names";
import { useQuery, useSteady } from "../query";
import { flows } from "../read";
import { link, setParams, useParams } from "../route";
import { may } from "../session";
import { useSorted } from "../sort";
import { groupBy, sumFlows } from "../sums";
import { Empty, Filter, Loaded, Mark, Panel, Rank, Table } from "./basics";
import { Figures, figureHeads, figureKeys, useWindow } from "./traffic";

const maxEndpoints = 500;

interface Subject {
  service: string;
  /** Includes the requests that peer meshes served. */
  withPeers: boolean;
}

export function Requests({ service, withPeers }: Subject) {
  const { since } = useWindow();
  const { method, path, status } = useParams();
  const taps = may("tap", "service", service);

  return (
    <div class="with-sidebar" key={since}>
      {taps ? (
        <Endpoints service={service} withPeers={withPeers} filter={{ method, path, status }} />
      ) : (
        <Panel title="Endpoints">
          <Empty>
            To see methods and paths, log in with a token that has the <code>tap</code> permission on {short(service)}.
          </Empty>
        </Panel>
      )}
      <StatusCodes service={service} withPeers={withPeers} selectable={taps} />
    </div>
  );
}

/** The live view filters by literal prefix, so a template such as /users/{n} is cut at its first placeholder. */
const literalPrefix = (template = "") => /^\/[^{*]*/.exec(template)?.[0];

function Endpoints({ service, withPeers, filter }: Subject & { filter: Record<"method" | "path" | "status", string | undefined> }) {
  const { since, every } = useWindow();
  const query = useQuery(every, flows, { by: "endpoint", dst: service, withPeers, since, sort: "errors", limit: maxEndpoints, ...filter });
  const all = query.data?.flows ?? [];

  const { rows, rank, sorting } = useSorted(
    all.toSorted(worstFirst),
    (f) => [f.destination, f.port, f.method, f.path].join(" "),
    { Endpoint: (f) => `${f.path} ${f.method}`, "#4xx": (f) => (f.client_errors ?? 0) / f.requests, ...figureKeys<Flow>((f) => f) },
    "endpoints",
    JSON.stringify(filter),
  );
  const severalPorts = new Set(all.map((f) => f.port)).size > 1;
  const filtered = Object.values(filter).some(Boolean);

  return (
    <Panel
      title="Endpoints"
      tools={
        <>
          <Filter fields={{ method: "Method", path: "Path prefix", status: "Status" }} />
          <Rank rank={query.data && rank} />
        </>
      }
    >
      <Loaded query={query}>
        {({ total }) => (
          <>
            <Table
              heads={["Endpoint", ...figureHeads, "#4xx"]}
              rows={rows}
              size={8}
              sorting={sorting}
              parameter="endpoints"
              empty={`No ${filtered ? "matching" : "HTTP"} requests in the last ${since}.`}
            >
              {({ key, row, gone }) => (
                <tr key={key}>
                  <td class="wide">
                    <a
                      href={link("tap", {
                        dst: row.destination || service,
                        method: row.method,
                        path: literalPrefix(row.path),
                        status: filter.status,
                      })}
                      title="Watch these requests"
                    >
                      <code>{callName(row)}</code>
                    </a>
                    {severalPorts && <span class="quiet small"> port {row.port}</span>}
                    {peerOf(row.destination) && <span class="quiet small"> in {peerOf(row.destination)}</span>}
                  </td>
                  <Figures of={gone ? undefined : row} />
                  <td class={`n ${!gone && row.client_errors ? "warn" : "quiet"}`}>
                    {gone ? none : percent(row.client_errors ?? 0, row.requests)}
                  </td>
                </tr>
              )}
            </Table>
            {total > all.length && (
              <p class="notice">
                Showing the {all.length} with the most errors of {count(total, "endpoint")}. Filter by path to see others.
              </p>
            )}
          </>
        )}
      </Loaded>
    </Panel>
  );
}

/** Only failures are colored, because a service that has hung keeps its earlier 200s in the time range. */
function classTone(f: Flow): Tone {
  if (f.errors) return "fail";
  return unsuccessful(f) || f.client_errors ? "warn" : "idle";
}

/** If `selectable` is set, choosing a status code filters the endpoints. */
function StatusCodes({ service, withPeers, selectable }: Subject & { selectable: boolean }) {
  const { since, every } = useWindow();
  const { status: selected } = useParams();
  const query = useQuery(every, flows, { by: "status", dst: service, withPeers, since });
  const byStatus = groupBy(query.data?.flows.filter((f) => f.requests) ?? [], statusName); // each mesh has its own rows
  const all = [...byStatus.values()].map((same) => ({ ...same[0], ...sumFlows(same) }));
  const total = all.reduce((sum, f) => sum + f.requests, 0);

  const { rows, rank } = useSteady(
    all.toSorted((a, b) => statusName(a).localeCompare(statusName(b))),
    statusName,
  );

  return (
    <Panel title="Status codes" tools={<Rank rank={rank} />}>
      <Loaded query={query}>
        {() => (
          <Table heads={["Status", "#Share", "#Requests"]} rows={rows} size={8} empty={`No HTTP requests in the last ${since}.`}>
            {({ key, row, gone }) => (
              <tr key={key}>
                <td>
                  <Mark tone={gone ? "idle" : classTone(row)} />
                  {selectable && row.class ? (
                    <button
                      type="button"
                      class="plain status-code"
                      title="Show the endpoints with this status"
                      aria-pressed={key === selected}
                      onClick={() => setParams({ status: key === selected ? undefined : key, endpoints: undefined })}
                    >
                      {key}
                    </button>
                  ) : (
                    key
                  )}
                </td>
                <td class="n">{gone ? none : percent(row.requests, total)}</td>
                <td class="n">{gone ? none : number(row.requests)}</td>
              </tr>
            )}
          </Table>
        )}
      </Loaded>
    </Panel>
  );
}
