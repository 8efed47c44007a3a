// The retry rules of calls that manage resources (docs/contributors/client-rules.md).
//
// Most of these requests name their object without a condition, so a repeat could hit a newer object of that name. They
// are never hedged, and are repeated only after an attempt without effect. An attempt ends when its node falls silent.

import { Call, create } from "./call.js";
import { AttemptError, decoding, MillraceError } from "./errors.js";
import { type Headers, readBody, type Request } from "./http.js";
import { PROBE, waitForSilence } from "./liveness.js";
import { observeRequest, operationOf, silenceError } from "./observation.js";
import { Retrier, TIMEOUT_MS_MAX } from "./retry.js";
import type { Route, Transport } from "./transport.js";
import { Scope, within } from "./waiting.js";

const MISSING = new Set(["basin_not_found", "stream_not_found", "consumer_not_found"]);

export interface ChangePlan<Body, Result> extends Request {
  signal?: AbortSignal;
  /** Converts the JSON of a successful response, which is `undefined` if that is empty. */
  decode: (body: Body) => Result;
  /** True if a repeat can neither hit a newer object nor undo a later change. */
  isRepeatable?: boolean;
  /** The time that an attempt may take. The default is 30 seconds. */
  timeLimitMs?: number;
}

/** Returns true if it has created a resource. If that is forbidden, the first permitted lookup must find it. */
export async function ensure(
  transport: Transport,
  creation: Omit<Request, "method">,
  lookups: Request[],
  signal?: AbortSignal,
): Promise<boolean> {
  try {
    return await create(transport, creation, signal);
  } catch (caught) {
    if (!(caught instanceof MillraceError) || caught.code !== "permission_denied") throw caught;
    for (const lookup of lookups) {
      const error = await failureOf(transport, lookup, signal);
      if (!error) return false;
      if (MISSING.has(error.code)) break;
      if (error.code !== "permission_denied") throw error.final(caught.outcome === "unknown");
    }
    throw caught;
  }
}

export function remove(transport: Transport, path: string, headers: Headers, signal?: AbortSignal): Promise<void> {
  return change(transport, { method: "DELETE", path, headers, signal, decode: () => {} });
}

/** Sends one attempt at a time. */
export async function change<Body, Result>(transport: Transport, plan: ChangePlan<Body, Result>): Promise<Result> {
  // At a frozen node, a change would have an unknown outcome. A hedged probe avoids it. A rejection counts too.
  const probeError = await failureOf(transport, PROBE, plan.signal);
  if (probeError?.isRetryable) throw probeError.final();
  return new Change(transport, plan).run();
}

class Change<Body, Result> {
  #mayHaveEffect = false;

  constructor(
    private readonly transport: Transport,
    private readonly plan: ChangePlan<Body, Result>,
  ) {}

  async run(): Promise<Result> {
    const scope = new Scope(this.transport.closed, this.plan.signal);
    try {
      return await this.#tryRepeatedly(scope.signal);
    } catch (caught) {
      throw AttemptError.from(caught).final(this.#mayHaveEffect);
    } finally {
      scope.end();
    }
  }

  async #tryRepeatedly(signal: AbortSignal): Promise<Result> {
    const retrier = new Retrier(this.transport);
    for (;;) {
      await this.transport.requestSlots.acquire(signal);
      const text = await this.#tryOnce(signal)
        .finally(() => this.transport.requestSlots.release())
        .catch(AttemptError.from);
      if (typeof text === "string") {
        retrier.recordProgress();
        this.#mayHaveEffect = true;
        return decoding(() => this.plan.decode(text ? JSON.parse(text) : undefined));
      }
      const mayRepeat = this.plan.isRepeatable || !this.#mayHaveEffect;
      if (!mayRepeat || !(await retrier.retry(text, signal))) throw text;
    }
  }

  /** Returns the body of a successful response. */
  async #tryOnce(signal: AbortSignal): Promise<string> {
    const route = await this.transport.route(signal);
    const { timeLimitMs = TIMEOUT_MS_MAX } = this.plan;
    const attempt = new Scope();
    const startedAt = performance.now();
    const observation = observeRequest(this.transport.settings, this.plan, route.endpoint);
    try {
      const silence = waitForSilence(this.transport, route, attempt.signal);
      const text = await within(Promise.race([this.#send(route, attempt.signal), silence]), timeLimitMs, signal);
      if (text === undefined) throw silenceError(route.endpoint, performance.now() - startedAt, operationOf(this.plan));
      observation?.end();
      return text;
    } catch (caught) {
      const error = AttemptError.from(caught);
      observation?.end(error);
      this.#mayHaveEffect ||= error.mayHaveEffect || signal.aborted;
      this.transport.report(route, error);
      throw error;
    } finally {
      attempt.end();
    }
  }

  async #send(route: Route, signal: AbortSignal): Promise<string> {
    const { method, path, headers, body } = this.plan;
    return readBody(await this.transport.send(route, { method, path, headers, body }, signal));
  }
}

function failureOf(transport: Transport, request: Request, signal?: AbortSignal): Promise<AttemptError | void> {
  return new Call(transport, { ...request, signal, decode: () => {} }).run().catch(AttemptError.from);
}
