//! The streams of one consumer whose delivery has failed, and the rules for their retries
//! (docs/contributors/design/subscriptions.md#flow-control-and-retries).
//!
//! A failed stream is delivered again from its position, with exponential backoff. All other streams continue, like the
//! message groups of an SQS FIFO queue.
//!
//! | Failure | Delay | The following turns |
//! |---|---|---|
//! | The member reports it | Its choice, or from 1 s | One record each, and none beyond the failed event |
//! | The commit timeout passes | From 1 s | One record from the third attempt on |
//! | The member is lost, once or twice | None | After the second time, staggered probes |
//! | The member is lost again | From 30 s | Exclusive probes of one record each |
//! | The stream is unreadable | From 1 s | Unchanged |
//!
//! A lost member usually holds many streams, and at most one of them has killed it. Their next turns are *probes*,
//! which a session keeps apart, so that a further loss points to a single stream.
//!
//! Every delivery that does not succeed raises the *attempt* of its first record. Handlers give up on a record by the
//! number of its own *failures* instead: the reports without a delay, and the losses of members, in which it was alone.
//!
//! A member sends a failure together with the cursor of the event before it, and the failure arrives first. The retry
//! therefore also waits for that cursor. The same holds for an event that a busy member returns.
//!
//! A stream has at most one entry, and only while the consumer has a position in it.

use std::collections::{BTreeMap, BTreeSet};

use model::StreamId;
use model::consumer::{
    ConsumerId, FailureCause, FailureReason, RetryCause, SINGLE_RECORD_ATTEMPT, StreamFailure, StreamPosition,
};
use model::planted_bugs::planted;

use crate::event::{FailedEvent, ProbeKind, Retry};
use crate::stream::state::{Lifecycle, Stream};

/// The failures of one consumer in one group.
#[derive(Debug)]
pub(super) struct Failures {
    consumer: ConsumerId,
    by_stream: BTreeMap<StreamId, Failure>,
    /// The streams that wait, by [`Failure::resume_at_us`].
    delays: BTreeSet<(u64, StreamId)>,
    /// The number of entries for which [`Failure::is_failing`] holds.
    failing_count: u64,
    /// The distinct reasons. The entries share their text.
    reasons: BTreeSet<FailureReason>,
}

#[derive(Debug, Clone, Default)]
struct Failure {
    /// The generation of the position. A seek ends the entry.
    generation: u32,
    /// The record that was delivered `attempts` times without success.
    seq_num: u64,
    attempts: u32,
    /// The number of these attempts in which the record itself has failed.
    failures_count: u32,
    /// The latest attempt that a member has failed or postponed while the record was alone in its event, or 0.
    alone_attempt: u32,
    /// The cause of the latest of these attempts.
    cause: Option<RetryCause>,
    /// The number of consecutive reads that have failed.
    failed_reads_count: u32,
    /// The text of the latest report or failed read.
    reason: Option<FailureReason>,
    /// The number of members that were lost with records below `suspect_end`.
    losses_count: u32,
    suspect_end: u64,
    /// Records below this sequence number are delivered one by one.
    single_end: u64,
    /// The end of an event that a member has failed. Until that is committed, no later cursor is issued or accepted.
    fence: Option<u64>,
    /// The end of the delay in microseconds, while the stream waits.
    retry_at_us: Option<u64>,
    awaited_cursor: Option<AwaitedCursor>,
    /// True if the record `seq_num` had not been trimmed when it failed.
    was_retained: bool,
}

/// The commit of the records before a failed or returned event. Without it, the retry would repeat those.
#[derive(Debug, Clone, Copy)]
struct AwaitedCursor {
    seq_num: u64,
    /// The time at which the retry starts without it.
    until_us: u64,
}

impl Failures {
    pub(super) const fn new(consumer: ConsumerId) -> Self {
        Self {
            consumer,
            by_stream: BTreeMap::new(),
            delays: BTreeSet::new(),
            failing_count: 0,
            reasons: BTreeSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_stream.is_empty()
    }

    pub(super) const fn failing_count(&self) -> u64 {
        self.failing_count
    }

    /// Describes a stream for operators, if it is failing.
    pub(super) fn status_of(&self, now_us: u64, stream: &Stream) -> Option<StreamFailure> {
        let failure = self.by_stream.get(&stream.id).filter(|failure| failure.is_failing())?;
        let delay_us = failure.resume_at_us().map_or(0, |at_us| at_us.saturating_sub(now_us));
        let cause = failure.cause.filter(|_| failure.failed_reads_count == 0);
        Some(StreamFailure {
            cause: cause.map_or(FailureCause::Unreadable, FailureCause::from),
            attempts: failure.attempts,
            was_reported_alone: failure.alone_attempt > 0 && failure.seq_num == stream.committed_by(self.consumer),
            retry_in_ms: u32::try_from(delay_us.div_ceil(1000)).unwrap_or(u32::MAX),
            reason: failure.reason.clone().unwrap_or_default(),
        })
    }

    /// Returns the rules for a turn that starts at `seq_num`, or `None` if it must wait for a delay or a commit.
    pub(super) fn retry_of(&self, stream: &Stream, seq_num: u64) -> Option<Retry> {
        let Some(failure) = self.by_stream.get(&stream.id) else { return Some(Retry::default()) };
        let probe = failure.probe();
        let awaits_commit = (probe.is_some() && seq_num > stream.committed_by(self.consumer))
            || failure.fence.is_some_and(|fence| seq_num >= fence);
        if awaits_commit || failure.resume_at_us().is_some() {
            return None;
        }
        let own = (seq_num == failure.seq_num).then_some(failure);
        let attempts_count = own.map_or(0, |failure| failure.attempts);
        // A handler that gives up after several attempts must not discard other records with the bad one.
        let is_single = seq_num < failure.single_end || attempts_count >= SINGLE_RECORD_ATTEMPT - 1;
        Some(Retry {
            attempts_count,
            failures_count: own.map_or(0, |failure| failure.failures_count),
            single_below: is_single.then(|| failure.fence.unwrap_or(u64::MAX)),
            probe,
            cause: failure.cause.filter(|_| attempts_count > 0),
        })
    }

    /// Returns true if a commit of this position would skip a failed event.
    pub(super) fn refuses(&self, position: &StreamPosition) -> bool {
        let fence = self.by_stream.get(&position.stream).and_then(|failure| failure.fence);
        planted!(fence.is_some_and(|fence| position.seq_num > fence), FailedRecordSkipped => false)
    }

    /// Follows a commit, a seek, a trim or the deletion of a stream.
    pub(super) fn review(&mut self, stream: &Stream) {
        let Some(mut failure) = self.take(stream.id) else { return };
        let position = stream.position_of(self.consumer).filter(|_| stream.lifecycle == Lifecycle::Active);
        if let Some(position) = position.filter(|position| !position.invalidates(failure.generation)) {
            failure.advance_to(position.seq_num);
            if failure.was_retained && failure.seq_num < stream.first_seq_num() {
                failure.was_retained = false;
                failure.retry_at_us = None;
                // The next event reports the trim, and has not failed yet.
                failure.failures_count = 0;
            }
            self.put(stream.id, failure);
        }
    }

    /// Records a member's report. It is idempotent: a client may repeat it for as long as another group is down.
    pub(super) fn on_reported(&mut self, now_us: u64, stream: &Stream, event: &FailedEvent) {
        // The event was in flight when an earlier one failed.
        if self.refuses(&event.end) || event.end.seq_num <= stream.committed_by(self.consumer) {
            return;
        }
        let reason = self.share(&event.reason);
        let awaited_cursor = self.cursor_at(now_us, stream, event.start_seq_num);
        self.change(stream, |failure| {
            failure.turn_to(event.start_seq_num);
            if failure.cause == Some(RetryCause::Reported) && event.attempt <= failure.attempts {
                return;
            }
            if failure.had_one_record(event) && event.attempt > failure.alone_attempt {
                failure.alone_attempt = event.attempt;
                failure.failures_count = failure.failures_count.saturating_add(event.delay_ms.is_none().into());
            }
            failure.attempts = failure.attempts.max(event.attempt);
            failure.cause = Some(RetryCause::Reported);
            failure.awaited_cursor = awaited_cursor;
            failure.reason = reason;
            failure.single_end = failure.single_end.max(event.end.seq_num);
            failure.fence = Some(event.end.seq_num);
            let requested_us = event.delay_ms.map(|delay_ms| u64::from(delay_ms) * 1000);
            let delay_us = requested_us.unwrap_or_else(|| backoff_us(DELAY_US_MIN, failure.attempts));
            failure.retry_at_us = Some(now_us + delay_us);
        });
    }

    /// Records that a member has returned the event that starts at `seq_num`.
    pub(super) fn on_returned(&mut self, now_us: u64, stream: &Stream, seq_num: u64) {
        if let Some(cursor) = self.cursor_at(now_us, stream, seq_num) {
            self.change(stream, |failure| _ = failure.awaited_cursor.get_or_insert(cursor));
        }
    }

    /// Records that the record at the position was not committed in time.
    pub(super) fn on_timed_out(&mut self, now_us: u64, stream: &Stream) {
        let committed = stream.committed_by(self.consumer);
        self.change(stream, |failure| {
            failure.add_attempt(committed, RetryCause::TimedOut);
            failure.retry_at_us = Some(now_us + backoff_us(DELAY_US_MIN, failure.attempts));
        });
    }

    /// Records the loss of a member that had received the records below `end_seq_num`.
    pub(super) fn on_member_lost(&mut self, now_us: u64, stream: &Stream, end_seq_num: u64) {
        let committed = stream.committed_by(self.consumer);
        self.change(stream, |failure| {
            let was_alone = failure.is_prime_suspect() && committed < failure.single_end;
            failure.add_attempt(committed, if was_alone { RetryCause::Crashed } else { RetryCause::MemberLost });
            failure.failures_count = failure.failures_count.saturating_add(was_alone.into());
            failure.losses_count = failure.losses_count.saturating_add(1);
            failure.suspect_end = failure.suspect_end.max(end_seq_num);
            if failure.is_prime_suspect() {
                failure.single_end = failure.single_end.max(end_seq_num);
                failure.retry_at_us = Some(now_us + backoff_us(SUSPECT_DELAY_US_MIN, failure.losses_count - 2));
            }
        });
    }

    /// Records that a session could not read a stream from `seq_num` on.
    pub(super) fn on_unreadable(&mut self, now_us: u64, stream: &Stream, seq_num: u64, reason: &FailureReason) {
        let reason = self.share(reason);
        self.change(stream, |failure| {
            if failure.attempts == 0 {
                failure.seq_num = seq_num;
            }
            failure.failed_reads_count = failure.failed_reads_count.saturating_add(1);
            failure.reason = reason;
            let delay_us = backoff_us(DELAY_US_MIN, failure.failed_reads_count).min(UNREADABLE_DELAY_US_MAX);
            failure.retry_at_us = failure.retry_at_us.max(Some(now_us + delay_us));
        });
    }

    /// Records that a session has read a stream.
    pub(super) fn on_read(&mut self, stream: &Stream) {
        if self.by_stream.get(&stream.id).is_some_and(|failure| failure.failed_reads_count > 0) {
            self.change(stream, |failure| {
                failure.failed_reads_count = 0;
                failure.reason = None;
            });
            self.review(stream);
        }
    }

    /// Returns the time in microseconds at which the next delay ends.
    pub(super) fn next_retry_us(&self) -> Option<u64> {
        self.delays.first().map(|(at_us, _)| *at_us)
    }

    /// Ends the earliest delay if it is over, and returns its stream. `attended_us` is the time since which the
    /// consumer has had members.
    ///
    /// A supervisor may restart members more slowly than any delay ends. A stream that kills them therefore also waits
    /// until they have had time for the other streams.
    pub(super) fn end_delay(&mut self, now_us: u64, attended_us: u64) -> Option<StreamId> {
        let (_, stream) = self.delays.first().copied().filter(|(at_us, _)| *at_us <= now_us)?;
        let mut failure = self.take(stream).expect("a delay belongs to an entry");
        let earliest_us = attended_us + SUSPECT_WAIT_US;
        failure.awaited_cursor = None;
        failure.retry_at_us = (failure.is_prime_suspect() && now_us < earliest_us).then_some(earliest_us);
        self.put(stream, failure);
        Some(stream)
    }

    /// Returns the cursor of the records before `seq_num`, unless they are committed.
    fn cursor_at(&self, now_us: u64, stream: &Stream, seq_num: u64) -> Option<AwaitedCursor> {
        let is_pending = stream.skipped.next_unskipped(stream.committed_by(self.consumer)) < seq_num;
        is_pending.then_some(AwaitedCursor { seq_num, until_us: now_us + CURSOR_WAIT_US_MAX })
    }

    /// Changes or creates the entry of a stream, if the consumer is behind on it.
    fn change(&mut self, stream: &Stream, change: impl FnOnce(&mut Failure)) {
        let Some(position) = stream.position_of(self.consumer) else { return };
        let new = || Failure { generation: position.generation, seq_num: position.seq_num, ..Failure::default() };
        let mut failure = self.take(stream.id).unwrap_or_else(new);
        change(&mut failure);
        failure.was_retained = failure.seq_num >= stream.first_seq_num();
        self.put(stream.id, failure);
    }

    fn take(&mut self, stream: StreamId) -> Option<Failure> {
        let failure = self.by_stream.remove(&stream)?;
        self.failing_count -= u64::from(failure.is_failing());
        if let Some(at_us) = failure.resume_at_us() {
            self.delays.remove(&(at_us, stream));
        }
        Some(failure)
    }

    /// Stores an entry, unless it has no effect.
    fn put(&mut self, stream: StreamId, failure: Failure) {
        if failure.has_effect() {
            self.failing_count += u64::from(failure.is_failing());
            self.delays.extend(failure.resume_at_us().map(|at_us| (at_us, stream)));
            self.by_stream.insert(stream, failure);
        }
    }

    /// Returns the shared copy of a reason, or `None` if there are too many distinct ones.
    fn share(&mut self, reason: &FailureReason) -> Option<FailureReason> {
        if !self.reasons.contains(reason) {
            self.reasons.retain(FailureReason::is_shared);
            if self.reasons.len() < REASONS_MAX {
                self.reasons.insert(FailureReason::new(reason.as_str()));
            }
        }
        self.reasons.get(reason).cloned()
    }
}

impl Failure {
    /// Returns false after a single lost member, which is an ordinary crash, and while a retry makes progress.
    fn is_failing(&self) -> bool {
        let is_first_loss =
            self.cause == Some(RetryCause::MemberLost) && self.attempts == 1 && !self.is_prime_suspect();
        self.failed_reads_count > 0 || (self.attempts > 0 && !is_first_loss)
    }

    /// Returns true if a member was lost during a probe of this stream.
    const fn is_prime_suspect(&self) -> bool {
        self.losses_count >= 3
    }

    const fn probe(&self) -> Option<ProbeKind> {
        match self.losses_count {
            0 | 1 => None,
            2 => Some(ProbeKind::Staggered),
            _ => Some(ProbeKind::Exclusive),
        }
    }

    /// Returns the time in microseconds until which the stream gets no turn.
    fn resume_at_us(&self) -> Option<u64> {
        self.retry_at_us.max(self.awaited_cursor.map(|cursor| cursor.until_us))
    }

    const fn has_effect(&self) -> bool {
        let has_failed = self.attempts > 0 || self.failed_reads_count > 0 || self.losses_count > 0;
        has_failed || self.seq_num < self.single_end || self.awaited_cursor.is_some()
    }

    /// Returns true if a failed event is known to have had a single record. Its range can be longer than that, because
    /// of compaction and transaction markers.
    const fn had_one_record(&self, event: &FailedEvent) -> bool {
        let is_retry_of_report = event.attempt > 1 && event.start_seq_num < self.single_end;
        event.end.seq_num.saturating_sub(event.start_seq_num) == 1
            || event.attempt >= SINGLE_RECORD_ATTEMPT
            || is_retry_of_report
    }

    /// Makes the counts those of the record `seq_num`.
    const fn turn_to(&mut self, seq_num: u64) {
        if self.seq_num != seq_num {
            self.seq_num = seq_num;
            self.attempts = 0;
            self.failures_count = 0;
            self.alone_attempt = 0;
        }
    }

    fn add_attempt(&mut self, seq_num: u64, cause: RetryCause) {
        self.turn_to(seq_num);
        self.attempts = self.attempts.saturating_add(1);
        self.cause = Some(cause);
        self.reason = None;
    }

    /// Forgets whatever concerns only the records below `committed`.
    fn advance_to(&mut self, committed: u64) {
        self.awaited_cursor.take_if(|cursor| cursor.seq_num <= committed);
        if committed <= self.seq_num {
            return;
        }
        // The record that kills members need not be the first that they have received.
        let is_suspect = self.losses_count >= 2 && committed < self.suspect_end;
        // After a failure within a retry, the rest of the first failed event remains.
        *self = Self {
            generation: self.generation,
            seq_num: committed,
            losses_count: if is_suspect { self.losses_count } else { 0 },
            suspect_end: self.suspect_end,
            single_end: self.single_end,
            awaited_cursor: self.awaited_cursor,
            fence: self.fence.and_then(|fence| [fence, self.single_end].into_iter().find(|end| committed < *end)),
            ..Self::default()
        };
    }
}

/// Returns the delay after the failure with this number, counting from 1.
fn backoff_us(first_us: u64, failures_count: u32) -> u64 {
    (first_us << failures_count.saturating_sub(1).min(16)).min(DELAY_US_MAX)
}

/// The time for which a commit waits for a group before it fails.
const CURSOR_WAIT_US_MAX: u64 = 2_000_000;
const DELAY_US_MIN: u64 = 1_000_000;
const DELAY_US_MAX: u64 = 300_000_000;
/// A failed read costs little, and the stream should continue soon after a repair.
const UNREADABLE_DELAY_US_MAX: u64 = 30_000_000;
/// Each further attempt of a stream that kills members interrupts all other streams, so its delay starts longer.
const SUSPECT_DELAY_US_MIN: u64 = 30_000_000;
/// The time for which a consumer must have had members before such a stream is retried.
const SUSPECT_WAIT_US: u64 = 10_000_000;
/// The distinct reasons of one consumer in one group. Further failures are recorded without theirs.
const REASONS_MAX: usize = 64;
