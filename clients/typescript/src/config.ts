// The configurations of basins and streams, and their encoding in JSON.
//
// The client rejects unknown fields, because a default in their place could delete records.

import { check } from "./errors.js";
import { type Json, mapPresent, present } from "./fields.js";
import { checkNames, type Names } from "./options.js";

/** The configuration of a basin. */
export interface BasinConfig {
  /** The defaults for the fields that the configuration of a new stream leaves out. */
  defaultStreamConfig?: StreamConfig;
  /** The cipher of new streams. By default, they are not encrypted. */
  streamCipher?: "aegis-256" | "aes-256-gcm";
  /** Lets new encrypted streams accept other keys than that of their first record. */
  allowMultipleKeys?: boolean;
  createStreamOnAppend?: boolean;
  createStreamOnRead?: boolean;
}

/** The configuration of a stream. In a new stream, an absent field gets the basin's default. */
export interface StreamConfig {
  storageClass?: "native" | "express" | "standard";
  /** The age at which records expire, rounded up to seconds. `Infinity` keeps them. */
  retentionMs?: number;
  /**
   * The oldest records are trimmed while the others have at least this many metered bytes, which must not be 0.
   * `Infinity` sets no limit, even if the basin's default has one. The server's responses omit the field instead.
   */
  retentionBytes?: number;
  /** The source of the records' timestamps. The default is `client-prefer`. */
  timestamping?: "client-prefer" | "client-require" | "arrival";
  /** Whether a client's timestamp may be in the future. By default, it is capped at the time of arrival. */
  uncappedTimestamps?: boolean;
  /** An empty stream is deleted this long after its last append, rounded up to seconds. 0 disables that. */
  deleteOnEmptyMs?: number;
  compaction?: Compaction;
}

/** The fields to change. `null` returns a field to the basin's default. */
export type StreamChanges = { [Name in keyof StreamConfig]?: StreamConfig[Name] | null };

/** Key compaction, which keeps only the newest record of each key. The retention still applies. */
export interface Compaction {
  /** The name of the header that holds a record's key. The default is `key`. */
  keyHeader?: string;
  /** The minimum age of a record before compaction may remove it. */
  minLagMs?: number;
  /** The age at which records are compacted regardless of `minDirtyRatio`. */
  maxLagMs?: number;
  /** The time for which a tombstone stays after it was first compacted. The default is one day. */
  tombstoneRetentionMs?: number;
  /** The uncompacted share of the stream's bytes at which compaction starts, from 0 to 1. The default is 0.5. */
  minDirtyRatio?: number;
  /** The uncompacted bytes below which the ratio starts no compaction. The default is 16 MiB. */
  minDirtyBytes?: number;
  /** The age of the uncompacted records at which `minDirtyBytes` no longer applies. The default is 10 minutes. */
  minDirtyAgeMs?: number;
}

/** A stream's configuration in a response of the HTTP API. */
interface HttpStreamConfig {
  storage_class?: string | null;
  retention_policy?: { age?: number; infinite?: object } | null;
  retention_bytes?: number | null;
  timestamping?: { mode?: string | null; uncapped?: boolean | null } | null;
  delete_on_empty?: { min_age_secs?: number } | null;
  compaction?: Json | null;
}

/** A basin's configuration in a response of the HTTP API, as far as the client uses it. */
interface HttpBasinConfig {
  default_stream_config?: HttpStreamConfig | null;
  stream_cipher?: BasinConfig["streamCipher"] | null;
}

const BASIN_FIELDS: Names<BasinConfig> = {
  defaultStreamConfig: true,
  streamCipher: true,
  allowMultipleKeys: true,
  createStreamOnAppend: true,
  createStreamOnRead: true,
};

const STREAM_FIELDS: Names<StreamConfig> = {
  storageClass: true,
  retentionMs: true,
  retentionBytes: true,
  timestamping: true,
  uncappedTimestamps: true,
  deleteOnEmptyMs: true,
  compaction: true,
};

const COMPACTION_KEYS: Record<keyof Compaction, string> = {
  keyHeader: "key_header",
  minLagMs: "min_lag_ms",
  maxLagMs: "max_lag_ms",
  tombstoneRetentionMs: "tombstone_retention_ms",
  minDirtyRatio: "min_dirty_ratio",
  minDirtyBytes: "min_dirty_bytes",
  minDirtyAgeMs: "min_dirty_age_ms",
};

/** @internal */
export function encodeBasinConfig(config: BasinConfig): Json {
  const fields = { ...config };
  checkNames(fields, BASIN_FIELDS, "field");
  return {
    default_stream_config: mapPresent(fields.defaultStreamConfig, encodeStreamConfig),
    stream_cipher: fields.streamCipher,
    allow_multiple_keys: fields.allowMultipleKeys,
    create_stream_on_append: fields.createStreamOnAppend,
    create_stream_on_read: fields.createStreamOnRead,
  };
}

/** @internal */
export function encodeStreamConfig(config: StreamChanges): Json {
  const fields = { ...config };
  checkNames(fields, STREAM_FIELDS, "field");
  const { storageClass, retentionMs, retentionBytes, deleteOnEmptyMs, compaction } = fields;
  const { timestamping, uncappedTimestamps } = fields;
  check(typeof (timestamping ?? "") === "string", 'timestamping must be a string, such as "arrival"');
  const hasTimestamping = timestamping !== undefined || uncappedTimestamps !== undefined;
  return {
    storage_class: storageClass,
    retention_policy: mapPresent(retentionMs, (ms) => (ms === Infinity ? { infinite: {} } : { age: toSeconds(ms) })),
    retention_bytes: retentionBytes === Infinity ? "unlimited" : retentionBytes,
    timestamping: hasTimestamping ? { mode: timestamping, uncapped: uncappedTimestamps } : undefined,
    delete_on_empty: mapPresent(deleteOnEmptyMs, (ms) => ({ min_age_secs: toSeconds(ms) })),
    compaction: mapPresent(compaction, encodeCompaction),
  };
}

/** @internal */
export function decodeStreamConfig(body: HttpStreamConfig): StreamConfig {
  return present({
    storageClass: body.storage_class as StreamConfig["storageClass"],
    retentionMs: mapPresent(body.retention_policy, ({ age = Infinity }) => 1000 * age),
    retentionBytes: body.retention_bytes,
    timestamping: body.timestamping?.mode as StreamConfig["timestamping"],
    uncappedTimestamps: body.timestamping?.uncapped,
    deleteOnEmptyMs: mapPresent(body.delete_on_empty?.min_age_secs, (seconds) => 1000 * seconds),
    compaction: mapPresent(body.compaction, decodeCompaction),
  });
}

/** @internal */
export function decodeBasinDefaults(body: HttpBasinConfig): StreamConfig & Pick<BasinConfig, "streamCipher"> {
  return { ...decodeStreamConfig(body.default_stream_config ?? {}), streamCipher: body.stream_cipher ?? undefined };
}

function encodeCompaction(compaction: Compaction): Json {
  check(typeof compaction === "object", "compaction must be an object; null disables it");
  checkNames(compaction, COMPACTION_KEYS, "compaction field");
  const names = Object.keys(compaction) as (keyof Compaction)[];
  return Object.fromEntries(names.map((name) => [COMPACTION_KEYS[name], compaction[name]]));
}

function decodeCompaction(body: Json): Compaction {
  return present(Object.fromEntries(Object.entries(COMPACTION_KEYS).map(([name, key]) => [name, body[key]])));
}

function toSeconds(ms: number): number {
  return Math.ceil(ms / 1000);
}
