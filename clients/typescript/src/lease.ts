// A lease, which makes one process the only writer of a stream (docs/guides/leases.md).

/// <reference lib="esnext.disposable" preserve="true" />

import { AttemptError, describe, MillraceError } from "./errors.js";
import { expiresAt, type Grant, type LeaseCalls, renewalDueAt } from "./grant.js";
import { BACKGROUND } from "./observation.js";
import { type CallOptions, signalOf } from "./settings.js";
import { abortable, onAbort } from "./waiting.js";
import type { WireLease } from "./wire.js";

export interface LeaseOptions extends CallOptions {
  /** A name for this process, of 1 to 64 bytes. */
  holder: string;
  /** The time for which the lease lasts without a renewal, from 1,000 to 3,600,000. */
  durationMs: number;
  /** The time to wait if another process holds the lease. `Infinity` waits without a limit. The default is 0. */
  waitMs?: number;
}

/** The lease that some process holds. */
export interface LeaseInfo {
  holder: string;
  generation: number;
  durationMs: number;
  /** The time that remained when the server responded. */
  expiresInMs: number;
}

/**
 * The right to be a stream's only writer. Get one with `Stream.acquireLease`, and declare it with `await using`.
 *
 * It is renewed after each third of its duration, which keeps Node running. A blocked event loop can lose it.
 * Only `token` and `generation` make appends safe, because a process can be paused after it has checked `isHeld`.
 */
export class Lease {
  /** The `fencingToken` for appends to the lease's stream. */
  readonly token: string;
  /** A number that grows with each grant. Use it as the `epoch` of appends to other streams. */
  readonly generation: number;
  /**
   * Is aborted when the lease ends, with a `MillraceError` as its reason. The code is `lease_lost` if the server has
   * rejected a renewal, or none has succeeded for the lease's duration. It is `closed` after a release, or once the
   * client is closed.
   */
  readonly signal: AbortSignal;
  readonly #ending = new AbortController();
  readonly #stream: string;
  readonly #calls: LeaseCalls;
  readonly #grant: Grant;

  /** @internal */
  constructor(stream: string, calls: LeaseCalls, grant: Grant) {
    this.token = grant.token;
    this.generation = grant.generation;
    this.signal = this.#ending.signal;
    this.#stream = stream;
    this.#calls = calls;
    this.#grant = grant;
    // The hook must not attribute the renewals to the acquisition.
    BACKGROUND(() => void this.#renewUntilLost());
  }

  /** False once the lease is released or lost, or may have expired. It never becomes true again. */
  get isHeld(): boolean {
    return !this.signal.aborted && performance.now() < expiresAt(this.#grant);
  }

  /**
   * Ends the lease, so that another process can acquire it at once. Appends with its token then fail.
   *
   * @throws {MillraceError} The code is `lease_lost` if the lease had ended before. After any other error, it expires
   * by itself.
   */
  async release(options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    this.#end("closed", "the lease was released");
    await this.#calls.release(this.#grant, signal);
  }

  /** Releases the lease if it is still held. A failure is only logged, because the lease then expires. */
  async [Symbol.asyncDispose](): Promise<void> {
    if (!this.isHeld) return this.#end("lease_lost", "the lease has expired");
    const signal = AbortSignal.timeout(Math.max(0, Math.ceil(expiresAt(this.#grant) - performance.now())));
    await this.release({ signal }).catch((error: unknown) => {
      this.#warn(`cannot release the lease of stream ${JSON.stringify(this.#stream)}: ${describe(error)}`);
    });
  }

  async #renewUntilLost(): Promise<void> {
    const unlink = onAbort(this.#calls.transport.closed, () => this.#end("closed", "the client is closed"));
    try {
      for (;;) {
        await sleepUntil(renewalDueAt(this.#grant), this.signal);
        await this.#calls.renew(this.#grant, expiresAt(this.#grant), this.signal);
      }
    } catch (caught) {
      if (this.signal.aborted) return;
      const { code, message } = AttemptError.from(caught);
      this.#end("lease_lost", `cannot renew the lease: ${message}`);
      this.#warn(`lease of stream ${JSON.stringify(this.#stream)} is lost: ${code}: ${message}`);
    } finally {
      unlink();
    }
  }

  #end(code: string, message: string): void {
    this.#ending.abort(new MillraceError(code, message));
  }

  #warn(message: string): void {
    this.#calls.transport.settings.logger.warn(message);
  }
}

/** @internal */
export function decodeLease({ lease }: { lease: WireLease | null }): LeaseInfo | undefined {
  if (lease === null) return undefined;
  const { holder, generation, duration_ms: durationMs, expires_in_ms: expiresInMs } = lease;
  return { holder, generation, durationMs, expiresInMs };
}

/** After a pause of the process, `sleep` would wait for a further quarter of its time, and delay the loss. */
async function sleepUntil(time: number, signal: AbortSignal): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  const timer = setTimeout(resolve, Math.max(0, time - performance.now()));
  await abortable(promise, signal).finally(() => clearTimeout(timer));
}
