import { type ApiError, request } from "../api";
import { Button, Form, Heading } from "../parts/basics";
import { Code } from "../parts/copy";
import { useAction, useQuery } from "../query";
import { logIn, startOIDC } from "../session";

export function Login({ why }: { why?: ApiError }) {
  const offer = useQuery(0, request<{ oidc: boolean }>, "login");
  const { run, busy, error = why } = useAction();
  // Only the gateway of meshctl ui refuses this question.
  if (offer.error?.forbidden) {
    return (
      <div class="login stack">
        <Heading
          title="Open the link"
          note="This address needs the key in the link that meshctl ui or meshd dev has printed. Each start prints a new one."
        />
      </div>
    );
  }
  return (
    <div class="login stack">
      <Heading title="Log in" note="You see and change what your token allows." />
      {offer.data?.oidc && (
        <Button look="primary" onClick={() => run(startOIDC)} disabled={busy}>
          Log in with single sign-on
        </Button>
      )}
      <Form look="stack" submit={({ secret = "" }) => run(() => logIn({ secret }))}>
        <label class="field">
          Token
          <input name="secret" type="password" autocomplete="current-password" required />
        </label>
        <Button look={offer.data?.oidc ? undefined : "primary"} disabled={busy}>
          Log in with the token
        </Button>
      </Form>
      {error && (
        <p class="notice fail" role="alert">
          {error.message}
          {!error.forbidden && error.next && `\n${error.next}`}
        </p>
      )}
      <p class="quiet">Where meshctl works, this prints a link that needs no token:</p>
      <Code text="meshctl ui" />
    </div>
  );
}
