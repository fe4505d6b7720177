import { useEffect } from "preact/hooks";

/** Moves the focus to the first control of the next or the previous row. */
function step(within: Element, by: number): void {
  const control = (row?: Element) => row?.querySelector<HTMLElement>("a, button:not([aria-disabled])");
  const rows = [...within.querySelectorAll("tbody tr, .rows > li")].filter(control);
  const next = rows[rows.findIndex((row) => row.contains(document.activeElement)) + by];
  (control(next) ?? (by < 0 ? within.querySelector<HTMLElement>("[autofocus]") : null))?.focus();
}

/** Binds single keys, except while people type or a dialog is open. j and k walk through rows. */
export function useKeys(actions: Record<string, () => void>): void {
  useEffect(() => {
    const press = (e: KeyboardEvent) => {
      if (e.ctrlKey || e.metaKey || e.altKey) return;
      const dialog = document.querySelector("dialog[open]");
      const typing = e.target instanceof Element && e.target.matches("textarea, input:not([type=range], [type=checkbox])");
      let bound: typeof actions = {};
      if (dialog?.querySelector(".rows")) bound = { ArrowDown: () => step(dialog, 1), ArrowUp: () => step(dialog, -1) };
      else if (!dialog && !typing) bound = { ...actions, j: () => step(document.body, 1), k: () => step(document.body, -1) };
      const action = bound[e.key];
      if (!action) return;
      e.preventDefault();
      action();
    };
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, []);
}
