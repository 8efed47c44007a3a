// The state machine of a member, in orders of events that a server seldom produces. It needs no server.

import assert from "node:assert/strict";
import { test } from "node:test";
import { build } from "esbuild";

// The package does not export this class.
const source = { absWorkingDir: import.meta.dirname, entryPoints: ["../src/member.ts"] };
const { outputFiles } = await build({ ...source, bundle: true, format: "esm", target: "es2023", write: false });
const { Member } = await import(`data:text/javascript,${encodeURIComponent(outputFiles[0].text)}`);

function startedMember(concurrency = 1) {
  const member = new Member(concurrency);
  member.startSession("member", 1);
  return member;
}

function reconnect(member, memberId = "member") {
  member.endSession();
  member.startSession(memberId, 2);
}

/** The event's cursor names the stream and the first record. */
function deliver(member, streamId, seqNum, { count = 1, timestamp = 0, now = 0, ...flags } = {}) {
  const records = Array.from({ length: count }, (_, index) => ({ seqNum: seqNum + index, timestamp }));
  const delivery = { attempt: 1, weight: 1, report_after: 100, generation: 0, ...flags };
  const event = { stream_id: String(streamId), end_seq_num: seqNum + count, cursor: `${streamId}:${seqNum}` };
  member.receive({ ...event, delivery, bytes: 0, content: { type: "batch", records } }, now);
}

function handleAll(member) {
  const cursors = [];
  for (let job = member.startJob(0); job; job = member.startJob(0)) {
    cursors.push(job.event.cursor);
    member.endJob(job);
  }
  return cursors;
}

/** Returns the pending cursors and failures, and forgets them. */
function commit(member) {
  return member.outcomes.commits().flatMap((outcomes) => {
    const { cursors, failures } = member.commitBody(outcomes, 0);
    member.outcomes.forget(outcomes);
    return [...cursors, ...failures];
  });
}

function isBusyAt(member, now) {
  member.returnStreamsIfBusy(now);
  return member.startReport(now).report.busy;
}

test("a repeat that is queued behind its job is committed without the handler", () => {
  const member = startedMember();
  deliver(member, 1, 0, { count: 2 });
  const job = member.startJob(0);
  reconnect(member);
  deliver(member, 1, 0, { at_position: true });
  deliver(member, 1, 1);
  deliver(member, 1, 2);
  member.endJob(job);
  assert.deepEqual(commit(member), ["1:1", "1:0"]);
  assert.deepEqual(handleAll(member), ["1:2"]);
});

test("a repeat that arrives later is committed without a slot", () => {
  const member = startedMember();
  deliver(member, 1, 0, { count: 4 });
  handleAll(member);
  commit(member);
  reconnect(member);
  deliver(member, 2, 0);
  member.startJob(0);
  deliver(member, 1, 0, { count: 2, at_position: true });
  deliver(member, 1, 2, { count: 2 });
  assert.deepEqual(commit(member), ["1:2"]);
  assert.equal(member.session.finished, 2);
});

test("a later event is handled unless it is covered wholly", () => {
  const changes = [{ generation: 1 }, { count: 2 }, { seqNum: 4, count: 2 }, { timestamp: 1 }, { memberId: "another" }];
  for (const { memberId, seqNum = 5, ...change } of changes) {
    const member = startedMember();
    deliver(member, 1, 5);
    handleAll(member);
    reconnect(member, memberId);
    deliver(member, 1, seqNum, { at_position: true, ...change });
    assert.deepEqual(handleAll(member), [`1:${seqNum}`]);
  }
});

test("a success runs again after an earlier event has run again", () => {
  const member = startedMember();
  deliver(member, 1, 1);
  handleAll(member);
  deliver(member, 1, 0, { at_position: true });
  deliver(member, 1, 1);
  assert.deepEqual(handleAll(member), ["1:0", "1:1"]);
});

test("a success is remembered although later events have run", () => {
  const member = startedMember();
  for (const expected of [["1:0", "1:1", "1:2"], []]) {
    for (const seqNum of [0, 1, 2]) deliver(member, 1, seqNum, { at_position: seqNum === 0 });
    assert.deepEqual(handleAll(member), expected);
  }
});

test("the oldest of too many successes is forgotten", () => {
  const member = startedMember();
  for (let streamId = 0; streamId < 10_000; streamId++) deliver(member, streamId, 0);
  deliver(member, 0, 1);
  deliver(member, 10_000, 0);
  handleAll(member);
  deliver(member, 0, 1, { at_position: true });
  deliver(member, 1, 0, { at_position: true });
  deliver(member, 2, 0, { at_position: true });
  assert.deepEqual(handleAll(member), ["1:0"]);
});

test("a busy member returns waiting streams and takes them again", () => {
  const member = startedMember();
  for (const streamId of [1, 2]) {
    for (const seqNum of [0, 1]) deliver(member, streamId, seqNum, { may_return: true });
  }
  const job = member.startJob(0);
  assert(!isBusyAt(member, 999));
  assert(isBusyAt(member, 1000) && !member.isCommitDue);
  assert(isBusyAt(member, 2000) && member.isCommitDue);
  deliver(member, 2, 2, { may_return: true });
  assert.deepEqual(commit(member), [{ cursor: "2:0", unstarted: true }]);
  assert.equal(member.session.finished, 3);
  deliver(member, 2, 0, { now: 2000, at_position: true, may_return: true });
  assert(isBusyAt(member, 3000) && !member.isReportDue);
  member.endJob(job);
  assert(member.isReportDue && !member.startReport(3000).report.busy);
  assert.deepEqual(handleAll(member), ["2:0"]);
  assert.deepEqual(commit(member).at(-1), { cursor: "1:1", unstarted: true });
});

test("a member that is not busy returns nothing", () => {
  for (const reason of ["no permission", "free slot", "stopping", "new session"]) {
    const member = startedMember(reason === "free slot" ? 2 : 1);
    deliver(member, 1, 0, { may_return: true });
    member.startJob(0);
    deliver(member, 2, 0, { may_return: reason !== "no permission" });
    if (reason === "stopping") member.stop();
    if (reason === "new session") reconnect(member);
    assert.equal(isBusyAt(member, 5000), false, reason);
    assert.deepEqual(commit(member), [], reason);
  }
});

test("an abandoned job occupies its slot", () => {
  const member = startedMember();
  deliver(member, 1, 0, { may_return: true });
  member.abandonJob(member.startJob(0), new Error("too slow"), 100);
  assert(isBusyAt(member, 100));
});

test("failed streams are bounded, and forgotten with their session", () => {
  const member = startedMember();
  const error = new Error("scripted failure");
  for (let streamId = 0; streamId <= 10_000; streamId++) {
    assert(!member.hasTooManyFailedStreams());
    deliver(member, streamId, 0);
    member.endJob(member.startJob(0), error);
  }
  assert(member.hasTooManyFailedStreams());
  reconnect(member);
  assert(!member.hasTooManyFailedStreams());
  deliver(member, 0, 0, { at_position: true });
  assert.equal(commit(member).length, 10_000);
});
