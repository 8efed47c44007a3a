// The results of a member's events, from their end until they are committed.

import { toText } from "./bytes.js";
import { describe, RetryLater } from "./errors.js";
import type { Failure, StreamEvent } from "./wire.js";

// The server's limits.
const COMMIT_ENTRIES_MAX = 1000;
const RETRY_DELAY_MS_MAX = 3_600_000;
const REASON_BYTES_MAX = 256;

/** The cause with which a busy member returns an event. It does not raise the attempt. */
export const UNSTARTED = Symbol("unstarted");

export type FailureCause = Error | typeof UNSTARTED;

/** The outcomes of one stream are committed in this order. */
enum Kind {
  Furthest,
  /** A later event that ends before the furthest one. After a seek, only this cursor is valid. */
  Replayed,
  Failed,
}

export interface Outcome {
  session: number;
  streamId: string;
  kind: Kind;
  cursor: string;
  end: number;
  failure?: Failure;
}

/** The last cursors and the last failure of each stream. */
export class Outcomes {
  readonly #pending = new Map<string, Outcome>();

  addAck(session: number, event: StreamEvent): void {
    const ack = newOutcome(session, event, Kind.Furthest);
    if (ack.end < (this.#pending.get(keyOf(ack))?.end ?? 0)) ack.kind = Kind.Replayed;
    this.#pending.set(keyOf(ack), ack);
  }

  addFailure(session: number, event: StreamEvent, cause: FailureCause): void {
    const outcome = { ...newOutcome(session, event, Kind.Failed), failure: newFailure(event.cursor, cause) };
    this.#pending.set(keyOf(outcome), outcome);
  }

  removeFailure(streamId: string): void {
    this.#pending.delete(streamId);
  }

  /**
   * Returns the outcomes for each request, with the latest session first.
   *
   * A request has only one session, because a restore of the server invalidates its cursors together. The streams of a
   * Raft group have adjacent IDs, so a group that is unavailable fails few of the requests.
   */
  commits(): Outcome[][] {
    const sorted = [...this.#pending.values()].sort(
      (a, b) => b.session - a.session || Number(a.streamId) - Number(b.streamId) || a.kind - b.kind,
    );
    const commits: Outcome[][] = [];
    for (const outcome of sorted) {
      const last = commits.at(-1);
      if (last?.[0]?.session === outcome.session && last.length < COMMIT_ENTRIES_MAX) last.push(outcome);
      else commits.push([outcome]);
    }
    return commits;
  }

  /** Removes these outcomes, but not those that have replaced them. */
  forget(committed: Outcome[]): void {
    for (const outcome of committed) {
      if (this.#pending.get(keyOf(outcome)) === outcome) this.#pending.delete(keyOf(outcome));
    }
  }
}

function newFailure(cursor: string, cause: FailureCause): Failure {
  if (cause === UNSTARTED) return { cursor, unstarted: true };
  const bytes = new Uint8Array(REASON_BYTES_MAX);
  // This writes only whole characters.
  const { written } = new TextEncoder().encodeInto(describe(cause), bytes);
  const reason = toText(bytes.subarray(0, written));
  if (!(cause instanceof RetryLater)) return { cursor, reason };
  return { cursor, reason, delay_ms: Math.ceil(Math.min(Math.max(0, cause.delayMs), RETRY_DELAY_MS_MAX)) };
}

function newOutcome(session: number, event: StreamEvent, kind: Kind): Outcome {
  return { session, streamId: event.stream_id, kind, cursor: event.cursor, end: event.end_seq_num };
}

/** Outcomes with the same key replace each other. A failure also replaces that of another session. */
function keyOf({ session, streamId, kind }: Outcome): string {
  return kind === Kind.Failed ? streamId : `${streamId}/${session}/${kind}`;
}
