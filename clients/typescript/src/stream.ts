// The handle of a stream.

import type { Multiplexers } from "./append/multiplexer.js";
import { type AppendContext, AppendQueue } from "./append/queue.js";
import { type Conditions, encodeAddress, Writer } from "./append/writer.js";
import { query } from "./call.js";
import { decodeStreamConfig, encodeStreamConfig, type StreamChanges, type StreamConfig } from "./config.js";
import { check, checkInteger } from "./errors.js";
import { toJson } from "./fields.js";
import { checkGuarantees, isInObjectStorage } from "./guarantees.js";
import { type Headers, type Request, segment } from "./http.js";
import { decodeDescription, type StreamDescription } from "./listing.js";
import { change, ensure, remove } from "./management.js";
import { BACKGROUND } from "./observation.js";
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
   * If it exists, the token needs only `create-stream` or any operation on its records.
   *
   * @throws {MillraceError} The code is `resource_already_exists` if the stream has a shorter retention, a smaller size
   * limit or a weaker storage class than `config` names. That comparison needs `get-stream-config`, and for a class
   * also `check-tail`.
   */
  async ensure(config: StreamConfig = {}, options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    const fields = encodeStreamConfig(config);
    const body = toJson({ stream: this.name, config: fields });
    // A locate creates the stream if an append would, so it needs the configuration too.
    const headers = { ...this.#headers, "s2-stream-config": escapeToAscii(toJson(fields)) };
    const locate: Request = { method: "POST", path: `${this.#path}/locate`, headers };
    if (await ensure(this.#transport, { path: "/streams", headers: this.#headers, body }, [locate], signal)) return;
    await checkGuarantees(`stream ${JSON.stringify(this.name)}`, config, async () => {
      const existing = await this.config(options);
      if (!isInObjectStorage(config)) return existing;
      // A stream can name a class for which it has fallen back to Native.
      const { storageClass } = await this.describe(options);
      return { ...existing, storageClass: storageClass as StreamConfig["storageClass"] };
    });
  }

  /** Returns the stream's range of records and its size. */
  async describe(options?: CallOptions): Promise<StreamDescription> {
    const signal = signalOf(options);
    const path = `${this.#path}/description`;
    return query(this.#transport, { method: "GET", path, headers: this.#headers, signal, decode: decodeDescription });
  }

  /** Returns the stream's configuration, with the defaults applied. */
  async config(options?: CallOptions): Promise<StreamConfig> {
    const signal = signalOf(options);
    const request: Request = { method: "GET", path: this.#path, headers: this.#headers };
    return query(this.#transport, { ...request, signal, decode: decodeStreamConfig });
  }

  /**
   * Changes the given fields, and returns the new configuration. A shorter retention deletes records. An attempt with
   * an unknown outcome is not repeated.
   */
  async configure(changes: StreamChanges, options?: CallOptions): Promise<StreamConfig> {
    const signal = signalOf(options);
    const body = toJson(encodeStreamConfig(changes));
    const request: Request = { method: "PATCH", path: this.#path, headers: this.#headers, body };
    return change(this.#transport, { ...request, signal, decode: decodeStreamConfig });
  }

  /**
   * Starts deleting the stream. Its name stays in use until that is complete.
   *
   * @throws {OutcomeUnknown} The client has not repeated the request, which could delete a newer stream of this name.
   * @throws {MillraceError} Nothing was deleted. The code is `stream_not_found` if the stream does not exist.
   */
  async delete(options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    return remove(this.#transport, this.#path, this.#headers, signal);
  }

  /**
   * Deletes the records before `seqNum`, by appending a command record. The errors are those of `append`. A retry never
   * reaches a newer stream of this name.
   */
  async trim(seqNum: number, options: Conditions & CallOptions = {}): Promise<Ack> {
    checkInteger("seqNum", seqNum ?? NaN);
    const body = new Uint8Array(8);
    new DataView(body.buffer).setBigUint64(0, BigInt(seqNum));
    const { signal, ...conditions } = checkAppendOptions(options);
    return this.#queue.append(encodeBatch([{ body, headers: { "": "trim" } }]), conditions, signal, true);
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
   * The appends of one handle run one at a time, in the order of the calls. If a call is aborted while its records may
   * be stored, that append continues in the background, and later ones follow it. Any other aborted append is dropped.
   * If an append fails for the retry time, the calls behind it fail too. Concurrent appends of different handles share
   * requests.
   *
   * @throws {ConditionFailed} The tail differs from `matchSeqNum`, or the stream's token from `fencingToken`.
   * @throws {OutcomeUnknown} The records may or may not be stored. Its `retry` stores them once.
   * @throws {MillraceError} Nothing was stored.
   */
  async append(records: NewRecord | readonly NewRecord[], options: Conditions & CallOptions = {}): Promise<Ack> {
    const isRecord = typeof options !== "object" || ArrayBuffer.isView(options) || "body" in options;
    check(!isRecord, "the second argument of append has its options; put several records into an array");
    const { signal, ...conditions } = checkAppendOptions(options);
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
    const writer = new Writer(this.#multiplexers, this.#address);
    // A batch has the records of many callers.
    writer.context = BACKGROUND;
    return new Producer(this.name, this.#transport, writer, options);
  }

  /**
   * Iterates over the records, by default from the first retained one to the tail. After a failure, it continues behind
   * its last record. Leaving a `for await` loop closes the connection.
   *
   * @throws {MillraceError} The server has rejected the read, the stream was deleted, or the retry time has passed.
   * The code is `records_removed` if the next records are gone.
   */
  read(options: ReadOptions = {}): AsyncGenerator<StoredRecord, void> {
    return new Reader(this.#transport, this.#path, this.#headers, options).records();
  }
}

/** A header cannot have other characters. */
function escapeToAscii(json: string): string {
  return json.replace(/[^ -~]/g, (each) => `\\u${each.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

function checkAppendOptions(options: Conditions & CallOptions): Conditions & CallOptions {
  checkNames(options, APPEND_OPTIONS);
  checkInteger("matchSeqNum", options.matchSeqNum);
  return options;
}

function encodeBatch(records: NewRecord[]): string[] {
  const count = records.length;
  check(count >= 1 && count <= BATCH_RECORDS_MAX, `an append must have 1 to 1,000 records, not ${count}`);
  const encoded = records.map(encodeRecord);
  const bytes = encoded.reduce((sum, record) => sum + record.meteredBytes, 0);
  check(bytes <= BATCH_BYTES_MAX, `an append can have at most 1 MiB, not ${bytes} bytes; a producer splits more`);
  return encoded.map((record) => record.json);
}
