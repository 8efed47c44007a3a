// The JSON of the HTTP API, as far as the client uses it. docs/reference/http-api.md describes the fields.

export interface Position {
  seq_num: number;
}

export interface WireRecord extends Position {
  timestamp: number;
  body?: string;
  headers?: [string, string][];
}

/** A line of the response to a multiplexed append. It has either `ack`, `location`, or `error` and `status`. */
export interface EntryResult {
  id: number;
  ack: Record<"start" | "end" | "tail", Position> & { is_repeat?: boolean };
  location: { stream_id: string; tail: Position };
  error?: object;
  status: number;
  retry_after_ms?: number;
}

export interface ReadEvents {
  batch: { records: WireRecord[] };
  ping: { tail: Position };
}

export interface SubscriptionEvents {
  batch: StreamEvent & { records?: WireRecord[] };
  trimmed: StreamEvent & { start_seq_num: number };
  stream_error: { stream: string; stream_id: string; code: string; message: string };
  ping: { member_id?: string; session_id: number };
}

/** An unnamed subscription has neither `cursor` nor `delivery`. */
export interface StreamEvent {
  stream: string;
  stream_id: string;
  end_seq_num: number;
  cursor: string;
  delivery: {
    attempt: number;
    failures?: number;
    weight: number;
    report_after: number;
    generation: number;
    at_position?: boolean;
    commit_now?: boolean;
    retry_cause?: string;
    may_return?: boolean;
  };
}

/** An item of a listing. Times are in the format of RFC 3339. */
export interface WireResource {
  name: string;
  created_at: string;
  deleted_at?: string | null;
}

export interface WireDescription {
  stream: string;
  created_at: string;
  storage_class: string;
  encrypted: boolean;
  first_seq_num: number;
  tail: Position & { timestamp: number };
  stored_bytes: number;
}

export interface WireLease {
  holder: string;
  generation: number;
  duration_ms: number;
  expires_in_ms: number;
}

export interface WireConsumer extends WireResource {
  prefix: string;
  start: "earliest" | "now";
  revision: number;
  lag: {
    streams_behind: number;
    records_behind: number;
    oldest_age_secs: number;
    deleted_records: number;
    trimmed_records: number;
    failing_streams: number;
    member_count: number;
    partial: boolean;
  };
}

export interface Failure {
  cursor: string;
  reason?: string;
  delay_ms?: number;
  unstarted?: true;
}

export interface LongJob {
  cursor: string;
  weight: number;
}

export interface Commit {
  cursors: string[];
  member_id?: string;
  failures?: Failure[];
  report?: { session_id: number; finished: number; long_jobs: LongJob[]; stopping: boolean; busy: boolean };
  leave?: boolean;
}
