// What the hook `onAttempt` of a client gets.

import type { MillraceError } from "./errors.js";

/**
 * One request to one node, which has ended. Later versions may add fields.
 *
 * Each batch is an attempt, also in a shared request. The attempt of a reader or a subscription ends when its session
 * has started.
 */
export interface Attempt {
  /** The name of the equivalent method of the gRPC API, such as `Append`, `Locate` or `Commit`. */
  readonly operation: string;
  /** The basin of `stream`. */
  readonly basin?: string;
  /** The stream of an append, a locate or a read. Other operations may lack it. */
  readonly stream?: string;
  /** The address to which the attempt went, as `HOST:PORT`. It is absent if the attempt ended in the queue. */
  readonly node?: string;
  /** The time at which the attempt began, in Unix milliseconds. */
  readonly startMs: number;
  /** The time from the start to the result. */
  readonly durationMs: number;
  /** The part of the duration for which an append or a locate waited for room among the client's entries. */
  readonly queueTimeMs: number;
  /**
   * It is absent after a success. Its outcome is that of this attempt alone. An attempt that the client has given up
   * has the code `timeout` if it was open for the silence time, and otherwise `aborted`.
   */
  readonly error?: MillraceError;
}
