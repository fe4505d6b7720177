import { callRate, calls, edgeName, unsuccessful } from "./format";
import type { Coverage, Flow } from "./model";

export interface Shift {
  what: "failing" | "slower" | "lost" | "new";
  edge: Flow;
  before?: Flow;
  after?: Flow;
}

/** Fewer calls than this say nothing about a share or a quantile. */
const enough = 10;

/** How the edges of two windows differ, the gravest first. */
export function shifts(earlier: Flow[], later: Flow[]): Shift[] {
  const byEdge = (all: Flow[]) => new Map(all.filter(calls).map((f) => [edgeName(f), f]));
  const failed = (f: Flow) => unsuccessful(f) / calls(f);
  const [first, second] = [byEdge(earlier), byEdge(later)];
  const found: Shift[] = [];
  for (const [name, edge] of new Map([...first, ...second])) {
    const [before, after] = [first.get(name), second.get(name)];
    const add = (what: Shift["what"]) => found.push({ what, edge, before, after });
    if (!before) add("new");
    else if (!after) add("lost");
    else if (Math.min(calls(before), calls(after)) < enough) continue;
    else if (failed(after) >= failed(before) + 0.05) add("failing");
    else if (before.p99_ms && (after.p99_ms ?? 0) >= Math.max(1.5 * before.p99_ms, before.p99_ms + 10)) add("slower");
  }
  const rank = (s: Shift) => ["failing", "slower", "lost", "new"].indexOf(s.what);
  return found.sort((a, b) => rank(a) - rank(b) || callRate(b.edge) - callRate(a.edge));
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
