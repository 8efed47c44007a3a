// A window of records that can move backwards and forwards in a stream, or follow its tail.
//
// Following is a loop of short requests instead of one endless session. The page then never receives more than it can
// process. It also holds none of the browser's six HTTP/1.1 connections for long, however many tabs are open.

import { BATCH_RECORDS_MAX, EMPTY_PAGES_MAX, endOfRecords, readBatch, waitForRecord } from "../api/records";
import type { Batch, StreamRecord, StreamRef } from "../api/records";
import type { Query } from "../lib/router";
import { BATCH_BYTES_MAX, BaseFeed, PAGE_RECORDS } from "./base_feed";
import { memoryOf, newestThatFit, oldestThatFit } from "./buffer";

/** The number of records before the tail at which following starts. */
export const LIVE_BACKLOG = 200;
/** The longest time for which a request waits at the tail. */
const WAIT_SECS = 1;
/** The pause at the tail, during which records accumulate into one batch. */
const PACE_MS = 100;
/** Following skips to the tail if it has not reached the tail for this long. */
const BEHIND_MS_MAX = 2000;

export class Feed extends BaseFeed {
  /** The number of records of the recently seen size that fill a batch. */
  private recordsPerBatch = PAGE_RECORDS;

  /** `start` has one of the read parameters `seq_num`, `timestamp` and `tail_offset`. */
  constructor(
    private readonly ref: StreamRef,
    private readonly start: Query,
    filter: string,
  ) {
    super(filter);
  }

  follow() {
    let isAtTail = false;
    this.followWith(async (signal) => {
      if (!isAtTail || (await waitForRecord(this.ref, this.state.next ?? 0n, WAIT_SECS, signal))) {
        isAtTail = await this.catchUp(signal);
      }
      return { tail: this.state.next, pauseMs: PACE_MS };
    });
  }

  loadNewer() {
    this.loadPage(async (signal) => {
      const batch = await this.read(this.position(), this.filter ? BATCH_RECORDS_MAX : PAGE_RECORDS, signal);
      return { examined: batch.records.length, found: this.append(batch), isLast: batch.isAtTail };
    });
  }

  loadOlder() {
    let oldest: bigint | undefined;
    // Compaction leaves gaps in the sequence numbers, so the stride doubles while it finds nothing.
    let stride = 1n;
    this.loadPage(async (signal) => {
      let end = this.state.first ?? 0n;
      oldest ??= (await readBatch(this.ref, { seq_num: 0, count: 1 }, signal)).records[0]?.seqNum ?? end;
      if (stride > EMPTY_PAGES_MAX) {
        end = await endOfRecords(this.ref, oldest, end, signal);
        stride = 1n;
      }
      const wanted = end - stride * BigInt(Math.min(this.recordsPerBatch, this.filter ? Infinity : PAGE_RECORDS));
      const { first, found, examined } = await this.readRange(wanted > oldest ? wanted : oldest, end, signal);
      stride = examined === 0 ? stride * 2n : 1n;
      this.prepend(found, first < end ? first : end, first <= oldest);
      return { examined, found, isLast: first <= oldest };
    });
  }

  /** Reads up to the tail and returns true, or takes too long, skips ahead and returns false. */
  private async catchUp(signal: AbortSignal): Promise<boolean> {
    for (const deadline = performance.now() + BEHIND_MS_MAX; performance.now() < deadline;) {
      const batch = await this.read(this.position(), BATCH_RECORDS_MAX, signal);
      // A busy stream always has another record, so a batch that is not full counts as the tail.
      const isAtTail = batch.records.length < BATCH_RECORDS_MAX && memoryOf(batch.records) < BATCH_BYTES_MAX / 2;
      this.append({ ...batch, isAtTail });
      if (isAtTail) return true;
    }
    const batch = await this.read({ tail_offset: Math.min(this.recordsPerBatch, LIVE_BACKLOG) }, undefined, signal);
    const gap = (batch.records[0]?.seqNum ?? 0n) - (this.state.next ?? 0n);
    if (gap > 0n) {
      this.update({ skipped: this.state.skipped + gap });
      this.append(batch);
    }
    return false;
  }

  /** Returns the matches from `first` up to `end`. If they exceed the bounds, the range starts later. */
  private async readRange(first: bigint, end: bigint, signal: AbortSignal) {
    const range = { first, found: [] as StreamRecord[], examined: 0 };
    for (let next: bigint | undefined = first; next !== undefined && next < end;) {
      const batch = await this.read({ seq_num: next }, Math.min(Number(end - next), BATCH_RECORDS_MAX), signal);
      const records = batch.records.filter((record) => record.seqNum < end);
      const found = range.found.concat(records.filter(this.matches));
      range.found = newestThatFit(found);
      if (range.found.length < found.length) range.first = range.found[0]!.seqNum;
      range.examined += records.length;
      next = batch.isAtTail ? undefined : batch.next;
    }
    return range;
  }

  /** Adds a batch at the end of the window, and returns its matches. */
  private append(batch: Batch): StreamRecord[] {
    const next = batch.next ?? this.state.next;
    if (next !== undefined && next < (this.state.next ?? 0n)) {
      throw new Error("The stream was deleted and created again. Reload it to see its records.");
    }
    const found = batch.records.filter(this.matches);
    const all = this.state.records.concat(found);
    const records = newestThatFit(all);
    const isCut = records.length < all.length;
    const first = isCut ? records[0]!.seqNum : (this.state.first ?? batch.records[0]?.seqNum ?? next);
    const isAtStart = first === 0n || (this.state.isAtStart && !isCut);
    this.update({ records, first, next, isAtStart, isAtTail: batch.isAtTail, isLoaded: true, isUnused: next === 0n });
    return found;
  }

  private prepend(found: StreamRecord[], first: bigint, isAtStart: boolean) {
    const all = found.concat(this.state.records);
    const records = oldestThatFit(all);
    if (records.length < all.length) this.update({ next: records.at(-1)!.seqNum + 1n, isAtTail: false });
    this.update({ records, first, isAtStart });
  }

  private async read(start: Query, count: number | undefined, signal: AbortSignal): Promise<Batch> {
    const batch = await readBatch(this.ref, { ...start, count }, signal);
    signal.throwIfAborted();
    if (batch.records.length > 0) {
      const fitting = Math.ceil((BATCH_BYTES_MAX * batch.records.length) / memoryOf(batch.records));
      this.recordsPerBatch = Math.min(fitting, BATCH_RECORDS_MAX);
    }
    return batch;
  }

  private position(): Query {
    return this.state.next === undefined ? this.start : { seq_num: this.state.next };
  }
}
