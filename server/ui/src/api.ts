// The HTTP client for all API requests.
import { eventParser } from "./events";
import { Store } from "./store";

export type Parameters = Record<string, string | number | boolean | undefined>;

export function withQuery(path: string, params: Parameters): string {
  const given = Object.entries(params).filter(([, value]) => value !== undefined && value !== "");
  const query = given.map(([name, value]) => `${name}=${encodeURIComponent(String(value)).replaceAll("%2F", "/")}`);
  return query.length ? `${path}${path.includes("?") ? "&" : "?"}${query.join("&")}` : path;
}

/** Allows stale reads, so that the UI works without a leader, when it is needed most. */
export const anyAge = { stale: true, max_stale: "720h" };

export class ApiError extends Error {
  constructor(
    readonly code: string,
    message: string,
    readonly next = "",
    /** The invalid fields, each as "FIELD: PROBLEM". The message includes them. */
    readonly fields: string[] = [],
  ) {
    super(message);
  }

  get forbidden(): boolean {
    return this.code === "unauthorized" || this.code === "permission";
  }

  /** Whether the same request may succeed later. */
  get transient(): boolean {
    return ["unreachable", "unavailable", "internal"].includes(this.code);
  }
}

export const asError = (e: unknown) => (e instanceof ApiError ? e : new ApiError("internal", e instanceof Error ? e.message : String(e)));

export const token = new Store("");
/** Why the server has stopped taking the token. */
export const rejected = new Store<ApiError | undefined>(undefined);
/** Since when the server has not answered; 0 while it does. */
export const goneSince = new Store(0);
/** Whether the server has lost contact with the leader. */
export const behind = new Store(false);

let skew = 0;
/** The current time on the server's clock. Expiration times must not depend on the browser's clock. */
export const now = () => Date.now() + skew;

interface Failure {
  error?: { code: string; message: string; next?: string; fields?: { field?: string; problem: string }[] };
}

interface Options {
  body?: unknown;
  method?: string;
  headers?: Record<string, string>;
  /** In place of the session's token. */
  secret?: string;
  /** It changes something, so that silence leaves the outcome open. */
  writes?: boolean;
}

let responses = 0;

export async function request<T>(path: string, { body, method, headers, secret = token.value, writes }: Options = {}): Promise<T> {
  const abort = new AbortController();
  const earlier = responses;
  const timer = setTimeout(() => abort.abort(), writes ? 60_000 : 15_000);
  let response: Response;
  let answer: T & Failure;
  try {
    response = await fetch(`/v1/${path}`, {
      method: method ?? (body === undefined ? "GET" : "POST"),
      headers: { ...headers, ...(secret && { Authorization: `Bearer ${secret}` }) },
      body: JSON.stringify(body),
      signal: abort.signal,
    });
    answer = await response.json();
  } catch {
    // A server that has responded to other requests in the meantime is slow, not unreachable.
    if (abort.signal.aborted && !writes && responses > earlier) throw new ApiError("unavailable", "The query timed out.");
    throw silence(writes);
  } finally {
    clearTimeout(timer);
  }
  if (response.status === 502) throw silence(writes); // meshctl ui, or a load balancer, has no server
  note(response.headers);
  if (response.ok) return answer;
  throw failure(answer, response.status, secret);
}

function failure(body: Failure, status: number, secret: string): ApiError {
  const { code = "internal", message = `HTTP status ${status}`, next, fields = [] } = body.error ?? {};
  const problems = fields.map((f) => (f.field ? `${f.field}: ${f.problem}` : f.problem));
  const error = new ApiError(code, [message, ...problems].join("\n"), next, problems);
  if (code === "unauthorized" && secret && secret === token.value) rejected.set(error);
  return error;
}

/** Three missed heartbeats. */
const streamTimeout = 45_000;

/** Calls receive with each response in a stream. It resolves when the signal aborts, and rejects if the stream ends for any other reason. */
export async function stream<T>(path: string, signal: AbortSignal, receive: (answer: T) => void): Promise<void> {
  const secret = token.value;
  const abort = new AbortController();
  const close = () => abort.abort();
  let timer = setTimeout(close, streamTimeout);
  signal.addEventListener("abort", close);

  try {
    const response = await fetch(`/v1/${path}`, { headers: secret ? { Authorization: `Bearer ${secret}` } : {}, signal: abort.signal });
    if (!response.ok || !response.body) throw failure(await response.json(), response.status, secret);

    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    const parse = eventParser();
    for (let chunk = await reader.read(); !chunk.done && !signal.aborted; chunk = await reader.read()) {
      clearTimeout(timer);
      timer = setTimeout(close, streamTimeout);

      for (const { name, data } of parse(chunk.value)) {
        if (name === "error") throw failure({ error: JSON.parse(data) }, response.status, secret);
        if (name === "answer") receive(JSON.parse(data));
      }
    }
  } catch (e) {
    if (e instanceof ApiError && !signal.aborted) throw e;
  } finally {
    clearTimeout(timer);
    signal.removeEventListener("abort", close);
    close();
  }

  if (!signal.aborted) throw new ApiError("unreachable", "The connection to the server was lost.");
}

function silence(writes?: boolean): ApiError {
  goneSince.set(goneSince.value || now());
  return writes
    ? new ApiError("outcome_unknown", "The server did not respond, but the change may have been applied.", "Check before you retry.")
    : new ApiError("unreachable", "The server is not responding.");
}

function note(headers: Headers): void {
  responses++;
  goneSince.set(0);
  const difference = Date.parse(headers.get("Date") ?? "") - Date.now();
  skew = Math.abs(difference) > 3000 ? difference : 0; // the header has whole seconds
  const age = headers.get("Mesh-Stale-Age");
  if (age) behind.set(Number(age) > 5);
}

/** Resolves to null for what does not exist. */
export const orNull = <T>(answer: Promise<T>) =>
  answer.catch((e: unknown) => {
    if (asError(e).code === "not_found") return null;
    throw e;
  });
