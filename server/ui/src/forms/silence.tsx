// Acknowledging and silencing alerts, and undoing either.
import { request } from "../api";
import { meshctl } from "../commands";
import { clock, short, silenceSubject } from "../format";
import type { Alert, Incident, Silence } from "../model";
import { isService } from "../names";
import { Opener } from "../parts/basics";
import { notify } from "../parts/change";
import { path } from "../read";
import { fullName, may } from "../session";
import { requireSame } from "../write";
import { ActionForm } from "./action";
import { Select, Text, useDraft } from "./fields";

const durations = {
  "30m": "30 minutes",
  "2h": "2 hours",
  "8h": "8 hours",
  "24h": "1 day",
  "168h": "7 days",
  "720h": "30 days",
};
type Duration = keyof typeof durations;

const maxComment = 400;

/** Reports whether to offer acknowledgments and silences for an active alert. In an incident, the server reports this as `writable`. */
export function mayRespond({ code, service, source, node }: Alert): boolean {
  if (code === "intention" || code === "intention_expiring") return may("write", "intention", service);
  if (source && !source.includes(":") && !may("write", "service", fullName(source))) return false;
  if (service) return may("write", "service", service);
  return node ? may("write", "node", node) : may("write", "operator");
}

const acknowledgmentPath = (incident: string) => path("incidents", incident, "acknowledgment");

/** Fails if another user has added, replaced or removed the acknowledgment since the dialog opened. */
async function requireSameAcknowledgment(alert: Alert, incident: string): Promise<void> {
  const { cause, symptoms = [] } = await request<Incident>(path("incidents", incident));
  const current = [cause, ...symptoms].find((a) => a.id === alert.id);
  const own = ({ acknowledged: mark }: Alert) => (mark?.incident === incident ? [mark.by, mark.at] : undefined);
  if (current) requireSame("The acknowledgment", own(alert), own(current));
}

/** The buttons for an alert. A resolved alert can only be silenced, in case it fires again. */
export const AlertActions = ({ alert, resolved }: { alert: Alert; resolved?: boolean }) => (
  <>
    {!resolved && <AcknowledgmentButton alert={alert} />}
    <SilenceButton alert={alert} silence={resolved ? undefined : alert.silenced} />
  </>
);

function SilenceButton({ alert, silence }: { alert: Alert; silence?: Silence }) {
  // A symptom's button must not end the silence of its cause, which covers much more.
  if (silence && alert.caused_by && silence.alert !== alert.id) return null;
  if (silence?.id) return <EndSilence silence={silence} summary={alert.summary} />;

  return (
    <Opener detached text="Silence…" title="Silence notifications">
      {(close) => <NewSilence alert={alert} close={close} />}
    </Opener>
  );
}

function AcknowledgmentButton({ alert }: { alert: Alert }) {
  const { incident = "", acknowledged } = alert;
  // A symptom can inherit the acknowledgment of its cause, and can't remove that one.
  if (acknowledged && alert.caused_by && acknowledged.incident !== incident) return null;

  if (acknowledged?.incident) {
    return (
      <Opener detached text="Unacknowledge…" title="Remove acknowledgment">
        {(close) => <Unacknowledge alert={alert} incident={incident} close={close} />}
      </Opener>
    );
  }

  return (
    <>
      {!incident && <span class="quiet small">You can acknowledge this alert once it is recorded as an incident.</span>}
      <Opener detached text="Acknowledge…" title="Acknowledge incident" disabled={!incident}>
        {(close) => <Acknowledge alert={alert} incident={incident} close={close} />}
      </Opener>
    </>
  );
}

interface AcknowledgmentProps {
  alert: Alert;
  incident: string;
  close: () => void;
}

function Acknowledge({ alert, incident, close }: AcknowledgmentProps) {
  const [draft, bind] = useDraft({ duration: "24h" as Duration, comment: "" });
  const body = { duration: draft.duration, comment: draft.comment.trim() };

  const submit = async () => {
    await requireSameAcknowledgment(alert, incident);
    await request(acknowledgmentPath(incident), { method: "PUT", body, writes: true });
    notify("Incident acknowledged.", {});
    close();
  };

  return (
    <ActionForm
      verb="Acknowledge"
      equivalent={{ meshctl: meshctl(["alerts", "ack", incident], { for: body.duration, comment: body.comment }) }}
      submit={submit}
    >
      <strong>{alert.summary}</strong>
      <p>An acknowledgment shows others that you are working on this incident. It doesn't stop notifications.</p>
      <div class="fields">
        <Text label="Comment" hint="Visible to everyone who can see the alert." maxLength={maxComment} {...bind("comment")} />
        <Select label="Duration" hint="It ends earlier if the incident is resolved." options={durations} {...bind("duration")} />
      </div>
    </ActionForm>
  );
}

function Unacknowledge({ alert, incident, close }: AcknowledgmentProps) {
  const submit = async () => {
    await requireSameAcknowledgment(alert, incident);
    await request(acknowledgmentPath(incident), { method: "DELETE", writes: true });
    notify("Acknowledgment removed.", {});
    close();
  };

  return (
    <ActionForm verb="Unacknowledge" equivalent={{ meshctl: meshctl(["alerts", "unack", incident]) }} submit={submit}>
      <strong>{alert.summary}</strong>
      <p>The incident will no longer show that anyone is working on it.</p>
    </ActionForm>
  );
}

function NewSilence({ alert, close }: { alert: Alert; close: () => void }) {
  const { id, service, node } = alert;
  const scopes: Record<string, string> = { alert: "Only this alert" };
  if (service && isService(service) && may("write", "service", service)) scopes.service = `All alerts about service ${short(service)}`;
  if (node && may("write", "node", node)) scopes.node = `All alerts about host ${node}`;

  const [draft, bind] = useDraft({ scope: "alert", duration: "2h" as Duration, comment: "" });
  const chosen = (scope: string, name?: string) => (draft.scope === scope ? name : undefined);
  const subject = { service: chosen("service", service), node: chosen("node", node) };
  const body = { alert: chosen("alert", id), ...subject, duration: draft.duration, comment: draft.comment.trim() };
  const command = meshctl(["alerts", "silence", ...(body.alert ? [id] : [])], { ...subject, for: body.duration, comment: body.comment });

  const submit = async () => {
    const silence = await request<Silence>("silences", { body, writes: true });
    notify(`Silenced ${silenceSubject(silence, alert.summary)} until ${clock(silence.until)}.`, {});
    close();
  };

  return (
    <ActionForm verb="Silence" equivalent={{ meshctl: command }} submit={submit}>
      <strong>{alert.summary}</strong>
      <p>
        A silence stops notifications until it expires, even if the alert resolves and fires again. The alert is still listed and recorded.
        Symptoms in services that you can't change aren't silenced.
      </p>
      <Text label="Comment" hint="Visible to everyone who can see the alert." maxLength={maxComment} {...bind("comment")} />
      <div class="fields">
        <Select label="Scope" options={scopes} {...bind("scope")} />
        <Select label="Duration" options={durations} {...bind("duration")} />
      </div>
    </ActionForm>
  );
}

export function EndSilence({ silence, summary }: { silence: Silence; summary?: string }) {
  const { id = "" } = silence;
  const subject = silenceSubject(silence, summary);

  const submit = async (close: () => void) => {
    await request(path("silences", id), { method: "DELETE", writes: true });
    notify(`Ended the silence of ${subject}.`, {});
    close();
  };

  return (
    <Opener text="End silence…" label={`End silence… ${subject}`} title="End silence">
      {(close) => (
        <ActionForm verb="End silence" equivalent={{ meshctl: meshctl(["alerts", "unsilence", id]) }} submit={() => submit(close)}>
          <p>
            Notifications about <strong>{subject}</strong> will resume now, instead of at {clock(silence.until)}.
          </p>
        </ActionForm>
      )}
    </Opener>
  );
}
