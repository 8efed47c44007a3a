// The requests that acquire, renew and release a lease. None waits behind the client's other requests.

import { HedgedRequest, Pace, type RequestPlan } from "./call.js";
import { AttemptError, decoding } from "./errors.js";
import { type Headers, readBody } from "./http.js";
import type { FeatureLevel } from "./level.js";
import { Retrier } from "./retry.js";
import type { Transport } from "./transport.js";
import { Scope } from "./waiting.js";
import type { WireLease } from "./wire.js";

const REQUEST_WAIT_MS_MAX = 5000;
const EXPIRED = new AttemptError("lease_lost", "no renewal has succeeded before the lease expired");

export interface Grant {
  token: string;
  generation: number;
  durationMs: number;
  /** When the last successful request was sent. The server ends the lease at least `durationMs` later. */
  renewedAt: number;
}

interface Acquisition {
  holder: string;
  durationMs: number;
  waitMs: number;
  signal?: AbortSignal;
}

interface Reply {
  text: string;
  sentAt: number;
}

export class LeaseCalls {
  constructor(
    readonly transport: Transport,
    private readonly featureLevel: FeatureLevel,
    private readonly path: string,
    private readonly headers: Headers,
  ) {}

  /** Returns a grant whose renewal is not due yet, or throws a `MillraceError`. */
  async acquire({ holder, durationMs, waitMs, signal }: Acquisition): Promise<Grant> {
    const waitUntil = performance.now() + waitMs;
    const hasId = await this.featureLevel.isSufficient(signal);
    const attemptId = hasId ? crypto.getRandomValues(new BigUint64Array(2)).join("-") : undefined;
    const fields = { holder, duration_ms: Math.round(durationMs), attempt_id: attemptId };
    const grant = await this.#poll(fields, waitUntil, signal);
    // The server may have granted the lease at any time since the request was sent.
    if (performance.now() >= renewalDueAt(grant)) {
      await this.renew(grant, performance.now() + grant.durationMs, signal).catch((caught: unknown) => {
        throw AttemptError.from(caught).final(true);
      });
    }
    return grant;
  }

  /** Retries until `deadline`, whatever the client's retry time is. Throws `AttemptError`. */
  async renew(grant: Grant, deadline: number, signal?: AbortSignal): Promise<void> {
    if (performance.now() >= deadline) throw EXPIRED;
    const scope = new Scope(signal);
    const timer = setTimeout(() => scope.abort(EXPIRED), Math.max(0, deadline - performance.now()));
    const retrier = new Retrier(this.transport, Infinity);
    const body = JSON.stringify({ token: grant.token });
    // A frozen node must leave time for attempts at the others.
    const patienceMsMax = grant.durationMs / 6;
    try {
      const reply = await this.#request({ method: "PUT", body, patienceMsMax, signal: scope.signal }, retrier).run();
      // After a pause of the process, a response can precede the timer. A lease that has ended must stay so.
      if (performance.now() >= deadline) throw EXPIRED;
      retrier.recordProgress();
      grant.renewedAt = reply.sentAt;
    } finally {
      clearTimeout(timer);
      scope.end();
    }
  }

  /** Throws a `MillraceError`. */
  async release({ token }: Grant, signal?: AbortSignal): Promise<void> {
    const retrier = new Retrier(this.transport);
    const path = `${this.path}?token=${encodeURIComponent(token)}`;
    const request = this.#request({ method: "DELETE", path, openMax: 1, signal }, retrier);
    try {
      await request.run();
    } catch (caught) {
      const error = AttemptError.from(caught);
      // An earlier attempt may have released it.
      if (!(error.code === "lease_lost" && request.mayHaveEffect)) throw error.final(request.mayHaveEffect);
    }
    retrier.recordProgress();
  }

  /** A waiting request looks like one at a frozen node. Each therefore waits for only half the silence time. */
  async #poll(fields: object, waitUntil: number, signal?: AbortSignal): Promise<Grant> {
    const waitMsMax = Math.min(this.transport.settings.silenceTimeMs / 2, REQUEST_WAIT_MS_MAX);
    const retrier = new Retrier(this.transport);
    const pace = new Pace();
    let mayHaveEffect = false;
    for (;;) {
      const waitMs = Math.min(Math.max(0, waitUntil - performance.now()), waitMsMax);
      const body = JSON.stringify({ ...fields, wait_ms: Math.ceil(waitMs) });
      // Without an attempt ID, two open attempts would compete for the lease.
      const request = this.#request({ method: "POST", body, openMax: 1, pace, signal }, retrier);
      try {
        const reply = await request.run();
        mayHaveEffect = true;
        retrier.recordProgress();
        return decoding(() => decodeGrant(reply));
      } catch (caught) {
        const error = AttemptError.from(caught);
        mayHaveEffect ||= request.mayHaveEffect;
        if (error.code !== "lease_held" || performance.now() >= waitUntil) throw error.final(mayHaveEffect);
      }
      retrier.recordProgress();
      pace.latencyMs = performance.now() - request.lastSentAt;
    }
  }

  #request(plan: Partial<RequestPlan> & Pick<RequestPlan, "method">, retrier: Retrier): HedgedRequest<Reply> {
    const complete = { path: this.path, headers: this.headers, isUrgent: true, ...plan };
    return new HedgedRequest(this.transport, complete, retrier, async (response, { route, startedAt }) => {
      const text = await readBody(response);
      // The page of a proxy must not count as a renewal.
      if (response.status !== 204 && !response.header("content-type")?.startsWith("application/json")) {
        const message = `${route.endpoint.url} is not a Millrace server; check the endpoint`;
        throw new AttemptError("invalid_response", message);
      }
      return { text, sentAt: startedAt };
    });
  }
}

export function renewalDueAt({ renewedAt, durationMs }: Grant): number {
  return renewedAt + durationMs / 3;
}

export function expiresAt({ renewedAt, durationMs }: Grant): number {
  return renewedAt + durationMs;
}

function decodeGrant({ text, sentAt }: Reply): Grant {
  const { token, generation, duration_ms: durationMs }: WireLease & { token?: string } = JSON.parse(text);
  if (typeof token !== "string" || !(durationMs > 0)) throw new TypeError("the lease is missing");
  return { token, generation, durationMs, renewedAt: sentAt };
}
