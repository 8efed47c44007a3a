// The decision whether to retry, the backoff, and the log of both (docs/contributors/client-rules.md).

import type { AttemptError } from "./errors.js";
import type { Transport } from "./transport.js";
import { sleep } from "./waiting.js";

/** Timeouts double up to this time. */
export const TIMEOUT_MS_MAX = 30_000;

const DELAY_MS_MIN = 10;
const DELAY_MS_MAX = 1000;
const ELECTION_MS = 2000;
const ELECTION_DELAY_MS_MAX = 100;
const WARNING_INTERVAL_MS = 10_000;

/** Decides on the retries of one call or session. It gives up after the retry time without progress. */
export class Retrier {
  #delayMs = 0;
  #retriedAt = -Infinity;
  #failingSince?: number;
  #hasWarned = false;
  #wasTokenRejected = false;

  constructor(
    private readonly transport: Transport,
    readonly retryTimeMs = transport.settings.retryTimeMs,
  ) {}

  recordProgress(): void {
    if (this.#hasWarned) this.transport.settings.logger.info("request has recovered");
    this.#failingSince = undefined;
    this.#hasWarned = false;
    this.#wasTokenRejected = false;
  }

  /** Waits until the next attempt may start. Returns false if there must be none. */
  async retry(error: AttemptError, signal: AbortSignal): Promise<boolean> {
    const mayRenewToken = typeof this.transport.settings.token === "function" && !this.#wasTokenRejected;
    this.#wasTokenRejected = error.code === "authn";
    // A token is renewed even after the retry time, because it may have expired during an outage.
    if (this.#wasTokenRejected && mayRenewToken) {
      await this.backOff(error, signal);
      return true;
    }
    return error.isRetryable && this.backOff(error, signal);
  }

  /** Like `retry`, for an error that the caller knows to be temporary. */
  async backOff(error: AttemptError, signal: AbortSignal): Promise<boolean> {
    const now = performance.now();
    if (this.#failingSince === undefined) {
      this.#failingSince = now;
      // Sessions that open and then fail at once must not be retried at the shortest delay.
      if (now - this.#retriedAt > DELAY_MS_MAX) this.#delayMs = 0;
    }
    const failingMs = now - this.#failingSince;
    if (failingMs >= this.retryTimeMs) return false;
    const delayMsMax = failingMs < ELECTION_MS ? ELECTION_DELAY_MS_MAX : DELAY_MS_MAX;
    this.#delayMs = Math.min(Math.max(2 * this.#delayMs, DELAY_MS_MIN), delayMsMax);
    this.#log(error, now, failingMs);
    const delayMs = error.retryAfterMs || (this.#delayMs * (1 + Math.random())) / 2;
    await sleep(Math.min(delayMs, this.retryTimeMs - failingMs), signal);
    this.#retriedAt = performance.now();
    return true;
  }

  /** Warns of a failure that outlasts an election, because the application would otherwise seem to hang. */
  #log(error: AttemptError, now: number, failingMs: number): void {
    const { logger } = this.transport.settings;
    const isLong = error.code === "timeout" || failingMs >= ELECTION_MS;
    if (isLong && now - this.transport.warnedAt >= WARNING_INTERVAL_MS) {
      this.transport.warnedAt = now;
      this.#hasWarned = true;
      logger.warn(`request is failing; retrying: ${error.code}: ${error.message}`);
    } else {
      logger.debug?.(`attempt failed; retrying: ${error.code}: ${error.message}`);
    }
  }
}

export function doubled(timeoutMs: number, timeoutMsMax = TIMEOUT_MS_MAX): number {
  return Math.max(timeoutMs, Math.min(2 * timeoutMs, timeoutMsMax));
}
