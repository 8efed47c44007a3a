// Admission control for the starts of sessions.
//
// Each session needs a connection. If a thousand TLS handshakes start at once, all are overdue, and their repeats keep
// the client or the server from finishing any: a congestion collapse.

import { Semaphore, TIMER_MS_MAX } from "./waiting.js";

const STARTS_MAX = 64;

/** Limits the starts in progress. If none ends for the silence time, they stop counting, so others can proceed. */
export class Admission {
  readonly #slots = new Semaphore(STARTS_MAX);
  readonly #holders = new Set<object>();
  #timer?: ReturnType<typeof setTimeout>;

  constructor(private readonly silenceTimeMs: number) {}

  /** Waits for a slot, and returns the function that releases it. */
  async acquire(signal: AbortSignal): Promise<() => void> {
    await this.#slots.acquire(signal);
    const holder = {};
    this.#holders.add(holder);
    if (this.#holders.size === 1) this.#restartTimer();
    return () => {
      if (this.#holders.delete(holder)) this.#slots.release();
      this.#restartTimer();
    };
  }

  #restartTimer(): void {
    clearTimeout(this.#timer);
    if (this.#holders.size === 0) return;
    this.#timer = setTimeout(() => this.#releaseAll(), Math.min(this.silenceTimeMs, TIMER_MS_MAX));
  }

  #releaseAll(): void {
    this.#holders.forEach(() => this.#slots.release());
    this.#holders.clear();
  }
}
