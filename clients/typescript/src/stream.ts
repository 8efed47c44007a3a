// The handle of a stream.

import { type BatchOptions, checkBatchOptions, CONDITIONS, type Conditions } from "./append/conditions.js";
import { type AppendContext, AppendQueue } from "./append/queue.js";
import { encodeAddress } from "./append/writer.js";
import { query } from "./call.js";
import { decodeStreamConfig, encodeStreamConfig, type StreamChanges, type StreamConfig } from "./config.js";
import { check, checkInteger } from "./errors.js";
import { toJson } from "./fields.js";
import { LeaseCalls } from "./grant.js";
import { checkGuarantees, isInObjectStorage } from "./guarantees.js";
import { type Headers, type Request, segment } from "./http.js";
import { decodeLease, Lease, type LeaseInfo, type LeaseOptions } from "./lease.js";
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

const COMMAND_OPTIONS: Names<Conditions & CallOptions> = { ...CONDITIONS, signal: true };
const APPEND_OPTIONS: Names<BatchOptions & CallOptions> = { ...COMMAND_OPTIONS, idempotencyKey: true };
const LEASE_OPTIONS: Names<LeaseOptions> = { holder: true, durationMs: true, waitMs: true, signal: true };

/** An append-only sequence of records. Get one with `Basin.stream`. */
export class Stream {
  readonly name: string;
  readonly #transport: Transport;
  readonly #path: string;
  readonly #headers: Headers;
  readonly #address: string;
  readonly #appends: AppendContext;
  readonly #queue: AppendQueue;

  /** @internal */
  constructor(appends: AppendContext, name: string, headers: Headers) {
    this.name = name;
    this.#transport = appends.transport;
    this.#path = `/streams/${segment(name)}`;
    this.#headers = headers;
    this.#address = encodeAddress(name, headers);
    this.#appends = appends;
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
    const { signal, ...conditions } = checkAppendOptions(options, COMMAND_OPTIONS);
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
   * @throws {ConditionFailed} The stream does not accept `matchSeqNum`, `fencingToken` or `epoch`.
   * @throws {OutcomeUnknown} The records may or may not be stored. Its `retry` stores them once.
   * @throws {MillraceError} Nothing was stored.
   */
  async append(records: NewRecord | readonly NewRecord[], options: BatchOptions & CallOptions = {}): Promise<Ack> {
    const isRecord = typeof options !== "object" || ArrayBuffer.isView(options) || "body" in options;
    check(!isRecord, "the second argument of append has its options; put several records into an array");
    const { signal, ...conditions } = checkAppendOptions(options, APPEND_OPTIONS);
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

  /**
   * Acquires the stream's lease, and renews it in the background. The stream must exist. The option `signal` applies
   * only to this call.
   *
   * @throws {OutcomeUnknown} An attempt may have acquired the lease, which then expires by itself.
   * @throws {MillraceError} The code is `lease_held` if another process still holds the lease after `waitMs`.
   */
  async acquireLease(options: LeaseOptions): Promise<Lease> {
    checkNames(options, LEASE_OPTIONS);
    const { holder, durationMs, waitMs = 0, signal } = options;
    check(typeof holder === "string", "holder must be a name for this process");
    const isDuration = typeof durationMs === "number" && durationMs >= 1000 && durationMs <= 3_600_000;
    check(isDuration, "durationMs must be a number from 1,000 to 3,600,000");
    check(typeof waitMs === "number" && waitMs >= 0, "waitMs must be a number of at least 0");
    const calls = new LeaseCalls(this.#transport, this.#appends.featureLevel, `${this.#path}/lease`, this.#headers);
    return new Lease(this.name, calls, await calls.acquire({ holder, durationMs, waitMs, signal }));
  }

  /** Returns the stream's lease, or `undefined` if no process holds it. */
  async describeLease(options?: CallOptions): Promise<LeaseInfo | undefined> {
    const signal = signalOf(options);
    const path = `${this.#path}/lease`;
    return query(this.#transport, { method: "GET", path, headers: this.#headers, signal, decode: decodeLease });
  }

  /**
   * Makes the stream forget its epoch, so that it accepts any or none. It does nothing if the stream has none. An
   * attempt with an unknown outcome is not repeated.
   *
   * @throws {ConditionFailed} The stream has another epoch than `epoch`. The error's `epoch` is the current one.
   */
  async clearEpoch(epoch: number, options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    checkInteger("epoch", epoch ?? NaN);
    await this.#appends.featureLevel.require(signal);
    const path = `${this.#path}/epoch/clear`;
    const request: Request = { method: "POST", path, headers: this.#headers, body: toJson({ epoch }) };
    return change(this.#transport, { ...request, signal, decode: () => {} });
  }

  /** Returns a producer, which batches records. */
  producer(options: ProducerOptions = {}): Producer {
    const writer = this.#appends.newWriter(this.#address);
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

function checkAppendOptions<T extends BatchOptions>(options: T, names: Names<NoInfer<T>>): T {
  checkNames(options, names);
  checkBatchOptions(options);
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
