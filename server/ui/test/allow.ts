// The button that allows a denied call, for each state of the pair's intention. gateways.ts runs this on its mesh.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import type { Intention } from "../src/model";
import { button, sees, shell, stage } from "./browser";
import { show } from "./canned";

const request = "POST 9001/jobs";
const edge = "edge?src=web&dst=api&method=POST&path=/jobs";
const stored = (): Intention => JSON.parse(shell("meshctl intention get web api -o json"))[0].spec;
const minutesLeft = ({ expires }: Intention) => expires && 10 * Math.round((Date.parse(expires) - Date.now()) / 600_000);

/** Allows the request. Both the page's button and the dialog's must have the label. */
async function allow(page: Page, label: string, confirmation?: string) {
  assert.match(await stage(request), /^403/);
  await show(page, edge);
  await page.getByRole("button", { name: new RegExp(`^${label}…$`) }).click();
  if (confirmation) await page.getByLabel(confirmation).check();
  await page.getByRole("button", { name: new RegExp(`^${label}$`) }).click();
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
  await button(page, "Allow…").click();
  await sees(page.getByRole("dialog"), "The server is not responding");
  assert.equal(await page.getByText("for 2 h").count(), 0);
  await page.unroute(intention);
}

export async function allowButton(page: Page) {
  await unreadable(page);
  await changedMeanwhile(page);

  await allow(page, "Allow for 2 h"); // under the wildcard
  assert.deepEqual([minutesLeft(stored()), await stage("GET 9001/")], [120, "200"]);

  const cases: { intention: string; label: string; confirmation?: string; minutes?: number }[] = [
    { intention: "deny web api", label: "Allow permanently", confirmation: "Add the rule permanently" },
    { intention: "allow web api --http 'GET /' --for 30m", label: "Allow until [^…]+", minutes: 30 },
    { intention: "allow web api --port admin", label: "Replace intention", confirmation: "It will not be restored", minutes: 120 },
  ];
  for (const { intention, label, confirmation, minutes } of cases) {
    shell(`meshctl intention ${intention} --replace --wait`);
    await allow(page, label, confirmation);
    assert.equal(minutesLeft(stored()), minutes, intention);
  }

  const expired = { kind: "intention", source: "web", destination: "api", action: "deny", expires: "2020-01-01T00:00:00Z" };
  shell(`echo '${JSON.stringify(expired)}' | meshctl apply -f - --wait`);
  await allow(page, "Allow for 2 h");
  assert.equal(minutesLeft(stored()), 120);
}
