// What the scripts share. tests/e2e/ui starts them, and describes its mesh in the environment.
import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import axe from "axe-core";
import { chromium, type Locator, type Page } from "playwright-core";

export const env = (name: string) => process.env[name] ?? "";
export const home = "https://mesh.example.com:7400/ui/";
export const shell = (command: string) => execSync(command, { encoding: "utf8", stdio: "pipe" });
export const button = (within: Page | Locator, name: string) => within.getByRole("button", { name, exact: true });
export const panel = (page: Page, name: string) => page.getByRole("region", { name, exact: true });
export const effect = (page: Page) => panel(page, "Effect on live calls");
export const sees = (within: Page | Locator, text: string | RegExp) => within.getByText(text).first().waitFor();

/** Asks the Go test to perform one of its actions, or to send "METHOD PORT/PATH [HOSTNAME]". */
export const stage = async (act: string) => (await fetch(`${env("STAGE")}?do=${encodeURIComponent(act)}`)).text();

const complaints: string[] = [];
const usual = { width: 1440, height: 900 };

/** Runs a script, and fails if a page threw, broke its security policy, or asked another origin for anything. */
export async function browse(script: (page: Page) => Promise<void>): Promise<void> {
  const browser = await chromium.launch({
    executablePath: env("CHROMIUM"),
    // It trusts the company's key, and not the mesh's root.
    args: [
      `--ignore-certificate-errors-spki-list=${env("PIN")}`,
      `--host-resolver-rules=MAP mesh.example.com ${env("SERVER")}`,
      "--no-proxy-server",
      // A compile job that is waiting for CPU time keeps its function's data alive, which would look like a leak.
      "--js-flags=--no-concurrent-recompilation",
      "--disable-gpu",
    ],
  });
  const context = await browser.newContext({ viewport: usual, permissions: ["clipboard-read", "clipboard-write"] });
  context.on("weberror", (e) => complaints.push(String(e.error().stack)));
  context.on("console", (m) => m.type() === "error" && !m.text().startsWith("Failed to load resource") && complaints.push(m.text()));
  context.on("request", (r) => {
    if (!r.isNavigationRequest() && new URL(r.url()).origin !== new URL(r.frame().url()).origin) complaints.push(`asked for ${r.url()}`);
  });
  const page = await context.newPage();
  try {
    await script(page);
  } catch (e) {
    complaints.push(`${e instanceof Error ? e.stack : e}\n${page.url()} shows:\n${await page.locator("body").innerText()}`);
  } finally {
    await browser.close();
  }
  for (const complaint of complaints) console.error(complaint);
  assert.equal(complaints.length, 0);
}

export async function logIn(page: Page, token: string): Promise<void> {
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
}

export async function switchUser(page: Page, token: string) {
  await button(page, "Log out").click();
  await logIn(page, token);
  await button(page, "Log out").waitFor();
}

export async function loaded(page: Page): Promise<void> {
  await page.evaluate(() => new Promise((done) => requestAnimationFrame(done)));
  await page.locator(".loading").first().waitFor({ state: "detached" });
}

export async function open(page: Page, address: string): Promise<void> {
  await page.goto(`${home}#/${address}`);
  await loaded(page);
}

/** Returns the names and notes on the service map that are cut off. */
export const clippedNames = (page: Page) =>
  page
    .locator(".map-node :is(strong, small)")
    .evaluateAll((all) =>
      all.filter((e) => e.scrollWidth > e.clientWidth || e.scrollHeight > e.clientHeight + 2).map((e) => e.textContent),
    );

export const inspected = { views: 0, faults: 0 };

/** Runs axe-core in both colour schemes, and checks that the view fits three widths. */
export async function inspect(page: Page, name: string): Promise<void> {
  await loaded(page);
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
  const dialog = await page.getByRole("dialog").count();
  const schemes = ["dark", "light"] as const;
  for (const [size, scheme] of [[{ width: 320, height: 700 }, "dark"], [{ width: 3840, height: 2160 }], [usual, "light"]] as const) {
    await page.setViewportSize(size);
    const spills = await page.evaluate(() => [...document.querySelectorAll("html, dialog")].some((e) => e.scrollWidth > e.clientWidth));
    if (spills) complaints.push(`${name} is wider than ${size.width} px`);
    for (const colorScheme of env("MESH_UI_SHOTS") ? schemes : []) {
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: `${env("MESH_UI_SHOTS")}/${name}-${size.width}-${colorScheme}.png`, fullPage: !dialog });
    }
    if (!scheme) continue;
    await page.emulateMedia({ colorScheme: scheme });
    for (const v of await page.evaluate<axe.Result[]>("axe.run({ resultTypes: ['violations'] }).then((r) => r.violations)")) {
      inspected.faults++;
      complaints.push(`${name}, ${scheme}: ${v.impact}: ${v.help}: ${v.nodes[0]?.html}`);
    }
  }
  inspected.views++;
}
