// Lists a collection, and keeps it current with a watch that resumes after a failure.

import { backoff, type Store, sleep, useStore } from "../store";
import { type Remote, reportOutage, shared } from "./remote";
import { asFailure, Failure, fetchJson, streamLines } from "./socket";
import type { ApiObject, Column, Metadata, Row } from "./types";

const PAGE_SIZE = 2000;
/** Changes within this many milliseconds are rendered together. */
const BATCH = 200;
/** Milliseconds between the lists of a resource that cannot be watched, or after a refusal. */
const RELIST = 10_000;

/** A list, or the API's Table. */
interface Page<T> {
  metadata: { resourceVersion?: string; continue?: string };
  items?: T[];
  rows?: { cells: unknown[]; object: { metadata: Metadata } }[];
  columnDefinitions?: Column[];
}

/** `prefix` is `/api/v1` or `/apis/GROUP/VERSION`. Without a namespace, the path is that of all namespaces. */
export function apiPath(prefix: string, resource: string, namespace = "", name = ""): string {
  const scope = namespace && `/namespaces/${encodeURIComponent(namespace)}`;
  return `${prefix}${scope}/${resource}${name && `/${encodeURIComponent(name)}`}`;
}

export function keyOf({ metadata }: ApiObject): string {
  return `${metadata.namespace ?? ""}/${metadata.name}`;
}

export function named(name: string): Record<string, string> {
  return { fieldSelector: `metadata.name=${name.replace(/[\\,=]/g, "\\$&")}` };
}

async function reflect<T extends ApiObject>(
  store: Store<Remote<T[]>>,
  signal: AbortSignal,
  key: string,
  request: (parameters: Record<string, string>) => { type: "get"; path: string; table: boolean },
) {
  let objects: Map<string, T> | undefined;
  let columns: Column[] = [];
  let version = "";
  let failure: Failure | undefined;
  let failures = 0;
  let timer: ReturnType<typeof setTimeout> | undefined;

  const publish = () => {
    clearTimeout(timer);
    timer = undefined;
    if (signal.aborted) return;
    const sorted = objects && [...objects].sort(([one], [other]) => (one < other ? -1 : 1));
    store.set({ data: sorted?.map(([, object]) => object), failure });
    reportOutage(key, failure);
  };
  const decode = (page: Page<T>): T[] => {
    if (page.columnDefinitions?.length) columns = page.columnDefinitions;
    const rows = page.rows?.map(({ cells, object }): ApiObject & Row => ({ metadata: object.metadata, cells, columns }));
    return (rows as T[] | undefined) ?? page.items ?? [];
  };
  const insert = (into: Map<string, T> | undefined, object: T) => {
    object.metadata.managedFields = undefined;
    into?.set(keyOf(object), object);
  };
  const list = async () => {
    const listed = new Map<string, T>();
    let page: Page<T> | undefined;
    do {
      page = await fetchJson<Page<T>>(request({ limit: `${PAGE_SIZE}`, continue: page?.metadata.continue ?? "" }), signal);
      for (const object of decode(page)) insert(listed, object);
    } while (page.metadata.continue);
    [objects, version, failure] = [listed, page.metadata.resourceVersion ?? "", undefined];
    publish();
  };
  const apply = (lines: string[]) => {
    for (const line of lines) {
      const { type, object } = JSON.parse(line);
      if (type === "ERROR") throw new Failure(object.code, object.message);
      version = object.metadata.resourceVersion || version;
      failures = 0;
      if (type === "BOOKMARK") continue;
      for (const changed of object.kind === "Table" ? decode(object) : [object as T]) {
        if (type === "DELETED") objects?.delete(keyOf(changed));
        else insert(objects, changed);
      }
    }
    failure = undefined;
    timer ??= setTimeout(publish, BATCH);
  };

  while (!signal.aborted) {
    try {
      if (!version) await list();
      if (!version) await sleep(RELIST);
      else await streamLines(request({ watch: "true", allowWatchBookmarks: "true", resourceVersion: version }), apply, signal);
      await backoff(0);
    } catch (error) {
      const cause = asFailure(error);
      // The list succeeded, so the resource or the user's role has no watch.
      const isListOnly = cause.isRefusal && version !== "";
      // 410: the version has been compacted. 504: the server has not reached it, as after a restore.
      if (cause.isRefusal || cause.code === 410 || cause.code === 504) version = "";
      if (!isListOnly && cause.code !== 410) {
        if (cause.isRefusal) objects = undefined;
        failure = cause;
        publish();
      }
      await (cause.isRefusal ? sleep(RELIST) : backoff(failures++));
    }
  }
}

/** The objects at `path`, sorted by namespace and name. With `table`, they are the rows of the API's Table. */
export function watch<T extends ApiObject>(path: string, selectors: Record<string, string> = {}, table = false) {
  const key = JSON.stringify([path, selectors, table]);
  const request = (parameters: Record<string, string>) =>
    ({ type: "get", path: `${path}?${new URLSearchParams({ ...selectors, ...parameters })}`, table }) as const;
  return shared<T[]>(key, (store, signal) => reflect(store, signal, key, request));
}

export function useWatch<T extends ApiObject>(path: string, selectors?: Record<string, string>, table?: boolean): Remote<T[]> {
  return useStore(watch<T>(path, selectors, table));
}

/** One object of the collection at `path`. Its absence is a failure with code 404. */
export function useObject<T extends ApiObject>(path: string, name: string, table?: boolean): Remote<T> {
  const { data, failure } = useWatch<T>(path, named(name), table);
  const object = data?.find(({ metadata }) => metadata.name === name);
  return { data: object, failure: failure ?? (data && !object ? new Failure(404, `${name} does not exist.`) : undefined) };
}
