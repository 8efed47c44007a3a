// The retries of one entry of the multiplexed append. It is hedged like a request in `call.ts`.

import { attemptMsMax, type Pace, uploadMsMax } from "../call.js";
import { AttemptError } from "../errors.js";
import type { Endpoint } from "../http.js";
import { Observation, type Observer, silenceError } from "../observation.js";
import { doubled, Retrier, TIMEOUT_MS_MAX } from "../retry.js";
import type { Transport } from "../transport.js";
import { Scope, throwIfAborted, within } from "../waiting.js";
import type { EntryResult } from "../wire.js";
import { Attempt, type Caller, DELAY_SHARE, type Exchange, SharedRejection } from "./exchange.js";
import { Expired, type Multiplexers } from "./multiplexer.js";

/** The code of an entry whose cached stream ID and writer belong to an earlier token. No application sees it. */
export const TOKEN_CHANGED = "token_changed";
/** The code of an entry that was dropped without effect, because its caller has given up. No application sees it. */
export const ABANDONED = "abandoned";

/** An append or a locate. */
export interface Operation<Result> extends Pick<Caller, "json" | "group"> {
  /** Converts a successful result. */
  decode: (line: EntryResult) => Result;
  observer?: Observer;
  /** The only token that may send the entry, unless it may be stored already. By default, any token may. */
  tokenGeneration?: number;
  /** After its abort, the entry is not sent any more, unless it may be stored already. */
  signal?: AbortSignal;
}

/** The possible effects of the attempts of a batch. */
export class Effects {
  mayBeStored = false;
  hasUnansweredAttempt = false;
}

/** An overdue attempt stays open, because it may only be slow. One hedge at a time runs beside it. */
export class Entry<Result extends object> implements Caller {
  readonly json: string;
  readonly group: number;
  readonly isLocate: boolean;
  travelsAlone = false;
  readonly #transport: Transport;
  #patienceMsMin: number;
  #first?: Attempt;
  #hedge?: Attempt;
  /** The endpoint of the next attempt, unless that is the preferred one. */
  #endpoint?: Endpoint;
  #result?: Result;
  #error?: AttemptError;
  #notify?: () => void;
  /** A success ends this scope, and thereby every wait of the retries. */
  #retries?: Scope;

  constructor(
    private readonly multiplexers: Multiplexers,
    private readonly operation: Operation<Result>,
    private readonly pace: Pace,
    private readonly effects: Effects,
  ) {
    this.json = operation.json;
    this.group = operation.group;
    this.isLocate = operation.group < 0;
    this.#transport = multiplexers.transport;
    this.#patienceMsMin = this.#transport.settings.silenceTimeMs;
  }

  /** Returns the result of the first attempt that succeeds, or the last error. */
  async run(): Promise<Result | AttemptError> {
    await this.#startAttempt();
    return this.#result ?? this.#retry();
  }

  beforeSend(attempt: Attempt): void {
    const hasOpenRequest = this.#first?.isOpen && this.#first.exchange;
    if (hasOpenRequest || this.effects.mayBeStored) return;
    const { signal, tokenGeneration } = this.operation;
    if (signal?.aborted) {
      attempt.fail(new AttemptError(ABANDONED, "the call was aborted"));
    } else if (tokenGeneration !== undefined && tokenGeneration !== this.#transport.tokenGeneration) {
      attempt.fail(new AttemptError(TOKEN_CHANGED, "the token has changed"));
    }
  }

  onResult({ route, startedAt }: Exchange, line: EntryResult): void {
    this.#result = this.operation.decode(line);
    const now = performance.now();
    this.pace.latencyMs = now - startedAt;
    this.pace.requestBytes = this.json.length;
    if (this.#hedge) this.#transport.prefer(route.endpoint);
    this.#transport.servedAt.set(route.endpoint, now);
    this.#retries?.end();
    this.#notify?.();
  }

  onError(attempt: Attempt, error: AttemptError): void {
    if (error.code === TOKEN_CHANGED || error.code === ABANDONED) attempt.observation?.abandon();
    else attempt.observation?.end(error);
    if (attempt.exchange) {
      this.effects.mayBeStored ||= error.mayHaveEffect;
      this.#endpoint = this.#transport.reportEntry(attempt.exchange.route, error);
    }
    // The hedge may have a newer token.
    if (error.code === "authn" && attempt !== this.#latest) return;
    this.#error = error;
    this.#notify?.();
  }

  onDelay(): void {
    this.#notify?.();
  }

  get #latest(): Attempt {
    return this.#hedge ?? this.#first!;
  }

  async #retry(): Promise<Result | AttemptError> {
    const retrier = new Retrier(this.#transport);
    this.#retries = new Scope(this.#transport.closed);
    const error = await this.#tryRepeatedly(retrier, this.#retries.signal).catch(AttemptError.from);
    this.#retries.end();
    if (this.#result) retrier.recordProgress();
    else if (error.isRetryable && !(error instanceof Expired)) this.multiplexers.expireQueued(error);
    this.#abandon(this.#first);
    this.#abandon(this.#hedge);
    return this.#result ?? error;
  }

  async #tryRepeatedly(retrier: Retrier, signal: AbortSignal): Promise<AttemptError> {
    for (;;) {
      throwIfAborted(signal);
      const error = this.#error ?? (await this.#waitForFailure(signal));
      if (error instanceof SharedRejection) {
        this.travelsAlone = true;
      } else if (error instanceof Expired || !(await retrier.retry(error, signal))) {
        await this.#waitForOpenAttempts(error, signal);
        return error;
      }
      throwIfAborted(signal);
      await this.#startAttempt();
    }
  }

  /** Returns at a result, an error or a delay. The wait for a slot or a token is no delay. */
  #startAttempt(): Promise<void> {
    this.#abandon(this.#hedge);
    this.#error = undefined;
    const { observer } = this.operation;
    const attempt = new Attempt(this, observer && new Observation(observer));
    if (this.#first?.isOpen || (this.isLocate && this.#hedge)) {
      this.#hedge = attempt;
      // The locates of a basin count as one group, so an overdue one must leave its room to other streams.
      if (this.isLocate && this.multiplexers.main.isCrowded()) this.#abandon(this.#first);
    } else {
      this.#first = attempt;
      this.#hedge = undefined;
    }
    this.multiplexers.submit(this.#latest, this.#endpoint, this.#hedge !== undefined);
    return this.#nextChange();
  }

  /** After a delay, waits until an attempt fails, or the latest one is overdue. */
  async #waitForFailure(signal: AbortSignal): Promise<AttemptError> {
    const { route, sizeBytes } = this.#latest.exchange!;
    // The size of the whole request would multiply one slow result, and delay the failover of a small entry.
    const patienceMs = this.pace.patienceMs(this.json.length, this.#patienceMsMin);
    await within(this.#nextChange(), patienceMs - DELAY_SHARE * this.#transport.settings.silenceTimeMs, signal);
    if (this.#error) return this.#error;
    const error = silenceError(route.endpoint, patienceMs, this.isLocate ? "Locate" : "Append");
    this.#endpoint = this.#transport.reportEntry(route, error);
    this.#patienceMsMin = doubled(patienceMs, TIMEOUT_MS_MAX + uploadMsMax(sizeBytes));
    return error;
  }

  /** After a rejection, the wait is short. After the retry time, a slow upload may still finish. */
  async #waitForOpenAttempts(error: AttemptError, signal: AbortSignal): Promise<void> {
    const { retryTimeMs, silenceTimeMs } = this.#transport.settings;
    const sent = [this.#first, this.#hedge].filter((attempt) => attempt?.isOpen && attempt.exchange);
    const oldest = sent[0]?.exchange;
    if (!oldest) return;
    const deadline = error.isRetryable
      ? oldest.startedAt + attemptMsMax(retryTimeMs, oldest.sizeBytes)
      : performance.now() + silenceTimeMs;
    while (sent.some((attempt) => attempt?.isOpen) && performance.now() < deadline) {
      await within(this.#nextChange(), Math.max(0, deadline - performance.now()), signal);
    }
  }

  #abandon(attempt?: Attempt): void {
    if (!attempt?.isOpen) return;
    attempt.isOpen = false;
    attempt.observation?.abandon();
    if (!attempt.exchange) return;
    attempt.exchange.abandon(attempt);
    this.effects.mayBeStored = true;
    this.effects.hasUnansweredAttempt = true;
  }

  #nextChange(): Promise<void> {
    return new Promise((resolve) => (this.#notify = resolve));
  }
}
