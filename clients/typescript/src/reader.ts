// A reader of one stream, which resumes on any node.

import { AttemptError, check, checkInteger, decoding } from "./errors.js";
import type { Headers } from "./http.js";
import { checkNames, type Names } from "./options.js";
import { StoredRecord } from "./records.js";
import { doubled } from "./retry.js";
import { type ServerEvent, Sessions } from "./session.js";
import type { CallOptions } from "./settings.js";
import type { Transport } from "./transport.js";
import { Scope, sleep, throwIfAborted } from "./waiting.js";
import type { ReadEvents } from "./wire.js";

const POLL_INTERVAL_MS_MIN = 50;
const POLL_INTERVAL_MS_MAX = 500;
/** The start at the first retained record. Unlike with the sequence number 0, the server finds no gap before it. */
const OLDEST = { tail_offset: Number.MAX_SAFE_INTEGER };

export interface ReadOptions extends CallOptions {
  /** Start at this record. 0 is the first retained one. A number beyond the tail fails with `unwritten`. */
  seqNum?: number;
  /** Start at the first record of this time or later, in Unix milliseconds, or else at the tail. */
  timestamp?: number;
  /** Start this many records before the tail. */
  tailOffset?: number;
  /** The `streamId` of a record from an earlier read. If that stream was deleted, fail with `stream_not_found`. */
  streamId?: string;
  /** At the tail, wait for new records instead of ending. */
  follow?: boolean;
  /** If the stream does not exist yet, wait for it instead of failing. */
  waitForStream?: boolean;
  /** Also return the records that fence or trim the stream. */
  includeCommands?: boolean;
  /**
   * Continue after records that were trimmed, have expired or are marked as lost, instead of failing with
   * `records_removed`. Numbers without a record, as after compaction or a restore, are no gap.
   */
  acceptGaps?: boolean;
}

const READ_OPTIONS: Names<ReadOptions> = {
  seqNum: true,
  timestamp: true,
  tailOffset: true,
  streamId: true,
  follow: true,
  waitForStream: true,
  includeCommands: true,
  acceptGaps: true,
  signal: true,
};

export class Reader {
  readonly #sessions: Sessions<ReadEvents>;
  /** The query parameters that select the next record. */
  #start: { seq_num?: number; timestamp?: number; tail_offset?: number; clamp?: boolean };
  #streamId?: string;
  #pollIntervalMs = POLL_INTERVAL_MS_MIN;

  constructor(
    private readonly transport: Transport,
    path: string,
    headers: Headers,
    private readonly options: ReadOptions,
  ) {
    checkNames(options, READ_OPTIONS);
    const { seqNum, timestamp, tailOffset } = options;
    const starts = Object.entries({ seqNum, timestamp, tailOffset }).filter(([, value]) => value !== undefined);
    check(starts.length <= 1, "give only one of seqNum, timestamp and tailOffset");
    for (const [name, value] of starts) checkInteger(name, value);
    if (timestamp !== undefined) this.#start = { timestamp, clamp: true };
    else if (tailOffset !== undefined) this.#start = { tail_offset: tailOffset };
    else this.#start = seqNum ? { seq_num: seqNum } : OLDEST;
    this.#streamId = options.streamId;
    this.#sessions = new Sessions(transport, { path: `${path}/records`, headers });
  }

  async *records(): AsyncGenerator<StoredRecord, void> {
    const scope = new Scope(this.transport.closed, this.options.signal);
    try {
      for await (const batch of this.#batches(scope.signal)) {
        for (const record of batch) {
          throwIfAborted(scope.signal);
          if (this.options.includeCommands || !record.isCommand) yield record;
        }
      }
    } catch (caught) {
      throw AttemptError.from(caught).final();
    } finally {
      scope.end();
    }
  }

  async *#batches(signal: AbortSignal): AsyncGenerator<StoredRecord[], void> {
    const { follow, waitForStream, acceptGaps } = this.options;
    const rules = { wait: follow ? undefined : 0, fail_on_gap: !acceptGaps };
    for (;;) {
      try {
        const query = { ...this.#start, stream_id: this.#streamId, ...rules };
        for await (const event of this.#sessions.events(query, signal)) yield decoding(() => this.#advance(event));
        if (!follow) return;
        throw new AttemptError("transport", "the session has ended");
      } catch (caught) {
        const error = AttemptError.from(caught);
        const isAtTail = error.body.tail && (this.#start.seq_num ?? 0) <= error.body.tail.seq_num;
        if (isAtTail && !follow) return;
        if (waitForStream && !this.#streamId && error.code === "stream_not_found") await this.#waitForStream(signal);
        else if (!(await this.#sessions.retrier.retry(error, signal))) throw error;
      }
    }
  }

  async #waitForStream(signal: AbortSignal): Promise<void> {
    this.#sessions.retrier.recordProgress();
    // All records of a stream that appears later are new.
    if (this.#start.tail_offset !== undefined) this.#start = OLDEST;
    await sleep(this.#pollIntervalMs, signal);
    this.#pollIntervalMs = doubled(this.#pollIntervalMs, POLL_INTERVAL_MS_MAX);
  }

  #advance({ name, data }: ServerEvent<ReadEvents>): StoredRecord[] {
    const { streamId } = this.#sessions;
    if (!streamId) throw new Error("the header millrace-stream-id is missing");
    this.#streamId = streamId;
    // No record remains before this tail. A later session must not count from another one.
    if (name === "ping") this.#start = { seq_num: data.tail.seq_num };
    const records = name === "batch" ? data.records.map((record) => new StoredRecord(streamId, record)) : [];
    if (records[0] && records[0].seqNum < (this.#start.seq_num ?? 0)) throw new Error("a record is out of order");
    const last = records.at(-1);
    if (last) this.#start = { seq_num: last.seqNum + 1 };
    return records;
  }
}
