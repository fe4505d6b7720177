// How components read from the server, and write to it.
import { useEffect, useMemo, useState } from "preact/hooks";
import { type ApiError, asError } from "./api";
import { Store, useStore } from "./store";

export const paused = new Store(false);
const writes = new Store(0);

/** Makes every polling query ask again now, including those that were denied. */
export const refresh = () => writes.set(writes.value + 1);

/** After an error, data is the last good answer, if there was one. */
export interface Query<T> {
  data?: T;
  error?: ApiError;
}

/**
 * Calls load with the arguments, and again some seconds after each answer (0: only once), so a slow
 * server gets fewer requests and never a queue. Hidden tabs ask nothing.
 */
export function useQuery<A extends unknown[], T>(seconds: number, load: (...args: A) => Promise<T>, ...args: A): Query<T> {
  const key = JSON.stringify(args);
  const [state, setState] = useState<Query<T> & { key?: string }>({});
  const written = useStore(writes);
  useEffect(() => {
    let timer = 0;
    let ended = false;
    const later = () => {
      timer = window.setTimeout(() => (document.hidden || paused.value ? later() : ask()), (seconds || 5) * 1000);
    };
    const ask = async () => {
      try {
        const data = await load(...args);
        if (ended) return;
        setState({ key, data });
        if (seconds) later();
      } catch (e) {
        if (ended) return;
        const error = asError(e);
        const passing = error.transient;
        setState((last) => ({ key, error, data: passing && last.key === key ? last.data : undefined }));
        // Each refusal is a line in the audit log, so it is not repeated.
        if (passing || (seconds && !error.forbidden)) later();
      }
    };
    void ask();
    return () => {
      ended = true;
      clearTimeout(timer);
    };
  }, [key, seconds, seconds && written]);
  return state.key === key ? state : {};
}

/** Runs what a button does, one at a time, and then lets all live queries ask again. */
export function useAction() {
  const [state, setState] = useState<{ busy?: boolean; error?: ApiError }>({});
  const run = async (action: () => Promise<unknown>) => {
    if (state.busy) return;
    setState({ busy: true });
    try {
      await action();
      setState({});
    } catch (e) {
      setState({ error: asError(e) });
    }
    refresh();
  };
  return { ...state, run };
}

const maxGone = 20;

/**
 * Keeps rows where they first appeared, so that nothing moves under the pointer. New ones go to the
 * end, and those that have gone keep their place. rank is set if the order is outdated.
 */
export function useSteady<T>(ranked: T[], id: (row: T) => string, order = "") {
  const kept = useMemo(() => new Map<string, T>(), [order]); // a new order discards the old positions
  const [, redraw] = useState({});
  const present = new Set(ranked.map(id));
  for (const row of ranked) kept.set(id(row), row);
  for (const key of [...kept.keys()].filter((key) => !present.has(key)).slice(maxGone)) kept.delete(key);
  const rows = [...kept].map(([key, row]) => ({ key, row, gone: !present.has(key) }));
  const rank = () => {
    kept.clear();
    redraw({});
  };
  return { rows, rank: rows.some(({ row }, i) => row !== ranked[i]) ? rank : undefined };
}

/** The value, once it has stopped changing: for what people type or drag. */
export function useSettled<T>(value: T): T {
  const [settled, set] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => set(value), 150);
    return () => clearTimeout(timer);
  }, [value]);
  return settled;
}
