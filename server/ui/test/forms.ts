// The daily tasks, done through the forms on the mesh of TestForms.
import assert from "node:assert/strict";
import { mkdtempSync, writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import type { Locator, Page, Route } from "playwright-core";
import {
  browse,
  button,
  effect,
  env,
  home,
  inspect,
  inspected,
  loaded,
  logIn,
  open,
  panel,
  sees,
  shell,
  stage,
  switchUser,
} from "./browser";

/** A full run adds the accessibility checks and restricted users. */
const full = !!env("FULL");
/** Calls api from web. Version v1 responds with 201, and v2 with 202. */
const call = async (method = "GET", path = "/v1/orders") => (await stage(`${method} 9001${path}`)).slice(0, 3);
const versions = async () => [...new Set(await Promise.all(Array.from({ length: 20 }, () => call())))].sort().join();

async function eventually(read: () => Promise<string>, want: string) {
  for (const deadline = Date.now() + 30_000; ; await setTimeout(100)) {
    const got = await read();
    if (got === want || Date.now() > deadline) return assert.equal(got, want);
  }
}

const json = (command: string) => JSON.parse(shell(`meshctl ${command} -o json`));

/** Returns a stored spec, without the defaults that some tools spell out. */
function spec(resource: string) {
  return JSON.parse(JSON.stringify(json(resource)[0].spec).replaceAll('"default/', '"'), (key, value) =>
    (key === "namespace" && value === "default") || (key === "mode" && value === "enforce") ? undefined : value,
  );
}

function apply(hcl: string, flags = "") {
  writeFileSync(`${env("WORK")}/mesh.hcl`, hcl);
  shell(`meshctl apply -f ${env("WORK")}/mesh.hcl ${flags}`);
}

function terraform(configuration: string) {
  const dir = mkdtempSync(`${env("WORK")}/terraform-`);
  writeFileSync(`${dir}/cli.tfrc`, `provider_installation {\n dev_overrides { "meshd/mesh" = "${env("PROVIDER")}" }\n}\n`);
  writeFileSync(`${dir}/main.tf`, `terraform {\n required_providers { mesh = { source = "meshd/mesh" } }\n}\n${configuration}`);
  const variable = /variable "(\w+)"/.exec(configuration)?.[1];
  const secret = variable ? `-var ${variable}=${crypto.randomUUID()}` : "";
  shell(`cd ${dir} && CHECKPOINT_DISABLE=1 TF_CLI_CONFIG_FILE=cli.tfrc ${env("TERRAFORM") || "terraform"} apply -auto-approve ${secret}`);
}

const dialog = (page: Page) => page.getByRole("dialog");
const field = (within: Page | Locator, label: string) => within.getByLabel(label, { exact: true });
const rule = (page: Page, n: number) => page.getByRole("group", { name: `Rule ${n}` });
const row = (within: Page | Locator, name: RegExp) => within.getByRole("row", { name });
const finding = (page: Page, text: RegExp) => effect(page).getByRole("listitem").filter({ hasText: text }).first();
const refusal = (page: Page) => dialog(page).getByRole("alert");

async function fill(within: Page | Locator, values: Record<string, string>) {
  for (const [label, value] of Object.entries(values)) await field(within, label).fill(value);
}

async function shown(page: Page, format?: string) {
  if (format) await button(page, format).click();
  return dialog(page).locator(".formats pre").innerText();
}

async function submit(page: Page, verb: string) {
  await loaded(page);
  await button(page, verb).click();
  await dialog(page).waitFor({ state: "detached" });
}

const tools = { meshctl: shell, HCL: apply, Terraform: terraform };

/** Saves the form and checks its effect. Each equivalent must then produce the same resource from the same starting point. */
async function saveAndCompare(page: Page, verb: string, resource: string, check: () => Promise<void>, reset: () => void) {
  const texts: Record<string, string> = {};
  for (const format of Object.keys(tools)) texts[format] = await shown(page, format);
  await submit(page, verb);
  const saved = spec(resource);
  await check();
  await button(page, "Dismiss").click();
  for (const [format, run] of Object.entries(tools)) {
    reset();
    run(texts[format] ?? "");
    assert.deepEqual(spec(resource), saved, `${format} differs from the form:\n${texts[format]}`);
  }
}

const webToAPI = "intention get web api";
// biome-ignore lint/suspicious/noTemplateCurlyInString: shells and HCL must not expand it either
const awkward = 'it\'s "$(date)" ${HOME} %{x} <b>';

async function createIntention(page: Page) {
  await eventually(call, "403");
  await open(page, "policy");
  await button(page, "New intention…").press("Enter");
  await field(page, "Source").and(page.locator(":focus")).waitFor();
  for (const keys of ["w e b Tab", "a p i Tab", "ArrowDown ArrowDown"]) for (const key of keys.split(" ")) await page.keyboard.press(key);
  await fill(page, { Methods: "get, post", Path: "v1/", Reason: awkward });
  await page.keyboard.press("Enter");
  await sees(page.getByRole("alert"), /^Rule 1, path_prefix/);
  await fill(page, { Path: "/v1/" });
  await page.keyboard.press("Enter");
  await finding(page, /^gains access.*web/).waitFor();
  const check = async () => {
    await eventually(versions, "201,202");
    assert.match([await call("GET"), await call("POST"), await call("PUT")].join(), /^20.,20.,403$/);
    assert.equal(spec(webToAPI).reason, awkward);
  };
  await saveAndCompare(page, "Create intention", webToAPI, check, () => shell("meshctl intention delete web api"));
}

async function editIntention(page: Page) {
  const before = spec(webToAPI);
  await button(page, "Edit… web → api").click();
  await fill(page, { Methods: "GET", Reason: "OPS-77" });
  await button(page, "Review").click();
  await finding(page, /cut.*web → api/).waitFor();
  if (full) await inspect(page, "intention-review");
  await button(page, "Save intention").click();
  await dialog(page).locator("input:invalid:focus").waitFor();
  assert.deepEqual(spec(webToAPI), before);
  await page.getByLabel("Terraform manages this intention").check();
  const check = () => eventually(() => call("POST"), "403");
  await saveAndCompare(page, "Save intention", webToAPI, check, () => shell("meshctl intention deny web api --replace"));
}

async function concurrentEdit(page: Page) {
  await button(page, "Edit… web → api").click();
  await fill(page, { Reason: "mine" });
  await button(page, "Review").click();
  await page.getByLabel("Terraform manages").check();
  apply(
    `intention "web" "api" {
      rules   = [{ action = "allow", path_prefix = "/v1/", upgrades = ["tcp"], headers = [{ name = "x-debug", present = true, invert = true }] }]
      observe = { action = "deny" }
      expires = "2099-01-01T00:00:00Z"
    }`,
    "--set shop",
  );
  const theirs = spec(webToAPI);
  await button(page, "Save intention").click();
  await sees(page, "was changed after you opened it");
  assert.deepEqual(spec(webToAPI), theirs);

  await button(page, "Load the latest version").click();
  await button(page, "Add rule").click();
  await field(rule(page, 2), "Action").selectOption("Deny");
  await fill(rule(page, 2), { Path: "/v1/admin" });
  await button(rule(page, 2), "Move up").click();
  if (full) await inspect(page, "intention-edit");
  await button(page, "Review").click();
  await page.getByLabel("The set shop manages this intention").check();
  await submit(page, "Save intention");
  assert.deepEqual(spec(webToAPI), { ...theirs, rules: [{ action: "deny", path_prefix: "/v1/admin" }, ...theirs.rules] });
  await eventually(() => call("GET", "/v1/admin"), "403");

  await button(page, "New intention…").click();
  await fill(page, { Source: "default/web", Destination: "api" });
  await button(page, "Review").click();
  await sees(page, "This intention already exists");
  await page.keyboard.press("Escape");
}

async function deleteIntention(page: Page) {
  await button(page, "Delete… web → api").click();
  await finding(page, /^cut.*web → api/).waitFor();
  const command = await shown(page);
  await page.getByLabel("The set shop manages").check();
  await submit(page, "Delete intention");
  await eventually(call, "403");
  await button(page, "Undo").click();
  await sees(page, "Change undone");
  await eventually(versions, "201,202");
  shell(command);
  assert.throws(() => spec(webToAPI), { status: 4 });
  await button(page, "Dismiss").click();
  shell("meshctl intention allow web api --wait");
}

/** The list still shows a deny that has been deleted. */
async function editDeleted(page: Page) {
  shell("meshctl intention deny batch/reports api");
  await page.reload();
  const edit = button(page, "Edit… batch/reports → api");
  await edit.waitFor();
  await page.getByRole("button", { name: /Live$/ }).click(); // pauses updates
  shell("meshctl intention delete batch/reports api");
  await edit.click();
  await sees(refusal(page), "does not exist");
  assert.equal(await dialog(page).getByRole("radio").count(), 0);
  await page.reload();
}

async function chooseDeniedRequest(page: Page) {
  for (const method of ["GET", "GET", "GET", "DELETE"]) assert.match(await stage(`${method} 9003/items`), /^403/);
  await open(page, "edge?src=batch/reports&dst=api");
  await row(panel(page, "Recent denials and failures"), /DELETE/)
    .first()
    .waitFor();
  await button(page, "Allow for 2 h…").click();
  await page.getByLabel("Only DELETE /items").waitFor();
  assert.ok(await page.getByLabel("Only GET /items").isChecked(), "the most frequent request is the default");
  await finding(page, /^gains access.*batch\/reports/).waitFor();
  if (full) await inspect(page, "allow-choice");
  await page.getByLabel("Only DELETE /items").check();
  await submit(page, "Allow for 2 h");
  assert.match([await stage("DELETE 9003/items"), await stage("GET 9003/items")].join(), /^20.,403/);

  // A real write waits only briefly for the hosts, and says so if one is too slow.
  await button(page, "Undo").click();
  await sees(page.getByRole("status"), /Change undone.*(cuts? batch\/reports → api|is incomplete)/);
  if (full) await inspect(page, "undo-effect");
  await button(page, "Dismiss").click();
}

async function whoCanCall(page: Page) {
  const peer = "spiffe://partner.test/ns/default/svc/guest";
  apply(`label "pci" { services = ["pay"] }
    intention "*" "default/*" { action = "deny" }
    intention "web" "default/*" { action = "allow" }
    intention "batch/*" "api" { rules = [{ action = "allow", methods = ["GET"], path_prefix = "/reports/" }] }
    intention "label:pci" "api" { action = "allow" }
    intention "${peer}" "api" { action = "allow" }
    intention "web" "db" { action = "allow" }`);
  await open(page, "service?name=api");
  const list = panel(page, "Who can call this service");
  await row(list, /^label:pci → api.*The label has pay/).waitFor();
  await row(list, /^batch\/\* → api.*GET \/reports\//).waitFor();
  await row(list, /^web → default\/\*.*Overridden by web → api/).waitFor();

  const sources = (await list.locator("tbody td:first-child").allInnerTexts()).map((name) => name.split(" → ")[0]);
  assert.deepEqual(sources, [peer, "web", "label:pci", "batch/*", "web", "*"]);
  if (full) await inspect(page, "who-can-call");
  shell(`meshctl delete -f ${env("WORK")}/mesh.hcl`);
}

async function drain(page: Page) {
  await open(page, "host");
  await page.getByRole("link", { name: "vm-2" }).click();
  await button(page, "Drain…").click();
  await fill(page, { Reason: "Kernel upgrade" });
  const command = await shown(page);
  await submit(page, "Drain host");
  await eventually(versions, "202");
  assert.match(shell(command), /unchanged/);
  await button(page, "Dismiss").click();
  await row(panel(page, "Instances"), /api.*drained v1/).waitFor();
  if (full) await inspect(page, "host");

  await open(page, "host?name=vm-3");
  await button(page, "Drain…").click();
  await finding(page, /^cut.*web → api/).waitFor();
  if (full) await inspect(page, "drain-review");
  await button(page, "Drain host").click();
  await effect(page).locator("input:invalid:focus").waitFor();
  await open(page, "host?name=vm-2");
  await button(page, "Undrain…").click();
  await submit(page, "Undrain host");
  await eventually(versions, "201,202");
  await button(page, "Dismiss").click();
}

async function weights(page: Page) {
  const reset = () =>
    apply(`service_policy "api" {
        subsets = { v1 = { version = "v1" }, v2 = { version = "v2" } }
        subset_rule "v3" { tags = ["v3"] }
      }
      route "api" {
        override_from = ["web"]
        rules = [
          { name = "beta", match = { path_prefix = "/beta/" }, to = [{ subset = "v2" }] },
          { to = [{ subset = "v1", weight = 70 }, { subset = "v2", weight = 30 }, { subset = "v3", weight = 0 }], timeouts = { request = "3s" } },
        ]
      }`);
  reset();
  const want = spec("get route api");
  [want.rules[1].to[0].weight, want.rules[1].to[1].weight] = [100, 0];
  await open(page, "route?q=/Beta/");
  await button(page, "Change weights… api").click();
  await sees(page, "api v3 no healthy instances");
  await page.getByLabel("api v1 1 healthy instance").fill("100");
  if (full) await inspect(page, "weights");
  await page.getByLabel("api v2").fill("0");
  await button(page, "Review").click();
  const check = async () => {
    assert.deepEqual(spec("get route api"), want);
    await eventually(versions, "201");
    await button(page, "Undo").click();
    await sees(page, "Change undone");
    await eventually(versions, "201,202");
  };
  await saveAndCompare(page, "Save weights", "get route api", check, reset);
}

async function weightsToEmptySubset(page: Page) {
  await button(page, "Change weights… api").click();
  await page.getByLabel("api v1").fill("0");
  await page.getByLabel("api v3").fill("100");
  await button(page, "Review").click();
  await finding(page, /cut.*web → api/).waitFor();
  if (full) await inspect(page, "weights-review");
  await page.getByLabel("Terraform manages").check();
  await button(page, "Save weights").click();
  await effect(page).locator("input:invalid:focus").waitFor();
  assert.equal(await versions(), "201");
  await page.keyboard.press("Escape");
}

async function rollout(page: Page) {
  await eventually(versions, "201");
  await open(page, "rollout");
  await button(page, "Start rollout…").click();
  await fill(page, { Service: "api" });
  await page.keyboard.press("Enter");
  await sees(page, "v2 (1 instance)");
  await fill(dialog(page), { "New version": "v3", Steps: "50%, 100%", "Step duration": "1h", Guards: "errors<1%, p99<10s" });
  await button(page, "Review").click();
  await sees(page, "No healthy instance has version=v3");
  await button(page, "Back").click();
  await fill(page, { "New version": "v2" });
  await button(page, "Review").click();
  const check = async () => {
    await sees(page, "running at 50%");
    for (const age of ["Old", "New"]) await sees(panel(page, `${age} version`), "Healthy instances1");
    await eventually(versions, "201,202");
  };
  await saveAndCompare(page, "Start rollout", "get rollout api", check, () => shell("meshctl delete rollout api"));
}

/** Each dialog stays open while another rollout replaces the one that it shows. */
async function replacedRollout(page: Page) {
  const start = (version: string) => apply(`rollout "api" {\n to = { version = "${version}" }\n steps = [50, 100]\n every = "1h"\n}`);
  const status = () => json("get rollout api")[0].status;

  shell("meshctl delete rollout api"); // Terraform manages it
  for (const verb of ["Promote", "Roll back", "Pause", "Resume"]) {
    start("v3");
    if (verb === "Resume") shell("meshctl rollout pause api");
    await page.reload();
    await button(page, `${verb}…`).click();
    start("v2");
    if (verb === "Resume") shell("meshctl rollout pause api");
    const { state, percent } = status();
    await sees(page, "to version=v2");
    await sees(dialog(page), "version=v3");
    await button(page, verb).click();
    await sees(refusal(page), "was replaced");
    if (full && verb === "Promote") await inspect(page, "rollout-replaced");
    assert.deepEqual([status().state, status().percent], [state, percent], verb);
    await page.keyboard.press("Escape");
  }
}

async function finishedRollout(page: Page) {
  shell("meshctl delete rollout api");
  apply('rollout "api" {\n to = { version = "v2" }\n steps = [100]\n every = "10s"\n min_requests = 5\n}');
  await eventually(async () => `${await versions()} ${json("get rollout api")[0].status.state}`, "202 done");
  await sees(page, /the last step was monitored for 10s with [1-9]/);
  if (full) await inspect(page, "rollout-finished");
}

/** A finished rollout still decides where traffic goes, so the route's card offers to delete it. */
async function deleteRollout(page: Page) {
  await eventually(versions, "202");
  await sees(panel(page, "New version"), "Healthy instances1");
  await open(page, "route");
  await sees(page, "Delete the rollout to make these weights apply");
  if (full) await inspect(page, "route-overridden");
  await button(page, "Delete rollout…").click();
  await sees(effect(page), "No recent caller loses");
  await submit(page, "Delete rollout");
  await eventually(versions, "201");
  await button(page, "Dismiss").click();
}

async function rolloutToServingVersion(page: Page) {
  await open(page, "service?name=api");
  await button(page, "Start rollout…").click();
  await fill(page, { "New version": "v1" });
  await button(page, "Review").click();
  await sees(dialog(page), "nothing to roll out");
  if (full) await inspect(page, "rollout-nothing");
  await submit(page, "Start rollout");
  await sees(page, "There was nothing to roll out");
  await button(page, "Dismiss").click();
}

async function addHost(page: Page) {
  await open(page, "host");
  await button(page, "Add a host…").click();
  await fill(page, { "Host name": "vm-2", "Allowed services": "api" });
  const before = json("token join list --node vm-2");
  await button(page, "Create join token").click();
  await sees(refusal(page), "vm-2 has already joined");
  assert.deepEqual(json("token join list --node vm-2"), before);

  await fill(page, { "Host name": "vm-4", "Allowed services": "cron, batch/*" });
  shell(await shown(page));
  await button(page, "Create join token").click();
  await sees(page, "Waiting for vm-4");
  const [first, second] = json("token join list --node vm-4").map(settings);
  assert.deepEqual(first, second);
  await stage(`join ${await dialog(page).locator("pre").last().innerText()}`);
  await sees(page, "vm-4 has joined the mesh");
  await submit(page, "Done");
  await row(page, /vm-4.*connected/).waitFor();
  if (full) await inspect(page, "hosts");

  shell("meshctl token join --node vm-5");
  await open(page, "token");
  await button(page, "Revoke… the join token for vm-5").click();
  await submit(page, "Revoke token");
  assert.doesNotMatch(shell("meshctl token join list"), /vm-5/);
}

/** The properties of a token that its creator chooses. */
function settings({ description, policies, roles, services, created = "", expires = "" }: Record<string, string>) {
  return { description, policies, roles, services, minutes: Math.round((Date.parse(expires) - Date.parse(created)) / 60_000) };
}

async function tokens(page: Page) {
  const status = (secret: string) =>
    page.evaluate(async (s) => (await fetch("/v1/services", { headers: { Authorization: `Bearer ${s}` } })).status, secret);
  const stored = () => json("token list").filter((t: { description?: string }) => t.description === awkward);
  await open(page, "token");
  await button(page, "New token…").click();
  await fill(page, { Name: awkward });
  await page.getByRole("checkbox", { name: /^read-only/ }).check();
  const [command, configuration] = [await shown(page), await shown(page, "Terraform")];
  if (full) await inspect(page, "token-new");
  await button(page, "Create token").click();
  await sees(page, "can't be shown again");
  const secret = await dialog(page).locator("pre").innerText();
  await submit(page, "Done");
  assert.equal(await status(secret), 200);
  const [created] = stored().map(settings);
  await button(page, `Revoke… ${awkward}`).click();
  await submit(page, "Revoke token");
  assert.equal(await status(secret), 401);

  shell(command);
  terraform(configuration);
  assert.deepEqual(stored().map(settings), [created, created]);
  await page.reload();
  await row(page, /terraform/)
    .getByRole("button")
    .click();
  await sees(page, "Terraform manages this token");
  shell(await shown(page));
  assert.equal(stored().length, 1);
}

/** The dialog is closed while the server is still creating the token. */
async function namespaceToken(page: Page) {
  await page.reload();
  const held: Route[] = [];
  await page.route("**/v1/tokens", (route) => held.push(route));
  await button(page, "New token…").click();
  await button(page, "Terraform").click(); // which has no equivalent of a namespace token
  await fill(page, { Name: "batch team", Namespace: "batch" });
  if (full) await inspect(page, "token-namespace");
  const command = await shown(page);
  await button(page, "Create token").click();
  await eventually(async () => String(held.length), "1");
  await submit(page, "Close");
  await held[0]?.continue();
  await page.unrouteAll();
  await sees(page, "Copy the secret of batch team now");
  const secret = await dialog(page).locator("pre").innerText();
  await submit(page, "Done");

  for (const token of [secret, shell(command).trim()]) {
    const status = (name: string) =>
      page.evaluate(
        async ([path, t]) => (await fetch(`/v1/services/${path}`, { headers: { Authorization: `Bearer ${t}` } })).status,
        [name, token],
      );
    assert.deepEqual([await status("batch/reports"), await status("default/api")], [200, 403]);
  }

  await switchUser(page, shell("meshctl token create --write-namespace batch").trim());
  if (full)
    for (const address of ["now", "service?name=batch/reports"])
      await open(page, address).then(() => inspect(page, `team-${address.slice(0, 3)}`));
  await open(page, "service?name=batch/reports");
  await button(panel(page, "Who can call this service"), "New intention…").click();
  await fill(page, { Source: "web" });
  await button(page, "Review").click();
  await finding(page, /^gains access.*web/).waitFor();
  await submit(page, "Create intention");
  await row(panel(page, "Who can call this service"), /^web → batch\/reports/).waitFor();
  shell("meshctl intention delete web batch/reports");
  await switchUser(page, env("TOKEN"));
}

async function serversAndRotation(page: Page) {
  await open(page, "server");
  await sees(panel(page, "s1"), "leader");
  await sees(page, "One failure would block changes");
  await open(page, "certificates");
  const old = json("ca status").roots[0].fingerprint;
  await sees(page, old);
  await button(page, "Rotate root…").click();
  await button(page, "Rehearse").click();
  await sees(page, "The rehearsal passed");
  await submit(page, "Start rotation");
  await eventually(async () => String(json("ca status").roots[0].fingerprint !== old), "true");
  await sees(page, json("ca status").roots[0].fingerprint);
  await sees(page, "Started a root rotation");
  await page.getByText("The last rotation finished").waitFor({ timeout: 180_000 });
  const certificates = row(panel(page, "Issued certificates"), /svc\/web/);
  await certificates.filter({ hasText: "root removed" }).waitFor();
  assert.equal(await certificates.filter({ hasNotText: "root removed" }).count(), 1);
  if (full) await inspect(page, "certificates");
  assert.equal(await versions(), "201");
}

/** Restricted users are offered only what they may do, and the pages send no request that the server denies. */
async function restrictedUsers(page: Page) {
  apply(`policy "batch" {
    rules = [
      { kinds = ["service", "instance", "intention"], namespace = "batch", name = "*", verbs = ["write"] },
      { kinds = ["node"], name = "vm-1", verbs = ["write"] },
    ]
  }
  intention "batch/reports" "api" { action = "allow" }`);
  const denied: string[] = [];
  page.on("response", (r) => r.status() === 403 && denied.push(r.url()));
  for (const [policy, want] of Object.entries({ "read-only": [], batch: ["Drain…", "Start rollout…", "New intention…"] })) {
    await open(page, "nowhere");
    await button(page, "Log out").click();
    await logIn(page, shell(`meshctl token create --policy ${policy}`).trim());
    await sees(page, `${policy} token`);
    const offered = [];
    for (const address of ["host", "host?name=vm-1", "server", "certificates", "token", "route", "rollout", "policy"]) {
      await open(page, "nowhere");
      await sees(page, "Page not found");
      await open(page, address);
      await page.getByText("Page not found").waitFor({ state: "detached" });
      await loaded(page);
      offered.push(...(await page.getByRole("button", { name: /^(?!Copy as).*…/ }).allInnerTexts()));
    }
    assert.deepEqual(offered, want);
  }
  await button(page, "New intention…").click();
  await fill(page, { Source: "*", Destination: "batch/*" });
  await button(page, "Review").click();
  await effect(page).waitFor();
  await submit(page, "Create intention");
  assert.equal(spec("intention get '*' 'batch/*'").action, "allow");
  assert.deepEqual(denied, []);
}

await browse(async (page) => {
  await page.goto(`${home}#/policy`);
  await logIn(page, env("TOKEN"));
  await sees(page, "bootstrap");
  await loaded(page);
  const intentions = [createIntention, editIntention, concurrentEdit, deleteIntention, editDeleted, chooseDeniedRequest, whoCanCall];
  const rollouts = [rollout, replacedRollout, finishedRollout, deleteRollout, rolloutToServingVersion];
  const extras = [serversAndRotation, ...(full ? [restrictedUsers] : [])];
  for (const task of [...intentions, drain, weights, weightsToEmptySubset, ...rollouts, addHost, tokens, namespaceToken, ...extras])
    await task(page);
  if (full) console.log(`axe-core: ${inspected.faults} violations in ${inspected.views} views, light and dark`);
});
