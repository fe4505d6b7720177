// The intentions page: current intentions, suggestions based on traffic, and a preview of changes.
import { useState } from "preact/hooks";
import { ApiError, request } from "../api";
import { count } from "../format";
import { NewIntention } from "../forms/intention";
import type { Intention, Item, Resource } from "../model";
import { Button, Choice, Empty, Filter, Form, Gaps, Heading, Loaded, Opener, Panel, Problem, Switch } from "../parts/basics";
import { Review } from "../parts/change";
import { CopyAs } from "../parts/copy";
import { WritePreview } from "../parts/effect";
import { Intentions } from "../parts/intentions";
import { useAction, useQuery } from "../query";
import { list, suggest } from "../read";
import { setParams, useParams } from "../route";
import { may } from "../session";
import { Store, useStore } from "../store";

/** What POST /v1/export takes at once. More is a job for files and a review. */
const maxAtOnce = 500;

export function Policy() {
  const { view = "list" } = useParams();
  return (
    <>
      <Heading
        title="Intentions"
        note="Intentions control which services can call each other. Calls are denied unless an intention allows them."
      >
        <Choice
          label="View"
          options={{ list: "Current", suggest: "Suggested", plan: "Preview" }}
          value={view}
          set={(to) => setParams({ view: to, page: undefined })}
        />
        <NewIntention />
      </Heading>
      {view === "suggest" ? <Suggest /> : view === "plan" ? <Plan /> : <Existing />}
    </>
  );
}

const mentions = ({ name, spec }: Item<Intention>, text: string) =>
  [name, spec.reason, ...(spec.rules ?? []).map((r) => r.path ?? r.path_prefix)].some((field) => field?.toLowerCase().includes(text));

function Existing() {
  const { q = "", temporary } = useParams();
  const query = useQuery(30, list<Item<Intention>>, "intentions");
  return (
    <Panel
      title="Current intentions"
      tools={
        <>
          <Filter fields={{ q: "Service, path or reason" }} />
          <Switch parameter="temporary">Temporary only</Switch>
        </>
      }
    >
      <Loaded query={query}>
        {(all) => (
          <Intentions
            rows={all.filter((i) => mentions(i, q.toLowerCase()) && (!temporary || i.spec.expires || i.spec.temporary))}
            empty={
              all.length
                ? "No matching intentions."
                : "There are no intentions yet. Select Suggested to generate some from recorded traffic."
            }
          />
        )}
      </Loaded>
    </Panel>
  );
}

function Proposal({ resources }: { resources: Resource<Intention>[] }) {
  if (resources.length > maxAtOnce)
    return <p class="notice">You can copy or apply up to {maxAtOnce} intentions at a time. Narrow the selection to continue.</p>;
  return (
    <div class="pad stack">
      <WritePreview resources={resources} />
      <div class="tools end">
        <CopyAs name={count(resources.length, "intention")} resources={resources} />
        {may("write", "intention") && (
          <Opener look="primary" text="Review and apply…" title="Apply intentions">
            {(close) => <Review path="apply" body={{ resources }} verb="Apply" close={close} />}
          </Opener>
        )}
      </div>
    </div>
  );
}

function Suggest() {
  const { src, dst, denied, no_rules } = useParams();
  const query = useQuery(0, suggest, { src, dst, denied: denied && true, no_rules: no_rules && true });
  const resources = query.data?.intentions?.map((spec) => ({ kind: "intention", spec })) ?? [];
  const tools = (
    <>
      <Filter fields={{ src: "Source service", dst: "Destination service" }} />
      <Switch parameter="denied">Include denied calls</Switch>
      <Switch parameter="no_rules">Omit HTTP rules</Switch>
    </>
  );
  return (
    <>
      <Panel title="Least-privilege intentions for recorded calls" tools={tools}>
        <Loaded query={query}>{() => <Intentions rows={resources} empty="No matching calls were recorded." />}</Loaded>
        <Gaps of={query.data} />
      </Panel>
      {resources.length > 0 && (
        <Panel title="Impact">
          <Proposal resources={resources} />
        </Panel>
      )}
    </>
  );
}

/** The draft survives switching pages. It is too long to store in the URL. */
const draft = new Store("");

async function parse(text: string): Promise<Resource<Intention>[]> {
  const name = /^\s*\w+\s+"/m.test(text) ? "manifest.hcl" : "manifest.yaml"; // JSON is YAML too
  const { resources } = await request<{ resources: Resource<Intention>[] }>("parse", { body: { name, text } });
  const other = resources.find((r) => r.kind !== "intention");
  if (other)
    throw new ApiError(
      "invalid",
      `The manifest contains a resource of kind ${other.kind}.`,
      "Only intentions can be previewed. Remove all other resources.",
    );
  if (!resources.length) throw new ApiError("invalid", "The manifest contains no intentions.");
  return resources;
}

function Plan() {
  const text = useStore(draft);
  const [planned, setPlanned] = useState<{ text: string; resources: Resource<Intention>[] }>();
  const { run, busy, error } = useAction();
  return (
    <div class="halves">
      <Panel title="Proposed change">
        <Form look="pad stack" submit={() => run(async () => setPlanned({ text, resources: await parse(text) }))}>
          <label class="field">
            Intentions in HCL, YAML or JSON
            <textarea
              rows={14}
              value={text}
              onInput={(e) => draft.set(e.currentTarget.value)}
              placeholder={'intention "web" "api" { action = "deny" }'}
              spellcheck={false}
              required
            />
          </label>
          <Problem error={error} />
          <div class="tools end">
            <Button look="primary" disabled={busy}>
              Test against recorded calls
            </Button>
          </div>
        </Form>
      </Panel>
      <Panel title="Impact">
        {planned?.text === text ? (
          <Proposal key={planned} resources={planned.resources} />
        ) : (
          <Empty>Previewing a change does not apply it.</Empty>
        )}
      </Panel>
    </div>
  );
}
