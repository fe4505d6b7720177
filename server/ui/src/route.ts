// What a screen shows is all in the address: #/SCREEN?PARAMETERS.
import { type Parameters, withQuery } from "./api";
import { Store, useStore } from "./store";

function read(): { screen: string; params: Record<string, string | undefined> } {
  const [, screen, query] = /^#\/([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return { screen: screen || "now", params: Object.fromEntries(new URLSearchParams(query)) };
}

export const route = new Store(read());
addEventListener("hashchange", () => route.set(read()));

export const useParams = () => useStore(route).params;

/** The address of a screen. The window of time goes along. */
export const link = (screen: string, params: Parameters = {}) => withQuery(`#/${screen}`, { last: route.value.params.last, ...params });

/** Goes to an address without a new entry in the browser's history. */
export function replace(hash: string): void {
  history.replaceState(null, "", location.pathname + hash);
  route.set(read());
}

export const setParams = (params: Parameters) => replace(link(route.value.screen, { ...route.value.params, ...params }));
