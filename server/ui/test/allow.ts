// The button that allows a denied call, for each state of the pair's intention. gateways.ts runs this on its mesh.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import type { Intention } from "../src/model";
import { button, sees, shell, stage } from "./browser";
import { show } from "./canned";

const request = "POST 9001/jobs";
const edge = "edge?src=web&dst=api&method=POST&path=/jobs";
const stored = (): Intention => JSON.parse(shell("meshctl intention get web api -o json"))[0].spec;
const minutesLeft = (expires?: string) => expires && 10 * Math.round((Date.parse(expires) - Date.now()) / 600_000);

async function allow(page: Page) {
  assert.match(await stage(request), /^403/);
  await show(page, edge);
  await button(page, "Allow for 2 h…").click();
  await button(page, "Allow for 2 h").click();
  await sees(page, "All proxies have applied the change");
  await button(page, "Dismiss").click();
  assert.equal(await stage(request), "200");
}

async function changedMeanwhile(page: Page) {
  await show(page, edge);
  await button(page, "Allow for 2 h…").click();
  await button(page, "Allow for 2 h").waitFor();
  shell("meshctl intention allow '*' api --http 'GET /' --wait");
  await button(page, "Allow for 2 h").click();
  await sees(page, "changed after the preview was loaded");
  assert.throws(stored, { status: 4 });
}

async function unreadable(page: Page) {
  const intention = "**/v1/intentions/default/api/default/web";
  await page.route(intention, (route) => route.abort());
  await show(page, edge);
  await button(page, "Allow for 2 h…").click();
  await sees(page.getByRole("dialog"), "The server is not responding");
  await page.unroute(intention);
}

export async function allowButton(page: Page) {
  await unreadable(page);
  await changedMeanwhile(page);

  await allow(page); // under the wildcard
  assert.deepEqual([minutesLeft(stored().expires), await stage("GET 9001/")], [120, "200"]);

  // Whatever the pair's intention is, it stays as it is, and applies again afterward.
  for (const intention of ["deny web api", "allow web api --http 'GET /'", "allow web api --port admin"]) {
    shell(`meshctl intention ${intention} --replace --wait`);
    const before = stored();
    await allow(page);
    const { temporary, ...after } = stored();
    assert.deepEqual([after, minutesLeft(temporary?.[0]?.expires)], [before, 120], intention);
  }

  const expired = { kind: "intention", source: "web", destination: "api", action: "deny", expires: "2020-01-01T00:00:00Z" };
  shell(`echo '${JSON.stringify(expired)}' | meshctl apply -f - --wait`);
  await allow(page);
  assert.equal(minutesLeft(stored().expires), 120);
}
