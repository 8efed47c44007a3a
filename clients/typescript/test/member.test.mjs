// Runs clients/member-traces.txt against the state machine of a member. It needs no server.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { build } from "esbuild";

// The package does not export the state machine.
const contents = 'export * from "../src/member.ts"; export { RetryLater } from "../src/errors.ts";';
const stdin = { contents, resolveDir: import.meta.dirname };
const { outputFiles } = await build({ stdin, bundle: true, format: "esm", target: "es2023", write: false });
const bundle = `data:text/javascript,${encodeURIComponent(outputFiles[0].text)}`;
const { arrivalOf, handlerBatchOf, Member, RetryLater } = await import(bundle);

function parseOptions(words) {
  const pairs = words.map((word) => word.split("="));
  return Object.fromEntries(pairs.map(([name, value = true]) => [name, /^\d+$/.test(value) ? Number(value) : value]));
}

function serverEvent(cursor, { kind = "batch", timestamp = 0, ...fields }) {
  const [streamId, first, end] = cursor.match(/\d+/g).map(Number);
  const length = kind === "batch" ? end - first : 0;
  const records = Array.from({ length }, (_, index) => ({ seq_num: first + index, timestamp }));
  const delivery = { attempt: 1, weight: length || 1, report_after: 100, generation: 0, ...fields };
  const range = { start_seq_num: first, end_seq_num: end };
  const data = { stream: "s", stream_id: String(streamId), cursor, delivery, records, ...range };
  return { name: kind === "empty" ? "batch" : kind, data, bytes: 0 };
}

function describeFailure({ cursor, unstarted, delay_ms, reason }) {
  if (delay_ms !== undefined) return `postponed=${cursor}/${delay_ms}/${reason}`;
  return `${unstarted ? "returned" : "failed"}=${cursor}`;
}

function namesOfTrue(flags) {
  return Object.keys(flags).filter((name) => flags[name]);
}

/** Has a method for each step, which returns the words of its result. */
class Player {
  now = 0;
  sessionId = 100;
  jobs = new Map();

  play(step) {
    const loop = step.match(/^for (\d+): (.+)$/);
    if (loop) {
      for (let index = 0; index < Number(loop[1]); index++) {
        for (const inner of loop[2].replaceAll("$", index).split("; ")) this.play(inner);
      }
      return;
    }
    const [action, expected] = step.split(" -> ");
    const [command, ...args] = action.split(" ");
    const result = this[command](...args)?.join(" ") || "nothing";
    if (expected) assert.equal(`${action} -> ${result}`, step);
  }

  only() {}

  run(concurrency) {
    this.member = new Member(Number(concurrency));
    this.connect("first");
  }

  event(cursor, ...options) {
    const arrival = arrivalOf(serverEvent(cursor, parseOptions(options)));
    if (arrival) this.member.receive(arrival, this.now);
  }

  start() {
    const started = [];
    for (let job = this.member.startJob(this.now); job; job = this.member.startJob(this.now)) {
      this.jobs.set(job.event.cursor, job);
      if (handlerBatchOf(job.event)) started.push(job.event.cursor);
      else this.member.endJob(job);
    }
    return started;
  }

  drain() {
    const handled = [];
    for (let started = this.start(); started.length > 0; started = this.start()) {
      handled.push(...started);
      for (const cursor of started) this.ack(cursor);
    }
    return handled;
  }

  batch(cursor) {
    const { records, missed, attempt, failures, retryCause = "" } = handlerBatchOf(this.jobs.get(cursor).event);
    const fields = { records: records.length, missed, attempt, failures, retry_cause: retryCause };
    return Object.entries(fields).map((field) => field.join("="));
  }

  ack(cursor) {
    this.member.endJob(this.jobs.get(cursor));
  }

  fail(cursor, ...options) {
    const { delay_ms, reason } = parseOptions(options);
    this.member.endJob(this.jobs.get(cursor), reason ? new RetryLater(delay_ms, reason) : new Error("scripted"));
  }

  wait(durationMs) {
    const { member } = this;
    this.now += Number(durationMs);
    member.tick(this.now);
    if (!member.isStopping && (member.isOverloaded(this.now) || member.hasTooManyFailedStreams())) member.endSession();
  }

  cancel(limitMs) {
    return this.member.abandonJobs(this.now, Number(limitMs), "too slow").map((job) => job.event.cursor);
  }

  stuck() {
    return [this.member.stuckJobsCount(this.now)];
  }

  stop() {
    this.member.stop();
  }

  disconnect() {
    this.member.endSession();
  }

  connect(memberId) {
    this.member.endSession();
    this.member.startSession(memberId, ++this.sessionId);
  }

  refuse() {
    this.member.id = undefined;
    this.member.endSession();
  }

  due() {
    const { isCommitDue, isReportDue, session } = this.member;
    return namesOfTrue({ commit: isCommitDue, report: isReportDue, reconnect: !session.isOpen });
  }

  report() {
    const { report } = this.member.startReport(this.now);
    if (!report) return [];
    const { session_id, finished, long_jobs, stopping, busy } = report;
    assert.equal(session_id, this.sessionId);
    const longJobs = long_jobs.map(({ cursor, weight }) => `long=${cursor}/${weight}`);
    return [`finished=${finished}`, ...longJobs.sort(), ...namesOfTrue({ stopping, busy })];
  }

  send() {
    this.member.isCommitDue = false;
    this.inFlight = this.member.outcomes.commits();
    const bodies = this.inFlight.map((outcomes) => this.member.commitBody(outcomes, this.now));
    return bodies.flatMap(({ cursors, failures = [] }) => [...cursors, ...failures.map(describeFailure)]).sort();
  }

  stored() {
    for (const outcomes of this.inFlight) this.member.outcomes.forget(outcomes);
  }

  commit() {
    const sent = this.send();
    this.stored();
    return sent;
  }

  requests() {
    return this.member.outcomes.commits().map((outcomes) => outcomes.length);
  }
}

const [, ...traces] = readFileSync(new URL("../../member-traces.txt", import.meta.url), "utf8").split("\n== ");
assert(traces.length > 0);
for (const trace of traces) {
  const [name, ...lines] = trace.split(/\r?\n/);
  const steps = lines.filter((line) => line.startsWith("    ")).map((line) => line.trim());
  if (steps[0].startsWith("only ") && !steps[0].includes("typescript")) continue;
  test(name, () => {
    const player = new Player();
    for (const step of steps) player.play(step);
  });
}
