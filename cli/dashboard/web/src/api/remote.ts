// Data from the cluster, shared between the components that show it, with its freshness.

import { backoff, Store, sleep } from "../store";
import { asFailure, type Failure, fetchJson, type Request } from "./socket";

/** Has neither field while loading, and both while the data is stale. */
export interface Remote<T> {
  data?: T;
  failure?: Failure;
}

/** The sources that are failing, each with the time of its first failure. */
export const outages = new Store(new Map<string, { since: number; failure: Failure }>());

export function reportOutage(key: string, failure?: Failure) {
  const known = outages.value.get(key);
  if (failure && !failure.isRefusal) outages.value.set(key, { since: known?.since ?? Date.now(), failure });
  else if (!outages.value.delete(key)) return;
  outages.set(new Map(outages.value));
}

const stores = new Map<string, unknown>();

/** The one store of `key`. It is dropped with its last subscriber. */
export function shared<T>(key: string, produce: (store: Store<Remote<T>>, signal: AbortSignal) => void): Store<Remote<T>> {
  const start = (store: Store<Remote<T>>, signal: AbortSignal) => {
    signal.addEventListener("abort", () => {
      stores.delete(key);
      reportOutage(key);
    });
    produce(store, signal);
  };
  if (!stores.has(key)) stores.set(key, new Store<Remote<T>>({}, start));
  return stores.get(key) as Store<Remote<T>>;
}

/** Repeats a request every `interval` milliseconds. The failure of an `essential` one marks the whole page as stale. */
export function poll<T>(request: Request, interval: number, essential = false): Store<Remote<T>> {
  const key = JSON.stringify(request);
  return shared<T>(key, async (store, signal) => {
    for (let failures = 0; !signal.aborted; ) {
      const start = Date.now();
      try {
        store.set({ data: await fetchJson<T>(request, signal) });
        failures = 0;
      } catch (error) {
        const failure = asFailure(error);
        store.set({ data: failure.isRefusal ? undefined : store.value.data, failure });
        failures++;
      }
      if (essential && !signal.aborted) reportOutage(key, store.value.failure);
      await (failures > 0 ? backoff(failures) : sleep(Math.max(interval / 4, start + interval - Date.now())));
    }
  });
}
