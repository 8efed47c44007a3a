// The metric history of the last hour, and its arrangement for charts.

import { send } from "../api/http";
import { useLoad, type Loaded } from "../lib/load";

export const PERCENTILES = { p50: "p50_us", p90: "p90_us", p99: "p99_us", "p99.9": "p999_us" } as const;

/** The stages of an append in their order, by the names that the metrics and the log use. */
export const STAGES = ["queue", "commit_wait", "device", "quorum", "forward", "reply", "scheduling_delay"] as const;

export type Stage = (typeof STAGES)[number];

type Latency = Record<(typeof PERCENTILES)[keyof typeof PERCENTILES], number> | null;

/** The mean time of one node's appends in each stage, in microseconds. */
export type NodeStages = { node: string } & Record<`${Stage}_us`, number>;

export interface Point {
  time_ms: number;
  append_records_per_sec: number;
  append_bytes_per_sec: number;
  read_bytes_per_sec: number;
  requests_per_sec: number;
  errors_per_sec: number;
  append_latency: Latency;
  read_latency: Latency;
  /** Version 0.8.0 lacks this field. */
  stages?: NodeStages[] | null;
  /** True if the values of a node are missing. Version 0.8.0 lacks this field. */
  is_partial?: boolean;
}

export interface History {
  interval_ms: number;
  missing_nodes: string[];
  points: Point[];
}

const REFRESH_MS = 10_000;
/** The charts cover the time since the oldest point, within these bounds. */
const SPAN_MS_MIN = 5 * 60_000;
const SPAN_MS_MAX = 60 * 60_000;

export function useHistory(): Loaded<History> {
  return useLoad((signal) => send<History>({ path: ["admin", "history"] }, signal), [], REFRESH_MS);
}

/** Returns evenly spaced times in seconds, each with its point unless no node ran at that time. */
export function onGrid({ points, interval_ms: intervalMs }: History) {
  const endMs = points.at(-1)?.time_ms ?? Date.now();
  const spanMs = Math.min(Math.max(endMs - (points[0]?.time_ms ?? endMs), SPAN_MS_MIN), SPAN_MS_MAX);
  const timesMs = Array.from({ length: spanMs / intervalMs + 1 }, (_, index) => endMs - spanMs + index * intervalMs);
  const byTime = new Map(points.map((point) => [point.time_ms, point]));
  return { times: timesMs.map((ms) => ms / 1000), points: timesMs.map((ms) => byTime.get(ms)) };
}
