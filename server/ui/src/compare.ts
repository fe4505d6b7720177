import { calls, edgeName, hasTraffic, isStalled, unsuccessful, worstFirst } from "./format";
import type { Coverage, Flow } from "./model";
import { groupBy } from "./sums";

export interface Shift {
  what: "failing" | "slower" | "lost" | "new";
  edge: Flow;
  before?: Flow;
  after?: Flow;
}

/** Fewer calls than this say nothing about a percentile, and may be missing by chance. */
const enoughCalls = 10;
const enoughFailures = 3;

/** Classifies a dependency that had traffic in the first window. `ratio` is the second window's length divided by the first's. */
function shiftOf(before: Flow, after: Flow | undefined, ratio: number): Shift["what"] | undefined {
  // A connection pool makes no new calls, but is reported for as long as it is open.
  if (!after) return before.tcp_open || calls(before) * ratio >= enoughCalls ? "lost" : undefined;

  const extraFailures = unsuccessful(after) - (calls(after) * unsuccessful(before)) / (calls(before) || 1);
  if (extraFailures >= Math.max(enoughFailures, 0.05 * calls(after)) || (isStalled(after) && !isStalled(before))) return "failing";

  if (!before.p99_ms || Math.min(calls(before), calls(after)) < enoughCalls) return undefined;
  return (after.p99_ms ?? 0) >= Math.max(1.5 * before.p99_ms, before.p99_ms + 10) ? "slower" : undefined;
}

/** Returns the dependencies that differ between two windows, the most serious first. */
export function shifts(earlier: Flow[], later: Flow[], ratio: number): Shift[] {
  const byEdge = (all: Flow[]) => new Map(all.filter(hasTraffic).map((f) => [edgeName(f), f]));
  const [first, second] = [byEdge(earlier), byEdge(later)];
  const found: Shift[] = [];
  for (const [name, edge] of new Map([...first, ...second])) {
    const [before, after] = [first.get(name), second.get(name)];
    const what = before ? shiftOf(before, after, ratio) : "new";
    if (what) found.push({ what, edge, before, after });
  }
  const rank = (s: Shift) => ["failing", "slower", "lost", "new"].indexOf(s.what);
  return found.sort((a, b) => rank(a) - rank(b) || worstFirst(a.edge, b.edge));
}

/** Returns the given services, and all that they call directly or further down the call chain. */
export function callChain(services: string[], edges: Flow[]): Set<string> {
  const bySource = groupBy(edges, (f) => f.source);
  const reached = new Set(services);
  for (const name of reached) {
    for (const { destination } of bySource.get(name) ?? []) if (destination) reached.add(destination);
  }
  return reached;
}

/** The lines of two texts by their longest common subsequence. Alignment with spaces is no difference. */
export function diff(before: string, after: string): [" " | "-" | "+", string][] {
  const [a, b] = [before.split("\n").filter(Boolean), after.split("\n").filter(Boolean)];
  const bare = (line: string) => line.replace(/ += /, " = ");
  const [x, y] = [a.map(bare), b.map(bare)];
  const table = new Uint16Array((a.length + 1) * (b.length + 1));
  const common = (i: number, j: number) => table[i * (b.length + 1) + j] ?? 0;
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      table[i * (b.length + 1) + j] = x[i] === y[j] ? common(i + 1, j + 1) + 1 : Math.max(common(i + 1, j), common(i, j + 1));
    }
  }
  const lines: ReturnType<typeof diff> = [];
  for (let i = 0, j = 0; i < a.length || j < b.length;) {
    if (x[i] === y[j]) {
      lines.push([" ", b[j++] ?? ""]);
      i++;
    } else if (j === b.length || (i < a.length && common(i + 1, j) >= common(i, j + 1))) lines.push(["-", a[i++] ?? ""]);
    else lines.push(["+", b[j++] ?? ""]);
  }
  return lines;
}

/** What figures leave out that are made of several reports. */
export function gapsOf(...reports: Coverage[]): Coverage {
  const all = (gap: "silent" | "inexact") => [...new Set(reports.flatMap((r) => r[gap] ?? []))];
  return { silent: all("silent"), inexact: all("inexact") };
}
