// The editor for an intention's HTTP rules.
import { ArrowDown, ArrowUp, X } from "lucide-preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { Button } from "../parts/basics";
import { type HeaderDraft, headerDraft, newRule, type RuleDraft } from "./drafts";
import { binder, Kept, Select, Text } from "./fields";

const pathMatches = { path_prefix: "Starts with", path: "Equals", path_regex: "Matches regex", any: "Any path" };
const headerTests = {
  exact: "Equals",
  prefix: "Starts with",
  suffix: "Ends with",
  regex: "Matches regex",
  present: "Is present",
  "!exact": "Doesn't equal",
  "!prefix": "Doesn't start with",
  "!suffix": "Doesn't end with",
  "!regex": "Doesn't match regex",
  "!present": "Is absent",
};

interface Editor<T> {
  value: T;
  set: (value: T) => void;
}

/** Returns a list's ref, and a setter that also focuses a row. Removing or moving a row would otherwise lose the focus. */
function useRows<T>(set: (rows: T[]) => void) {
  const list = useRef<HTMLDivElement>(null);
  const target = useRef(-1);
  useLayoutEffect(() => {
    list.current?.children[target.current]?.querySelector<HTMLElement>("select, input, .add > button")?.focus();
    target.current = -1;
  });
  const setAndFocus = (rows: T[], index: number) => {
    target.current = index;
    set(rows);
  };
  return [list, setAndFocus] as const;
}

export function Rules({ value: rules, set }: Editor<RuleDraft[]>) {
  const [list, change] = useRows(set);
  return (
    <div class="stack" ref={list}>
      {rules.map((rule, i) => {
        const bind = binder(rule, (next) => set(rules.with(i, next)));
        const others = rules.toSpliced(i, 1);
        const move = (to: number) => () => change(others.toSpliced(to, 0, rule), to);
        return (
          <fieldset key={rule.key} class="form-card" aria-label={`Rule ${i + 1}`}>
            <div class="spread">
              <strong>Rule {i + 1}</strong>
              <div>
                <Button look="plain" label="Move up" disabled={i === 0} onClick={move(i - 1)}>
                  <ArrowUp />
                </Button>
                <Button look="plain" label="Move down" disabled={i === others.length} onClick={move(i + 1)}>
                  <ArrowDown />
                </Button>
                <Button look="plain" label="Remove rule" disabled={!others.length} onClick={() => change(others, i)}>
                  <X />
                </Button>
              </div>
            </div>
            <div class="fields rule-fields">
              <Select label="Action" options={{ allow: "Allow", deny: "Deny" }} {...bind("action")} />
              <Text label="Methods" placeholder="All methods" suggestions={["GET, HEAD", "POST", "PUT", "DELETE"]} {...bind("methods")} />
              <Select label="Path match" options={pathMatches} {...bind("match")} />
              {rule.match !== "any" && <Text label="Path" required {...bind("path")} />}
            </div>
            <Headers {...bind("headers")} />
            <Kept fields={rule.kept} />
          </fieldset>
        );
      })}
      <div class="tools add">
        <Button onClick={() => change([...rules, newRule()], rules.length)}>Add rule</Button>
        <p class="quiet small">The first matching rule applies. Requests that match no rule are denied.</p>
      </div>
    </div>
  );
}

function Headers({ value: headers, set }: Editor<HeaderDraft[]>) {
  const [list, change] = useRows(set);
  return (
    <div class="stack" ref={list}>
      {headers.map((header, i) => {
        const bind = binder(header, (next) => set(headers.with(i, next)));
        return (
          <div key={header.key} class="fields header-fields">
            <Text label="Header" required {...bind("name")} />
            <Select label="Condition" options={headerTests} {...bind("test")} />
            {!header.test.endsWith("present") && <Text label="Value" required {...bind("value")} />}
            <Button look="plain" label="Remove header condition" onClick={() => change(headers.toSpliced(i, 1), i)}>
              <X />
            </Button>
          </div>
        );
      })}
      <div class="add">
        <Button look="plain" onClick={() => change([...headers, { ...headerDraft({ name: "" }), test: "exact" }], headers.length)}>
          Add header condition
        </Button>
      </div>
    </div>
  );
}
