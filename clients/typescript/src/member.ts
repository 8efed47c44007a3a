// The bookkeeping of a consumer's member: its queued events, its jobs, and its progress for the server's window.
//
// This is a state machine without I/O or a clock. docs/contributors/client-rules.md lists its rules.

import { type FailureCause, type Outcome, Outcomes, UNSTARTED } from "./outcomes.js";
import { type Batch, batchOf, decodeEvent, type SubscriptionEvent } from "./records.js";
import { HandledSpans, type Span } from "./repeats.js";
import type { ServerEvent } from "./session.js";
import type { Commit, LongJob, StreamEvent, SubscriptionEvents } from "./wire.js";

const LONG_JOB_MS = 1000;
/** The window is about two seconds of work, so this wait means that the handler has become much slower. */
const QUEUE_WAIT_MS_MAX = 10_000;
const INITIAL_WINDOW_RECORDS = 4;
/** A cancelled handler that has not returned after this time is stuck. */
const CANCELLATION_MS = 500;
/** A busy member returns a stream whose first event has waited for this time. */
const RETURN_WAIT_MS = 2000;
/** A failed or returned stream may never come back. Beyond this number, the member restarts its session. */
const FAILED_STREAMS_MAX = 10_000;
/** After this many failures, a batch that only reports missed records no longer holds up its stream. */
const MISSED_FAILURES_MAX = 3;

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
  /** True once `tick` has found that it is a long job, or the member is stopping. */
  isLong?: boolean;
  /** True if other streams were returned while it ran. Its stream must then not go ahead of them. */
  mustYield?: boolean;
  cancellation: AbortController;
}

interface QueuedEvent extends Arrival {
  session: number;
  order: number;
  arrivedAt: number;
  /** An event without records has none. */
  span?: Span;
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
  /** The flag of the latest event. Without it, the server rejects `busy` and `unstarted`. */
  mayReturn = false;
  /** True while long jobs occupy all slots, and the member returns its other streams. */
  isBusy = false;
  /** True if the server does not know of a running job yet, or of a change of `isBusy`. */
  hasUnreportedChange = false;

  constructor(
    readonly number: number,
    readonly serverId: number,
  ) {}

  setBusy(isBusy: boolean): void {
    if (isBusy !== this.isBusy) this.hasUnreportedChange = true;
    this.isBusy = isBusy;
  }
}

/** Times are milliseconds of a monotonic clock. */
export class Member {
  id?: string;
  session = new MemberSession(0, 0);
  readonly jobs = new Set<Job>();
  readonly outcomes = new Outcomes();
  queuedBytes = 0;
  isCommitDue = false;
  isStopping = false;
  /** The first session with this ID. The failures and long jobs of earlier ones are those of another member. */
  #firstSession = 0;
  /** The streams that have queued events, a job or a failure. */
  readonly #streams = new Map<string, MemberStream>();
  /** The first queued event of each stream without a job, oldest first. */
  #ready: QueuedEvent[] = [];
  #handled = new HandledSpans();
  #eventsCount = 0;
  #queuedWeight = 0;

  constructor(readonly concurrency: number) {}

  startSession(memberId: string, serverId: number): void {
    this.session = new MemberSession(this.session.number + 1, serverId);
    this.session.isOpen = true;
    this.session.hasUnreportedChange = this.jobs.size > 0;
    if (memberId === this.id) return;
    this.id = memberId;
    this.#firstSession = this.session.number;
    this.#handled = new HandledSpans();
  }

  /** Drops the queued events and those that still arrive. Counting them as finished would only bring more. */
  endSession(): void {
    this.session.isOpen = false;
    this.session.setBusy(false);
    this.#ready = [];
    this.#queuedWeight = 0;
    this.queuedBytes = 0;
    for (const stream of this.#streams.values()) {
      stream.queue = [];
      // A failed stream needs no state any more, because the next session starts each stream at its position.
      if (!stream.job) this.#streams.delete(stream.id);
    }
  }

  /** Starts no further job. The reports then give up all streams but those of the running jobs. */
  stop(): void {
    this.isStopping = true;
    this.session.setBusy(false);
    for (const job of this.jobs) job.isLong = true;
  }

  /** Queues an event of the current session, unless it follows a failed one or repeats a successful one. */
  receive(arrival: Arrival, now: number): void {
    if (!this.session.isOpen) return;
    const { stream_id: id, delivery } = arrival;
    const stream: MemberStream = this.#streams.get(id) ?? { id, queue: [], chain: { hasFailed: false } };
    this.#streams.set(id, stream);
    if (delivery.at_position) {
      this.#dropQueue(stream);
      this.outcomes.removeFailure(id);
      stream.chain = { hasFailed: false };
    }
    this.session.reportAfter = delivery.report_after;
    this.session.mayReturn = delivery.may_return ?? false;
    if (!delivery.may_return) this.session.setBusy(false);
    const event = {
      ...arrival,
      session: this.session.number,
      order: this.#eventsCount++,
      arrivedAt: now,
      span: spanOf(arrival),
      chain: stream.chain,
    };
    if (stream.chain.hasFailed) {
      this.#freeWindow(event);
    } else if (stream.job?.abandonedAt !== undefined) {
      this.#fail(stream, event, new Error("an earlier handler of this stream ignores its cancellation"));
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
    // Once its stream has a job, this queue would no longer count, and the session would never restart.
    if (this.isOverloaded(now)) return undefined;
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
    if (job.abandonedAt !== undefined) {
      // Its event has failed already.
    } else if (error) {
      this.#fail(stream, event, error);
    } else {
      this.#ack(event);
      if (event.span && this.#owns(event.session)) this.#handled.add(stream.id, event.span);
    }
    this.jobs.delete(job);
    this.session.setBusy(false);
    stream.job = undefined;
    this.#refresh(stream);
    const [next] = stream.queue;
    if (job.mustYield && next?.delivery.may_return) {
      this.#ready.splice(this.#ready.indexOf(next), 1);
      this.#fail(stream, this.#dequeue(stream), UNSTARTED);
    }
  }

  /** Finds new long jobs. If long jobs occupy all slots, returns the streams that have waited for a slot. */
  tick(now: number): void {
    const { session } = this;
    for (const job of this.jobs) {
      if (job.isLong || now - job.startedAt < LONG_JOB_MS) continue;
      job.isLong = true;
      session.hasUnreportedChange = true;
    }
    const longJobs = [...this.jobs].filter((job) => job.isLong || job.abandonedAt !== undefined);
    session.setBusy(session.isOpen && session.mayReturn && !this.isStopping && longJobs.length >= this.concurrency);
    if (!session.isBusy) return;
    const isDue = (event: QueuedEvent) => event.delivery.may_return && now - event.arrivedAt >= RETURN_WAIT_MS;
    const returned = this.#ready.filter(isDue);
    this.#ready = this.#ready.filter((event) => !isDue(event));
    for (const event of returned) {
      const stream = this.#streams.get(event.stream_id)!;
      this.#fail(stream, this.#dequeue(stream), UNSTARTED);
    }
    for (const job of this.jobs) job.mustYield ||= returned.length > 0;
  }

  /** Fails and returns the jobs that have run for `timeMaxMs`. They keep their slots and streams until they end. */
  abandonJobs(now: number, timeMaxMs: number, reason: string): Job[] {
    const overdue = [...this.jobs].filter((job) => job.abandonedAt === undefined && now - job.startedAt >= timeMaxMs);
    for (const job of overdue) {
      const error = new Error(reason);
      job.abandonedAt = now;
      this.#fail(job.stream, job.event, error);
      // Events are left if the stream has started again meanwhile.
      if (job.stream.queue.length > 0) this.#fail(job.stream, this.#dequeue(job.stream), error);
    }
    return overdue;
  }

  stuckJobsCount(now: number): number {
    return [...this.jobs].filter((job) => now - (job.abandonedAt ?? now) >= CANCELLATION_MS).length;
  }

  /** Returns true if the member holds much more work than a new session would send. */
  isOverloaded(now: number): boolean {
    const waitedMs = now - (this.#ready[0]?.arrivedAt ?? now);
    return waitedMs > QUEUE_WAIT_MS_MAX && this.#queuedWeight > this.concurrency + INITIAL_WINDOW_RECORDS;
  }

  hasTooManyFailedStreams(): boolean {
    if (this.#streams.size <= FAILED_STREAMS_MAX) return false;
    return [...this.#streams.values()].filter(({ chain, job }) => chain.hasFailed && !job).length > FAILED_STREAMS_MAX;
  }

  /** True if the server needs a report before the next periodic one. */
  get isReportDue(): boolean {
    const { isOpen, finished, reported, reportAfter, hasUnreportedChange } = this.session;
    return isOpen && (finished - reported >= Math.max(reportAfter, 1) || hasUnreportedChange);
  }

  /** Returns a commit with only a report, and notes that it is sent. */
  startReport(now: number): Commit {
    this.session.reported = this.session.finished;
    this.session.hasUnreportedChange = false;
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
        busy: this.session.isBusy,
      },
    };
  }

  #ack(event: QueuedEvent): void {
    this.#freeWindow(event);
    if (event.chain.hasFailed) return;
    this.outcomes.addAck(event.session, event);
    if (event.delivery.commit_now) this.isCommitDue = true;
  }

  /** Fails an event, and drops the rest of its chain. Only the first failure of a chain is reported. */
  #fail(stream: MemberStream, event: QueuedEvent, cause: FailureCause): void {
    this.#freeWindow(event);
    if (event.chain.hasFailed) return;
    event.chain.hasFailed = true;
    // If the stream has started again from its position, that is already the retry, or a seek has skipped the event.
    if (stream.chain !== event.chain) return;
    this.#dropQueue(stream);
    this.outcomes.addFailure(event.session, event, cause);
    this.isCommitDue = true;
  }

  /** Counts an event as finished. This happens once for each event, whether it is handled, failed or dropped. */
  #freeWindow(event: QueuedEvent): void {
    this.session.finished += this.#sessionWeight(event);
  }

  #longJobs(now: number): LongJob[] {
    return [...this.jobs]
      .filter((job) => job.isLong || now - job.startedAt >= LONG_JOB_MS)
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
    const readyIndex = !stream.job && stream.queue[0] ? this.#ready.indexOf(stream.queue[0]) : -1;
    if (readyIndex >= 0) this.#ready.splice(readyIndex, 1);
    while (stream.queue.length > 0) this.#freeWindow(this.#dequeue(stream));
  }

  /** Acknowledges the repeats of an idle stream. Then lists it as ready, or removes it if it has no state. */
  #refresh(stream: MemberStream): void {
    if (stream.job) return;
    while (stream.queue[0] && this.#handled.covers(stream.id, stream.queue[0].span)) this.#ack(this.#dequeue(stream));
    const [first] = stream.queue;
    if (first) this.#ready.splice(this.#ready.findLastIndex((event) => event.order < first.order) + 1, 0, first);
    else if (!stream.chain.hasFailed) this.#streams.delete(stream.id);
  }
}

/** Returns `undefined` for an event without a cursor. One of an unknown kind is treated as an empty batch. */
export function arrivalOf(event: ServerEvent<SubscriptionEvents>): Arrival | undefined {
  if (event.name !== "batch" && event.name !== "trimmed" && !("cursor" in event.data)) return undefined;
  const { stream, stream_id, end_seq_num, cursor, delivery } = event.data as StreamEvent;
  return { stream, stream_id, end_seq_num, cursor, delivery, bytes: event.bytes, content: decodeEvent(event) };
}

/** Returns the argument of the handler, or `undefined` if the event is committed without it. */
export function handlerBatchOf(event: Arrival): Batch | undefined {
  const { content } = event;
  if (content?.type !== "trimmed") return content?.type === "batch" ? content : undefined;
  const batch = batchOf(event, [], content.end - content.start);
  return batch.failures < MISSED_FAILURES_MAX ? batch : undefined;
}

function spanOf({ content, delivery, end_seq_num: end }: Arrival): Span | undefined {
  if (content?.type !== "batch") return undefined;
  const { records } = content;
  return { generation: delivery.generation, first: records[0]!.seqNum, end, lastTimestamp: records.at(-1)!.timestamp };
}
