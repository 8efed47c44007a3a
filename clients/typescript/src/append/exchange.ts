// One request of the multiplexed append, `POST /v1/appends`. Its response has a line for each entry.

import { AttemptError, decoding, describe } from "../errors.js";
import { IS_NODE, parseRejection } from "../http.js";
import type { Observation } from "../observation.js";
import type { Route, Transport } from "../transport.js";
import { Scope, TIMER_MS_MAX } from "../waiting.js";
import type { EntryResult } from "../wire.js";

/** The share of the silence time after which the entries of a request start timers of their own. */
export const DELAY_SHARE = 0.75;

const LINE_BYTES_MAX = 1 << 20;

/** The entry to which an attempt belongs. */
export interface Caller {
  /** The fields of the entry, without its ID and the braces. */
  readonly json: string;
  /** The Raft group of the stream. For a locate, a negative number that stands for its basin. */
  readonly group: number;
  readonly isLocate: boolean;
  readonly travelsAlone: boolean;
  /** The token of the request is known. The entry may still fail the attempt. */
  beforeSend(attempt: Attempt): void;
  onResult(exchange: Exchange, line: EntryResult): void;
  onError(attempt: Attempt, error: AttemptError): void;
  onDelay(): void;
}

/** One attempt of an entry. It is queued until it has an exchange. */
export class Attempt {
  readonly queuedAt = performance.now();
  isOpen = true;
  exchange?: Exchange;
  id = 0;

  constructor(
    readonly caller: Caller,
    readonly observation?: Observation,
  ) {}

  fail(error: AttemptError): void {
    if (!this.isOpen) return;
    this.isOpen = false;
    this.caller.onError(this, error);
  }
}

/** A request was rejected for its size or its syntax, which may be the fault of another entry. */
export class SharedRejection extends AttemptError {}

/** Sends attempts. It calls `release` for each one when that has a result, has failed or is abandoned. */
export class Exchange {
  readonly startedAt = performance.now();
  sizeBytes = 0;
  isTooLarge = false;
  readonly #scope: Scope;
  readonly #unanswered = new Map<number, Attempt>();
  #timer?: ReturnType<typeof setTimeout>;

  constructor(
    private readonly transport: Transport,
    readonly route: Route,
    private readonly release: (attempt: Attempt) => void,
  ) {
    this.#scope = new Scope(transport.closed);
  }

  /** Returns when the connection is free. Errors go to the attempts. */
  async run(attempts: Attempt[]): Promise<void> {
    const body = `{"entries":[${attempts.map((attempt) => this.#add(attempt)).join(",")}]}`;
    this.sizeBytes = body.length;
    this.#setTimer(() => this.#unanswered.forEach((attempt) => attempt.caller.onDelay()));
    try {
      await this.#receive(body);
    } catch (caught) {
      const error = caught instanceof AttemptError ? caught : new AttemptError("transport", describe(caught), caught);
      if (!this.#scope.hasEnded) this.transport.report(this.route, error);
      this.isTooLarge = error.status === 413;
      const explained = this.#explain(error, attempts.length > 1);
      for (const attempt of this.#unanswered.values()) {
        attempt.fail(explained);
        this.#remove(attempt);
      }
    } finally {
      clearTimeout(this.#timer);
      this.#scope.end();
    }
  }

  /** Ignores the result of an open attempt. The last one closes the connection. */
  abandon(attempt: Attempt): void {
    this.#remove(attempt);
    if (this.#unanswered.size === 0) this.#scope.end();
  }

  /** Returns the JSON of the attempt. */
  #add(attempt: Attempt): string {
    attempt.exchange = this;
    attempt.observation?.send(this.route.endpoint);
    attempt.id = this.#unanswered.size + 1;
    this.#unanswered.set(attempt.id, attempt);
    return `{"id":${attempt.id},${attempt.caller.json}}`;
  }

  #remove(attempt: Attempt): void {
    attempt.isOpen = false;
    this.#unanswered.delete(attempt.id);
    this.release(attempt);
  }

  async #receive(body: string): Promise<void> {
    const { url } = this.route.endpoint;
    const request = { method: "POST", path: "/appends", headers: {}, body } as const;
    const response = await this.transport.send(this.route, request, this.#scope.signal);
    if (!response.header("content-type")?.startsWith("application/x-ndjson")) {
      throw new AttemptError("invalid_response", `${url} is not a Millrace server; check the endpoint`);
    }
    let rest = "";
    for (let part = await response.read(); !part.done; part = await response.read()) {
      const lines = (rest + part.value).split("\n");
      rest = lines.pop()!;
      decoding(() => lines.forEach((line) => this.#deliver(JSON.parse(line))));
      if (rest.length > LINE_BYTES_MAX) throw new AttemptError("invalid_response", `${url} has sent an endless result`);
      // The connection can be used again only if the response ends.
      if (this.#unanswered.size === 0) this.#setTimer(() => this.#scope.end());
    }
    if (this.#unanswered.size > 0) {
      throw new AttemptError("transport", `${url} has ended its response before the last result`);
    }
  }

  #deliver(line: EntryResult): void {
    const attempt = this.#unanswered.get(line.id);
    if (!attempt) return;
    if (line.error) {
      attempt.fail(parseRejection(JSON.stringify(line.error), line.status, line.retry_after_ms));
    } else {
      attempt.caller.onResult(this, line);
      attempt.observation?.end();
    }
    this.#remove(attempt);
  }

  /** Returns what the failure of the whole request means for each entry. */
  #explain(error: AttemptError, isShared: boolean): AttemptError {
    if (isShared && [400, 413, 422].includes(error.status)) return new SharedRejection("invalid", error.message);
    if (error.status !== 404) return error;
    const message = `${this.route.endpoint.url} lacks POST /v1/appends; check the endpoint`;
    const missing = new AttemptError("not_implemented", message);
    // A browser's hidden first attempt may have reached another server.
    missing.mayHaveEffect = !IS_NODE;
    return missing;
  }

  #setTimer(callback: () => void): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(callback, Math.min(DELAY_SHARE * this.transport.settings.silenceTimeMs, TIMER_MS_MAX));
  }
}
