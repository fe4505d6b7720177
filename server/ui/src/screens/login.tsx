import { type ApiError, request } from "../api";
import { Button, Form, Heading } from "../parts/basics";
import { Code } from "../parts/copy";
import { useAction, useQuery } from "../query";
import { logIn, startOIDC } from "../session";

/** The login page behind meshctl ui and meshd dev, which accept only their own access key. */
function KeyLogin({ why }: { why?: ApiError }) {
  const { run, busy, error = why } = useAction();
  return (
    <div class="login stack">
      <Heading title="Log in" note="Paste the link that meshctl ui or meshd dev printed. It changes each time the command starts." />
      <Form look="stack" submit={({ link = "" }) => run(() => logIn({ secret: link.replace(/^.*#key=/, "") }))}>
        <label class="field">
          Link or access key
          <input name="link" type="password" autocomplete="off" required />
        </label>
        <Button look="primary" disabled={busy}>
          Log in
        </Button>
      </Form>
      {error && (
        <p class="notice fail" role="alert">
          {error.forbidden ? "That access key is not valid. Use the link from the command that is running now." : error.message}
        </p>
      )}
      <p class="quiet">
        To log in with an API token or single sign-on instead, open a server's own login page at <code>https://SERVER:7400/ui/</code>.
      </p>
    </div>
  );
}

export function Login({ why }: { why?: ApiError }) {
  const offer = useQuery(0, request<{ oidc: boolean }>, "login");
  const { run, busy, error = why } = useAction();
  // Only the gateway of meshctl ui refuses this question.
  if (offer.error?.forbidden) return <KeyLogin why={why} />;
  return (
    <div class="login stack">
      <Heading title="Log in" note="Your API token determines what you can view and change." />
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
          Log in with a token
        </Button>
      </Form>
      {error && (
        <p class="notice fail" role="alert">
          {error.message}
          {!error.forbidden && error.next && `\n${error.next}`}
        </p>
      )}
      <p class="quiet">If meshctl is already configured, run this command to get a link that logs you in automatically:</p>
      <Code text="meshctl ui" />
    </div>
  );
}
