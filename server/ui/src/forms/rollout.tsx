// Starting, steering and deleting a rollout.
import { useState } from "preact/hooks";
import { ApiError, asError, request, withQuery } from "../api";
import { meshctl } from "../commands";
import { count, pairs, short } from "../format";
import type { Result, Rollout, Service } from "../model";
import { Opener } from "../parts/basics";
import { announce } from "../parts/change";
import { EffectPreview, isHarmful, previewAction } from "../parts/effect";
import { useQuery } from "../query";
import { list, path, serviceOf } from "../read";
import { link } from "../route";
import { fullName, may } from "../session";
import { latest } from "../write";
import { ActionForm } from "./action";
import { hasMetadata, healthyInstances } from "./capacity";
import { rolloutDraft, rolloutSpec } from "./drafts";
import { Acknowledge, Checkbox, Kept, Text, useDraft } from "./fields";
import { DeleteForm, ResourceForm, Snapshot } from "./resource";

export function StartRollout({ service }: { service?: string }) {
  if (!may("write", "service", service)) return null;
  return (
    <Opener look={service ? undefined : "primary"} text="Start rollout…" title="Start a rollout">
      {(close) => <Wizard preselected={service} close={close} />}
    </Opener>
  );
}

function Wizard({ preselected, close }: { preselected?: string; close: () => void }) {
  const [service, choose] = useState(preselected);
  if (!service) return <ChooseService choose={choose} />;
  const done = () => {
    close();
    location.assign(link("rollout", { name: service }));
  };
  return (
    <Snapshot load={() => latest<Rollout>(path("rollouts", service))}>
      {(stored, reload) => <Fields service={service} stored={stored} reload={reload} done={done} />}
    </Snapshot>
  );
}

function ChooseService({ choose }: { choose: (service: string) => void }) {
  const [name, setName] = useState("");
  const services = useQuery(0, list<Service>, "services").data?.filter(
    (s) => s.spec.ports?.length && may("write", "service", serviceOf(s)),
  );
  return (
    <ActionForm verb="Next" submit={async () => choose(serviceOf(await request(path("services", fullName(name.trim())))))}>
      <Text
        label="Service"
        hint="The service to release a new version of"
        required
        suggestions={services?.map((s) => s.name)}
        value={name}
        set={setName}
      />
    </ActionForm>
  );
}

function Fields({ service, stored, ...outcome }: { service: string; stored: Rollout | null; reload: () => void; done: () => void }) {
  const [draft, bind] = useDraft(rolloutDraft(stored?.spec));
  const instances = useQuery(5, healthyInstances, service).data;
  const running = instances?.flatMap((i) => i.spec.meta?.version ?? []) ?? [];
  const versions = [...new Set(running)].sort();
  const summary = versions.slice(0, 5).map((v) => `${v} (${count(running.filter((other) => other === v).length, "instance")})`);
  const propose = () => {
    const { spec, command } = rolloutSpec(service, draft);
    const sorted = (version: object) => Object.entries(version).sort().join();
    if (stored && sorted(stored.spec.to) === sorted(spec.to)) {
      const next = "Enter another version. To retry after a rollback, select Resume on the rollout's page.";
      throw new ApiError("invalid", `${short(service)} already has a rollout to ${pairs(spec.to)}.`, next);
    }
    const notices = (
      <>
        {instances?.some((i) => hasMetadata(i, spec.to)) === false && (
          <p class="notice">
            No healthy instance has {pairs(spec.to)} yet. The rollout waits for you to deploy it, for 15 minutes by default.
          </p>
        )}
        {stored && !["done", "returned"].includes(stored.status.state) && (
          <Acknowledge>Abandon the rollout to {pairs(stored.spec.to)}, which is still in progress.</Acknowledge>
        )}
      </>
    );
    return { kind: "rollout", address: path("rollouts", service), stored, spec, command, notices };
  };
  return (
    <ResourceForm verb="Start rollout" propose={propose} {...outcome}>
      <p>
        Shift the traffic of <strong>{short(service)}</strong> to a new version in steps.{" "}
        {summary.length > 0 && `Running now: ${summary.join(", ")}.`}
      </p>
      <Text
        label="New version"
        hint="A version such as v2, or other instance metadata as KEY=VALUE"
        required
        suggestions={versions}
        {...bind("to")}
      />
      <div class="fields">
        <Text label="Steps" hint="Traffic percentages, ending at 100" required pattern=" *(\d+(\.\d+)?%?([, ]+|$))+" {...bind("steps")} />
        <Text label="Step duration" hint="Such as 30s, 10m or 1h" required {...bind("every")} />
        <Text label="Minimum requests" hint="To the new version, in each step" required pattern="[1-9]\d*" {...bind("minRequests")} />
      </div>
      <Text
        label="Guards"
        hint="Violating a guard triggers an automatic rollback. For example: errors<1%, p99<300ms"
        placeholder="The default guards, which watch the error rate"
        {...bind("guards")}
      />
      <Checkbox {...bind("allowTCP")}>Allow TCP traffic, for which guards see only failed connections, not failed requests</Checkbox>
      <Kept fields={draft.kept} />
    </ResourceForm>
  );
}

export function DeleteRollout({ rollout, deleted }: { rollout: Rollout; deleted?: () => void }) {
  const service = serviceOf(rollout);
  if (!may("write", "service", service)) return null;

  return (
    <Opener text="Delete rollout…" title={`Delete the rollout of ${rollout.name}`}>
      {(close) => (
        <DeleteForm
          kind="rollout"
          address={path("rollouts", service)}
          command={meshctl(["delete", "rollout", service])}
          done={() => {
            close();
            deleted?.();
          }}
        />
      )}
    </Opener>
  );
}

const steeringActions = {
  pause: { verb: "Pause", past: "Paused" },
  resume: { verb: "Resume", past: "Resumed" },
  promote: { verb: "Promote", past: "Promoted" },
  undo: { verb: "Roll back", past: "Rolled back" },
};

interface SteeringProps {
  rollout: Rollout;
  action: keyof typeof steeringActions;
  /** What the action does to the rollout. */
  outcome: string;
}

export function Steer({ enabled, ...props }: SteeringProps & { enabled: boolean }) {
  const { verb } = steeringActions[props.action];
  return (
    <Opener
      text={`${verb}…`}
      title={`${verb} the rollout of ${props.rollout.name}`}
      look={props.action === "undo" ? "danger" : undefined}
      disabled={!enabled}
    >
      {(close) => <ConfirmSteering {...props} close={close} />}
    </Opener>
  );
}

/** Replaces the server's next step, which is a meshctl command. */
function explainConflict(e: unknown): never {
  const { code, message } = asError(e);
  throw code === "conflict" ? new ApiError(code, message, "Nothing was changed. Close this dialog to see the rollout's current state.") : e;
}

function ConfirmSteering({ rollout, action, outcome, close }: SteeringProps & { close: () => void }) {
  const { verb, past } = steeringActions[action];
  const [reason, setReason] = useState("");

  // The server rejects the action if another rollout has replaced this one, or if its outcome would no longer be the one described.
  const { revision, status } = rollout;
  const address = withQuery(path("rollouts", serviceOf(rollout), action), {
    revision,
    state: action === "resume" ? status.state : undefined,
  });
  const seen = { at: action === "promote" ? (status.percent ?? 0) : undefined };
  const effect = useQuery(0, previewAction, address, "POST", seen).data;

  const submit = async () => {
    const result = await request<Result>(address, { body: { ...seen, reason: reason.trim() }, writes: true }).catch(explainConflict);
    await announce(`${past} the rollout of ${rollout.name} to ${pairs(rollout.spec.to)}.`, result);
    close();
  };
  return (
    <ActionForm verb={verb} danger={action === "undo" || isHarmful(effect)} submit={submit}>
      <p>{outcome}</p>
      <Text label="Reason" placeholder="Optional, such as a ticket" maxLength={200} value={reason} set={setReason} />
      <EffectPreview effect={effect} />
    </ActionForm>
  );
}
