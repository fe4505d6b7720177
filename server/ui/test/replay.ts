// Makes the page independent of timing: it polls only on command, and each URL always returns the same data.
import type { Page } from "playwright-core";
import type { Coverage } from "../src/model";

/** How many milliseconds the server has to return a complete response. */
const recordTimeout = 120_000;

/** Runs in the page, before its own scripts. */
function install(timeout: number): void {
  const realFetch = window.fetch.bind(window);
  const realSetTimeout = window.setTimeout.bind(window);
  const realClearTimeout = window.clearTimeout.bind(window);
  const sleep = (ms: number) => new Promise((done) => realSetTimeout(done, ms));

  /** Waits for the whole data set. The server leaves out the traffic of a host that is slow to respond. */
  async function record(url: string, options?: RequestInit) {
    for (const deadline = Date.now() + timeout; Date.now() < deadline; await sleep(1000)) {
      const response = await realFetch(url, options);
      const text = await response.text();
      const coverage: Coverage = JSON.parse(text);
      if (!coverage.silent?.length) return { text, status: response.status };
    }
    const error = new Error(`${url} is still incomplete after ${timeout / 1000} s`);
    reportError(error); // the page would only show it as an outage
    throw error;
  }

  const recordings = new Map<string, ReturnType<typeof record>>();
  let lastRecording: Promise<unknown> = Promise.resolve();
  let requested: string[] = [];
  let round = 0;

  /** Records one URL at a time. One agent serves all the traffic, and concurrent queries would make it miss its deadline. */
  function recordInTurn(url: string, options?: RequestInit): ReturnType<typeof record> {
    const recording = lastRecording.then(() => record(url, options));
    lastRecording = Promise.allSettled([recording]);
    return recording;
  }

  /** Moves timestamps forward by a second per round, which exposes a leak that is keyed by them. */
  const advance = (text: string) =>
    text.replace(/2\d{3}-\d\d-\d\dT\d\d:\d\d:\d\d/g, (at) => new Date(Date.parse(`${at}Z`) + round * 1000).toISOString().slice(0, 19));

  async function replay(url: string, options?: RequestInit): Promise<Response> {
    requested.push(url);
    const recording = recordings.get(url) ?? recordInTurn(url, options);
    recordings.set(url, recording);
    const { text, status } = await recording;
    // A real body is read in a later task, which settle couldn't wait for.
    return Object.assign(new Response(null, { status }), { json: async () => JSON.parse(advance(text)) });
  }

  /** Waits until every response is rendered, and its effects have run without causing another request. */
  async function settle(): Promise<void> {
    for (let seen = -1; seen < requested.length;) {
      seen = requested.length;
      await Promise.all(recordings.values());
      await sleep(0);
      await new Promise((done) => requestAnimationFrame(done));
      await sleep(0);
    }
  }

  // Long timers are polls, or the deadlines of requests in flight. Their IDs are negative, unlike the browser's.
  const held = new Map<number, () => void>();
  let lastID = 0;

  Object.assign(window, {
    fetch: replay,
    setTimeout(callback: () => void, ms = 0): number {
      if (ms < 1000) return realSetTimeout(callback, ms);
      held.set(--lastID, callback);
      return lastID;
    },
    clearTimeout(id: number): void {
      if (!held.delete(id)) realClearTimeout(id);
    },
    async refreshQueries(): Promise<string[]> {
      await settle();
      const polls = [...held.values()];
      held.clear();
      requested = [];
      round++;
      for (const poll of polls) poll();
      await settle();
      return requested;
    },
  });
}

/** Reloads the page. From then on, it reaches the server only for URLs that it hasn't requested yet. */
export async function replayResponses(page: Page): Promise<void> {
  page.setDefaultTimeout(recordTimeout); // any step can wait for a recording
  await page.addInitScript(install, recordTimeout);
  await page.reload();
  await page.getByRole("navigation", { name: "Main" }).waitFor();
}

/** Runs each live query once, waits until the page is idle, and returns the requested URLs. */
export const refresh = (page: Page) => page.evaluate<string[]>("refreshQueries()");
