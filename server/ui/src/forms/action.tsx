// The frame of every form that changes something.
import type { ComponentChildren } from "preact";
import { Button, type Children, Form, Problem } from "../parts/basics";
import { Formats, type Texts } from "../parts/copy";
import { useAction } from "../query";
import { Step } from "./fields";

interface Props extends Children {
  verb: string;
  danger?: boolean;
  disabled?: boolean;
  /** The same change as a command or configuration. */
  equivalent?: Texts;
  /** Another button, such as Back. */
  secondary?: ComponentChildren;
  submit: () => Promise<unknown>;
}

export function ActionForm({ verb, danger, disabled, equivalent, secondary, submit, children }: Props) {
  const { run, busy, error } = useAction();
  return (
    <Form look="stack" submit={() => run(submit)}>
      <Step>
        {children}
        {equivalent && <Formats title="Do the same with" texts={equivalent} />}
      </Step>
      <div class="stack form-footer">
        <Problem error={error} />
        {/* The second click of a double-click must not submit the next step. */}
        <div class="tools end" onClickCapture={(e) => e.detail > 1 && e.preventDefault()}>
          {secondary}
          <Button look={danger ? "danger" : "primary"} disabled={busy || disabled}>
            {verb}
          </Button>
        </div>
      </div>
    </Form>
  );
}
