// A stand-in for the server: it serves dist, and responds to API requests with data that the test provides.
import type { Page } from "playwright-core";
import type { Item, Whoami } from "../src/model";
import { home, open, sees } from "./browser";

export const reader: Whoami = {
  subject: "anonymous",
  server: "s1",
  trust_domain: "mesh.example.com",
  peers: { "site-b": "b.example.com" },
  rules: [{ kinds: ["*"], namespace: "*", name: "*", verbs: ["read"] }],
};

export function item<Spec, Status>(kind: string, name: string, spec: Spec, status: Status): Item<Spec, Status> {
  return { kind, name, ref: { parts: ["default", ...name.split("/")].slice(-2) }, revision: 1, spec, status };
}

/** `respond` gets the path below /v1/. If it returns nothing, the response is an empty list. */
export const serve = (page: Page, respond: (path: string, query: URLSearchParams) => unknown) =>
  page.route("**/*", (route) => {
    const { pathname, searchParams } = new URL(route.request().url());
    if (pathname.startsWith("/v1/")) return route.fulfill({ json: respond(pathname.slice("/v1/".length), searchParams) ?? { items: [] } });
    return route.fulfill({ path: `dist/${pathname.slice(new URL(home).pathname.length) || "index.html"}` });
  });

/** Opens an empty page first, so that nothing from the previous page can satisfy a check. */
export async function show(page: Page, address: string) {
  await open(page, "nowhere");
  await sees(page, "Page not found");
  await open(page, address);
}
