// Who is logged in. The token is in sessionStorage, never in a cookie: no other site can make the browser send it.
import { ApiError, asError, rejected, request, token } from "./api";
import type { Whoami } from "./model";
import { identity, spell } from "./names";
import { replace } from "./route";
import { Store } from "./store";

/** Without who, the page shows the login. Undefined while that is being found out. */
export const session = new Store<{ who?: Whoami; error?: ApiError } | undefined>(undefined);

interface Login {
  secret: string;
  /** The token was made for this login, and ends with it. */
  oidc?: boolean;
}

const stored = <T>(name: string): T | undefined => JSON.parse(sessionStorage.getItem(name) ?? "null") ?? undefined;

// A link from a chat opens a new tab, which asks the open ones for their login.
const tabs = new BroadcastChannel("login");
tabs.onmessage = ({ data }: MessageEvent<"ask" | "end" | Login>) => {
  if (data === "ask") {
    if (token.value) tabs.postMessage(stored<Login>("login"));
  } else if (data === "end") {
    forget();
  } else if (!token.value) {
    logIn(data).catch(() => {}); // the form is there already
  }
};

rejected.listeners.add(() => forget(rejected.value));

function forget(error?: ApiError): void {
  sessionStorage.removeItem("login");
  token.set("");
  session.set({ error });
}

export async function logIn(login: Login): Promise<void> {
  if (!/^[ -~]*$/.test(login.secret)) throw new ApiError("invalid", "The token contains invalid characters.");
  const who = await request<Whoami>("whoami", { secret: login.secret });
  if (!login.secret && token.value) return; // another tab was quicker
  if (login.secret) sessionStorage.setItem("login", JSON.stringify(login));
  token.set(login.secret);
  session.set({ who });
}

export async function logOut(): Promise<void> {
  const login = stored<Login>("login");
  tabs.postMessage("end");
  forget();
  if (login?.oidc) await request("logout", { method: "POST", secret: login.secret }).catch((e) => forget(asError(e)));
}

/** Takes up the login of a link, of the identity provider, of this tab or of another. A link leads to page. */
export async function resume(page = "#/now"): Promise<void> {
  const key = /^#key=(\w+)$/.exec(location.hash)?.[1];
  if (key) {
    sessionStorage.setItem("login", JSON.stringify({ secret: key }));
    replace(page);
  }
  const answer = new URLSearchParams(location.search);
  let login = stored<Login>("login");
  try {
    if (answer.has("state")) login = await finishOIDC(answer);
    if (!login) tabs.postMessage("ask");
    await logIn(login ?? { secret: "" });
  } catch (e) {
    if (token.value) return;
    const error = asError(e);
    if (login && error.forbidden) sessionStorage.removeItem("login");
    if (!answer.has("state") && !error.forbidden) setTimeout(resume, 3000);
    const expected = error.forbidden && !login && !answer.has("state");
    session.set({ error: expected ? undefined : error });
  }
}

// A link pasted into the address bar returns to the page that asked for it.
addEventListener("hashchange", ({ oldURL }) => {
  const { hash } = new URL(oldURL);
  if (location.hash.startsWith("#key=")) void resume(hash.startsWith("#/") ? hash : undefined);
});

/** Adopts the permissions in a newer whoami response, and reports whether they changed. */
export function updateUser(who: Whoami): boolean {
  const known = session.value?.who;
  if (known?.subject !== who.subject || JSON.stringify(known) === JSON.stringify(who)) return false;
  session.set({ who });
  return true;
}

const base64url = (bytes: Uint8Array) =>
  btoa(String.fromCharCode(...bytes))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");
const random = () => base64url(crypto.getRandomValues(new Uint8Array(32)));
const redirect_uri = location.origin + location.pathname;

interface Pending {
  state: string;
  verifier: string;
  hash: string;
}

/** Leaves for the identity provider: the authorization code flow with PKCE (RFC 7636). */
export async function startOIDC(): Promise<void> {
  const pending: Pending = { state: random(), verifier: random(), hash: location.hash };
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(pending.verifier));
  const body = { redirect_uri, state: pending.state, code_challenge: base64url(new Uint8Array(digest)) };
  const { url } = await request<{ url: string }>("login/start", { body });
  sessionStorage.setItem("oidc", JSON.stringify(pending));
  location.assign(url);
}

async function finishOIDC(answer: URLSearchParams): Promise<Login> {
  const pending = stored<Pending>("oidc");
  sessionStorage.removeItem("oidc");
  replace(pending?.hash ?? "");
  if (pending?.state !== answer.get("state")) throw new ApiError("invalid", "This login was not started in this tab.", "Log in again.");
  const code = answer.get("code");
  if (!code)
    throw new ApiError("invalid", `The identity provider rejected the login: ${answer.get("error_description") ?? answer.get("error")}`);
  const { secret } = await request<Login>("login/token", { body: { code, code_verifier: pending.verifier, redirect_uri } });
  return { secret, oidc: true };
}

/**
 * Reports whether to offer an action on "namespace/name", on "name" for a kind without namespaces, or on any resource of the kind.
 * The server still enforces permissions.
 */
export function may(verb: "read" | "write" | "tap", kind: string, resource?: string): boolean {
  const [name, namespace] = resource?.split("/").reverse() ?? [];
  const covers = (pattern = "", text?: string) =>
    text === undefined || (pattern.endsWith("*") ? text.startsWith(pattern.slice(0, -1)) : pattern === text);
  const includes = (v: string) => v === verb || (v === "write" && verb === "read");
  return (session.value?.who?.rules ?? []).some(
    (r) => r.verbs.some(includes) && r.kinds.some((k) => covers(k, kind)) && covers(r.namespace, namespace) && covers(r.name, name),
  );
}

export const fullName = (name: string) => spell(name, session.value?.who);
export const identityOf = (name: string) => identity(name, session.value?.who);
