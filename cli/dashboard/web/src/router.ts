// The page's state in the address, after `#`, so that every view can be bookmarked.

import type { ApiObject } from "./api/types";
import { Store, useStore } from "./store";

function parse() {
  const [path = "", query] = location.hash.slice(1).split("?");
  const parameters = new URLSearchParams(query);
  try {
    return { path, segments: path.split("/").filter(Boolean).map(decodeURIComponent), parameters };
  } catch {
    return { path, segments: [path], parameters };
  }
}

export const route = new Store(parse());
addEventListener("hashchange", () => route.set(parse()));

/** The address of a page. It keeps the selected namespace. */
export function link(...segments: string[]): string {
  const namespace = route.value.parameters.get("namespace");
  return `#/${segments.map(encodeURIComponent).join("/")}${namespace ? `?${new URLSearchParams({ namespace })}` : ""}`;
}

export function objectLink({ metadata }: ApiObject, ...segments: string[]): string {
  return link(...segments, metadata.namespace ?? "-", metadata.name);
}

/** The current address with one parameter changed, or removed if `value` is empty. */
export function withParameter(name: string, value: string): string {
  const parameters = new URLSearchParams(route.value.parameters);
  if (value) parameters.set(name, value);
  else parameters.delete(name);
  return `#${route.value.path || "/"}${parameters.size > 0 ? `?${parameters}` : ""}`;
}

/** A parameter of the address. Setting it adds no history entry. */
export function useParameter(name: string): [string, (value: string) => void] {
  const set = (value: string) => {
    history.replaceState(null, "", withParameter(name, value));
    route.set(parse());
  };
  return [useStore(route).parameters.get(name) ?? "", set];
}
