// Arranges a graph in columns with dagre, and shapes the result to fit a screen.
import { type EdgeLabel, Graph, type GraphLabel, layout, type NodeLabel, type Point } from "@dagrejs/dagre";
import { groupBy } from "../sums";
import type { MapEdge } from "./graph";

export interface Spacing {
  node: { width: number; height: number };
  gap: Point;
}

/** Each edge's points: the center of its source, where it passes each column in between, and the center of its destination. */
type Lines = Map<MapEdge, Point[]>;

/** The shape to aim for. It is fixed so that everyone sees the same map. */
const aspectRatio = 1.75;

function runDagre(edges: MapEdge[], { node, gap }: Spacing): Lines {
  const g = new Graph<GraphLabel, NodeLabel & Point, EdgeLabel>();
  g.setGraph({ rankdir: "LR", ranksep: gap.x, nodesep: gap.y, edgesep: gap.y, acyclicer: "greedy" });
  for (const e of edges) {
    for (const id of [e.from, e.to]) g.setNode(id, { ...node, x: 0, y: 0 });
    g.setEdge(e.from, e.to, {});
  }
  layout(g, { useDynamic: false });
  // Between its two ends, an edge's points alternate between gaps and columns.
  const between = (points: Point[] = []) => points.slice(1, -1).filter((_, i) => i % 2);
  return new Map(edges.map((e) => [e, [g.node(e.from), ...between(g.edge(e.from, e.to).points), g.node(e.to)]]));
}

/** Rates a layout by its crossings, and then by how far its edges travel vertically. Lower is better. */
function clutter(lines: Lines): number {
  const segments = [...lines.values()].flatMap((points) => points.slice(1).map((end, i) => ({ start: points[i] ?? end, end })));
  let score = 0;
  for (const group of groupBy(segments, (s) => `${s.start.x} ${s.end.x}`).values()) {
    for (const a of group)
      score += group.filter((b) => a.start.y < b.start.y && a.end.y > b.end.y).length + Math.abs(a.start.y - a.end.y) / 500;
  }
  return score;
}

/** Removes the slack from the columns of a tall layout, and then widens the gaps between them. */
function flatten(lines: Lines, { node, gap }: Spacing): void {
  const points = [...new Set([...lines.values()].flat())];
  const width = Math.max(...points.map((p) => p.x)) + node.width / 2;
  const height = Math.max(...points.map((p) => p.y)) + node.height / 2;
  const room = (p: Point) => ("height" in p ? node.height + gap.y : gap.y / 2);
  const needed = (column: Point[]) => column.reduce((sum, p) => sum + room(p), 0);
  const columns = [...groupBy(points, (p) => Math.round(p.x)).values()];
  const target = Math.min(height, Math.max(width / aspectRatio, ...columns.map(needed)));
  const stretch = Math.min(2, Math.max(1, (aspectRatio * target) / width));
  for (const column of columns) {
    const slack = target < height ? (target - needed(column)) / (height - needed(column)) : 1;
    let used = 0;
    for (const p of column.sort((a, b) => a.y - b.y)) {
      const packed = used + room(p) / 2;
      p.y = packed + (p.y - packed) * slack;
      p.x *= stretch;
      used += room(p);
    }
  }
}

/** dagre's result depends on the order of its input, so this tries several fixed orders, and more of them for small graphs. */
export function layers(edges: MapEdge[], spacing: Spacing): Lines {
  if (!edges.length) return new Map();
  const attempts = Array.from({ length: Math.min(edges.length, Math.ceil(200 / edges.length)) }, (_, attempt) => {
    const shuffled = edges.map((edge, i) => ({ edge, key: ((i + 1) * attempt * 97) % 251 })).sort((a, b) => a.key - b.key);
    const lines = runDagre(
      shuffled.map((s) => s.edge),
      spacing,
    );
    return { lines, score: clutter(lines) };
  });
  const { lines } = attempts.reduce((best, next) => (next.score < best.score ? next : best));
  flatten(lines, spacing);
  return lines;
}
