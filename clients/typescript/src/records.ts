// Records and the events that carry them, and their encoding in JSON.

import { fromBase64, toBase64, toBytes, toText } from "./bytes.js";
import { check, checkInteger, MillraceError } from "./errors.js";
import { checkNames, type Names } from "./options.js";
import type { ServerEvent } from "./session.js";
import type { Position, StreamEvent, SubscriptionEvents, WireRecord } from "./wire.js";

export const BATCH_RECORDS_MAX = 1000;
export const BATCH_BYTES_MAX = 1 << 20;

/** Text is stored as UTF-8. */
export type Bytes = string | Uint8Array;

/** A record to append, or only its body. */
export type NewRecord = Bytes | RecordFields;

interface RecordFields {
  body: Bytes;
  headers?: Readonly<Record<string, Bytes>> | Iterable<readonly [Bytes, Bytes]>;
  /** Unix milliseconds. By default, the server uses the time of arrival. */
  timestamp?: number;
}

/** A record that was read can be appended again. Its position is then ignored. */
const RECORD_FIELDS: Names<RecordFields & Pick<StoredRecord, "streamId" | "seqNum">> = {
  body: true,
  headers: true,
  timestamp: true,
  streamId: true,
  seqNum: true,
};

/** A record that was read. It can be appended as it is, with its headers and its timestamp. */
export class StoredRecord {
  /** Changes if the stream is deleted and created again. Its sequence numbers then start at 0. */
  readonly streamId: string;
  readonly seqNum: number;
  /** Unix milliseconds. */
  readonly timestamp: number;
  readonly body: Uint8Array;
  readonly headers: readonly (readonly [Uint8Array, Uint8Array])[];

  /** @internal */
  constructor(streamId: string, { seq_num, timestamp, body = "", headers = [] }: WireRecord) {
    this.streamId = streamId;
    this.seqNum = seqNumOf({ seq_num });
    this.timestamp = timestamp;
    this.body = fromBase64(body);
    this.headers = headers.map(([name, value]) => [fromBase64(name), fromBase64(value)]);
  }

  /** The body, decoded as UTF-8. */
  get text(): string {
    return toText(this.body);
  }

  /** True for a record that has fenced or trimmed the stream. */
  get isCommand(): boolean {
    return this.headers.length === 1 && this.headers[0]?.[0].length === 0;
  }

  /** Returns the first header with this name, decoded as UTF-8. */
  header(name: string): string | undefined {
    const found = this.headers.find(([each]) => toText(each) === name);
    return found && toText(found[1]);
  }
}

/** The sequence numbers of a durable batch. */
export interface Ack {
  /** That of the first record. */
  start: number;
  /** One more than that of the last record. */
  end: number;
  /** True if an earlier append with the same idempotency key has stored the batch, and this one has stored nothing. */
  isRepeat: boolean;
}

export type SubscriptionEvent = Batch | Trimmed | StreamError;

/**
 * Why the previous attempt of a batch has failed. A newer server can send other values.
 *
 * - `reported`: The handler has failed, or has exceeded its time limit.
 * - `timed_out`: The batch was not committed in time.
 * - `member_lost`: A member was lost while it had this batch. Another record may have caused that.
 * - `crashed`: A member was lost while this record was the only suspect.
 */
export type RetryCause = "reported" | "timed_out" | "member_lost" | "crashed" | (string & {});

/** The next records of one stream, from a subscription or for the handler of a consumer. */
export interface Batch {
  type: "batch";
  stream: string;
  streamId: string;
  /** At least one record, unless `missed` is set. After a failure, the batch's records return one at a time. */
  records: StoredRecord[];
  /** 1, plus the earlier deliveries of the first record, whatever has ended them. A new leader starts at 1. */
  attempt: number;
  /** Why the previous attempt has failed. Absent in the first attempt. */
  retryCause?: RetryCause;
  /**
   * How often this record has failed by itself. If that is not 0, it is the batch's only record. `RetryLater`, the
   * failure of a larger batch and the crashes of other jobs do not count. A new leader starts at 0.
   */
  failures: number;
  /** The number of records that were trimmed or expired before the consumer got them. Such a batch has no records. */
  missed: number;
}

/** Records from `start` up to `end`, exclusive, were trimmed before they were delivered. */
export interface Trimmed {
  type: "trimmed";
  stream: string;
  streamId: string;
  start: number;
  end: number;
}

/** A stream cannot be read. The subscription continues without it. */
export interface StreamError {
  type: "error";
  stream: string;
  streamId: string;
  error: MillraceError;
}

export function encodeRecord(record: NewRecord): { json: string; meteredBytes: number } {
  const fields: RecordFields = typeof record === "string" || ArrayBuffer.isView(record) ? { body: record } : record;
  if (fields === record) checkNames(fields, RECORD_FIELDS, "record field");
  const { body, headers = [], timestamp } = fields;
  checkInteger("timestamp", timestamp);
  const pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  let meteredBytes = 8 + 2 * pairs.length;
  const encode = (value: Bytes) => {
    const bytes = toBytes(value);
    meteredBytes += bytes.length;
    check(meteredBytes <= BATCH_BYTES_MAX, "a record can have at most 1 MiB");
    return toBase64(bytes);
  };
  const encodedHeaders = pairs.length > 0 ? pairs.map((pair) => pair.map(encode)) : undefined;
  const json = JSON.stringify({ body: encode(body), headers: encodedHeaders, timestamp });
  return { json, meteredBytes };
}

/** Throws if a response lacks the number. Nothing else checks its declared type. */
export function seqNumOf({ seq_num }: Pick<Position, "seq_num">): number {
  if (!Number.isSafeInteger(seq_num)) throw new Error("a sequence number is missing or too large");
  return seq_num;
}

/** Returns `undefined` if the event has nothing for the application. */
export function decodeEvent({ name, data }: ServerEvent<SubscriptionEvents>): SubscriptionEvent | undefined {
  if (name === "ping") return undefined;
  const { stream, stream_id: streamId } = data;
  switch (name) {
    case "batch": {
      if (!data.records?.length) return undefined;
      const records = data.records.map((record) => new StoredRecord(streamId, record));
      return batchOf(data, records);
    }
    case "trimmed":
      return { type: "trimmed", stream, streamId, start: data.start_seq_num, end: data.end_seq_num };
    case "stream_error":
      return { type: "error", stream, streamId, error: new MillraceError(data.code, data.message) };
  }
}

export function batchOf({ stream, stream_id, delivery }: StreamEvent, records: StoredRecord[], missed = 0): Batch {
  // The events of an unnamed subscription have no delivery.
  const attempt = delivery?.attempt ?? 1;
  const failures = delivery?.failures ?? 0;
  const batch: Batch = { type: "batch", stream, streamId: stream_id, records, attempt, failures, missed };
  if (delivery?.retry_cause) batch.retryCause = delivery.retry_cause;
  return batch;
}
