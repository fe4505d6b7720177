// The certificate authority: roots, root rotation, issued certificates and revocations.
import { useState } from "preact/hooks";
import { anyAge, request, withQuery } from "../api";
import type { Authority, Rotation } from "../fleet";
import { ActionForm } from "../forms/action";
import type { Tone } from "../model";
import { Expiry, HostLink, Leaves, Requires, Status, timeLeft } from "../parts/admin";
import { Ago, Button, Empty, Filter, Gaps, Heading, Loaded, Opener, Panel, Problem, Stat, Table } from "../parts/basics";
import { notify } from "../parts/change";
import { useAction, useQuery } from "../query";
import { useParams } from "../route";
import { may } from "../session";
import { authorName } from "../users";
import { requireSame } from "../write";

const phases = Object.entries({
  distributing: "Every host receives the new root",
  issuing: "The new root replaces all certificates",
  draining: "Connections that use the old root close",
  removing: "Hosts stop trusting the old root",
});

const post = <T,>(action: string) => request<T>(`ca/${action}`, { body: {}, writes: true });

async function startRotation(previous?: Rotation): Promise<void> {
  requireSame("The root rotation", previous?.started, (await request<Authority>("ca")).rotation?.started);
  notify("Started a root rotation.", await post("rotate"));
}

const abortRotation = async (rotation?: Rotation) =>
  notify("Aborted the root rotation.", await post(withQuery("abort", { started: rotation?.started })));

export const Certificates = () => (
  <>
    <Heading
      title="Certificates"
      note="The mesh's certificate authority issues and automatically renews the certificates for mutual TLS."
    />
    <Requires kind="operator">
      <AuthorityDetails />
    </Requires>
  </>
);

function AuthorityDetails() {
  const { q } = useParams();
  return (
    <Loaded query={useQuery(3, request<Authority>, withQuery("ca", anyAge))}>
      {({ roots, roots: [signing], rotation, first_expiry: first, revocations = [], notes }) => (
        <>
          <div class="stats">
            <Stat label="CA provider" value={signing?.provider}>
              {signing?.issuer_expires && `Issuer valid until ${signing.issuer_expires.slice(0, 10)}`}
            </Stat>
            <Stat label="Root expires" value={signing && timeLeft(signing.expires)}>
              {signing?.expires.slice(0, 10)}
            </Stat>
            <Stat label="First certificate expires" value={first && timeLeft(first.expires)}>
              {first && `On ${first.node}, unless it is renewed`}
            </Stat>
            <Stat label="Revocations" value={revocations.length} />
          </div>
          <Gaps of={{ notes }} />
          <Panel title="Trusted roots">
            <Table heads={["Subject", "Role", "Provider", "Fingerprint", "#Expires"]} rows={roots} empty="">
              {(root) => (
                <tr key={root.fingerprint}>
                  <td class="wide">{root.subject}</td>
                  <td>
                    <span class={`badge ${root.role === "signing" ? "ok" : "quiet"}`}>{root.role}</span>
                  </td>
                  <td>{root.provider}</td>
                  <td class="wide quiet">
                    <code>{root.fingerprint}</code>
                  </td>
                  <td class="n">
                    <Expiry at={root.expires} />
                  </td>
                </tr>
              )}
            </Table>
          </Panel>
          <Panel title="Root rotation" tools={may("write", "ca", "*/*") && <Controls rotation={rotation} />}>
            {rotation ? <Progress {...rotation} /> : <Empty>The root has never been rotated.</Empty>}
          </Panel>
          {revocations.length > 0 && <Revocations rows={revocations} />}
          <Panel title="Issued certificates" tools={<Filter fields={{ q: "Service, host or serial" }} />}>
            <Leaves key={rotation?.phase} filter={q} />
          </Panel>
        </>
      )}
    </Loaded>
  );
}

function Controls({ rotation }: { rotation?: Rotation }) {
  const active = !!rotation && rotation.phase !== "done";
  return (
    <>
      <Opener text="Abort…" title="Abort the root rotation" disabled={!active || rotation.aborted}>
        {(close) => (
          <ActionForm
            verb="Abort rotation"
            danger
            equivalent={{ meshctl: "meshctl ca abort" }}
            submit={() => abortRotation(rotation).then(close)}
          >
            <p>The mesh rolls back to the old root, and replaces the certificates that the new root has signed.</p>
          </ActionForm>
        )}
      </Opener>
      <Opener text="Rotate root…" title="Rotate the root certificate" disabled={active}>
        {(close) => <Rotate previous={rotation} close={close} />}
      </Opener>
    </>
  );
}

interface Drill {
  passed: boolean;
  facts: { mark: Tone; text: string }[];
}

function Rotate({ previous, close }: { previous?: Rotation; close: () => void }) {
  const [drill, setDrill] = useState<Drill>();
  const { run, busy, error } = useAction();
  const rehearse = (
    <Button onClick={() => run(() => post<Drill>("drill").then(setDrill))} disabled={busy}>
      Rehearse
    </Button>
  );
  return (
    <ActionForm
      verb="Start rotation"
      danger={drill?.passed === false}
      disabled={busy}
      secondary={rehearse}
      equivalent={{ meshctl: "meshctl ca rotate" }}
      submit={() => startRotation(previous).then(close)}
    >
      <p>
        The servers create a new root and replace every certificate without dropping requests. Clients with their own copy of the root, such
        as Terraform and Prometheus, will need the new one. Rehearse first to check that every host is ready.
      </p>
      <div class="stack" role="status">
        {busy ? <p class="quiet">Rehearsing…</p> : drill && <strong>The rehearsal {drill.passed ? "passed" : "failed"}.</strong>}
        {drill?.facts.slice(0, 20).map((fact) => (
          <p>
            <Status of={[fact.mark, fact.text]} />
          </p>
        ))}
      </div>
      <Problem error={error} />
    </ActionForm>
  );
}

function Progress({ phase, since, started, by, aborted, waiting = [] }: Rotation) {
  const current = phases.findIndex(([name]) => name === phase);
  if (phase === "done") {
    return (
      <p class="pad">
        <Status of={aborted ? ["idle", "The last rotation was rolled back"] : ["ok", "The last rotation finished"]} /> <Ago at={since} />.
        It was started by {authorName(by)}.
      </p>
    );
  }
  return (
    <>
      <div class="pad stack">
        <p>
          Started <Ago at={started} /> by {authorName(by)}. {aborted && <strong>Aborted, and rolling back to the old root.</strong>}
        </p>
        <ol class="fields phases">
          {phases.map(([name, text], i) => (
            <li key={name} class={i < current ? "complete" : undefined} aria-current={i === current ? "step" : undefined}>
              <strong>{name}</strong> {i === current && <span class="badge">in progress</span>}
              {!aborted && <p class="quiet small">{text}</p>}
            </li>
          ))}
        </ol>
      </div>
      <Table heads={["Waiting for", "Reason"]} rows={waiting} empty="Nothing is blocking the next phase.">
        {(w) => (
          <tr>
            <td>{w.kind === "node" && w.name ? <HostLink name={w.name} /> : `${w.kind} ${w.name ?? ""}`}</td>
            <td class="wide">{w.reason}</td>
          </tr>
        )}
      </Table>
    </>
  );
}

const Revocations = ({ rows }: { rows: NonNullable<Authority["revocations"]> }) => (
  <Panel title="Revocations">
    <Table heads={["Host", "Certificate", "By", "Reason", "#Revoked"]} rows={rows} empty="">
      {(r) => (
        <tr>
          <td>{r.node}</td>
          <td>{r.serial ?? "all"}</td>
          <td>{authorName(r.by)}</td>
          <td class="wide">{r.reason}</td>
          <td class="n">
            <Ago at={r.time} />
          </td>
        </tr>
      )}
    </Table>
  </Panel>
);
