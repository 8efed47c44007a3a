// A window of records over all partitions of a topic, merged by time.
//
// Each partition has a cursor. One step reads a batch from every partition that has records in that direction, and
// takes those records that no unread record can precede. The offsets in the topic's description show which partitions
// have records, so an idle partition costs no request.

import { BATCH_RECORDS_MAX, EMPTY_PAGES_MAX, endOfRecords, readBatch } from "../api/records";
import type { StreamRecord, StreamRef } from "../api/records";
import { formatCount, formatNumber } from "../lib/format";
import type { Query } from "../lib/router";
import { forEachConcurrently } from "../lib/wait";
import { BATCH_BYTES_MAX, BaseFeed, PAGE_RECORDS, type Step } from "../records/base_feed";
import { RECORDS_MAX, memoryOf, newestThatFit, oldestThatFit } from "../records/buffer";
import { commandOf } from "../records/record";
import type { Start } from "../records/seek";
import { describeTopic, type TopicRef } from "./api";

/** The pause between two polls of the offsets. It grows with the number of partitions, as does the cost of a poll. */
const PAUSE_MS_MIN = 1000;
const PAUSE_MS_PER_PARTITION = 10;
/** The fewest records that a step reads from one partition, unless they are large. */
const BATCH_RECORDS_MIN = 10;
/** Following skips to the tails if it has not reached them after this long. */
const BEHIND_MS_MAX = 2000;

interface Cursor {
  origin: NonNullable<StreamRecord["origin"]>;
  /** The partition holds the offsets from `start` up to `end`, and the window covers those from `first` up to `next`. */
  start: bigint;
  end: bigint;
  first: bigint;
  next: bigint;
}

/** The records of one partition that are next in the direction of a step, the nearest first. */
interface Run {
  records: StreamRecord[];
  /** True if the partition has no others in that direction. */
  isLast: boolean;
}

export class TopicFeed extends BaseFeed {
  private readonly cursors = new Map<number, Cursor>();
  /** The number of records of the recently seen size that fill a batch. */
  private recordsPerBatch = BATCH_RECORDS_MIN;

  /** `start` applies to each partition. Without it, the window starts at the tails. */
  constructor(
    private readonly ref: TopicRef,
    private readonly start: Start | undefined,
    filter: string,
  ) {
    super(filter);
  }

  follow() {
    this.followWith(async (signal) => {
      await this.refresh(signal);
      if (!this.state.isLoaded) {
        // The first step is short, because the size of the records is not known yet.
        await this.stepBack(signal);
        if (this.state.records.length < PAGE_RECORDS) await this.stepBack(signal);
      }
      const deadline = performance.now() + BEHIND_MS_MAX;
      while (!(await this.stepForward(signal)).isLast) {
        if (performance.now() < deadline) continue;
        this.skipAhead();
        await this.stepForward(signal);
        break;
      }
      const tail = [...this.cursors.values()].reduce((sum, { end }) => sum + end, 0n);
      return { tail, pauseMs: Math.max(PAUSE_MS_MIN, PAUSE_MS_PER_PARTITION * this.cursors.size) };
    });
  }

  loadNewer() {
    let refreshed: Promise<void> | undefined;
    this.loadPage((signal) => (refreshed ??= this.refresh(signal)).then(() => this.stepForward(signal)));
  }

  loadOlder() {
    let refreshed: Promise<void> | undefined;
    this.loadPage((signal) => (refreshed ??= this.refresh(signal)).then(() => this.stepBack(signal)));
  }

  /** Updates the offsets, and gives each new partition a cursor. */
  private async refresh(signal: AbortSignal) {
    const { partitions, partitions_count: total } = await describeTopic(this.ref, { sizes: false }, signal);
    const available = partitions.filter((partition) => partition.end_offset !== null);
    await forEachConcurrently(available, async ({ partition, stream, key_header, start_offset, end_offset }) => {
      const [start, end] = [BigInt(start_offset ?? 0), BigInt(end_offset!)];
      let cursor = this.cursors.get(partition);
      if (!cursor) {
        const source = { basin: this.ref.basin, stream };
        const first = await this.locate(source, start, end, signal);
        cursor = { origin: { source, partition, keyHeader: key_header ?? "key" }, start, end, first, next: first };
      }
      signal.throwIfAborted();
      if (end < cursor.end) throw new Error("The topic was deleted and created again. Reload it to see its records.");
      this.cursors.set(partition, Object.assign(cursor, { start, end }));
    });
    const omission = `Only ${formatNumber(available.length)} of ${formatCount(total, "partition")} are included`;
    const isUnused = available.length > 0 && available.every(({ end_offset }) => Number(end_offset) === 0);
    this.update({ isUnused, omission: available.length < total ? omission : undefined });
  }

  /** Returns the offset at which the window starts in a partition. */
  private async locate(source: StreamRef, start: bigint, end: bigint, signal: AbortSignal): Promise<bigint> {
    const clamp = (offset: bigint) => (offset < start ? start : offset > end ? end : offset);
    // A partition that appears while the tails are followed may already have records.
    if (!this.start) return this.state.isLoaded ? clamp(end - BigInt(PAGE_RECORDS)) : end;
    const { kind, value } = this.start;
    if (!/^\d+$/.test(value)) throw new Error("The start position must be a whole number.");
    if (kind === "seq_num") return clamp(BigInt(value));
    if (start === end) return end;
    return clamp((await readBatch(source, { [kind]: value, count: 1 }, signal)).records[0]?.seqNum ?? end);
  }

  private async stepForward(signal: AbortSignal): Promise<Step> {
    const cursors = [...this.cursors.values()].filter(({ next, end }) => next < end);
    const { taken, exhausted, examined } = await this.merge(cursors, 1, async (cursor, count) => {
      const { records, next, isAtTail } = await this.read(cursor, { seq_num: cursor.next, count }, signal);
      return { records, isLast: isAtTail || next! >= cursor.end };
    });
    for (const record of taken) this.cursorOf(record).next = record.seqNum + 1n;
    for (const cursor of exhausted) if (cursor.next < cursor.end) cursor.next = cursor.end;
    const found = taken.filter(this.isShown);
    const all = this.state.records.concat(found);
    const records = newestThatFit(all);
    for (const record of all.slice(0, all.length - records.length)) this.cursorOf(record).first = record.seqNum + 1n;
    this.show(records);
    return { examined, found, isLast: this.state.isAtTail };
  }

  private async stepBack(signal: AbortSignal): Promise<Step> {
    const cursors = [...this.cursors.values()].filter(({ first, start }) => first > start);
    const read = (cursor: Cursor, count: number) => this.readBefore(cursor, count, signal);
    const { taken, exhausted, examined } = await this.merge(cursors, -1, read);
    for (const record of taken) this.cursorOf(record).first = record.seqNum;
    for (const cursor of exhausted) cursor.first = cursor.start;
    const found = taken.filter(this.isShown).reverse();
    const all = found.concat(this.state.records);
    const records = oldestThatFit(all);
    for (const record of all.slice(records.length).reverse()) this.cursorOf(record).next = record.seqNum;
    this.show(records);
    return { examined, found, isLast: this.state.isAtStart };
  }

  /**
   * Reads a run from each partition, and returns the nearest records in `direction`, with the partitions that have no
   * others. However many partitions there are, it holds only as many records as the window does.
   */
  private async merge(cursors: Cursor[], direction: 1 | -1, read: (cursor: Cursor, count: number) => Promise<Run>) {
    const takenMax = this.filter ? RECORDS_MAX : PAGE_RECORDS;
    const share = Math.max(BATCH_RECORDS_MIN, Math.ceil(RECORDS_MAX / cursors.length));
    const count = Math.min(share, takenMax, this.recordsPerBatch);
    const order = (a: StreamRecord, b: StreamRecord) =>
      direction *
      (Number(a.timestamp - b.timestamp) || a.origin!.partition - b.origin!.partition || Number(a.seqNum - b.seqNum));
    let [taken, examined] = [[] as StreamRecord[], 0];
    /** Every record up to this one has been seen. */
    let horizon: StreamRecord | undefined;
    const narrow = (record: StreamRecord) => (horizon = horizon && order(horizon, record) < 0 ? horizon : record);
    /** The farthest offset of each partition that was read to its end, if it had any record. */
    const ends = new Map<Cursor, bigint | undefined>();
    await forEachConcurrently(cursors, async (cursor) => {
      const { records, isLast } = await read(cursor, count);
      examined += records.length;
      if (isLast) ends.set(cursor, records.at(-1)?.seqNum);
      else narrow(records.at(-1)!);
      const all = taken.concat(records).filter((record) => !horizon || order(record, horizon) <= 0);
      taken = oldestThatFit(all.sort(order).slice(0, takenMax));
      if (taken.length < all.length) narrow(taken.at(-1)!);
    });
    const reached = new Map(taken.map((record) => [this.cursorOf(record), record.seqNum]));
    const exhausted = [...ends].filter(([cursor, last]) => reached.get(cursor) === last).map(([cursor]) => cursor);
    return { taken, exhausted, examined };
  }

  /** Reads up to `count` records before the window. Compaction leaves gaps, so an empty range is widened. */
  private async readBefore(cursor: Cursor, count: number, signal: AbortSignal): Promise<Run> {
    for (let stride = BigInt(count); ; stride *= 4n) {
      if (stride > EMPTY_PAGES_MAX * BigInt(count)) {
        cursor.first = await endOfRecords(cursor.origin.source, cursor.start, cursor.first, signal);
        stride = BigInt(count);
      }
      const from = cursor.first - stride > cursor.start ? cursor.first - stride : cursor.start;
      let [records, seen] = [[] as StreamRecord[], 0];
      for (let next: bigint | undefined = from; next !== undefined && next < cursor.first;) {
        const wanted: number = Math.min(Number(cursor.first - next), BATCH_RECORDS_MAX);
        const batch = await this.read(cursor, { seq_num: next, count: wanted }, signal);
        const inRange = batch.records.filter(({ seqNum }) => seqNum < cursor.first);
        records = newestThatFit(records.concat(inRange).slice(-count));
        seen += inRange.length;
        next = batch.isAtTail ? undefined : batch.next;
      }
      const isLast = from === cursor.start && seen === records.length;
      if (isLast || records.length > 0) return { records: records.reverse(), isLast };
    }
  }

  private async read({ origin }: Cursor, query: Query, signal: AbortSignal) {
    const batch = await readBatch(origin.source, query, signal);
    signal.throwIfAborted();
    for (const record of batch.records) record.origin = origin;
    if (batch.records.length > 0) {
      const fitting = Math.ceil((BATCH_BYTES_MAX * batch.records.length) / memoryOf(batch.records));
      this.recordsPerBatch = Math.min(fitting, BATCH_RECORDS_MAX);
    }
    return batch;
  }

  /** Moves each cursor so close to its tail that about one page is left in total. */
  private skipAhead() {
    const kept = BigInt(Math.ceil(PAGE_RECORDS / this.cursors.size));
    for (const cursor of this.cursors.values()) {
      const gap = cursor.end - kept - cursor.next;
      if (gap <= 0n) continue;
      cursor.next += gap;
      this.update({ skipped: this.state.skipped + gap });
    }
  }

  private show(records: StreamRecord[]) {
    const cursors = [...this.cursors.values()];
    const isAtStart = cursors.every(({ first, start }) => first <= start);
    const isUnchanged = records.every((record, index) => record === this.state.records[index]);
    if (!isUnchanged || records.length !== this.state.records.length) this.update({ records });
    this.update({ isLoaded: true, isAtStart, isAtTail: cursors.every(({ next, end }) => next >= end) });
  }

  /** Kafka consumers do not receive commands either. */
  private readonly isShown = (record: StreamRecord) => !commandOf(record) && this.matches(record);

  private cursorOf(record: StreamRecord): Cursor {
    return this.cursors.get(record.origin!.partition)!;
  }
}
