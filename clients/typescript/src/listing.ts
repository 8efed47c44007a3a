// The descriptions of basins, streams and consumers, and listings that request their pages by themselves.

import { query } from "./call.js";
import type { Headers } from "./http.js";
import { checkNames } from "./options.js";
import type { CallOptions } from "./settings.js";
import type { Transport } from "./transport.js";
import type { WireConsumer, WireDescription, WireResource } from "./wire.js";

/** A page fits into the 1 MiB that the client reads, even if JSON escapes every byte of its names. */
const PAGE_ITEMS = 250;

/**
 * A listing is ordered by name, and leaves out what is being deleted. It is not a snapshot. It returns each item that
 * exists throughout once, so you may delete items meanwhile.
 */
export interface ListOptions extends CallOptions {
  /** The default matches all names. */
  prefix?: string;
}

/** A basin in a listing. */
export interface BasinInfo {
  name: string;
  createdAt: Date;
}

/** A stream in a listing. */
export interface StreamInfo {
  name: string;
  createdAt: Date;
}

/** The state of a stream. */
export interface StreamDescription extends StreamInfo {
  storageClass: string;
  isEncrypted: boolean;
  /** The first sequence number that is neither trimmed nor expired. */
  firstSeqNum: number;
  /** The sequence number that the next record will get. */
  tail: number;
  /** The timestamp of the last record in Unix milliseconds, or 0 if there has been none. */
  lastTimestamp: number;
  /** The metered bytes of its records. It can include recently trimmed ones. */
  storedBytes: number;
}

/** The settings and the lag of a named consumer. */
export interface ConsumerInfo {
  name: string;
  prefix: string;
  start: "earliest" | "now";
  createdAt: Date;
  lag: ConsumerLag;
}

/** The work that a consumer has not committed. */
export interface ConsumerLag {
  /** The number of streams with uncommitted records. */
  streamsBehind: number;
  /** The number of sequence numbers between the committed positions and the tails. */
  recordsBehind: number;
  /** The age of the oldest uncommitted record. It can be too high, but not too low. */
  oldestAgeMs: number;
  /** The number of uncommitted records that were deleted with their streams, since the consumer was created. */
  deletedRecords: number;
  /** The number of records that were trimmed or expired before a member had received them, since then. */
  trimmedRecords: number;
  /** The number of streams whose delivery has failed, and has not succeeded since. */
  failingStreams: number;
  memberCount: number;
  /** True if some streams are unavailable, or have not been counted yet. The other fields do not include them. */
  isPartial: boolean;
}

/** @internal */
export async function* list<Kind extends string, Wire extends WireResource, Item>(
  transport: Transport,
  source: { kind: Kind; headers: Headers; decode: (item: Wire) => Item },
  options: ListOptions,
): AsyncGenerator<Item, void> {
  checkNames(options, { prefix: true, signal: true });
  const { prefix = "", signal } = options;
  const { kind, headers } = source;
  const decode = (body: Record<Kind, Wire[]> & { has_more: boolean }) => ({
    items: body[kind].filter((item) => !item.deleted_at).map(source.decode),
    nextAfter: body.has_more ? body[kind].at(-1)!.name : undefined,
  });
  let startAfter: string | undefined = "";
  while (startAfter !== undefined) {
    const names = `prefix=${encodeURIComponent(prefix)}&start_after=${encodeURIComponent(startAfter)}`;
    const path = `/${kind}?${names}&limit=${PAGE_ITEMS}`;
    const page: ReturnType<typeof decode> = await query(transport, { method: "GET", path, headers, signal, decode });
    yield* page.items;
    startAfter = page.nextAfter;
  }
}

/** @internal */
export function decodeResource(body: WireResource): BasinInfo & StreamInfo {
  return { name: body.name, createdAt: new Date(body.created_at) };
}

/** @internal */
export function decodeDescription(body: WireDescription): StreamDescription {
  return {
    name: body.stream,
    createdAt: new Date(body.created_at),
    storageClass: body.storage_class,
    isEncrypted: body.encrypted,
    firstSeqNum: body.first_seq_num,
    tail: body.tail.seq_num,
    lastTimestamp: body.tail.timestamp,
    storedBytes: body.stored_bytes,
  };
}

/** @internal */
export function decodeConsumer(body: WireConsumer): ConsumerInfo {
  const lag = {
    streamsBehind: body.lag.streams_behind,
    recordsBehind: body.lag.records_behind,
    oldestAgeMs: 1000 * body.lag.oldest_age_secs,
    deletedRecords: body.lag.deleted_records,
    trimmedRecords: body.lag.trimmed_records,
    failingStreams: body.lag.failing_streams,
    memberCount: body.lag.member_count,
    isPartial: body.lag.partial,
  };
  return { ...decodeResource(body), prefix: body.prefix, start: body.start, lag };
}
