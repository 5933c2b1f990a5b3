// Observable values, and the hooks that render them.

import { useEffect, useReducer } from "preact/hooks";

export class Store<T> {
  private listeners = new Set<() => void>();
  private running?: AbortController;

  /** `produce` runs while the store has subscribers. */
  constructor(
    public value: T,
    private produce?: (store: Store<T>, signal: AbortSignal) => void,
  ) {}

  set(value: T) {
    this.value = value;
    for (const listener of [...this.listeners]) listener();
  }

  subscribe(listener: () => void): () => void {
    this.listeners.add(listener);
    if (!this.running) {
      this.running = new AbortController();
      this.produce?.(this, this.running.signal);
    }
    return () => {
      this.listeners.delete(listener);
      // The next page often needs the same data.
      setTimeout(() => {
        if (this.listeners.size > 0) return;
        this.running?.abort();
        this.running = undefined;
      }, 1000);
    };
  }
}

export function useStore<T>(store: Store<T>): T {
  const [, render] = useReducer<number, void>((count) => count + 1, 0);
  const rendered = store.value;
  // biome-ignore lint/correctness/useExhaustiveDependencies: only the value at the time of subscribing matters
  useEffect(() => {
    if (store.value !== rendered) render();
    return store.subscribe(render);
  }, [store]);
  return rendered;
}

/** The time in milliseconds, updated every second. */
export const clock = new Store(Date.now(), (store, signal) => {
  store.set(Date.now());
  const timer = setInterval(() => store.set(Date.now()), 1000);
  signal.addEventListener("abort", () => clearInterval(timer));
});

export function sleep(milliseconds: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}

/** Waits between 0.2 and 5 seconds, longer after more failures. */
export function backoff(failures: number): Promise<void> {
  return sleep(Math.min(4000, 250 * 2 ** failures) * (0.75 + Math.random() / 2));
}
