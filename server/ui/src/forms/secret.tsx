// Showing a new secret, which the server returns only once.
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { token } from "../api";
import { Dialog } from "../parts/basics";
import { Store, useStore } from "../store";

interface Secret {
  title: string;
  render: (close: () => void) => ComponentChildren;
}

/** The secrets that arrived after their dialog had closed, oldest first. */
export const lateSecrets = new Store<Secret[]>([]);

/** Returns the secret that a form shows instead of its fields. If the form is gone by then, reveal opens a new dialog. */
export function useSecret() {
  const [secret, setSecret] = useState<Secret>();
  const mounted = useRef(true);
  useLayoutEffect(
    () => () => {
      mounted.current = false;
    },
    [],
  );

  const [creator] = useState(token.value);
  const reveal = (next: Secret) => {
    if (mounted.current) setSecret(next);
    else if (token.value === creator) lateSecrets.set([...lateSecrets.value, next]); // never for the next user who logs in
  };
  return { secret, reveal };
}

export function LateSecrets() {
  const [first] = useStore(lateSecrets);
  if (!first) return null;

  const close = () => lateSecrets.set(lateSecrets.value.filter((s) => s !== first));
  return (
    <Dialog key={first} title={first.title} close={close}>
      {first.render(close)}
    </Dialog>
  );
}
