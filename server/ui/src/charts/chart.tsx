// A time series chart. uPlot draws the axes and lines, and all charts on a page share one cursor.
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { clock, none } from "../format";
import type { Timeline } from "../model";
import { link } from "../route";
import { useStore } from "../store";
import { groupBy } from "../sums";
import { prefersDark, theme } from "../theme";

export interface Series {
  name: string;
  color: "blue" | "violet" | "teal" | "amber" | "red" | "gray";
  /** One value for each time. A missing value leaves a gap. */
  values: (number | undefined)[];
}

/** What the charts of one panel have in common. Times are in milliseconds. */
export interface TimeAxis {
  times: number[];
  /** Defaults to the first and last time. */
  range?: [number, number];
  changes?: Timeline["events"];
}

interface ChartProps extends TimeAxis {
  title: string;
  unit: (n: number) => string;
  series: Series[];
}

/** Changes that are closer than this fraction of the axis share a marker. */
const markerSpacing = 1 / 24;

/** The possible distances between time labels. uPlot's own jump from one minute to five, which leaves a narrow chart with one label. */
const tickSteps = [1 / 12, 0.25, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 180, 360, 720].map((minutes) => minutes * 60_000);

function options(host: HTMLElement, { series, unit }: ChartProps, onCursor: (index?: number) => void): uPlot.Options {
  const style = getComputedStyle(host);
  // A canvas understands neither variables nor light-dark(), so the browser resolves them on the host element.
  const color = (token: string, alpha = 1) => {
    host.style.color = `var(--${token})`;
    return style.color.replace(")", `, ${alpha})`);
  };
  const rem = Number.parseFloat(style.fontSize);
  const axis = { stroke: color("quiet"), font: `${Math.round(0.8 * rem)}px ${style.fontFamily}`, ticks: { show: false } };
  const tick = (time: number, step: number) => new Date(time).toTimeString().slice(0, step < 60_000 ? 8 : 5);
  return {
    width: host.clientWidth,
    height: host.clientHeight,
    ms: 1,
    padding: [rem, rem, 0, 0], // this and the y axis's size match --plot-inset
    legend: { show: false },
    cursor: { y: false, sync: { key: "page" }, drag: { x: false, y: false }, points: { size: 7 } },
    scales: { y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] } },
    axes: [
      {
        ...axis,
        size: 1.8 * rem,
        space: 4 * rem,
        incrs: tickSteps,
        grid: { show: false },
        values: (_, times, __, ___, step) => times.map((t) => tick(t, step)),
      },
      {
        ...axis,
        size: 4 * rem,
        space: 1.8 * rem,
        grid: { stroke: color("line"), width: 1 },
        values: (_, values) => values.map((v) => (v ? unit(v) : "0")),
      },
    ],
    series: [
      {},
      ...series.map(
        (s, i): uPlot.Series => ({
          stroke: color(s.color),
          fill: i ? undefined : color(s.color, 0.1),
          width: 1.75,
          points: { show: false, size: 4, fill: color(s.color), filter: isolatedPoints },
        }),
      ),
    ],
    hooks: { setCursor: [(plot) => onCursor(plot.cursor.idx ?? undefined)] },
  };
}

/** Returns the indexes of the values that have a gap on both sides, which a line alone wouldn't show. */
function isolatedPoints(plot: uPlot, series: number): number[] {
  const present = Array.from(plot.data[series] ?? [], (value) => value !== null);
  return present.flatMap((here, i) => (here && !present[i - 1] && !present[i + 1] ? [i] : []));
}

export function Chart(props: ChartProps) {
  const { title, unit, series, times, changes = [], range: [from, to] = [times[0] ?? 0, times.at(-1) ?? 0] } = props;
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(undefined);
  const [cursor, setCursor] = useState<number>();
  const appearance = [useStore(theme), useStore(prefersDark), ...series.map((s) => s.color)].join();

  useLayoutEffect(() => {
    const element = host.current;
    if (!element) return;
    const chart = new uPlot(options(element, props, setCursor), [[], ...series.map(() => [])], element);
    plot.current = chart;
    const observer = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height: element.clientHeight }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, [appearance]);

  useLayoutEffect(() => {
    plot.current?.setData([times, ...series.map((s) => s.values.map((v) => v ?? null))]);
    if (from < to) plot.current?.setScale("x", { min: from, max: to });
  }, [appearance, series]);

  const reading = (value?: number) => (value === undefined ? none : unit(value));
  const pointed = cursor === undefined ? undefined : times[cursor];
  const peaks = series.map((s) => `${s.name} peaks at ${unit(Math.max(0, ...s.values.map((v) => v ?? 0)))}`);
  return (
    <figure class="chart">
      <figcaption>
        <strong>{title}</strong>
        <time>{pointed ? clock(pointed) : "latest"}</time>
        <p>
          {series.map((s) => (
            <span key={s.color} class={`key ${s.color}`}>
              {s.name} <b>{reading(s.values.at(cursor ?? -1))}</b>
            </span>
          ))}
        </p>
      </figcaption>
      <div class="plot">
        <div ref={host} role="img" aria-label={`${title}: ${peaks.join(", ")}`} />
        {from < to && <Markers changes={changes} from={from} to={to} />}
      </div>
    </figure>
  );
}

/** The markers are left out of the tab order, because each panel links to the same changes as a list. */
function Markers({ changes, from, to }: { changes: Timeline["events"]; from: number; to: number }) {
  const position = (time: string) => Math.min(1, (Date.parse(time) - from) / (to - from));
  const groups = groupBy(
    changes.filter((e) => position(e.time) >= 0),
    (e) => Math.round(position(e.time) / markerSpacing),
  );
  return (
    <div class="markers">
      {[...groups.values()].map((all) => {
        const [{ id, time }] = all;
        const lines = all.slice(0, 3).map((e) => `${clock(e.time)} ${e.summary}`);
        if (all.length > lines.length) lines.push(`and ${all.length - lines.length} more`);
        return (
          <a
            key={id}
            href={link("time", { at: time })}
            tabIndex={-1}
            aria-label={lines.join("\n")}
            style={{ "--at": `${100 * position(time)}%` }}
          >
            <span>{lines.join("\n")}</span>
          </a>
        );
      })}
    </div>
  );
}
