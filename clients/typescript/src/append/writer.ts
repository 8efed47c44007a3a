// An idempotent writer with one batch in flight (docs/concepts/idempotent-appends.md).

import { attemptMsMax, Pace } from "../call.js";
import { AttemptError, MillraceError } from "../errors.js";
import type { Headers } from "../http.js";
import type { FeatureLevel } from "../level.js";
import { captureContext, type Context, type Observer } from "../observation.js";
import { type Ack, seqNumOf } from "../records.js";
import { Retrier } from "../retry.js";
import type { Settings } from "../settings.js";
import type { EntryResult } from "../wire.js";
import type { BatchOptions } from "./conditions.js";
import { Effects, Entry } from "./entry.js";
import type { Multiplexers } from "./multiplexer.js";

/** A stream forgets a writer after 15 idle minutes, and then needs a recent tail. */
const TAIL_AGE_MS_MAX = 600_000;
const TIMEOUT_MS_MAX = 2 ** 32 - 1;
const LOCATE_GROUPS_COUNT = 256;
const LASTING_REJECTIONS = new Set(["fencing_token_mismatch", "epoch_mismatch", "idempotency_key_conflict"]);

/** Returns the fields of an entry that name its basin, its stream and its encryption key, in JSON. */
export function encodeAddress(stream: string, headers: Headers): string {
  const fields = { basin: headers["s2-basin"], stream: String(stream), encryption_key: headers["s2-encryption-key"] };
  return JSON.stringify(fields).slice(1, -1);
}

/** Appends to the stream that has the name at first. The caller starts a batch when the previous one has ended. */
export class Writer {
  readonly tokenGeneration: number;
  /** True while any handle may take this writer. */
  isIdle = false;
  /** True once it has come from the cache. A batch then fails with `TOKEN_CHANGED` instead of changing tokens. */
  isReused = false;
  /** Those of the current batch. While it may be stored, `append` must get only that batch again. */
  effects = new Effects();
  /** The context in which the hook sees the current batch. The default is that of the caller of `append`. */
  context?: Context;
  readonly #pace = new Pace();
  readonly #id = String(crypto.getRandomValues(new BigUint64Array(1))[0]! | 1n);
  #batchNum = 0;
  #streamId?: string;
  #group = 0;
  #knownTail = 0;
  /** A time of the wall clock, because the monotonic one stops while a laptop sleeps. */
  #tailSeenAt = -Infinity;

  constructor(
    private readonly multiplexers: Multiplexers,
    private readonly featureLevel: FeatureLevel,
    readonly address: string,
  ) {
    this.tokenGeneration = multiplexers.transport.tokenGeneration;
  }

  /**
   * Appends records that are encoded as JSON. It fails if the stream was deleted since the first batch.
   *
   * If `signal` is aborted while no attempt can be stored, it fails with `ABANDONED` instead of sending one.
   */
  async append(records: string[], conditions: BatchOptions, signal?: AbortSignal): Promise<Ack> {
    const { transport } = this.multiplexers;
    if (conditions.epoch || conditions.idempotencyKey) await this.featureLevel.require();
    // With a newer tail, a stream that has forgotten this writer would store the batch again.
    if (!this.effects.mayBeStored && Date.now() - this.#tailSeenAt > TAIL_AGE_MS_MAX) await this.#locate();
    const retrier = new Retrier(transport);
    for (;;) {
      const result = await this.#newEntry(records, conditions, signal).run();
      if (!(result instanceof AttemptError)) {
        this.#batchNum++;
        this.#recordTail(result.tail);
        this.effects = new Effects();
        return { start: result.start, end: result.end, isRepeat: result.isRepeat };
      }
      const mayRepeat = result.code === "outcome_unknown" && !this.effects.mayBeStored;
      if (!mayRepeat || !(await retrier.backOff(result, transport.closed).catch(() => false))) {
        throw result.final(isOutcomeUnknown(this.effects, result, conditions));
      }
      await this.#locate();
    }
  }

  /** Makes an idle writer locate the name again, like a new one. A new one would take up memory in the server. */
  forgetStream(): void {
    this.isReused = false;
    this.#streamId = undefined;
    this.#tailSeenAt = -Infinity;
  }

  #recordTail(tail: number): void {
    this.#knownTail = tail;
    this.#tailSeenAt = Date.now();
  }

  async #locate(): Promise<void> {
    // A later locate would erase what the appends have shown about the storage class.
    const pace = this.#streamId ? new Pace() : this.#pace;
    const json = `${this.address},"locate":{}`;
    const observer = this.#observer("Locate");
    const operation = { json, group: locateGroupOf(this.address), decode: decodeLocation, observer };
    const result = await new Entry(this.multiplexers, operation, pace, new Effects()).run();
    if (result instanceof AttemptError) throw result.final();
    this.#streamId ??= result.streamId;
    if (this.#streamId !== result.streamId) {
      throw new MillraceError("stream_not_found", "the stream was deleted, and another one has its name");
    }
    this.#group = result.group;
    this.#recordTail(result.tail);
  }

  #newEntry(records: string[], conditions: BatchOptions, signal?: AbortSignal): Entry<Ack & { tail: number }> {
    const fields = JSON.stringify({
      stream_id: this.#streamId,
      writer: { id: this.#id, batch_num: this.#batchNum, known_tail: this.#knownTail },
      match_seq_num: conditions.matchSeqNum,
      fencing_token: conditions.fencingToken,
      epoch: conditions.epoch || undefined,
      idempotency_key: conditions.idempotencyKey,
      timeout_ms: timeoutMsOf(this.multiplexers.transport.settings),
    });
    const json = `${this.address},"append":{"records":[${records.join(",")}],${fields.slice(1)}`;
    const tokenGeneration = this.isReused ? this.tokenGeneration : undefined;
    const observer = this.#observer("Append");
    const operation = { json, group: this.#group, decode: decodeAck, observer, tokenGeneration, signal };
    return new Entry(this.multiplexers, operation, this.#pace, this.effects);
  }

  #observer(operation: "Append" | "Locate"): Observer | undefined {
    const { settings } = this.multiplexers.transport;
    if (!settings.onAttempt) return undefined;
    const { basin, stream }: { basin: string; stream: string } = JSON.parse(`{${this.address}}`);
    const context = this.context ?? captureContext();
    return { settings, context, operation, basin, stream, isReadOnly: operation === "Locate" };
  }
}

/** Returns the group for the locates of a basin. Basins are hashed, which bounds the number of groups. */
function locateGroupOf(address: string): number {
  const basinField = address.slice(0, address.indexOf(","));
  let hash = 0;
  for (const character of basinField) hash = (31 * hash + character.charCodeAt(0)) % LOCATE_GROUPS_COUNT;
  return -1 - hash;
}

/** Returns the time for which an unanswered attempt stays open. Version 0.8.0 ignores it. */
function timeoutMsOf({ silenceTimeMs, retryTimeMs }: Settings): number {
  return Math.min(Math.ceil(silenceTimeMs + attemptMsMax(retryTimeMs, 0)), TIMEOUT_MS_MAX);
}

/** Covers all attempts of a batch, given the last error. */
function isOutcomeUnknown(effects: Effects, error: AttemptError, { matchSeqNum = 0 }: BatchOptions): boolean {
  // The server recognizes a stored batch before it checks conditions, and none of these can hold again.
  const isExcluded = LASTING_REJECTIONS.has(error.code) || (error.body.seq_num_mismatch ?? 0) > matchSeqNum;
  return effects.hasUnansweredAttempt || (effects.mayBeStored && !isExcluded);
}

function decodeAck({ ack }: EntryResult): Ack & { tail: number } {
  const isRepeat = ack.is_repeat === true;
  return { start: seqNumOf(ack.start), end: seqNumOf(ack.end), isRepeat, tail: seqNumOf(ack.tail) };
}

function decodeLocation({ location }: EntryResult): { streamId: string; group: number; tail: number } {
  const streamId = location.stream_id;
  return { streamId, group: Number(BigInt(streamId) >> 32n), tail: seqNumOf(location.tail) };
}
