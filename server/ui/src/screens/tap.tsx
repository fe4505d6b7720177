// The live request view, which streams requests and TCP connections as they complete.
import { useState } from "preact/hooks";
import { meshctl } from "../commands";
import { bytes, callName, clock, count, edgeName, latency, none, recordTone, resultText, short } from "../format";
import type { TapRecord, Tone } from "../model";
import { isService } from "../names";
import { Button, Dialog, EdgeLink, Empty, Filter, Gaps, Heading, Mark, Panel, Problem, Properties, Switch, Table } from "../parts/basics";
import { Code } from "../parts/copy";
import { paused, useQuery } from "../query";
import { item, named } from "../read";
import { link, useParams } from "../route";
import { fullName, may } from "../session";
import { useStore } from "../store";
import { maxRecords } from "../tap/log";
import { useTap } from "../tap/stream";
import { explainLink } from "./edge";

const fields = { src: "Source service", dst: "Destination service", method: "Method", path: "Path prefix", status: "Status" };

type TapFilter = Partial<Record<keyof typeof fields, string>> & { denied?: boolean };

export function LiveRequests() {
  const { src, dst, method, path, status, denied } = useParams();
  const filter = { src, dst, method, path, status, denied: denied ? true : undefined };
  const service = dst && isService(fullName(dst)) ? fullName(dst) : undefined;

  return (
    <>
      <Heading
        title="Live requests"
        note="Requests and TCP connections as they complete. Headers, query strings and bodies aren't captured."
      />
      <div class="tools tap-filter">
        <Filter fields={fields} />
        <Switch parameter="denied">Denied only</Switch>
      </div>
      {may("tap", "service", service) ? (
        <>
          {[...new Set([src, dst].map((name) => fullName(name ?? "")))]
            .filter((name) => isService(name) && may("read", "service", name))
            .map((name) => (
              <UnknownService key={name} name={name} />
            ))}
          <Stream key={JSON.stringify(filter)} filter={filter} />
        </>
      ) : (
        <Panel title="Requests">
          <Empty>
            To see live requests, log in with a token that has the <code>tap</code> permission on {service ? short(service) : "a service"}.
          </Empty>
        </Panel>
      )}
    </>
  );
}

/** Warns about a filter that names no service. The server's error suggests a similar name. */
function UnknownService({ name }: { name: string }) {
  const { error } = useQuery(10, item, "services", name);
  return error?.code === "not_found" ? <Problem error={error} /> : null;
}

/** A gateway records a client that it rejects as a call to itself. */
const atGateway = (r: TapRecord) => r.verdict === "refused" && !!r.source && r.source === r.destination;
const endsOf = (r: TapRecord) => (atGateway(r) ? `client → ${short(r.source)}` : edgeName(r));

function Stream({ filter }: { filter: TapFilter }) {
  const [pausedHere, pauseHere] = useState(false);
  const halted = useStore(paused) || pausedHere;
  const { log, live, error, interrupted, clear } = useTap(filter, halted);
  // The dialog belongs to the page, because its row soon scrolls out of the log.
  const [selected, select] = useState<TapRecord>();

  const toggle = () => {
    pauseHere(!halted);
    paused.set(false);
  };

  let state: [Tone, string] = ["idle", "Connecting…"];
  if (halted) state = ["warn", "Stream paused"];
  else if (error) state = ["fail", error.transient ? "Reconnecting…" : "Stopped"];
  else if (live) state = ["ok", "Streaming"];

  return (
    <>
      <Panel
        title="Requests"
        tools={
          <>
            <span role="status">
              <Mark tone={state[0]} />
              {state[1]}
            </span>
            <Button onClick={toggle}>{halted ? "Resume" : "Pause"}</Button>
            <Button onClick={clear}>Clear</Button>
          </>
        }
      >
        <Problem error={error} />
        <Gaps of={log} />
        <p class="tap-counts quiet small">
          {count(log.received, "record")} received{log.received > maxRecords && `, showing the latest ${maxRecords}`}.{" "}
          {log.dropped > 0 && (
            <strong class="warn">{count(log.dropped, "record")} dropped because the stream couldn't keep up. Narrow the filter. </strong>
          )}
          {interrupted && "Requests that completed while the stream was paused or disconnected are missing."}
        </p>
        <div class="tap">
          <Table
            heads={["Time", "Caller and destination", "Request", "Result", "#Duration"]}
            rows={log.records}
            size={25}
            empty={live ? "Waiting for a matching request…" : "No requests received."}
          >
            {(record) => <Row key={record.key} record={named(record)} select={select} />}
          </Table>
        </div>
      </Panel>
      <Code text={meshctl(["tap"], filter)} />
      {selected && <Details record={selected} close={() => select(undefined)} />}
    </>
  );
}

function Row({ record, select }: { record: TapRecord; select: (record: TapRecord) => void }) {
  const result = resultText(record);
  return (
    <tr>
      <td>
        <Button look="plain" label={`${clock(record.time)}, show details`} onClick={() => select(record)}>
          {clock(record.time)}
        </Button>
      </td>
      <td>{atGateway(record) ? <a href={link("gateway", { name: record.source })}>{endsOf(record)}</a> : <EdgeLink of={record} />}</td>
      <td>
        <code>{callName(record)}</code>
      </td>
      <td>
        <Mark tone={recordTone(record)} />
        {result}
      </td>
      <td class="n">{record.opened ? none : latency(record.duration_ms)}</td>
    </tr>
  );
}

const Details = ({ record: r, close }: { record: TapRecord; close: () => void }) => (
  <Dialog title={endsOf(r)} close={close}>
    <Properties
      of={{
        Request: <code>{callName(r)}</code>,
        Result: resultText(r),
        Cause: r.cause ?? (r.verdict === "denied" && r.decision),
        Started: r.time,
        Duration: !r.opened && latency(r.duration_ms),
        Transferred: `${bytes(r.bytes_sent)} sent, ${bytes(r.bytes_received)} received`,
        Authority: r.authority,
        Instance: r.endpoint,
        "Recorded by": `The ${r.direction === "inbound" ? "destination" : "caller"}'s proxy${r.node ? ` on ${r.node}` : ""}`,
        Intention: r.intention,
        "Error ID": r.error_id && <a href={link("request", { id: r.error_id })}>{r.error_id}</a>,
        "Trace ID": r.trace_id,
      }}
    />
    {explainLink(r) && <a href={explainLink(r)}>Explain this call</a>}
  </Dialog>
);
