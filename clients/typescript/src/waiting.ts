// Waits that a signal can abort. They then throw an `AttemptError`.

import { AttemptError } from "./errors.js";

export const TIMER_MS_MAX = 2 ** 31 - 1;

const ENDED = new AttemptError("aborted", "the call has ended");
const callbacksBySignal = new WeakMap<AbortSignal, Set<() => void>>();

/** Is aborted with any of its parents, and must be ended. In Node, `AbortSignal.any` needs ten times the CPU time. */
export class Scope extends AbortController {
  readonly #unlinks: (() => void)[];

  constructor(...parents: (AbortSignal | undefined)[]) {
    super();
    this.#unlinks = parents.flatMap((parent) => (parent ? onAbort(parent, () => this.abort(parent.reason)) : []));
  }

  /** True after `end`, unless a parent was aborted first. */
  get hasEnded(): boolean {
    return this.signal.reason === ENDED;
  }

  end(): void {
    for (const unlink of this.#unlinks) unlink();
    this.abort(ENDED);
  }
}

/** A condition variable for one waiter. */
export class Condition {
  #wake?: () => void;

  constructor(private readonly holds: () => boolean) {}

  /** Must follow each change that can make the condition true. */
  notify(): void {
    if (this.holds()) this.#wake?.();
  }

  async wait(signal: AbortSignal, timeoutMs = Infinity): Promise<void> {
    throwIfAborted(signal);
    if (!this.holds()) await within(new Promise<void>((resolve) => (this.#wake = resolve)), timeoutMs, signal);
  }
}

/** Grants its permits in the order of the requests. */
export class Semaphore {
  readonly #waiters = new Set<() => void>();

  constructor(private permits: number) {}

  async acquire(signal?: AbortSignal): Promise<void> {
    throwIfAborted(signal);
    if (this.permits > 0) {
      this.permits--;
      return;
    }
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#waiters.add(resolve);
    try {
      await abortable(promise, signal);
    } catch (error) {
      if (!this.#waiters.delete(resolve)) this.release();
      throw error;
    }
  }

  release(): void {
    const [next] = this.#waiters;
    if (next) {
      this.#waiters.delete(next);
      next();
    } else {
      this.permits++;
    }
  }
}

/** Stops waiting for `promise` when the signal is aborted. Its work continues. */
export function abortable<T>(promise: Promise<T>, signal?: AbortSignal): Promise<T> {
  if (!signal) return promise;
  return new Promise((resolve, reject) => {
    const unlink = onAbort(signal, () => reject(abortError(signal)));
    promise.then(resolve, reject).finally(unlink);
  });
}

/**
 * Returns `undefined` if `promise` takes longer than the timeout.
 *
 * The time is counted in two steps. A blocked event loop uses up only one, so it is not taken for a silent node.
 */
export async function within<T>(promise: Promise<T>, timeoutMs: number, signal?: AbortSignal): Promise<T | undefined> {
  if (timeoutMs > TIMER_MS_MAX) return abortable(promise, signal);
  const timeout = Promise.withResolvers<undefined>();
  let timer = setTimeout(
    () => {
      timer = setTimeout(() => timeout.resolve(undefined), Math.ceil(0.25 * timeoutMs));
    },
    Math.ceil(0.75 * timeoutMs),
  );
  try {
    return await abortable(Promise.race([promise, timeout.promise]), signal);
  } finally {
    clearTimeout(timer);
  }
}

export function sleep(durationMs: number, signal?: AbortSignal): Promise<void> {
  return within(new Promise<void>(() => {}), durationMs, signal);
}

export function throwIfAborted(signal?: AbortSignal): void {
  if (signal?.aborted) throw abortError(signal);
}

/** Returns a function that removes the callback. All callbacks share one listener, because Node warns of eleven. */
export function onAbort(signal: AbortSignal, callback: () => void): () => void {
  if (signal.aborted) {
    callback();
    return () => {};
  }
  const callbacks = callbacksBySignal.get(signal) ?? new Set();
  if (!callbacksBySignal.has(signal)) {
    callbacksBySignal.set(signal, callbacks);
    signal.addEventListener("abort", () => callbacks.forEach((each) => each()), { once: true });
  }
  callbacks.add(callback);
  return () => callbacks.delete(callback);
}

function abortError({ reason }: AbortSignal): AttemptError {
  return reason instanceof AttemptError ? reason : new AttemptError("aborted", "the call was aborted", reason);
}
