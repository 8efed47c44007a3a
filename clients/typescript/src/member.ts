// The bookkeeping of a consumer's member: its queued events, its jobs, and its progress for the server's window.
//
// This is a state machine without I/O or a clock. docs/contributors/client-rules.md lists its rules.

import { type Outcome, Outcomes } from "./outcomes.js";
import type { SubscriptionEvent } from "./records.js";
import type { Commit, LongJob, StreamEvent } from "./wire.js";

const LONG_JOB_MS = 1000;
/** The window is about two seconds of work, so this wait means that the handler has become much slower. */
const QUEUE_WAIT_MS_MAX = 10_000;
const INITIAL_WINDOW_RECORDS = 4;
/** A cancelled handler that has not returned after this time is stuck. */
const CANCELLATION_MS = 500;

/** An event that has a cursor. */
export interface Arrival extends StreamEvent {
  content?: SubscriptionEvent;
  bytes: number;
}

/** One call of the handler. */
export interface Job {
  event: QueuedEvent;
  stream: MemberStream;
  startedAt: number;
  /** The time at which the job exceeded its limit, and its event failed. */
  abandonedAt?: number;
  cancellation: AbortController;
}

interface QueuedEvent extends Arrival {
  session: number;
  order: number;
  arrivedAt: number;
  lastTimestamp: number;
  chain: Chain;
}

/** Events of one stream in which each continues the previous one. An event at the position starts a new chain. */
interface Chain {
  hasFailed: boolean;
}

interface MemberStream {
  id: string;
  queue: QueuedEvent[];
  chain: Chain;
  job?: Job;
}

/** The progress of a session. Its amounts are sums of weights. */
class MemberSession {
  isOpen = false;
  finished = 0;
  reported = 0;
  reportAfter = 1;
  hasUnreportedJobs = false;

  constructor(
    readonly number: number,
    readonly serverId: number,
  ) {}
}

/** Times are milliseconds of a monotonic clock. */
export class Member {
  id?: string;
  session = new MemberSession(0, 0);
  readonly jobs = new Set<Job>();
  readonly outcomes = new Outcomes();
  queuedBytes = 0;
  isCommitDue = false;
  /** True once no further job starts. The reports then give up all streams but those of the running jobs. */
  isStopping = false;
  /** The first session with this ID. The failures and long jobs of earlier ones are those of another member. */
  #firstSession = 0;
  /** The streams that have queued events, a job or a failure. */
  readonly #streams = new Map<string, MemberStream>();
  /** The first queued event of each stream without a job, oldest first. */
  #ready: QueuedEvent[] = [];
  #eventsCount = 0;
  #queuedWeight = 0;

  constructor(readonly concurrency: number) {}

  startSession(memberId: string, serverId: number): void {
    this.session = new MemberSession(this.session.number + 1, serverId);
    this.session.isOpen = true;
    this.session.hasUnreportedJobs = this.jobs.size > 0;
    if (memberId !== this.id) this.#firstSession = this.session.number;
    this.id = memberId;
  }

  /** Drops the queued events and those that still arrive. Counting them as finished would only bring more. */
  endSession(): void {
    this.session.isOpen = false;
    this.#ready = [];
    this.#queuedWeight = 0;
    this.queuedBytes = 0;
    for (const stream of this.#streams.values()) {
      stream.queue = [];
      this.#refresh(stream);
    }
  }

  /** Queues an event of the current session, unless it follows a failed one. */
  receive(arrival: Arrival, now: number): void {
    if (!this.session.isOpen) return;
    const { stream_id: id, delivery, content } = arrival;
    const stream: MemberStream = this.#streams.get(id) ?? { id, queue: [], chain: { hasFailed: false } };
    this.#streams.set(id, stream);
    if (delivery.at_position) {
      this.#dropQueue(stream);
      this.outcomes.removeFailure(id);
      stream.chain = { hasFailed: false };
    }
    this.session.reportAfter = delivery.report_after;
    const event = {
      ...arrival,
      session: this.session.number,
      order: this.#eventsCount++,
      arrivedAt: now,
      lastTimestamp: content?.type === "batch" ? content.records.at(-1)!.timestamp : 0,
      chain: stream.chain,
    };
    if (stream.chain.hasFailed) {
      this.#finish(stream, event);
    } else if (stream.job?.abandonedAt !== undefined) {
      this.#finish(stream, event, new Error("an earlier handler of this stream ignores its cancellation"));
    } else {
      stream.queue.push(event);
      this.#queuedWeight += delivery.weight;
      this.queuedBytes += event.bytes;
      if (stream.queue.length === 1) this.#refresh(stream);
    }
  }

  /** Returns a job for the oldest event whose stream has none, if a job may start. */
  startJob(now: number): Job | undefined {
    if (this.isStopping || this.jobs.size >= this.concurrency) return undefined;
    const oldest = this.#ready.shift();
    if (!oldest) return undefined;
    const stream = this.#streams.get(oldest.stream_id)!;
    stream.job = { event: this.#dequeue(stream), stream, startedAt: now, cancellation: new AbortController() };
    this.jobs.add(stream.job);
    return stream.job;
  }

  /** Applies the result of a handler. That of an abandoned job is ignored. */
  endJob(job: Job, error?: Error): void {
    const { stream, event } = job;
    if (job.abandonedAt === undefined) {
      this.#finish(stream, event, error);
      while (!error && stream.queue[0] && this.#isRepeat(stream.queue[0], event)) {
        this.#finish(stream, this.#dequeue(stream));
      }
    }
    this.jobs.delete(job);
    stream.job = undefined;
    this.#refresh(stream);
  }

  /** Fails the event of a job, which keeps its slot and its stream until it ends. */
  abandonJob(job: Job, error: Error, now: number): void {
    job.abandonedAt = now;
    this.#finish(job.stream, job.event, error);
    // Events are left if the stream has started again meanwhile.
    if (job.stream.queue.length > 0) this.#finish(job.stream, this.#dequeue(job.stream), error);
  }

  stuckJobsCount(now: number): number {
    return [...this.jobs].filter((job) => now - (job.abandonedAt ?? now) >= CANCELLATION_MS).length;
  }

  /** Returns true if the member holds much more work than a new session would send. */
  isOverloaded(now: number): boolean {
    const waitedMs = now - (this.#ready[0]?.arrivedAt ?? now);
    return waitedMs > QUEUE_WAIT_MS_MAX && this.#queuedWeight > this.concurrency + INITIAL_WINDOW_RECORDS;
  }

  /** True if the server needs a report before the next periodic one. */
  get isReportDue(): boolean {
    const { isOpen, finished, reported, reportAfter, hasUnreportedJobs } = this.session;
    return isOpen && (finished - reported >= Math.max(reportAfter, 1) || hasUnreportedJobs);
  }

  /** Returns a commit with only a report, and notes that it is sent. */
  startReport(now: number): Commit {
    this.session.reported = this.session.finished;
    this.session.hasUnreportedJobs = false;
    return this.commitBody([], now);
  }

  commitBody(outcomes: Outcome[], now: number): Commit {
    const cursors = outcomes.filter((outcome) => !outcome.failure).map((outcome) => outcome.cursor);
    if (!this.id) return { cursors };
    return {
      cursors,
      member_id: this.id,
      failures: outcomes.flatMap(({ failure, session }) => (failure && this.#owns(session) ? [failure] : [])),
      report: {
        session_id: this.session.serverId,
        finished: this.session.finished,
        long_jobs: this.#longJobs(now),
        stopping: this.isStopping,
      },
    };
  }

  /** Frees the room of an event in the window, and records its outcome unless its chain has failed earlier. */
  #finish(stream: MemberStream, event: QueuedEvent, error?: Error): void {
    this.session.finished += this.#sessionWeight(event);
    if (event.chain.hasFailed) return;
    if (!error) {
      this.outcomes.addAck(event.session, event);
      if (event.delivery.commit_now) this.isCommitDue = true;
      return;
    }
    event.chain.hasFailed = true;
    // If the stream has started again from its position, that is already the retry, or a seek has skipped the event.
    if (stream.chain !== event.chain) return;
    this.#dropQueue(stream);
    this.outcomes.addFailure(event.session, event, error);
    this.isCommitDue = true;
  }

  /** The timestamps count too, because a restore can give the same sequence numbers to newer records. */
  #isRepeat(queued: QueuedEvent, handled: QueuedEvent): boolean {
    const isCovered = queued.end_seq_num <= handled.end_seq_num && queued.lastTimestamp <= handled.lastTimestamp;
    return isCovered && queued.delivery.generation === handled.delivery.generation && this.#owns(handled.session);
  }

  #longJobs(now: number): LongJob[] {
    return [...this.jobs]
      .filter((job) => this.isStopping || now - job.startedAt >= LONG_JOB_MS)
      .filter((job) => job.abandonedAt === undefined && this.#owns(job.event.session))
      .map(({ event, stream }) => ({
        cursor: event.cursor,
        weight: stream.queue.reduce((sum, queued) => sum + queued.delivery.weight, this.#sessionWeight(event)),
      }));
  }

  #owns(session: number): boolean {
    return this.id !== undefined && session >= this.#firstSession;
  }

  #sessionWeight(event: QueuedEvent): number {
    return event.session === this.session.number ? event.delivery.weight : 0;
  }

  #dequeue(stream: MemberStream): QueuedEvent {
    const event = stream.queue.shift()!;
    this.#queuedWeight -= event.delivery.weight;
    this.queuedBytes -= event.bytes;
    return event;
  }

  #dropQueue(stream: MemberStream): void {
    if (!stream.job && stream.queue[0]) this.#ready.splice(this.#ready.indexOf(stream.queue[0]), 1);
    while (stream.queue.length > 0) this.session.finished += this.#sessionWeight(this.#dequeue(stream));
  }

  /** Lists the first event of a stream as ready, or removes the stream if there is nothing to remember. */
  #refresh(stream: MemberStream): void {
    if (stream.job) return;
    const [first] = stream.queue;
    if (first) this.#ready.splice(this.#ready.findLastIndex((event) => event.order < first.order) + 1, 0, first);
    else if (!stream.chain.hasFailed) this.#streams.delete(stream.id);
  }
}
