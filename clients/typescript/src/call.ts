// Idempotent requests, with retries and hedging (Dean and Barroso, "The Tail at Scale";
// docs/contributors/design/clients.md#python-and-typescript).
//
// A frozen node closes no connection, and looks like a slow one. A request without a response is therefore repeated at
// the next endpoint while its first attempt stays open, and the first success wins.

import type { Admission } from "./admission.js";
import { AttemptError, decoding } from "./errors.js";
import { readBody, type Request, type Response } from "./http.js";
import { type Observation, observeRequest, operationOf, silenceError } from "./observation.js";
import { doubled, Retrier, TIMEOUT_MS_MAX } from "./retry.js";
import type { Route, Transport } from "./transport.js";
import { Scope, throwIfAborted, within } from "./waiting.js";

/** A request of this size fits into TCP's initial congestion window. */
const ONE_ROUND_TRIP_BYTES = 16 << 10;
const LINK_BYTES_PER_MS_MIN = 16;
const ATTEMPT_MS_MIN = 3000;

/** The last success of a series of calls. It keeps a slow cluster, link or storage class from causing repeats. */
export class Pace {
  latencyMs = 0;
  requestBytes = 0;

  /** Returns the time after which a request of this size is overdue. */
  patienceMs(requestBytes: number, atLeastMs: number): number {
    const expectedMs = this.latencyMs * Math.max(1, requestBytes / Math.max(this.requestBytes, ONE_ROUND_TRIP_BYTES));
    return Math.max(atLeastMs, Math.min(2 * expectedMs, TIMEOUT_MS_MAX));
  }
}

/** Returns the time that an upload may take. The client cannot see whether it progresses. */
export function uploadMsMax(requestBytes: number): number {
  return requestBytes / LINK_BYTES_PER_MS_MIN;
}

export function attemptMsMax(retryTimeMs: number, requestBytes: number): number {
  return Math.max(retryTimeMs, ATTEMPT_MS_MIN) + uploadMsMax(requestBytes);
}

export interface RequestPlan extends Request {
  signal?: AbortSignal;
  pace?: Pace;
  /** If true, the call does not wait for the client's other requests. */
  isUrgent?: boolean;
  /** Limits the first attempts, instead of the client's slots for requests. */
  admission?: Admission;
  /** The number of attempts that can be open at the same time. The default is 2. */
  openMax?: 1 | 2;
  /** The time after which any attempt is overdue, even if the silence time is longer. */
  patienceMsMax?: number;
}

export interface CallPlan<Body, Result> extends RequestPlan {
  /** Converts the JSON of a successful response. */
  decode: (body: Body) => Result;
  retryTimeMs?: number;
}

export interface Attempt {
  route: Route;
  scope: Scope;
  startedAt: number;
  observation?: Observation;
}

/** One request and its attempts. `receive` converts a successful response. Only the winning attempt stays open. */
export class HedgedRequest<Result> {
  /** True if an attempt has ended without a response, or with an error that leaves its outcome unknown. */
  mayHaveEffect = false;
  lastSentAt = -Infinity;
  /** A success ends this scope, and thereby every wait and attempt. */
  readonly #scope: Scope;
  readonly #requestBytes: number;
  /** At most two, oldest first. */
  readonly #open = new Map<Attempt, Promise<unknown>>();
  #patienceMs: number;
  #success?: { result: Result };
  /** An error of any attempt that a further one would only repeat. */
  #rejection?: AttemptError;
  #onRejection?: (error: AttemptError) => void;

  constructor(
    private readonly transport: Transport,
    private readonly plan: RequestPlan,
    protected readonly retrier: Retrier,
    private readonly receive: (response: Response, attempt: Attempt) => Promise<Result>,
  ) {
    this.#scope = new Scope(transport.closed, plan.signal);
    this.#requestBytes = plan.body?.length ?? 0;
    this.#patienceMs = (plan.pace ?? new Pace()).patienceMs(this.#requestBytes, transport.settings.silenceTimeMs);
  }

  /** Returns the result of the first attempt that succeeds, or throws the last `AttemptError`. */
  async run(): Promise<Result> {
    const error = await this.#tryRepeatedly().catch((caught: unknown) => caught);
    for (const attempt of this.#open.keys()) this.#abandon(attempt);
    this.#scope.end();
    if (!this.#success) throw error;
    return this.#success.result;
  }

  async #tryRepeatedly(): Promise<AttemptError> {
    const { signal } = this.#scope;
    let error: AttemptError;
    do {
      error = this.#rejection ?? (await this.#tryOnce().catch(AttemptError.from));
      throwIfAborted(signal);
    } while (await this.retrier.retry(error, signal));
    const [oldest] = this.#open.keys();
    if (oldest) {
      // After a rejection, the wait is short. After the retry time, a slow upload may still finish.
      const limitMs = attemptMsMax(this.retrier.retryTimeMs, this.#requestBytes);
      const waitMs = error.isRetryable ? oldest.startedAt + limitMs - performance.now() : this.#patienceMs;
      await within(Promise.all(this.#open.values()), Math.max(0, waitMs), signal);
    }
    return this.#rejection ?? error;
  }

  /** Starts an attempt, and waits until it fails or is overdue. */
  async #tryOnce(): Promise<AttemptError> {
    const { signal } = this.#scope;
    const [oldest, second] = this.#open.keys();
    const replaced = this.plan.openMax === 1 ? oldest : second;
    if (replaced) this.#abandon(replaced);
    const failure = Promise.withResolvers<AttemptError>();
    this.#onRejection = failure.resolve;
    // A repeat needs no slot, because the attempts at a frozen node could hold all of them.
    const release = oldest || this.plan.isUrgent ? undefined : await this.#acquireSlot(signal);
    const route = await this.transport.route(signal).catch((caught: unknown) => {
      release?.();
      throw caught;
    });
    const observation = observeRequest(this.transport.settings, this.plan, route.endpoint);
    this.lastSentAt = performance.now();
    const attempt = { route, scope: new Scope(), startedAt: this.lastSentAt, observation };
    const ended = this.#send(attempt).catch((caught: unknown) => failure.resolve(this.#recordFailure(attempt, caught)));
    this.#open.set(attempt, ended.finally(release));
    this.#patienceMs = Math.min(this.#patienceMs, this.plan.patienceMsMax ?? Infinity);
    return (await within(failure.promise, this.#patienceMs, signal)) ?? this.#recordSilence(route);
  }

  /** Returns the function that releases the slot. */
  async #acquireSlot(signal: AbortSignal): Promise<() => void> {
    if (this.plan.admission) return this.plan.admission.acquire(signal);
    await this.transport.requestSlots.acquire(signal);
    return () => this.transport.requestSlots.release();
  }

  async #send(attempt: Attempt): Promise<void> {
    const { method, root, path, headers, body, pace } = this.plan;
    const request = { method, root, path, headers, body };
    const response = await this.transport.send(attempt.route, request, attempt.scope.signal);
    const result = await this.receive(response, attempt);
    if (this.#success || !this.#open.has(attempt)) return;
    this.#success = { result };
    attempt.observation?.end();
    if (pace) {
      pace.latencyMs = performance.now() - attempt.startedAt;
      pace.requestBytes = this.#requestBytes;
    }
    // This node may have been slow only because the other one was its leader, and has frozen.
    if (this.#open.size > 1) this.transport.prefer(attempt.route.endpoint);
    this.#open.delete(attempt);
    this.#scope.end();
  }

  #recordFailure(attempt: Attempt, caught: unknown): AttemptError {
    const error = caught instanceof AttemptError ? caught : new AttemptError("transport", String(caught), caught);
    const wasAbandoned = !this.#open.delete(attempt);
    if (wasAbandoned) return error;
    attempt.observation?.end(error);
    attempt.scope.end();
    this.mayHaveEffect ||= error.mayHaveEffect;
    this.transport.report(attempt.route, error);
    if (!error.isRetryable && error.code !== "authn") {
      this.#rejection = error;
      this.#onRejection?.(error);
    }
    return error;
  }

  #recordSilence(route: Route): AttemptError {
    const error = silenceError(route.endpoint, this.#patienceMs, operationOf(this.plan));
    this.transport.report(route, error);
    this.#patienceMs = doubled(this.#patienceMs, TIMEOUT_MS_MAX + uploadMsMax(this.#requestBytes));
    return error;
  }

  #abandon(attempt: Attempt): void {
    this.#open.delete(attempt);
    attempt.observation?.abandon();
    attempt.scope.end();
    this.mayHaveEffect = true;
  }
}

/** A request with one response. */
export class Call<Body, Result> extends HedgedRequest<Result> {
  constructor(transport: Transport, plan: CallPlan<Body, Result>) {
    super(transport, plan, new Retrier(transport, plan.retryTimeMs), async (response) => {
      const text = await readBody(response);
      return decoding(() => plan.decode(JSON.parse(text)));
    });
  }

  override async run(): Promise<Result> {
    const result = await super.run();
    this.retrier.recordProgress();
    return result;
  }
}

/** Sends a request that stores no records, and whose errors therefore count as having no effect. */
export async function query<Body, Result>(transport: Transport, plan: CallPlan<Body, Result>): Promise<Result> {
  try {
    return await new Call(transport, plan).run();
  } catch (caught) {
    throw AttemptError.from(caught).final();
  }
}

/** Creates a resource. Returns false if one of that name exists. */
export async function create(
  transport: Transport,
  request: Omit<Request, "method">,
  signal?: AbortSignal,
): Promise<boolean> {
  const call = new Call(transport, { ...request, method: "POST", signal, decode: () => {} });
  const error = await call.run().catch(AttemptError.from);
  if (error && error.code !== "resource_already_exists") throw error.final(call.mayHaveEffect);
  return !error;
}
