// The handle of a stream.

import type { Multiplexers } from "./append/multiplexer.js";
import { type AppendContext, AppendQueue } from "./append/queue.js";
import { type Conditions, encodeAddress, Writer } from "./append/writer.js";
import { create, query } from "./call.js";
import { check, checkInteger } from "./errors.js";
import { type Headers, segment } from "./http.js";
import { checkNames, type Names } from "./options.js";
import { Producer, type ProducerOptions } from "./producer.js";
import { Reader, type ReadOptions } from "./reader.js";
import {
  type Ack,
  BATCH_BYTES_MAX,
  BATCH_RECORDS_MAX,
  encodeRecord,
  type NewRecord,
  seqNumOf,
  type StoredRecord,
} from "./records.js";
import { type CallOptions, signalOf } from "./settings.js";
import type { Transport } from "./transport.js";
import type { Position } from "./wire.js";

const APPEND_OPTIONS: Names<Conditions & CallOptions> = { matchSeqNum: true, fencingToken: true, signal: true };

/** An append-only sequence of records. Get one with `Basin.stream`. */
export class Stream {
  readonly name: string;
  readonly #transport: Transport;
  readonly #path: string;
  readonly #headers: Headers;
  readonly #address: string;
  readonly #multiplexers: Multiplexers;
  readonly #queue: AppendQueue;

  /** @internal */
  constructor(appends: AppendContext, name: string, headers: Headers) {
    this.name = name;
    this.#transport = appends.transport;
    this.#path = `/streams/${segment(name)}`;
    this.#headers = headers;
    this.#address = encodeAddress(name, headers);
    this.#multiplexers = appends.multiplexers;
    this.#queue = new AppendQueue(appends, this.#address);
  }

  /**
   * Creates the stream, unless it exists. An existing stream keeps its configuration.
   *
   * @param config The fields of the HTTP API, such as `{ retention_policy: { age: 3600 } }`.
   */
  async ensure(config: object = {}, options?: CallOptions): Promise<void> {
    const body = JSON.stringify({ stream: this.name, config });
    return create(this.#transport, { path: "/streams", headers: this.#headers, body }, signalOf(options));
  }

  /** Returns the sequence number that the next record will get. */
  async tail(options?: CallOptions): Promise<number> {
    const signal = signalOf(options);
    const path = `${this.#path}/records/tail`;
    const decode = (body: { tail: Position }) => seqNumOf(body.tail);
    return query(this.#transport, { method: "GET", path, headers: this.#headers, signal, decode });
  }

  /**
   * Stores up to 1,000 records and 1 MiB atomically and once, and returns when they are durable.
   *
   * The appends of one handle run one at a time, in the order of the calls. If a call is aborted after its append has
   * started, that append continues in the background, and later ones follow it. If an append fails for the retry time,
   * the calls behind it fail too. Concurrent appends of different handles share requests.
   *
   * @throws {ConditionFailed} The tail differs from `matchSeqNum`, or the stream's token from `fencingToken`.
   * @throws {OutcomeUnknown} The records may or may not be stored. Its `retry` stores them once.
   * @throws {MillraceError} Nothing was stored.
   */
  async append(records: NewRecord | readonly NewRecord[], options: Conditions & CallOptions = {}): Promise<Ack> {
    const isRecord = typeof options !== "object" || ArrayBuffer.isView(options) || "body" in options;
    check(!isRecord, "the second argument of append has its options; put several records into an array");
    checkNames(options, APPEND_OPTIONS);
    const { signal, ...conditions } = options;
    checkInteger("matchSeqNum", conditions.matchSeqNum);
    return this.#queue.append(encodeBatch([records].flat()), conditions, signal);
  }

  /**
   * Sets the stream's fencing token, so that appends with another one fail. Those without a token still succeed.
   *
   * The token has at most 36 bytes. Never set one that the stream has had before. The errors are those of `append`.
   */
  fence(token: string, options?: Conditions & CallOptions): Promise<Ack> {
    return this.append({ body: token, headers: { "": "fence" } }, options);
  }

  /** Returns a producer, which batches records. */
  producer(options: ProducerOptions = {}): Producer {
    return new Producer(this.name, this.#transport, new Writer(this.#multiplexers, this.#address), options);
  }

  /**
   * Iterates over the records, by default from the first retained one to the tail. After a failure, it continues behind
   * its last record. Leaving a `for await` loop closes the connection.
   *
   * @throws {MillraceError} The server has rejected the read, the stream was deleted, or the retry time has passed.
   */
  read(options: ReadOptions = {}): AsyncGenerator<StoredRecord, void> {
    return new Reader(this.#transport, this.#path, this.#headers, options).records();
  }
}

function encodeBatch(records: NewRecord[]): string[] {
  const count = records.length;
  check(count >= 1 && count <= BATCH_RECORDS_MAX, `an append must have 1 to 1,000 records, not ${count}`);
  const encoded = records.map(encodeRecord);
  const bytes = encoded.reduce((sum, record) => sum + record.meteredBytes, 0);
  check(bytes <= BATCH_BYTES_MAX, `an append can have at most 1 MiB, not ${bytes} bytes; a producer splits more`);
  return encoded.map((record) => record.json);
}
