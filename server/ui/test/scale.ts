// The page on the large mesh of TestScale.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { browse, button, env, home, logIn, open, panel, sees } from "./browser";
import { refresh, replayResponses } from "./replay";

const hub = "team-00/svc-0000";
const live = ["now?", "service?", `service?name=${hub}`, "edge?q=team-00/*"];

async function firstPaint(page: Page) {
  await page.goto(home);
  await logIn(page, env("TOKEN"));
  await panel(page, "Alerts").waitFor();
  const devtools = await page.context().newCDPSession(page);
  await devtools.send("Network.clearBrowserCache");
  await page.reload();
  await page.locator(".top-alerts > li").first().waitFor();
  const { paint, rows, bytes } = await page.evaluate(async () => {
    const rows = performance.now();
    const paint = await new Promise<number>((done) =>
      new PerformanceObserver((list) => list.getEntriesByName("first-contentful-paint").map((e) => done(e.startTime))).observe({
        type: "paint",
        buffered: true,
      }),
    );
    const files = performance
      .getEntries()
      .filter((e) => e instanceof PerformanceResourceTiming)
      .filter((e) => e.name.includes("/ui/"));
    return { paint, rows, bytes: files.reduce((sum, e) => sum + e.encodedBodySize, 0) };
  });
  console.log(
    `empty cache: first paint after ${paint.toFixed()} ms, alerts after ${rows.toFixed()} ms; ${(bytes / 1024).toFixed(1)} KiB gzipped`,
  );
  assert.ok(bytes > 10_000 && bytes <= 150 * 1024);
}

async function bounded(page: Page) {
  const views = [...live, "alerts?", `edge?q=${hub}`, "edge?healthy=1", "time?", "policy?view=suggest"];
  for (const [i, view] of views.entries()) {
    const began = performance.now();
    await open(page, `${view}&last=15m`);
    const elements = await page.locator("*").count();
    console.log(`${view}: complete after ${(performance.now() - began).toFixed()} ms, ${elements} elements`);
    assert.ok(elements < (view.startsWith("edge") ? 1500 : 1000)); // the map also draws about 200 edges
    assert.deepEqual(await page.getByRole("alert").allInnerTexts(), []);
    if (view === "service?") await sees(page, "2,000 services");
    if (view === "edge?healthy=1") await sees(page, "10,000 dependencies");
    if (view.includes(`name=${hub}`)) await sees(panel(page, "Callers"), "1–12 of 2000");
    if (env("MESH_UI_SHOTS")) await page.screenshot({ path: `${env("MESH_UI_SHOTS")}/large-${i}.png` });
  }
}

/** Drills down from the folded map to one service. */
async function foldedMap(page: Page) {
  await open(page, "edge?last=15m");
  await sees(page, "2,000 services · grouped by namespace");
  assert.equal(await page.locator(".map-node").count(), 20);
  await page.getByTitle("Namespace team-07/*").click();
  await button(page, "Expand").click();
  await panel(page, "Focus on team-07/*")
    .getByTitle(/^Service team-07/)
    .first()
    .click();
  await button(page, "Focus").click();
  await sees(page, /^Focus on team-07\/svc-/);
}

async function keyboard(page: Page) {
  await open(page, "service?page=49");
  await button(page, "Next").press("Enter");
  await sees(page, "1961–2000 of 2000");
  await page.keyboard.press("Enter");
  assert.match(page.url(), /page=50/);
  assert.deepEqual(await page.locator("button:enabled:focus").allInnerTexts(), ["Next"]);
}

/** Sorting covers all pages, survives a reload, and can be turned off again. */
async function sorting(page: Page) {
  await open(page, "service?page=3&last=15m");
  const first = page.locator("tbody tr").first();
  await button(page, "Service").click();
  await sees(first, hub);
  await button(page, "Service").press("Enter");
  await sees(first, "svc-1999");
  await page.reload();
  await sees(first, "svc-1999");
  await sees(page.locator("th[aria-sort=descending]"), "Service");
  await button(page, "Service").click();
  assert.doesNotMatch(page.url(), /sort=/);
  await button(page, "Rate").click();
  await sees(page.locator("th[aria-sort=descending]"), "Rate");
  await sees(first, hub); // every service calls it
}

/** Refreshes each live screen with the same amount of data, so that any growth is a leak. */
async function memory(page: Page) {
  const [warmUps, minRefreshes] = [3, 8];
  const soakTime = (Number(env("MESH_UI_SOAK")) * 1000) / live.length;
  const devtools = await page.context().newCDPSession(page);
  const measure = async () => {
    await devtools.send("HeapProfiler.collectGarbage");
    const mib = (await devtools.send("Runtime.getHeapUsage")).usedSize / 2 ** 20;
    const { nodes } = await devtools.send("Memory.getDOMCounters");
    return { mib, nodes };
  };
  for (const view of live) {
    await page.goto(`${home}#/${view}&last=15m`);
    // A screen can hold an earlier response in addition to the current one.
    for (let i = 0; i < warmUps; i++) await refresh(page);
    const early = await measure();

    const end = performance.now() + soakTime;
    let refreshes = 0;
    for (; refreshes < minRefreshes || performance.now() < end; refreshes++) {
      assert.match((await refresh(page)).join(), /flows/);
    }
    const late = await measure();

    const heap = `${early.mib.toFixed(1)} → ${late.mib.toFixed(1)} MiB`;
    console.log(`${view}: heap ${heap}, ${early.nodes} → ${late.nodes} nodes, over ${refreshes} refreshes`);
    assert.ok(late.mib < early.mib + 2 && late.nodes < early.nodes + 200);
  }
}

await browse(async (page) => {
  for (const part of [firstPaint, replayResponses, bounded, foldedMap, keyboard, sorting, memory]) await part(page);
});
