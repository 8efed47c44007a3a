// An idempotent writer with one batch in flight (docs/concepts/idempotent-appends.md).

import { Call, Pace, query } from "./call.js";
import { AttemptError, MillraceError } from "./errors.js";
import type { Headers } from "./http.js";
import { type Ack, seqNumOf } from "./records.js";
import { Retrier } from "./retry.js";
import type { Transport } from "./transport.js";
import type { Position } from "./wire.js";

/** A stream forgets a writer after 15 idle minutes, and then needs a recent tail. */
const TAIL_AGE_MS_MAX = 600_000;

export interface Conditions {
  /** The sequence number that the first record must get. */
  matchSeqNum?: number;
  /** The fencing token that the stream must have. */
  fencingToken?: string;
}

type AckBody = Record<"start" | "end" | "tail", Position>;
type AppendCall = Call<AckBody, Ack & { tail: number }>;

/** Appends to the stream at `path`. The caller starts a batch only when the previous one has ended. */
export class Writer {
  readonly #pace = new Pace();
  #id = randomId();
  #batchNum = 0;
  #streamId?: string;
  #knownTail = 0;
  /** A time of the wall clock, because the monotonic one stops while a laptop sleeps. */
  #tailSeenAt = -Infinity;

  constructor(
    private readonly transport: Transport,
    private readonly path: string,
    private readonly headers: Headers,
  ) {}

  /** Appends records that are encoded as JSON. It fails if the stream was deleted since the first batch. */
  async append(records: string[], conditions: Conditions): Promise<Ack> {
    if (!this.#streamId || Date.now() - this.#tailSeenAt > TAIL_AGE_MS_MAX) await this.#locate();
    const retrier = new Retrier(this.transport);
    for (;;) {
      const call = this.#newCall(records, conditions);
      const result = await call.run().catch(AttemptError.from);
      if (!(result instanceof AttemptError)) {
        this.#batchNum++;
        this.#recordTail(result.tail);
        return { start: result.start, end: result.end };
      }
      const isForgotten = result.code === "outcome_unknown" && !call.mayHaveEffect;
      if (isForgotten && (await retrier.backOff(result, this.transport.closed).catch(() => false))) {
        await this.#locate();
        continue;
      }
      // A late attempt may still arrive, so its batch number must not be used for other records.
      if (call.mayHaveEffect || !result.isFailedCondition) this.#changeId();
      throw result.final(isOutcomeUnknown(call, result, conditions));
    }
  }

  /** Like `append`. But if the name belongs to a new stream by now, it appends to that one. */
  async appendByName(records: string[], conditions: Conditions): Promise<Ack> {
    const wasLocated = this.#streamId !== undefined;
    try {
      return await this.append(records, conditions);
    } catch (error) {
      const isGone = error instanceof MillraceError && error.code === "stream_not_found";
      if (!wasLocated || !isGone) throw error;
      this.#streamId = undefined;
      this.#changeId();
      // The old stream may have stored these records, so only later ones go to the new stream.
      if (error.outcome === "unknown") throw error;
    }
    return this.append(records, conditions);
  }

  #changeId(): void {
    this.#id = randomId();
    this.#batchNum = 0;
  }

  #recordTail(tail: number): void {
    this.#knownTail = tail;
    this.#tailSeenAt = Date.now();
  }

  async #locate(): Promise<void> {
    const { streamId, tail } = await query(this.transport, {
      method: "POST",
      path: `${this.path}/locate`,
      headers: this.headers,
      // A later locate would erase what the appends have shown about the storage class.
      pace: this.#streamId ? undefined : this.#pace,
      decode: (body: { stream_id: string; tail: Position }) => ({
        streamId: body.stream_id,
        tail: seqNumOf(body.tail),
      }),
    });
    this.#streamId ??= streamId;
    if (this.#streamId !== streamId) {
      throw new MillraceError("stream_not_found", "the stream was deleted, and another one has its name");
    }
    this.#recordTail(tail);
  }

  #newCall(records: string[], conditions: Conditions): AppendCall {
    const fields = JSON.stringify({
      stream_id: this.#streamId,
      writer: { id: this.#id, batch_num: this.#batchNum, known_tail: this.#knownTail },
      match_seq_num: conditions.matchSeqNum,
      fencing_token: conditions.fencingToken,
    });
    return new Call(this.transport, {
      method: "POST",
      path: `${this.path}/records`,
      headers: this.headers,
      body: `{"records":[${records.join(",")}],${fields.slice(1)}`,
      pace: this.#pace,
      decode: ({ start, end, tail }: AckBody) => ({ start: seqNumOf(start), end: seqNumOf(end), tail: seqNumOf(tail) }),
    });
  }
}

/** Covers all attempts of a batch, given the last error. */
function isOutcomeUnknown(call: AppendCall, error: AttemptError, { matchSeqNum = 0 }: Conditions): boolean {
  // The server recognizes a stored batch before it checks conditions, and neither of these can hold again.
  const isExcluded = error.code === "fencing_token_mismatch" || (error.body.seq_num_mismatch ?? 0) > matchSeqNum;
  return call.hasUnansweredAttempt || (call.mayHaveEffect && !isExcluded);
}

function randomId(): string {
  return String(crypto.getRandomValues(new BigUint64Array(1))[0]! | 1n);
}
