// Loading data for a component, once or periodically.

import { useEffect, useState } from "preact/hooks";
import { sleep, untilVisible } from "./wait";

export interface Loaded<T> {
  /** The latest result. It stays available while a refresh runs or fails. */
  data?: T;
  error?: Error;
  reload(): void;
}

/** Returns true until the first attempt has succeeded or failed. */
export function isLoading({ data, error }: Loaded<unknown>): boolean {
  return data === undefined && !error;
}

/**
 * Calls `load` whenever `key` changes, and then every `intervalMs` while the tab is visible.
 * Loads nothing if `load` is false. The result for another key is never returned.
 */
export function useLoad<T>(
  load: ((signal: AbortSignal) => Promise<T>) | false,
  key: unknown[],
  intervalMs?: number,
): Loaded<T> {
  const id = JSON.stringify([Boolean(load), ...key]);
  const [state, setState] = useState<{ id: string; data?: T; error?: Error }>({ id });
  const [reloads, setReloads] = useState(0);

  useEffect(() => {
    if (!load) return;
    const controller = new AbortController();
    const { signal } = controller;
    const run = async () => {
      for (;;) {
        const outcome = await load(signal).then(
          (data) => ({ data }),
          (error: Error) => ({ error }),
        );
        signal.throwIfAborted();
        setState((old) => ({ id, data: old.id === id ? old.data : undefined, ...outcome }));
        if (intervalMs === undefined) return;
        await sleep(intervalMs, signal);
        await untilVisible(signal);
      }
    };
    // Only an abort ends the loop with an error.
    run().catch(() => {});
    return () => controller.abort();
  }, [id, reloads, intervalMs]);

  return { ...(state.id === id ? state : {}), reload: () => setReloads((count) => count + 1) };
}
