// A producer, which batches the records of one stream.

import { checkBatchOptions, CONDITIONS, type Conditions } from "./append/conditions.js";
import { Recovery } from "./append/recovery.js";
import type { Writer } from "./append/writer.js";
import { AttemptError, check, describe, MillraceError, OutcomeUnknown } from "./errors.js";
import { IS_NODE } from "./http.js";
import { checkNames, type Names } from "./options.js";
import { type Ack, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, encodeRecord, type NewRecord } from "./records.js";
import { type CallOptions, signalOf } from "./settings.js";
import type { Transport } from "./transport.js";
import { abortable } from "./waiting.js";

/** The memory that a buffered record needs, besides its JSON. */
const RECORD_OVERHEAD_BYTES = 32;

/** With `matchSeqNum`, the producer also fails if another writer appends between its batches. */
export interface ProducerOptions extends Conditions {
  /** `send` waits while more than this many bytes are unacknowledged. The default is 16 MiB. */
  bufferBytes?: number;
}

const PRODUCER_OPTIONS: Names<ProducerOptions> = { ...CONDITIONS, bufferBytes: true };

/** The producers that have unacknowledged records, with the transports of their clients. */
const sending = new Map<Producer, Transport>();
let isWatchingExit = false;

/** A ticket can be ignored, because `flush` and `close` report a failure too. */
export interface Ticket {
  /** Returns the record's sequence number once it is durable, or throws the error with its own outcome. */
  seqNum(): Promise<number>;
}

class PendingBatch {
  records: string[] = [];
  meteredBytes = 0;
  memoryBytes = 0;
  isStarted = false;
  /** An error is a value here, because Node exits after an unhandled rejection. */
  readonly result = Promise.withResolvers<Ack | MillraceError>();

  hasRoom(meteredBytes: number): boolean {
    const fits = this.records.length < BATCH_RECORDS_MAX && this.meteredBytes + meteredBytes <= BATCH_BYTES_MAX;
    return fits && !this.isStarted;
  }

  async seqNum(index: number): Promise<number> {
    const result = await this.result.promise;
    if (result instanceof MillraceError) throw result;
    return result.start + index;
  }
}

/**
 * Stores records once and in order. Those that arrive while a batch is in flight form the next batch.
 *
 * After its first failed batch, a producer stores nothing more, so the stream has a prefix of the records and no hole.
 * The `retry` of an `OutcomeUnknown` stores all remaining records that were queued. The producer stays failed.
 * A producer that stops with unacknowledged records also logs a warning with their number.
 * A signal ends only the wait of a method: the records stay queued.
 */
export class Producer {
  readonly #stream: string;
  readonly #transport: Transport;
  readonly #writer: Writer;
  readonly #conditions: Conditions;
  readonly #batches: PendingBatch[] = [];
  #freeBytes: number;
  #error?: MillraceError;
  #isClosed = false;

  /** @internal */
  constructor(stream: string, transport: Transport, writer: Writer, options: ProducerOptions) {
    checkNames(options, PRODUCER_OPTIONS);
    const { bufferBytes = 16 << 20, ...conditions } = options;
    checkBatchOptions(conditions);
    check(bufferBytes >= 0, "bufferBytes must not be negative");
    this.#stream = stream;
    this.#transport = transport;
    this.#writer = writer;
    this.#conditions = conditions;
    this.#freeBytes = bufferBytes;
  }

  /**
   * Queues a record, and then waits while the buffer is full. It does not wait until the record is durable.
   *
   * @throws {MillraceError} The record was not queued: it is invalid, or the producer is closed or has failed. After an
   * unknown outcome, `cause` is that `OutcomeUnknown`. Any other failure is thrown as it is.
   */
  async send(record: NewRecord, options?: CallOptions): Promise<Ticket> {
    const signal = options && signalOf(options);
    // Its retry would succeed without this record.
    if (this.#error instanceof OutcomeUnknown) throw refusal(this.#error);
    if (this.#error) throw this.#error;
    if (this.#isClosed) throw new MillraceError("closed", "the producer is closed");
    if (this.#transport.isClosing) throw new MillraceError("closed", "the client is closed");
    if (signal?.aborted) throw new MillraceError("aborted", "the call was aborted", signal.reason);
    const ticket = this.#queue(record);
    while (this.#freeBytes < 0 && this.#batches[0]) await waitFor(this.#batches[0], signal);
    return ticket;
  }

  /**
   * Waits until all records so far are durable.
   *
   * @throws {MillraceError} The error of the first batch that has failed. The later ones were not sent.
   */
  async flush(options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    const last = this.#batches.at(-1);
    if (last) await waitFor(last, signal);
    if (this.#error) throw this.#error;
  }

  /** Refuses further records, and then calls `flush`. */
  close(options?: CallOptions): Promise<void> {
    this.#isClosed = true;
    return this.flush(options);
  }

  /** @internal */
  logDropped(reason: string): void {
    const count = this.#batches.reduce((sum, batch) => sum + batch.records.length, 0);
    const records = `${count} unacknowledged records for stream ${JSON.stringify(this.#stream)}`;
    this.#transport.settings.logger.warn(`producer has stopped with ${records}: ${reason}`);
  }

  #queue(record: NewRecord): Ticket {
    const { json, meteredBytes } = encodeRecord(record);
    const last = this.#batches.at(-1);
    if (!last) {
      queueMicrotask(() => void this.#sendBatches());
      sending.set(this, this.#transport);
      watchExit();
    }
    const batch = last?.hasRoom(meteredBytes) ? last : new PendingBatch();
    if (batch !== last) this.#batches.push(batch);
    const memoryBytes = json.length + RECORD_OVERHEAD_BYTES;
    const index = batch.records.push(json) - 1;
    batch.meteredBytes += meteredBytes;
    batch.memoryBytes += memoryBytes;
    this.#freeBytes -= memoryBytes;
    return { seqNum: () => batch.seqNum(index) };
  }

  /** One such call runs while there are batches. */
  async #sendBatches(): Promise<void> {
    try {
      for (let batch = this.#batches[0]; batch; batch = this.#batches[0]) {
        batch.isStarted = true;
        const ack = await this.#writer.append(batch.records, this.#conditions);
        batch.records = [];
        if (this.#conditions.matchSeqNum !== undefined) this.#conditions.matchSeqNum = ack.end;
        this.#freeBytes += batch.memoryBytes;
        this.#batches.shift();
        batch.result.resolve(ack);
      }
    } catch (caught) {
      this.#error = caught instanceof MillraceError ? caught : new OutcomeUnknown("closed", describe(caught), caught);
      this.logDropped(`${this.#error.code}: ${this.#error.message}`);
      const remaining = this.#batches.map((batch) => batch.records.splice(0));
      if (caught instanceof OutcomeUnknown)
        caught.retry = new Recovery(this.#writer, remaining, this.#conditions).retry;
      this.#batches.shift()?.result.resolve(this.#error);
      const unsent = new MillraceError("closed", `an earlier record has failed with ${this.#error.code}`, this.#error);
      for (const batch of this.#batches.splice(0)) batch.result.resolve(unsent);
    }
    sending.delete(this);
  }
}

/** Closes a transport once its producers have no records, and throws the first of their errors. */
export async function closeWithProducers(transport: Transport, signal?: AbortSignal): Promise<void> {
  transport.isClosing = true;
  const flushes = [...sending].filter(([, each]) => each === transport).map(([producer]) => producer.flush({ signal }));
  // Without such producers, the transport is closed before the caller continues.
  const results = flushes.length > 0 ? await Promise.allSettled(flushes) : [];
  transport.close();
  for (const result of results) if (result.status === "rejected") throw result.reason;
}

/** A request keeps Node running, but `process.exit` and an uncaught error wait for nothing. */
function watchExit(): void {
  if (isWatchingExit || !IS_NODE) return;
  isWatchingExit = true;
  process.on("exit", () => {
    for (const producer of sending.keys()) producer.logDropped("the program has ended before the producer was closed");
  });
}

function refusal(cause: OutcomeUnknown): MillraceError {
  const message =
    "this record was not queued, because earlier ones have an unknown outcome; `flush` throws their error";
  return new MillraceError(cause.code, `${message}, which offers a retry`, cause);
}

async function waitFor(batch: PendingBatch, signal?: AbortSignal): Promise<void> {
  try {
    await abortable(batch.result.promise, signal);
  } catch (caught) {
    throw AttemptError.from(caught).final(true);
  }
}
