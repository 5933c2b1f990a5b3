// The namespace selector and the search field of lists.

import { CORE, useInfo, useIsConfined } from "../api/cluster";
import type { ApiObject } from "../api/types";
import { useWatch } from "../api/watch";
import { useParameter } from "../router";

const useNamespaces = () => useWatch<ApiObject>(`${CORE}/namespaces`);

/** The selected namespace, or "" for all. A restricted user starts in the context's, or else in its ServiceAccount's. */
export function useNamespace(): string {
  const [chosen] = useParameter("namespace");
  const { failure } = useNamespaces();
  const isRestricted = useIsConfined() || failure?.code === 403;
  const configured = useInfo().data?.namespace ?? "";
  const own = configured === "default" && failure?.message.match(/User "system:serviceaccount:([^:]+):/)?.[1];
  return chosen || (isRestricted ? own || configured : "");
}

export function NamespaceSelect() {
  const [, choose] = useParameter("namespace");
  const namespace = useNamespace();
  const { data = [], failure } = useNamespaces();
  if (failure?.code === 403) {
    return (
      <input
        key={namespace}
        aria-label="Namespace"
        defaultValue={namespace}
        onChange={(event) => choose(event.currentTarget.value)}
      />
    );
  }
  const names = new Set(["", ...data.map(({ metadata }) => metadata.name), namespace]);
  return (
    <select aria-label="Namespace" value={namespace} onChange={(event) => choose(event.currentTarget.value)}>
      {[...names].map((name) => (
        <option key={name} value={name}>
          {name || "All namespaces"}
        </option>
      ))}
    </select>
  );
}

export function Search() {
  const [query, setQuery] = useParameter("q");
  return (
    <input
      type="search"
      aria-label="Search"
      placeholder="Search ( / )"
      value={query}
      onInput={(event) => setQuery(event.currentTarget.value)}
    />
  );
}
