// Labeled form controls.
import type { InputHTMLAttributes } from "preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Children } from "../parts/basics";

interface Control<T extends string = string> {
  label: string;
  hint?: string;
  value: T;
  set: (value: T) => void;
}

/** Returns a function that connects a control to one field of a draft. */
export const binder =
  <D,>(draft: D, update: (draft: D) => void) =>
  <K extends keyof D>(field: K) => ({ value: draft[field], set: (value: D[K]) => update({ ...draft, [field]: value }) });

export function useDraft<D>(initial: D) {
  const [draft, update] = useState(initial);
  return [draft, binder(draft, update)] as const;
}

/** Moves the focus into an element when it appears, to the first match of the selector or else to the element itself. */
export function useFocus<E extends HTMLElement>(selector = "input:not([readonly]), select") {
  const ref = useRef<E>(null);
  // A dialog opens after its children's effects have run, and can't take the focus before that.
  useLayoutEffect(() => queueMicrotask(() => (ref.current?.querySelector<HTMLElement>(selector) ?? ref.current)?.focus()), []);
  return ref;
}

/** One step of a dialog. It takes the focus, because the button that led here no longer exists. */
export const Step = ({ focus, children }: { focus?: string } & Children) => (
  <div class="stack step" tabIndex={-1} ref={useFocus<HTMLDivElement>(focus)}>
    {children}
  </div>
);

const Field = ({ id, label, hint, children }: { id: string; label: string; hint?: string } & Children) => (
  <div class="field">
    <label for={id}>{label}</label>
    {children}
    {hint && (
      <p id={`${id}-hint`} class="quiet small">
        {hint}
      </p>
    )}
  </div>
);

type InputProps = Pick<InputHTMLAttributes, "required" | "readOnly" | "disabled" | "placeholder" | "pattern" | "maxLength">;
const maxSuggestions = 50;

export function Text({ label, hint, value, set, suggestions, ...input }: Control & InputProps & { suggestions?: string[] }) {
  const id = useId();
  return (
    <Field id={id} label={label} hint={hint}>
      <input
        {...input}
        id={id}
        list={suggestions && `${id}-list`}
        value={value}
        onInput={(e) => set(e.currentTarget.value)}
        aria-describedby={hint && `${id}-hint`}
        autocomplete="off"
        autocapitalize="off"
        spellcheck={false}
      />
      {suggestions && (
        <datalist id={`${id}-list`}>
          {suggestions
            .filter((s) => s.includes(value))
            .slice(0, maxSuggestions)
            .map((s) => (
              <option key={s} value={s} />
            ))}
        </datalist>
      )}
    </Field>
  );
}

export function Select<T extends string>({ label, hint, value, set, options }: Control<T> & { options: Record<T, string> }) {
  const id = useId();
  return (
    <Field id={id} label={label} hint={hint}>
      <select id={id} value={value} onChange={(e) => set(e.currentTarget.value as T)} aria-describedby={hint && `${id}-hint`}>
        {Object.entries<string>(options).map(([key, text]) => (
          <option key={key} value={key}>
            {text}
          </option>
        ))}
      </select>
    </Field>
  );
}

export const Checkbox = ({ value, set, children }: { value: boolean; set: (value: boolean) => void } & Children) => (
  <label class="check">
    <input type="checkbox" checked={value} onChange={(e) => set(e.currentTarget.checked)} />
    <span>{children}</span>
  </label>
);

/** A warning that the user must check before the form can be submitted. */
export const Acknowledge = ({ children }: Children) => (
  <label class="check notice warn">
    <input type="checkbox" required />
    <span>{children}</span>
  </label>
);

/** Lists the fields that a form doesn't show, but preserves. */
export function Kept({ fields }: { fields: object }) {
  const names = Object.keys(fields);
  if (!names.length) return null;
  return (
    <p class="quiet small">
      Other settings stay unchanged: <code>{names.join(", ")}</code>
    </p>
  );
}
