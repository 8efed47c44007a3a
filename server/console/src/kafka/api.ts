// The admin API for Kafka topics.

import { send, type ApiRequest } from "../api/http";
import type { U64 } from "../lib/format";

export interface TopicRef {
  basin: string;
  topic: string;
}

export interface Topic {
  name: string;
  partitions_count: number;
  cleanup_policy: string;
}

export interface Partition {
  partition: number;
  stream: string;
  leader: string | null;
  replicas: string[];
  size_bytes: U64 | null;
  /** The header of an S2 record that holds its key. */
  key_header: string | null;
  /** The offsets are null while the partition is unavailable. */
  start_offset: U64 | null;
  end_offset: U64 | null;
}

export interface TopicDescription extends Topic {
  size_bytes: U64 | null;
  config: Record<string, string>;
  partitions: Partition[];
  has_more: boolean;
}

export function topicRequest({ basin, topic }: TopicRef, ...below: string[]): ApiRequest {
  return { path: ["admin", "kafka", "topics", topic, ...below], basin };
}

/** Returns a topic with its first partitions. `sizes: false` saves the server a lookup for each partition. */
export function describeTopic(ref: TopicRef, query: { limit?: number; sizes?: boolean }, signal: AbortSignal) {
  return send<TopicDescription>({ ...topicRequest(ref), query }, signal);
}
