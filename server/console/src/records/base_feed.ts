// What the feeds of a stream and of a topic share: their state, and the one activity that runs at a time.

import { ApiError } from "../api/http";
import type { StreamRecord } from "../api/records";
import { Store } from "../lib/store";
import { sleep, untilVisible } from "../lib/wait";
import { BYTES_MAX, memoryOf } from "./buffer";
import { matcher } from "./record";

/** One step backwards or forwards ends after this many matches, or after examining `SCAN_RECORDS_MAX` records. */
export const PAGE_RECORDS = 200;
const SCAN_RECORDS_MAX = 100_000;
export const BATCH_BYTES_MAX = 1 << 20;
const RETRY_MS = 2000;

export interface FeedState {
  activity: "idle" | "loading" | "following";
  /** The matching records in the window, oldest first. */
  records: StreamRecord[];
  /** In a stream, the window covers the sequence numbers from `first` up to, but not including, `next`. */
  first?: bigint;
  next?: bigint;
  /** True once the position of the window is known. */
  isLoaded: boolean;
  /** True if no record was ever appended. */
  isUnused: boolean;
  isAtStart: boolean;
  isAtTail: boolean;
  /** The number of sequence numbers that following has skipped. */
  skipped: bigint;
  recordsPerSec?: number;
  /** Explains which records the window leaves out. */
  omission?: string;
  error?: Error;
}

/** The outcome of one round of reads. */
export interface Step {
  examined: number;
  found: StreamRecord[];
  isLast: boolean;
}

export abstract class BaseFeed {
  protected state: FeedState = {
    activity: "loading",
    records: [],
    isLoaded: false,
    isUnused: false,
    isAtStart: false,
    isAtTail: false,
    skipped: 0n,
  };
  /** The state for display, which changes at most once per frame. */
  readonly shown = new Store(this.state);
  protected readonly matches: (record: StreamRecord) => boolean;
  private controller = new AbortController();
  private isFrameRequested = false;
  private rateSample?: { time: number; tail: bigint };

  constructor(protected readonly filter: string) {
    this.matches = matcher(filter);
  }

  /** Follows the tail until `pause` is called or an error is permanent. */
  abstract follow(): void;
  abstract loadNewer(): void;
  abstract loadOlder(): void;

  /** Stops following or loading. */
  pause() {
    this.controller.abort();
    this.update({ activity: "idle", error: undefined });
  }

  /** Repeats `step` while the tab is visible. It returns the position of the tail, and the pause before the next. */
  protected followWith(step: (signal: AbortSignal) => Promise<{ tail?: bigint; pauseMs: number }>) {
    this.rateSample = undefined;
    this.run("following", async (signal) => {
      for (;;) {
        await untilVisible(signal);
        try {
          const { tail, pauseMs } = await step(signal);
          this.update({ error: undefined, recordsPerSec: tail === undefined ? undefined : this.measureRate(tail) });
          await sleep(pauseMs, signal);
        } catch (error) {
          if (!(error instanceof ApiError && error.isTransient)) throw error;
          this.update({ error });
          await sleep(RETRY_MS, signal);
        }
      }
    });
  }

  /** Repeats `step` until it has found or examined enough records for one page. */
  protected loadPage(step: (signal: AbortSignal) => Promise<Step>) {
    this.run("loading", async (signal) => {
      const total = { examined: 0, found: 0, bytes: 0 };
      while (total.found < PAGE_RECORDS && total.examined < SCAN_RECORDS_MAX && total.bytes < BYTES_MAX / 2) {
        const { examined, found, isLast } = await step(signal);
        if (isLast) return;
        total.examined += examined;
        total.found += found.length;
        total.bytes += memoryOf(found);
      }
    });
  }

  protected update(changes: Partial<FeedState>) {
    this.state = { ...this.state, ...changes };
    if (this.isFrameRequested) return;
    this.isFrameRequested = true;
    requestAnimationFrame(() => {
      this.isFrameRequested = false;
      this.shown.set(this.state);
    });
  }

  /** Returns the growth per second, averaged over at least a second. */
  private measureRate(tail: bigint): number | undefined {
    const [previous, sample] = [this.rateSample, { time: performance.now(), tail }];
    if (previous && sample.time - previous.time < 1000) return this.state.recordsPerSec;
    this.rateSample = sample;
    return previous && (Number(sample.tail - previous.tail) * 1000) / (sample.time - previous.time);
  }

  /** Replaces the running activity. */
  private run(activity: FeedState["activity"], work: (signal: AbortSignal) => Promise<void>) {
    this.controller.abort();
    this.controller = new AbortController();
    const { signal } = this.controller;
    const finish = (error?: Error) => signal.aborted || this.update({ activity: "idle", error });
    this.update({ activity, error: undefined });
    work(signal).then(() => finish(), finish);
  }
}
