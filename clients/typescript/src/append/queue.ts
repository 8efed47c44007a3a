// The appends of one handle, which run one at a time in the order of the calls.

import { ConditionFailed, isRetryable, MillraceError, OutcomeUnknown } from "../errors.js";
import { FeatureLevel } from "../level.js";
import { captureContext, type Context } from "../observation.js";
import type { Ack } from "../records.js";
import type { Transport } from "../transport.js";
import { onAbort } from "../waiting.js";
import { WriterCache } from "./cache.js";
import type { BatchOptions } from "./conditions.js";
import { ABANDONED, TOKEN_CHANGED } from "./entry.js";
import { Multiplexers } from "./multiplexer.js";
import { Recovery, waitForAppend } from "./recovery.js";
import { Writer } from "./writer.js";

/** The memory for the unfinished appends of all handles. Further calls fail with `queue_full`. */
const CLIENT_BYTES_MAX = 1 << 30;
const CALL_OVERHEAD_BYTES = 8 << 10;

/** The state that the appends of one client share. */
export class AppendContext {
  readonly multiplexers: Multiplexers;
  readonly cache: WriterCache;
  readonly featureLevel: FeatureLevel;
  freeBytes = CLIENT_BYTES_MAX;

  constructor(readonly transport: Transport) {
    this.multiplexers = new Multiplexers(transport);
    this.cache = new WriterCache(transport);
    this.featureLevel = new FeatureLevel(transport);
  }

  newWriter(address: string): Writer {
    return new Writer(this.multiplexers, this.featureLevel, address);
  }
}

interface Call {
  records: string[];
  conditions: BatchOptions;
  isTrim: boolean;
  memoryBytes: number;
  signal?: AbortSignal;
  /** The caller's context, if there is a hook. The calls of a handle run in one loop. */
  callerContext?: Context;
  unlink?: () => void;
  resolve: (ack: Promise<Ack>) => void;
  reject: (error: MillraceError) => void;
}

/** A batch that may be stored is finished even if its call is aborted. It could otherwise follow a later one. */
export class AppendQueue {
  readonly #waiting = new Set<Call>();
  #lastWriter?: Writer;
  #isRunning = false;

  constructor(
    private readonly context: AppendContext,
    private readonly address: string,
  ) {}

  append(records: string[], conditions: BatchOptions, signal?: AbortSignal, isTrim = false): Promise<Ack> {
    const memoryBytes = records.reduce((sum, record) => sum + record.length, CALL_OVERHEAD_BYTES);
    if (memoryBytes > this.context.freeBytes) {
      const message = "the client has too many unfinished appends; await some before you start more";
      throw new MillraceError("queue_full", message);
    }
    this.context.freeBytes -= memoryBytes;
    const callerContext = this.context.transport.settings.onAttempt && captureContext();
    return new Promise((resolve, reject) => {
      const call: Call = { records, conditions, isTrim, memoryBytes, signal, callerContext, resolve, reject };
      this.#waiting.add(call);
      const abort = () => this.#drop(call, new MillraceError("aborted", "the call was aborted", signal?.reason));
      call.unlink = signal && onAbort(signal, abort);
      if (!this.#isRunning) void this.#runCalls();
    });
  }

  async #runCalls(): Promise<void> {
    this.#isRunning = true;
    for (const call of this.#waiting) {
      this.#dequeue(call);
      const append = this.#appendByName(call);
      call.resolve(waitForAppend(append, call.signal));
      try {
        await append;
      } catch (error) {
        if (error instanceof MillraceError && isRetryable(error.code)) this.#expireWaiting(error);
      }
      this.context.freeBytes += call.memoryBytes;
    }
    this.#isRunning = false;
  }

  #dequeue(call: Call): void {
    this.#waiting.delete(call);
    call.unlink?.();
  }

  #drop(call: Call, error: MillraceError): void {
    this.#dequeue(call);
    this.context.freeBytes += call.memoryBytes;
    call.reject(error);
  }

  #expireWaiting(cause: MillraceError): void {
    const reason = `an earlier one has failed for the retry time at ${this.context.transport.failedEndpoint.url}`;
    const error = new MillraceError("timeout", `the append was not sent, because ${reason}: ${cause.message}`);
    for (const call of this.#waiting) this.#drop(call, error);
  }

  /**
   * If the name belongs to a new stream by now, or the token has changed, it starts again with a new writer.
   *
   * A trim never starts again, because it would delete the new stream's records. It uses no cached ID instead.
   */
  async #appendByName(call: Call): Promise<Ack> {
    const cached = this.context.cache.take(this.address, this.#lastWriter);
    if (cached && call.isTrim) {
      cached.forgetStream();
      return this.#appendWith(cached, call);
    }
    try {
      if (cached) return await this.#appendWith(cached, call);
    } catch (error) {
      const isStale = error instanceof MillraceError && ["stream_not_found", TOKEN_CHANGED].includes(error.code);
      if (!isStale || error.outcome === "unknown") throw error;
    }
    return this.#appendWith(this.context.newWriter(this.address), call);
  }

  async #appendWith(writer: Writer, { records, conditions, isTrim, signal, callerContext }: Call): Promise<Ack> {
    this.#lastWriter = writer;
    writer.context = callerContext;
    try {
      // A trim is never dropped, because its retry must not locate the stream again.
      const ack = await writer.append(records, conditions, isTrim ? undefined : signal);
      this.context.cache.put(writer);
      return ack;
    } catch (error) {
      if (error instanceof MillraceError && error.code === ABANDONED) {
        this.context.cache.put(writer);
        throw this.#offerNewAppend(records, conditions);
      }
      if (error instanceof OutcomeUnknown) error.retry = new Recovery(writer, [records], conditions).retry;
      const isKeyConflict = error instanceof MillraceError && error.code === "idempotency_key_conflict";
      const isWriterUsable = error instanceof ConditionFailed || isKeyConflict;
      // If a late attempt can still arrive, its batch number must not be used for other records.
      if (isWriterUsable && !writer.effects.mayBeStored) this.context.cache.put(writer);
      throw error;
    } finally {
      // An idle writer must not keep the caller's values alive.
      writer.context = undefined;
    }
  }

  /** The caller of a dropped batch already has an error with a retry, which continues with that of this error. */
  #offerNewAppend(records: string[], conditions: BatchOptions): OutcomeUnknown {
    const error = new OutcomeUnknown("aborted", "the call was aborted");
    error.retry = new Recovery(this.context.newWriter(this.address), [records], conditions).retry;
    return error;
  }
}
