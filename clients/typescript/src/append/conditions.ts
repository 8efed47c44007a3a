// The optional fields of an append, which decide whether the stream stores its batch.

import { toBytes } from "../bytes.js";
import { check, checkInteger } from "../errors.js";
import type { Names } from "../options.js";

const KEY_BYTES_MAX = 128;

export interface Conditions {
  /** The sequence number that the first record must get. */
  matchSeqNum?: number;
  /** The fencing token that the stream must have. */
  fencingToken?: string;
  /**
   * The writer's epoch, such as the `generation` of a lease. The stream remembers the highest one, and then rejects
   * records with a lower one or none. Raising it needs the operation `fence`.
   */
  epoch?: number;
}

export interface BatchOptions extends Conditions {
  /**
   * A name for the batch, of 1 to 128 bytes. Within the server's window, by default five minutes, a repeat from any
   * process stores nothing, and returns the original positions with `isRepeat`. Other records with the same key fail
   * with `idempotency_key_conflict`.
   */
  idempotencyKey?: string;
}

export const CONDITIONS: Names<Conditions> = { matchSeqNum: true, fencingToken: true, epoch: true };

export function checkBatchOptions({ matchSeqNum, epoch, idempotencyKey: key }: BatchOptions): void {
  checkInteger("matchSeqNum", matchSeqNum);
  checkInteger("epoch", epoch);
  if (key === undefined) return;
  const isKey = typeof key === "string" && key !== "" && key.isWellFormed() && toBytes(key).length <= KEY_BYTES_MAX;
  check(isKey, `an idempotency key must be a string of 1 to ${KEY_BYTES_MAX} bytes in UTF-8`);
}
