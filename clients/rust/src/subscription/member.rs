//! The bookkeeping of a consumer's member: a state machine without I/O or a clock.
//!
//! - **Flow control.** The member adds up the weights of the session's events that it has handled, failed or dropped.
//!   Its reports of that sum open the server's window.
//! - **Failures.** After a failure, the member drops the events of that stream until one starts at the committed
//!   position. It therefore never commits past a failed record, even if the server has not received the failure.
//! - **Jobs.** With `run`, the member queues its events for the handlers. Otherwise it returns them to the application.
//! - **Busy members.** While long jobs occupy all handlers, the member returns its other streams to the server. That
//!   works like a failure, but does not raise the attempt.

use std::collections::{HashMap, HashSet};
use std::mem;
use std::sync::Arc;

use tokio::time::Instant;

use super::event::{Chain, Event, Receipt};
use super::jobs::{Job, Jobs};
use super::pending::{Chunk, Pending, Retry};
use super::repeats::{HandledSpans, Span};
use crate::proto::{
    CommitRequest, Delivery, Heartbeat, MemberReport, ReadResponse, SubscribeResponse, subscribe_response,
};

/// The state of a member over all of its sessions. An unnamed subscription has one without an ID.
#[derive(Debug, Default)]
pub(super) struct Member {
    /// Empty until a session has started, and after the server has refused it.
    id: String,
    /// The number of the first session with this ID. The server accepts no failure of an earlier event.
    first_session: u64,
    session: SessionProgress,
    /// The number of events with a cursor so far.
    events_count: u64,
    /// Without jobs: the event that the application has received last, until it is finished.
    current: Option<Receipt>,
    /// The latest chain of each stream, at least while one of its events exists.
    chains: HashMap<u64, Arc<Chain>>,
    /// The IDs of the streams whose events are dropped until one has `at_position`.
    failed_streams: HashSet<u64>,
    pending: Pending,
    jobs: Option<Jobs>,
    handled: HandledSpans,
    is_commit_due: bool,
    /// True once no further job may start.
    is_stopping: bool,
}

/// A request of Commit, without the names of the basin and the consumer.
#[derive(Debug)]
pub(super) struct Request {
    /// The number of the session that its report describes.
    pub(super) session: u64,
    pub(super) message: CommitRequest,
}

#[derive(Debug, Default)]
struct SessionProgress {
    /// The number of sessions that have started, including this one.
    number: u64,
    /// The server's ID of the session.
    id: u64,
    finished: u64,
    /// The value of `finished` in the latest request that had only a report. A commit can wait, so it does not count.
    reported: u64,
    report_after: u64,
    /// The flag of the latest event. Without it, the server does not support busy members.
    may_return: bool,
    /// True while long jobs occupy all handlers, and the member returns its other streams.
    is_busy: bool,
    /// True if the server does not know of a running job yet, or of a change of `is_busy`.
    has_unreported_change: bool,
    /// True if the session has failed, or must be replaced.
    is_over: bool,
}

impl SessionProgress {
    const fn set_busy(&mut self, is_busy: bool) {
        self.has_unreported_change |= is_busy != self.is_busy;
        self.is_busy = is_busy;
    }
}

impl Member {
    pub(super) fn new(jobs: Option<Jobs>) -> Self {
        Self { jobs, ..Self::default() }
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Forgets an ID that the server has refused, unless a new session has replaced it.
    pub(super) fn forget_id(&mut self, refused: &str) {
        if self.id == refused {
            self.id.clear();
            self.pending.clear_failures();
            self.end_session();
        }
    }

    /// Starts a session with its first heartbeat.
    pub(super) fn start_session(&mut self, heartbeat: Heartbeat) {
        self.end_session();
        self.session =
            SessionProgress { number: self.session.number + 1, id: heartbeat.session_id, ..SessionProgress::default() };
        if self.id != heartbeat.member_id {
            self.id = heartbeat.member_id;
            self.first_session = self.session.number;
            self.pending.clear_failures();
            // The ID changes at a restore, after which the same sequence numbers can have other records.
            self.handled = HandledSpans::default();
        }
        self.session.has_unreported_change = self.jobs.as_ref().is_some_and(Jobs::has_running);
    }

    /// Drops the queued events, and those that the session still delivers. Running jobs continue.
    pub(super) fn end_session(&mut self) {
        self.session.is_over = true;
        self.session.set_busy(false);
        if let Some(jobs) = &mut self.jobs {
            jobs.drop_all_queues();
        }
        // Failed streams need no state any more, because the next session starts each stream at its position.
        self.failed_streams.retain(|&stream_id| self.jobs.as_ref().is_some_and(|jobs| jobs.is_running(stream_id)));
    }

    /// Ends the session with this number, unless another has replaced it.
    pub(super) fn expire_session(&mut self, session: u64) {
        if session == self.session.number {
            self.end_session();
        }
    }

    pub(super) const fn is_session_over(&self) -> bool {
        self.session.is_over
    }

    /// Accounts for a response of the session. Returns its event, unless that is dropped or queued as a job.
    pub(super) fn receive(&mut self, mut response: SubscribeResponse, now: Instant) -> Option<Event> {
        if self.session.is_over {
            return None;
        }
        let Some(delivery) = response.delivery.clone() else { return Event::new(response, None) };
        self.session.report_after = u64::from(delivery.report_after);
        self.session.may_return = delivery.may_return;
        self.session.set_busy(self.session.is_busy && delivery.may_return);
        if delivery.at_position {
            self.restart_stream(response.stream_id);
        }
        if self.failed_streams.contains(&response.stream_id) {
            self.session.finished += u64::from(delivery.weight);
            return None;
        }
        // An event of an unknown kind must be committed too, so it is treated as an empty batch.
        response.event.get_or_insert_with(|| subscribe_response::Event::Batch(ReadResponse::default()));
        let receipt = self.issue_receipt(&mut response, delivery);
        let Some(jobs) = &mut self.jobs else {
            self.current = Some(receipt.clone());
            return Event::new(response, Some(receipt));
        };
        let Event { stream, stream_id, kind, .. } = Event::new(response, None)?;
        jobs.push(Job { stream, kind, receipt, arrived_at: now });
        self.ack_repeats(stream_id);
        None
    }

    /// Finishes the application's latest event, because it requests the next one.
    pub(super) fn finish_current(&mut self) {
        if let Some(receipt) = self.current.take() {
            self.finish(&receipt);
        }
    }

    /// Adds an event to the next commit, unless it has failed or follows a failed one.
    pub(super) fn ack(&mut self, receipt: &Receipt) {
        self.finish_if_current(receipt);
        if !receipt.is_void() {
            receipt.set_acked();
            self.pending.add_ack(receipt);
            self.is_commit_due |= receipt.delivery.commit_now;
        }
    }

    /// Fails an event, unless it is acknowledged, has failed, or follows a failed one.
    pub(super) fn fail(&mut self, receipt: &Receipt, retry: Retry) {
        self.finish_if_current(receipt);
        if receipt.is_void() || receipt.is_acked() {
            return;
        }
        receipt.set_failed();
        // If the stream has restarted at its position, that is already the retry, or a seek has skipped the event.
        let has_restarted =
            self.chains.get(&receipt.stream_id).is_none_or(|latest| !Arc::ptr_eq(latest, &receipt.chain));
        if has_restarted {
            return;
        }
        self.failed_streams.insert(receipt.stream_id);
        self.drop_queue(receipt.stream_id);
        if self.has_same_id(receipt) {
            self.pending.add_failure(receipt, retry);
            self.is_commit_due = true;
        }
    }

    /// Returns true if an idle handler task has something to do: to start a job, or to exit.
    pub(super) fn has_work(&self) -> bool {
        self.is_stopping || self.jobs.as_ref().is_some_and(Jobs::can_start)
    }

    pub(super) fn start_job(&mut self, now: Instant) -> Option<Job> {
        if self.is_stopping {
            return None;
        }
        self.end_session_if_overfull(now);
        self.jobs.as_mut()?.start(now)
    }

    /// Records the result of a handler.
    pub(super) fn end_job(&mut self, receipt: &Receipt, result: Result<(), Retry>) {
        self.finish(receipt);
        match result {
            Ok(()) => {
                self.ack(receipt);
                if let Some(span) = receipt.span.filter(|_| self.has_same_id(receipt)) {
                    self.handled.add(receipt.stream_id, span);
                }
            }
            Err(retry) => self.fail(receipt, retry),
        }
        let must_yield = self.jobs.as_mut().is_some_and(|jobs| jobs.end(receipt.stream_id));
        self.session.set_busy(false);
        self.ack_repeats(receipt.stream_id);
        if must_yield && let Some(next) = self.jobs.as_ref().and_then(|jobs| jobs.first_returnable(receipt.stream_id)) {
            self.fail(&next, Retry::UNSTARTED);
        }
    }

    /// Finds long jobs, returns the streams of a busy member, and ends a session that holds too much.
    pub(super) fn tick(&mut self, now: Instant) {
        self.session.has_unreported_change |= self.jobs.as_mut().is_some_and(|jobs| jobs.mark_long_jobs(now));
        if self.is_stopping {
            return;
        }
        self.return_streams_if_busy(now);
        self.end_session_if_overfull(now);
        if self.failed_streams.len() > FAILED_STREAMS_MAX {
            self.end_session();
        }
    }

    /// Starts no further job. The next report gives up all streams but those of the running jobs.
    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
        self.session.set_busy(false);
        if let Some(jobs) = &mut self.jobs {
            jobs.mark_all_long();
        }
    }

    pub(super) const fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Returns true if a report should not wait for the next second.
    pub(super) fn is_report_due(&self) -> bool {
        let session = &self.session;
        let has_progressed = session.finished - session.reported >= session.report_after.max(1);
        !self.id.is_empty() && !session.is_over && (has_progressed || session.has_unreported_change)
    }

    /// Returns a request with only the report, or `None` if the member has no ID.
    pub(super) fn take_report(&mut self) -> Option<Request> {
        self.session.reported = self.session.finished;
        self.session.has_unreported_change = false;
        (!self.id.is_empty()).then(|| self.request(&Chunk::default()))
    }

    /// Returns true, once, if the next commit should not wait for the next second.
    pub(super) fn take_commit_due(&mut self) -> bool {
        mem::take(&mut self.is_commit_due)
    }

    pub(super) const fn pending(&self) -> &Pending {
        &self.pending
    }

    /// Returns the request for a part of a commit. Without an ID, the server accepts only cursors.
    pub(super) fn request(&self, chunk: &Chunk) -> Request {
        let mut message = CommitRequest { cursors: chunk.cursors(), ..CommitRequest::default() };
        if !self.id.is_empty() {
            message.member_id.clone_from(&self.id);
            message.report = Some(self.report());
            message.failures = chunk.failures();
        }
        Request { session: self.session.number, message }
    }

    /// Forgets a chunk that the server has stored, or will never accept.
    pub(super) fn forget(&mut self, chunk: &Chunk) {
        self.pending.remove(chunk);
    }

    /// Frees the chains of which no event exists any more.
    pub(super) fn prune(&mut self) {
        self.chains.retain(|_, chain| Arc::strong_count(chain) > 1);
    }

    fn report(&self) -> MemberReport {
        let long_jobs = self.jobs.as_ref().map(|jobs| jobs.long_jobs(self.first_session, self.session.number));
        MemberReport {
            session_id: self.session.id,
            finished: self.session.finished,
            long_jobs: long_jobs.unwrap_or_default(),
            stopping: self.is_stopping,
            busy: self.session.is_busy,
        }
    }

    fn issue_receipt(&mut self, response: &mut SubscribeResponse, delivery: Delivery) -> Receipt {
        self.events_count += 1;
        Receipt {
            stream_id: response.stream_id,
            end_seq_num: response.end_seq_num,
            cursor: mem::take(&mut response.cursor),
            span: Span::of(response, delivery.generation),
            delivery,
            session: self.session.number,
            number: self.events_count,
            chain: Arc::clone(self.chains.entry(response.stream_id).or_default()),
        }
    }

    /// Prepares for an event that starts at the committed position, and so replaces the earlier ones.
    fn restart_stream(&mut self, stream_id: u64) {
        self.chains.remove(&stream_id);
        self.failed_streams.remove(&stream_id);
        self.pending.remove_failure(stream_id);
        self.drop_queue(stream_id);
    }

    fn drop_queue(&mut self, stream_id: u64) {
        self.session.finished += self.jobs.as_mut().map_or(0, |jobs| jobs.drop_queue(stream_id));
    }

    /// Acknowledges the first events of a stream without a running job, while a handler has had all of their records.
    fn ack_repeats(&mut self, stream_id: u64) {
        while let Some(jobs) = &mut self.jobs
            && let Some(repeat) =
                jobs.skip_if(stream_id, |next| next.span.is_some_and(|it| self.handled.covers(stream_id, it)))
        {
            self.finish(&repeat);
            self.ack(&repeat);
        }
    }

    fn return_streams_if_busy(&mut self, now: Instant) {
        let Some(jobs) = &mut self.jobs else { return };
        self.session.set_busy(self.session.may_return && !self.session.is_over && jobs.are_all_slots_long());
        let returned = if self.session.is_busy { jobs.returnable(now) } else { Vec::new() };
        if !returned.is_empty() {
            jobs.mark_all_yielding();
        }
        for first in returned {
            // This drops the whole queue, including the first event.
            self.fail(&first, Retry::UNSTARTED);
        }
    }

    fn has_same_id(&self, receipt: &Receipt) -> bool {
        !self.id.is_empty() && receipt.session >= self.first_session
    }

    fn finish_if_current(&mut self, receipt: &Receipt) {
        if self.current.as_ref().is_some_and(|current| current.number == receipt.number) {
            self.finish_current();
        }
    }

    fn finish(&mut self, receipt: &Receipt) {
        if receipt.session == self.session.number {
            self.session.finished += receipt.weight();
        }
    }

    /// A new session starts with a small window.
    fn end_session_if_overfull(&mut self, now: Instant) {
        if self.jobs.as_ref().is_some_and(|jobs| jobs.is_overfull(now)) {
            self.end_session();
        }
    }
}

/// A failed or returned stream may never come back. Beyond this number, `run` restarts its session.
const FAILED_STREAMS_MAX: usize = 10_000;

#[cfg(test)]
#[path = "member_tests.rs"]
mod tests;
