// The I/O of a consumer's member: its sessions, its time limits, and the calls of the handler.

import { Committer } from "./committer.js";
import { AttemptError, check, decoding, describe, RetryLater } from "./errors.js";
import { type Headers, IS_NODE, segment } from "./http.js";
import { arrivalOf, handlerBatchOf, type Job, Member } from "./member.js";
import { checkNames, type Names } from "./options.js";
import type { Batch } from "./records.js";
import { type Query, type ServerEvent, Sessions } from "./session.js";
import type { Logger } from "./settings.js";
import type { Transport } from "./transport.js";
import { Condition, Scope, sleep } from "./waiting.js";
import type { SubscriptionEvents } from "./wire.js";

const SUPERVISION_INTERVAL_MS = 250;
/** While its queued events have this size, the member does not read its session. */
const QUEUE_BYTES_MAX = 64 << 20;
/** Handlers that await no I/O would starve the heartbeats. After this time, no job starts until a timer has run. */
const TIME_SLICE_MS = 20;

/** Processes one batch. `signal` is aborted when the handler exceeds its time limit, or when `run` fails. */
export type Handler = (batch: Batch, signal: AbortSignal) => unknown;

export interface RunOptions {
  /** Makes `run` wait for its running handlers, commit, leave the consumer, and return. */
  signal?: AbortSignal;
  /** The number of streams that are handled at the same time, at most 1,000. The default is 1. */
  concurrency?: number;
  /** The milliseconds after which a handler is cancelled, and its batch fails. The default is one hour. */
  jobTimeMaxMs?: number;
  /**
   * The maximum number of records in a batch. With 1, each record is committed on its own, which suits long jobs. By
   * default, there is no such limit.
   */
  batchRecordsMax?: number;
  /** The name that operators see. In Node, the default is the host name and the process ID. */
  memberName?: string;
  /** The milliseconds after which the server fails a batch that is neither committed nor running. */
  commitTimeoutMs?: number;
  /** If true, batches include the records that fence or trim a stream. */
  includeCommands?: boolean;
}

const RUN_OPTIONS: Names<RunOptions> = {
  signal: true,
  concurrency: true,
  jobTimeMaxMs: true,
  batchRecordsMax: true,
  memberName: true,
  commitTimeoutMs: true,
  includeCommands: true,
};

export class Runner {
  readonly #member: Member;
  readonly #sessions: Sessions<SubscriptionEvents>;
  readonly #committer: Committer;
  readonly #query: Query;
  readonly #jobTimeMaxMs: number;
  readonly #logger: Logger;
  readonly #scope: Scope;
  readonly #mayReceive = new Condition(() => !this.#hasLeft && this.#member.queuedBytes < QUEUE_BYTES_MAX);
  #session?: Scope;
  #hasLeft = false;
  #sliceEndsAt = Infinity;

  constructor(
    transport: Transport,
    consumer: { name: string; headers: Headers },
    private readonly handler: Handler,
    private readonly options: RunOptions,
  ) {
    checkNames(options, RUN_OPTIONS);
    const { concurrency = 1, jobTimeMaxMs = 3_600_000, commitTimeoutMs = 0, batchRecordsMax } = options;
    check(typeof handler === "function", "the handler must be a function");
    check(Number.isInteger(concurrency) && concurrency >= 1 && concurrency <= 1000, "concurrency must be 1 to 1,000");
    check(jobTimeMaxMs > 0, "jobTimeMaxMs must be positive");
    const isLimitValid = batchRecordsMax === undefined || (Number.isInteger(batchRecordsMax) && batchRecordsMax >= 1);
    check(isLimitValid, "batchRecordsMax must be an integer of at least 1");
    const { name, headers } = consumer;
    const path = `/consumers/${segment(name)}/commit`;
    this.#query = {
      consumer: name,
      concurrency,
      batch_records_max: batchRecordsMax,
      member_name: options.memberName ?? defaultName(),
      commit_timeout_secs: Math.ceil(commitTimeoutMs / 1000),
      include_commands: options.includeCommands,
    };
    this.#jobTimeMaxMs = jobTimeMaxMs;
    this.#logger = transport.settings.logger;
    this.#scope = new Scope(transport.closed);
    this.#member = new Member(concurrency);
    this.#sessions = new Sessions(transport, { path: "/subscription", headers, retryTimeMs: Infinity });
    const target = { path, headers, signal: this.#scope.signal };
    this.#committer = new Committer(transport, target, this.#member, () => this.#endSession());
  }

  async run(): Promise<void> {
    const committer = this.#committer;
    try {
      await Promise.race([
        this.#supervise(),
        this.#receive(),
        committer.commitPeriodically(),
        committer.reportPeriodically(),
      ]);
    } catch (caught) {
      throw AttemptError.from(caught).final();
    } finally {
      this.#member.stop();
      this.#scope.end();
      // After an error, other members get these streams.
      this.#cancelJobs(0, "the member has stopped after an error");
      while (!this.#isIdle()) await sleep(SUPERVISION_INTERVAL_MS);
    }
  }

  /** Checks the time limits, and returns once the member has stopped cleanly. */
  async #supervise(): Promise<void> {
    const member = this.#member;
    while (!(member.isStopping && this.#isIdle())) {
      await sleep(SUPERVISION_INTERVAL_MS, this.#scope.signal);
      this.#cancelJobs(this.#jobTimeMaxMs, "the handler did not finish within its time limit");
      member.tick(performance.now());
      this.#dispatch();
      if (member.isStopping) continue;
      await this.#leaveWhileStuck();
      if (member.isOverloaded(performance.now())) {
        this.#logger.info("handler has become slow; returning the queued events");
        await this.#restartSession();
      } else if (member.hasTooManyFailedStreams()) {
        this.#logger.info("too many streams have failed or were returned; restarting the session");
        await this.#restartSession();
      }
    }
    this.#hasLeft = true;
    const error = await this.#committer.leave();
    if (error) throw error.final(true);
  }

  #isIdle(): boolean {
    return this.#member.stuckJobsCount(performance.now()) === this.#member.jobs.size;
  }

  async #leaveWhileStuck(): Promise<void> {
    const hadLeft = this.#hasLeft;
    this.#hasLeft = this.#member.stuckJobsCount(performance.now()) === this.#member.concurrency;
    if (hadLeft || !this.#hasLeft) return;
    this.#logger.warn("all handlers ignore their cancellation; leaving the consumer until one returns");
    // After an error, the outcomes stay pending.
    await this.#committer.leave();
  }

  async #restartSession(): Promise<void> {
    const session = this.#session;
    this.#member.endSession();
    // This keeps the next session from repeating work. After an error, the outcomes stay pending.
    await this.#committer.commit();
    if (this.#session === session) this.#endSession();
  }

  /** Runs one session after another. Ends only with an error that no retry can cure. */
  async #receive(): Promise<never> {
    const { signal } = this.#scope;
    const { retrier } = this.#sessions;
    for (;;) {
      await this.#mayReceive.wait(signal);
      const memberId = this.#member.id;
      this.#session = new Scope(signal);
      const error = await this.#runSession(memberId, this.#session.signal).catch(AttemptError.from);
      this.#endSession();
      if (error.code === "member_not_found" && memberId) {
        // The token is now that of another principal, or the consumer has been created again.
        this.#member.id = undefined;
      } else if (error.code === "session_expired" || error.code === "aborted") {
        await retrier.backOff(error, signal);
      } else if (!(await retrier.retry(error, signal))) {
        throw error;
      }
    }
  }

  async #runSession(memberId: string | undefined, signal: AbortSignal): Promise<never> {
    for await (const event of this.#sessions.events({ ...this.#query, member_id: memberId }, signal)) {
      decoding(() => this.#apply(event));
      this.#dispatch();
      await this.#mayReceive.wait(signal);
    }
    throw new AttemptError("transport", "the session has ended");
  }

  #apply(event: ServerEvent<SubscriptionEvents>): void {
    const { name, data } = event;
    const arrival = arrivalOf(event);
    if (arrival) {
      this.#member.receive(arrival, performance.now());
    } else if (name === "stream_error") {
      this.#logger.warn(`stream cannot be read; retrying: ${JSON.stringify(data.stream)}: ${data.message}`);
    } else if (name === "ping" && data.member_id && !this.#hasLeft) {
      this.#member.startSession(data.member_id, data.session_id);
    }
  }

  #endSession(): void {
    this.#member.endSession();
    this.#session?.end();
    this.#dispatch();
  }

  /** Must follow each change of the member. It starts jobs, and wakes the loops that have work. */
  #dispatch(): void {
    while (performance.now() < this.#sliceEndsAt) {
      if (this.options.signal?.aborted) this.#member.stop();
      const job = this.#member.startJob(performance.now());
      if (!job) break;
      if (this.#sliceEndsAt === Infinity) this.#startSlice();
      void this.#handle(job).then((error) => {
        this.#member.endJob(job, error);
        this.#dispatch();
      });
    }
    this.#committer.wake();
    this.#mayReceive.notify();
  }

  #startSlice(): void {
    this.#sliceEndsAt = performance.now() + TIME_SLICE_MS;
    // A heartbeat needs several turns of the event loop, which a late timer alone would not leave.
    void sleep(TIME_SLICE_MS / 2).then(() => {
      this.#sliceEndsAt = Infinity;
      this.#dispatch();
    });
  }

  /** Returns the handler's error, if there is one. */
  async #handle({ event, cancellation }: Job): Promise<Error | undefined> {
    const { content } = event;
    if (content?.type === "trimmed") {
      const range = `${content.start} to ${content.end - 1} of ${JSON.stringify(content.stream)}`;
      this.#logger.warn(`records were trimmed before they were delivered: ${range}`);
    }
    const batch = handlerBatchOf(event);
    if (!batch) return undefined;
    try {
      await this.handler(batch, cancellation.signal);
      return undefined;
    } catch (caught) {
      const error = caught instanceof Error ? caught : new Error(describe(caught));
      const place = `stream ${JSON.stringify(batch.stream)} in attempt ${batch.attempt}`;
      const details = error instanceof RetryLater ? error.message : error.stack;
      if (!cancellation.signal.aborted) this.#logger.warn(`handler has failed for ${place}: ${details}`);
      return error;
    }
  }

  #cancelJobs(timeMaxMs: number, reason: string): void {
    for (const job of this.#member.abandonJobs(performance.now(), timeMaxMs, reason)) {
      this.#logger.warn(`handler is cancelled for stream ${JSON.stringify(job.event.stream)}: ${reason}`);
      job.cancellation.abort(new Error(reason));
    }
  }
}

function defaultName(): string | undefined {
  return IS_NODE ? `${process.getBuiltinModule("node:os").hostname().slice(0, 100)}:${process.pid}` : undefined;
}
