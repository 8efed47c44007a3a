// The commits, reports and heartbeats of a member (docs/reference/http-api.md, "Commit and report").

import { Call, Pace } from "./call.js";
import { AttemptError } from "./errors.js";
import type { Headers } from "./http.js";
import type { Member } from "./member.js";
import type { Outcome } from "./outcomes.js";
import { doubled, Retrier } from "./retry.js";
import type { Transport } from "./transport.js";
import { Condition } from "./waiting.js";
import type { Commit } from "./wire.js";

const INTERVAL_MS = 1000;
/** The time for which one request is retried. The commit then starts again, with the latest outcomes. */
const RETRY_TIME_MS = 2000;

interface CommitTarget {
  path: string;
  headers: Headers;
  signal: AbortSignal;
}

/** Calls `endSession` when the server no longer has the member's current session. */
export class Committer {
  readonly #commitDue = new Condition(() => this.member.isCommitDue);
  readonly #reportDue = new Condition(() => this.member.isReportDue);
  /** Its retry time doubles with each timeout, so that a slow cluster can respond. */
  readonly #commitTiming = { pace: new Pace(), retryTimeMs: RETRY_TIME_MS };
  readonly #reportTiming = { pace: new Pace(), retryTimeMs: RETRY_TIME_MS };

  constructor(
    private readonly transport: Transport,
    private readonly target: CommitTarget,
    private readonly member: Member,
    private readonly endSession: () => void,
  ) {}

  /** Must follow each change of the member. */
  wake(): void {
    this.#commitDue.notify();
    this.#reportDue.notify();
  }

  /** Ends only with an error that no retry can cure. */
  async commitPeriodically(): Promise<never> {
    for (;;) {
      await this.#commitDue.wait(this.target.signal, INTERVAL_MS);
      await this.#commitWithRetries(Infinity);
    }
  }

  /** Shows that the member is alive, and opens the window. A report never waits for a commit with cursors. */
  async reportPeriodically(): Promise<never> {
    for (;;) {
      await this.#reportDue.wait(this.target.signal, INTERVAL_MS);
      const report = this.member.startReport(performance.now());
      // The next report replaces a lost one.
      if (report.member_id) await this.#send(report);
    }
  }

  /** Sends all pending outcomes, including those that follow a request for an unavailable group. Returns any error. */
  async commit(): Promise<AttemptError | undefined> {
    this.member.isCommitDue = false;
    let unavailable: AttemptError | undefined;
    for (const outcomes of this.member.outcomes.commits()) {
      const error = await this.#sendOutcomes(outcomes);
      if (error?.code === "unavailable") {
        unavailable = error;
        continue;
      }
      if (error && error.code !== "invalid") return error;
      if (error) this.#warn("the server has refused a commit, so its records will be handled again", error);
      this.member.outcomes.forget(outcomes);
    }
    return unavailable;
  }

  /** Commits, reports that the member stops on purpose, and then ends its session. Returns any error of the commit. */
  async leave(): Promise<AttemptError | void> {
    this.member.endSession();
    const commitError = await this.#commitWithRetries().catch(AttemptError.from);
    if (this.member.id) {
      const error = await this.#send({ ...this.member.startReport(performance.now()), leave: true });
      if (error) this.#warn("member could not leave; its unfinished events count as failed", error);
    }
    this.member.id = undefined;
    this.endSession();
    return commitError;
  }

  async #commitWithRetries(retryTimeMs?: number): Promise<void> {
    const retrier = new Retrier(this.transport, retryTimeMs);
    for (let error = await this.commit(); error; error = await this.commit()) {
      if (!(await retrier.retry(error, this.target.signal))) throw error;
    }
    retrier.recordProgress();
  }

  async #sendOutcomes(outcomes: Outcome[]): Promise<AttemptError | undefined> {
    const commit = this.member.commitBody(outcomes, performance.now());
    const timing = this.#commitTiming;
    const error = await this.#send(commit, timing);
    timing.retryTimeMs = error?.code === "timeout" ? doubled(timing.retryTimeMs) : RETRY_TIME_MS;
    // The cursors are valid without the ID, which `#send` has forgotten.
    return error?.code === "member_not_found" && commit.member_id ? this.#sendOutcomes(outcomes) : error;
  }

  async #send(commit: Commit, timing = this.#reportTiming): Promise<AttemptError | undefined> {
    const plan = { ...this.target, ...timing, body: JSON.stringify(commit), isUrgent: true, decode: () => undefined };
    const error = await new Call(this.transport, { ...plan, method: "POST" }).run().catch(AttemptError.from);
    const { id, session } = this.member;
    const isCurrent = id !== undefined && id === commit.member_id;
    if (error?.code === "member_not_found" && isCurrent) {
      this.member.id = undefined;
      this.endSession();
    }
    if (error?.code !== "session_expired") return error;
    if (isCurrent && session.isOpen && session.serverId === commit.report?.session_id) this.endSession();
    // The server has applied a commit that fails with this code.
    return undefined;
  }

  #warn(message: string, error: AttemptError): void {
    this.transport.settings.logger.warn(`${message}: ${error.code}: ${error.message}`);
  }
}
