// Draws the service map. Edges are SVG paths, and nodes and labels are buttons on top of them.
import { Maximize, Minus, Plus } from "lucide-preact";
import { useMemo, useState } from "preact/hooks";
import {
  bySeverity,
  callRate,
  calls,
  count,
  errorText,
  flowTone,
  isStalled,
  isTCP,
  isUnhealthy,
  percent,
  short,
  throughput,
  waitingText,
} from "../format";
import type { Flow } from "../model";
import { Button, Mark } from "../parts/basics";
import { setParams, useParams } from "../route";
import { Details, focusOn } from "./details";
import { chain, type Graph, isOutside, type MapNode, matches, onlyDirect } from "./graph";
import type { Layout } from "./layout";
import { namespaceLabel } from "./size";
import { lineStyle, lineStyles, nodeKinds } from "./symbols";
import { useViewport } from "./viewport";

/** The most labels that a compact map shows at once. */
const maxLabels = 12;

function subtitle({ members, namespace, flow, service }: MapNode, direct: boolean): string {
  if (members) return count(members.length, "service");
  const { healthy = 0, instances = 0 } = service?.status ?? {};
  const state = healthy < instances ? `${healthy} of ${instances} up` : flow ? throughput(flow) : direct ? "direct only" : "no traffic";
  return [state, namespaceLabel(namespace)].filter(Boolean).join(" · ");
}

function problem(f: Flow): string | undefined {
  const unhealthy = isUnhealthy(flowTone(f));
  if (f.waiting?.overdue && (isStalled(f) || !unhealthy)) return waitingText(f.waiting);
  if (!unhealthy) return undefined;
  if (f.denied > f.errors) return f.denied === calls(f) ? "denied" : `${percent(f.denied, calls(f))} denied`;
  if (f.limited > f.errors) return `${percent(f.limited, calls(f))} limited`;
  return isTCP(f) ? errorText(f) : `${errorText(f)} errors`;
}

/** Returns the IDs to highlight: an edge with its ends, or a node with its call chain. */
function related(graph: Graph, id?: string): Set<string> | undefined {
  const edge = graph.edges.find((e) => e.id === id);
  if (edge) return new Set([edge.id, edge.from, edge.to]);
  if (!id || !graph.nodes.some((n) => n.id === id)) return undefined;
  // A path through a group isn't a call chain, because it may enter and leave through different services.
  const { nodes, edges } = chain(graph, [id], graph.nodes.some((n) => n.members) ? 1 : Infinity);
  return new Set([...nodes, ...edges].map((item) => item.id));
}

/** Returns a CSS length. Preact adds no unit to numbers, and browsers ignore a length without one. */
const px = (length: number) => `${length}px`;

const Arrowheads = () => (
  <defs>
    {Object.keys(lineStyles).map((style) => (
      <marker
        key={style}
        id={`arrow-${style}`}
        data-line={style}
        markerUnits="userSpaceOnUse"
        markerWidth="9"
        markerHeight="9"
        refX="2"
        refY="4.5"
        orient="auto"
      >
        <path d="M0 0l9 4.5L0 9z" />
      </marker>
    ))}
  </defs>
);

export function Canvas({ graph, layout, focus }: { graph: Graph; layout: Layout; focus: string }) {
  const { selected } = useParams();
  const [hovered, hover] = useState<string>();
  const bounds = layout.bounds(graph.nodes.map((n) => n.id));
  const anchor = graph.nodes.find((n) => matches(focus, n.id)) ?? graph.nodes.toSorted((a, b) => bySeverity(a.tone, b.tone))[0];
  const { frame, scene, handlers, zoomBy, fit } = useViewport(bounds, layout.center(anchor?.id ?? ""), layout);
  const routes = useMemo(() => layout.routes(graph.edges), [layout, graph]);
  const select = (id?: string) => setParams({ selected: id });

  const selection = [...graph.nodes, ...graph.edges].find((item) => item.id === selected);
  const active = selection?.id ?? hovered;
  const lit = related(graph, active);
  const emphasis = (id: string) => lit && (lit.has(id) ? "on" : "off");
  const bypassed = new Set(graph.edges.flatMap((e) => (e.flow.direct ? [e.from, e.to] : [])));
  const busiest = Math.max(1, ...graph.edges.map((e) => callRate(e.flow)));
  const notable = routes.filter(({ edge: e }) => (lit ? [e.id, e.from, e.to].includes(active ?? "") : problem(e.flow)));
  const labeled = layout.compact
    ? notable.filter(({ edge }) => lit || notable.length <= maxLabels || edge.flow.denied).slice(0, maxLabels)
    : routes;
  // The tab order follows the calls.
  const nodes = graph.nodes.map((node) => ({ node, ...layout.center(node.id) })).sort((a, b) => a.x - b.x || a.y - b.y);
  const onRight =
    selection && layout.center("to" in selection ? selection.to : selection.id).x > bounds.left + 0.62 * (bounds.right - bounds.left);

  return (
    <div class={`map ${layout.compact ? "compact" : ""} ${graph.edges.length > 3 * graph.nodes.length ? "dense" : ""}`}>
      <div
        ref={frame}
        class="map-frame"
        role="application"
        aria-label="Service map. Use the arrow keys to pan, and plus or minus to zoom."
        // biome-ignore lint/a11y/noNoninteractiveTabindex: it pans and zooms by keyboard
        tabIndex={0}
        onClick={({ target }) => target instanceof Element && select(target.closest("[data-id]")?.getAttribute("data-id") ?? undefined)}
        onKeyUp={(e) => e.key === "Escape" && select(undefined)}
        {...handlers}
      >
        <div ref={scene} class="map-scene">
          <svg class="map-edges" aria-hidden="true">
            <Arrowheads />
            {routes.map(({ edge: { id, flow }, path }) => (
              <g key={id} data-id={id} data-line={lineStyle(flow)} data-emphasis={emphasis(id)}>
                <path d={path} class="target" />
                <path
                  d={path}
                  stroke-width={1.2 + (layout.compact ? 0.8 : 1.8) * Math.sqrt(callRate(flow) / busiest)}
                  marker-end={`url(#arrow-${lineStyle(flow)})`}
                />
              </g>
            ))}
          </svg>
          {nodes.map(({ node, x, y }) => {
            const { Icon, name } = nodeKinds[node.kind];
            return (
              <button
                type="button"
                key={node.id}
                class="map-node"
                style={{ left: px(x), top: px(y), width: px(layout.node.width), minHeight: px(layout.node.height) }}
                title={`${name} ${short(node.id)}`}
                data-id={node.id}
                data-kind={node.kind}
                data-tone={node.tone}
                data-emphasis={emphasis(node.id)}
                aria-pressed={node.id === selected}
                aria-current={matches(focus, node.id) || undefined}
                onPointerEnter={() => hover(node.id)}
                onPointerLeave={() => hover(undefined)}
                onDblClick={() => location.assign(focusOn(node.id))}
              >
                <Icon />
                <strong>{node.label}</strong>
                {!isOutside(node) && <Mark tone={node.tone} />}
                <small>{isOutside(node) ? "outside mesh" : subtitle(node, bypassed.has(node.id))}</small>
              </button>
            );
          })}
          {labeled
            .filter(({ edge }) => emphasis(edge.id) !== "off")
            .map(({ edge: { id, from, to, flow }, label }) => (
              <button
                type="button"
                key={id}
                class="map-label"
                style={{ left: px(label.x), top: px(label.y) }}
                title={`${short(from)} → ${short(to)}`}
                data-id={id}
                data-line={lineStyle(flow)}
                aria-pressed={id === selected}
              >
                {!onlyDirect(flow) && throughput(flow)} {problem(flow) && <strong>{problem(flow)}</strong>}
                {flow.direct && <strong>{onlyDirect(flow) ? "direct" : "also direct"}</strong>}
              </button>
            ))}
        </div>
      </div>
      <div class="map-zoom">
        <Button label="Zoom in" onClick={() => zoomBy(1.25)}>
          <Plus />
        </Button>
        <Button label="Zoom out" onClick={() => zoomBy(0.8)}>
          <Minus />
        </Button>
        <Button label="Fit to screen" onClick={fit}>
          <Maximize />
        </Button>
      </div>
      {selection && (
        <Details
          key={selection.id}
          of={selection}
          graph={graph}
          side={onRight ? "left" : "right"}
          close={() => {
            select(undefined);
            frame.current?.focus();
          }}
        />
      )}
    </div>
  );
}
