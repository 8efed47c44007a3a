// Named consumers (docs/concepts/subscriptions.md).

import { query } from "./call.js";
import { MillraceError } from "./errors.js";
import { toJson } from "./fields.js";
import { type Headers, type Request, segment } from "./http.js";
import { type ConsumerInfo, decodeConsumer } from "./listing.js";
import { change, ensure, remove } from "./management.js";
import { checkNames, type Names } from "./options.js";
import { type Handler, Runner, type RunOptions } from "./runner.js";
import { type CallOptions, signalOf } from "./settings.js";
import type { Transport } from "./transport.js";
import type { WireConsumer } from "./wire.js";

/** A seek to a time reads a record of each stream. The server fails it if it stops making progress. */
const SEEK_ALL_MS_MAX = 3_600_000;

export interface ConsumerConfig {
  /** The default matches all streams. */
  prefix?: string;
  /** The default is `earliest`. `now` skips the records that exist when the consumer is created. */
  start?: "earliest" | "now";
}

/** Give one of `to`, `timestamp` and `seqNum`. */
export interface SeekOptions extends CallOptions {
  /** Move to the first retained record, or to the tail. */
  to?: "earliest" | "now";
  /** Move to the first record of this time or later, in Unix milliseconds, or else to the tail. */
  timestamp?: number;
  /** Move to this record. It needs `stream`. */
  seqNum?: number;
  /** Move only this stream. By default, all streams move. */
  stream?: string;
  /** Move only if this is the first sequence number that is not committed. It needs `stream`. */
  ifPosition?: number;
}

const SEEK_OPTIONS: Names<SeekOptions> = {
  to: true,
  timestamp: true,
  seqNum: true,
  stream: true,
  ifPosition: true,
  signal: true,
};

/** A named consumer, whose positions the server stores. Get one with `Basin.consumer`. */
export class Consumer {
  readonly name: string;
  readonly #transport: Transport;
  readonly #headers: Headers;

  /** @internal */
  constructor(transport: Transport, name: string, headers: Headers) {
    this.name = name;
    this.#transport = transport;
    this.#headers = headers;
  }

  /**
   * Creates the consumer, unless one has this name. That one keeps its settings, and needs only `consume`.
   *
   * @throws {MillraceError} The code is `resource_already_exists` if `prefix` is given, and the consumer has another.
   */
  async ensure(config: ConsumerConfig = {}, options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    checkNames(config, { prefix: true, start: true }, "setting");
    const { prefix, start = "earliest" } = config;
    const body = JSON.stringify({ consumer: this.name, prefix, start });
    await ensure(this.#transport, { path: "/consumers", headers: this.#headers, body }, [this.#lookup()], signal);
    if (typeof prefix !== "string") return;
    const existing = (await this.describe(options)).prefix;
    if (existing === prefix) return;
    const [name, found, wanted] = [this.name, existing, prefix].map((text) => JSON.stringify(text));
    const advice = "pass its prefix, choose another name, or delete it first";
    const message = `consumer ${name} follows the prefix ${found}, not ${wanted}; ${advice}`;
    throw new MillraceError("resource_already_exists", message);
  }

  /** Returns the consumer's settings and its lag. */
  async describe(options?: CallOptions): Promise<ConsumerInfo> {
    const signal = signalOf(options);
    return query(this.#transport, { ...this.#lookup(), signal, decode: decodeConsumer });
  }

  /**
   * Moves the consumer, also while its members run. Returns the number of streams that have moved.
   *
   * @throws {OutcomeUnknown} Some streams may have moved. The code is `seek_conflict` if `ifPosition` does not hold, or
   * if another seek has superseded this one. That can be an attempt of this call whose response was lost.
   * @throws {MillraceError} Nothing has moved.
   */
  async seek(options: SeekOptions): Promise<number> {
    checkNames(options, SEEK_OPTIONS);
    const { to, timestamp, seqNum, stream, ifPosition, signal } = options;
    const lookup = this.#lookup();
    // All attempts have the same revision, so none can run after a later seek, or reach a newer consumer.
    const revision = await query(this.#transport, { ...lookup, signal, decode: (body: WireConsumer) => body.revision });
    return change(this.#transport, {
      method: "POST",
      path: `${lookup.path}/seek`,
      headers: this.#headers,
      body: toJson({ to, timestamp, seq_num: seqNum, stream, if_position: ifPosition, revision }),
      signal,
      decode: (body: { stream_count: number }) => body.stream_count,
      isRepeatable: true,
      timeLimitMs: stream === undefined ? SEEK_ALL_MS_MAX : undefined,
    });
  }

  /** Deletes the consumer and its positions. An attempt with an unknown outcome is not repeated. */
  async delete(options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    await remove(this.#transport, this.#lookup().path, this.#headers, signal);
  }

  /**
   * Joins the consumer as a member, and calls `handler` for its batches until the signal is aborted.
   *
   * Each record is handled at least once, and the records of each stream in order. A batch is committed when the
   * handler's promise is fulfilled. After an error, only that stream is retried, after a growing delay or that of a
   * `RetryLater`. No record is ever skipped. To give up on one, store it elsewhere once `Batch.failures` is high.
   *
   * If records were trimmed or have expired before their delivery, the handler gets a batch without records, whose
   * `missed` is their number. The stream then continues, at the latest after that batch has failed three times.
   *
   * @throws {MillraceError} No retry can help, as after `consumer_not_found`, or the last commit has failed.
   */
  async run(handler: Handler, options: RunOptions = {}): Promise<void> {
    await new Runner(this.#transport, { name: this.name, headers: this.#headers }, handler, options).run();
  }

  #lookup(): Request {
    return { method: "GET", path: `/consumers/${segment(this.name)}`, headers: this.#headers };
  }
}
