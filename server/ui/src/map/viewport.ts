// Panning and zooming with the mouse, touch and the keyboard.
import { select } from "d3-selection";
import { type D3ZoomEvent, zoom, zoomIdentity } from "d3-zoom";
import { useLayoutEffect, useMemo, useRef } from "preact/hooks";

type Box = Record<"left" | "right" | "top" | "bottom", number>;

/** The vertical margin keeps the content clear of the zoom buttons. */
const margin = { x: 24, y: 42 };
/** In a frame as narrow as a phone's, a whole map would be unreadable, so it starts at this scale or larger. */
const narrow = { width: 600, scale: 0.75 };
const arrows: Record<string, [number, number]> = { ArrowLeft: [80, 0], ArrowRight: [-80, 0], ArrowUp: [0, 80], ArrowDown: [0, -80] };

/**
 * Moves the element in `scene` within the element in `frame`. It fits the content whenever `layout` or the frame's size changes.
 * If the content is too large for a narrow frame, it shows the part around `anchor`.
 */
export function useViewport(content: Box, anchor: { x: number; y: number }, layout: unknown) {
  const frame = useRef<HTMLDivElement>(null);
  const scene = useRef<HTMLDivElement>(null);
  const latest = useRef({ content, anchor });
  latest.current = { content, anchor };

  const controls = useMemo(() => {
    let scale = 1;
    const behavior = zoom<HTMLDivElement, unknown>()
      .scaleExtent([0.1, 2.5])
      .clickDistance(4)
      .on("zoom", ({ transform: { x, y, k } }: D3ZoomEvent<HTMLDivElement, unknown>) => {
        scale = k;
        scene.current?.style.setProperty("transform", `translate(${x}px, ${y}px) scale(${k})`);
        scene.current?.style.setProperty("--zoom", String(k));
      });
    const zoomBy = (factor: number) => frame.current && behavior.scaleBy(select(frame.current), factor);
    const panBy = (x: number, y: number) => frame.current && behavior.translateBy(select(frame.current), x / scale, y / scale);
    const fit = () => {
      if (!frame.current) return;
      const { clientWidth: width, clientHeight: height } = frame.current;
      const { left, right, top, bottom } = latest.current.content;
      const largest = Math.max(1.15, width / 1400);
      const k = Math.max(0.1, Math.min(largest, (width - 2 * margin.x) / (right - left), (height - 2 * margin.y) / (bottom - top)));
      behavior.transform(
        select(frame.current),
        zoomIdentity.translate((width - k * (left + right)) / 2, (height - k * (top + bottom)) / 2).scale(k),
      );
    };
    const reset = () => {
      fit();
      if (!frame.current || frame.current.clientWidth > narrow.width || scale >= narrow.scale) return;
      behavior.scaleTo(select(frame.current), narrow.scale);
      behavior.translateTo(select(frame.current), latest.current.anchor.x, latest.current.anchor.y);
    };
    const onKeyDown = (e: KeyboardEvent) => {
      if (e.ctrlKey || e.metaKey || e.altKey) return;
      const arrow = arrows[e.key];
      if (arrow) panBy(...arrow);
      else if (e.key === "+" || e.key === "=") zoomBy(1.25);
      else if (e.key === "-") zoomBy(0.8);
      else if (e.key === "0") fit();
      else return;
      e.preventDefault();
    };
    // The frame doesn't scroll, so the browser can't reveal an element that gets the keyboard focus.
    const onFocusIn = ({ target }: FocusEvent) => {
      if (!frame.current || !(target instanceof Element) || !target.matches(":focus-visible")) return;
      const [inner, outer] = [target.getBoundingClientRect(), frame.current.getBoundingClientRect()];
      const shift = (low: keyof Box, high: keyof Box) => Math.max(0, outer[low] - inner[low]) + Math.min(0, outer[high] - inner[high]);
      panBy(shift("left", "right"), shift("top", "bottom"));
    };
    return { behavior, zoomBy, fit, reset, handlers: { onKeyDown, onFocusIn } };
  }, []);

  useLayoutEffect(() => {
    if (!frame.current) return;
    select(frame.current).call(controls.behavior).on("dblclick.zoom", null);
    controls.reset();
    const observer = new ResizeObserver(controls.reset);
    observer.observe(frame.current);
    return () => observer.disconnect();
  }, [layout]);

  return { frame, scene, ...controls };
}
