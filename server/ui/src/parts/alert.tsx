// The parts of an alert that the pages for alerts and incidents share.
import { clock, short } from "../format";
import { isGatewayAlert } from "../gateways";
import type { Alert, AlertMark } from "../model";
import { link } from "../route";
import { fullName, may, session } from "../session";
import { authorName } from "../users";
import { Allow } from "./allow";
import { EdgeLink, ServiceLink, serviceLink } from "./basics";
import { Code } from "./copy";

export const AlertBadges = ({ of }: { of: Alert }) => (
  <>
    {of.acknowledged && <span class="badge quiet">acknowledged</span>} {of.silenced && <span class="badge quiet">silenced</span>}
  </>
);

/** The server identifies a token by its accessor, and only the user's own token has a known name. */
export function markedBy({ by }: AlertMark): string {
  const own = session.value?.who?.token;
  return authorName(by, own && [own]);
}

const Note = ({ label, of, resolved }: { label: string; of?: AlertMark; resolved?: boolean }) =>
  of ? (
    <p class="notice">
      <strong>{label}</strong> by {markedBy(of)} at {clock(of.at)}
      {!resolved && `, until ${clock(of.until)}`}
      {of.comment && (
        <>
          : <bdi>{of.comment}</bdi>
        </>
      )}
    </p>
  ) : null;

/** An alert's cause and remedy, and who has acknowledged or silenced it. */
export const Diagnosis = ({ of: a, resolved }: { of: Alert; resolved: boolean }) => (
  <>
    <dl>
      {a.cause && (
        <>
          <dt>Cause</dt>
          <dd>{a.cause}</dd>
        </>
      )}
      {a.remedy && a.remedy !== a.command && (
        <>
          <dt>Remedy</dt>
          <dd>{a.remedy}</dd>
        </>
      )}
    </dl>
    {a.command && <Code text={a.command} />}
    <Note label="Acknowledged" of={a.acknowledged} resolved={resolved} />
    <Note label="Silenced" of={a.silenced} resolved={resolved} />
  </>
);

/** Returns the page of the gateway that an alert is about, if the user may open it. */
export const gatewayLink = (a: Alert) =>
  a.service && isGatewayAlert(a) && may("read", "gateway", a.service) ? link("gateway", { name: a.service }) : undefined;

/** Links to the pages that help to investigate an alert. */
export function AlertLinks({ of: a, resolved }: { of: Alert; resolved: boolean }) {
  if (!a.service) return a.node ? <a href={link("host", { name: a.node })}>Host {a.node}</a> : null;

  const gateway = gatewayLink(a);
  const call = a.source ? { source: fullName(a.source), destination: a.service } : undefined;
  return (
    <>
      {call && a.code === "denied" && <Allow call={call} disabled={resolved} />}
      {gateway && <a href={gateway}>Gateway {short(a.service)}</a>}
      {call ? <EdgeLink of={call} /> : <ServiceLink name={a.service} />}
      {a.code.startsWith("rollout") && <a href={link("rollout", { name: a.service })}>Rollout</a>}
      <a href={link("time", { service: a.service, at: a.since })}>What changed?</a>
      <a href={link("edge", { q: short(a.service) })}>Show on map</a>
    </>
  );
}

export const Symptom = ({ of }: { of: Alert }) => (
  <>
    {of.service ? (
      <a class="text" href={gatewayLink(of) ?? serviceLink(of.service)}>
        {of.summary}
      </a>
    ) : (
      of.summary
    )}{" "}
    <AlertBadges of={of} />
    {of.path && <p class="quiet small">{of.path}</p>}
  </>
);
