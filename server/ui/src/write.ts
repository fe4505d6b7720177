// Reads that precede a write, dry runs, and compare-and-set writes.
import { ApiError, orNull, request, withQuery } from "./api";
import type { Intention, Item, Result } from "./model";
import { intentionSide } from "./names";
import { path } from "./read";
import { identityOf } from "./session";

export type Pair = Pick<Intention, "source" | "destination">;

export function intentionPath({ source, destination }: Pair): string {
  const [from, to] = [intentionSide(source), intentionSide(destination)];
  return withQuery(path("intentions", to[0], to[1], from[0], from[1]), { trust_domain: from[2] });
}

/** Reads a resource consistently. Returns null if it doesn't exist. */
export const latest = <I extends Item>(address: string) => orNull(request<I>(address));

/** Finds a pair's intention. A peer's service may be stored under its SPIFFE ID, and a second spelling wouldn't override it. */
export async function storedIntention(pair: Pair): Promise<Item<Intention> | null> {
  for (const source of new Set([pair.source, identityOf(pair.source)])) {
    const found = await latest<Item<Intention>>(intentionPath({ ...pair, source }));
    if (found) return found;
  }
  return null;
}

/** For an action whose route has no precondition: fails if what the dialog showed differs from a consistent read just before the write. */
export function requireSame(what: string, seen: unknown, current: unknown): void {
  if (JSON.stringify(seen) === JSON.stringify(current)) return;
  throw new ApiError(
    "conflict",
    `${what} changed after the preview was loaded. Your change was not saved.`,
    "Close and reopen this dialog to review the latest version.",
  );
}

/** Skips the effect on calls, which has to wait for hosts. Forms load it separately. */
export const dryRun = (address: string, body: object) =>
  request<Result>(address, { body: { ...body, dry_run: true }, headers: { "Mesh-Effect": "skip" } });

/** Writes a spec, or deletes the resource if there is none. It fails with a conflict if the resource changed after it was read. */
export const compareAndSet = (address: string, stored: Item | null, spec?: object) =>
  request<Result>(withQuery(address, { revision: stored?.revision ?? 0 }), { method: spec ? "PUT" : "DELETE", body: spec, writes: true });
