// Cancellable waits, each of which rejects when its signal is aborted, and concurrent requests.

/** The browser has six connections, and the user's next request should not have to wait for one. */
const CONCURRENT_REQUESTS = 3;

/** Calls `work` for each item, a few at a time. After a failure, it starts no further calls. */
export async function forEachConcurrently<T>(items: T[], work: (item: T) => Promise<void>) {
  const queue = (function* () {
    yield* items;
  })();
  const run = async () => {
    for (const item of queue) await work(item);
  };
  await Promise.all(Array.from({ length: CONCURRENT_REQUESTS }, run));
}

export function sleep(milliseconds: number, signal: AbortSignal): Promise<void> {
  return waitFor(signal, (done) => {
    const timer = setTimeout(done, milliseconds);
    return () => clearTimeout(timer);
  });
}

/** Waits while the tab is in the background, so that forgotten tabs send no requests. */
export async function untilVisible(signal: AbortSignal): Promise<void> {
  if (!document.hidden) return;
  await waitFor(signal, (done) => {
    document.addEventListener("visibilitychange", done);
    return () => document.removeEventListener("visibilitychange", done);
  });
}

/** `start` begins the wait and returns its cleanup. No listener stays on `signal`, which may live for days. */
function waitFor(signal: AbortSignal, start: (done: () => void) => () => void): Promise<void> {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const finish = () => {
      cleanUp();
      signal.removeEventListener("abort", finish);
      if (signal.aborted) reject(signal.reason);
      else resolve();
    };
    const cleanUp = start(finish);
    signal.addEventListener("abort", finish);
  });
}
