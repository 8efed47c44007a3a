//! Flow control for the session of a consumer's member
//! (docs/contributors/design/subscriptions.md#flow-control-and-retries).
//!
//! The leaders decide which streams a member gets. Its session decides when it sends their records, from the reports
//! in the member's commits:
//!
//! ```text
//! a leader grants a turn --> admit --> the caller reads it --> deliver --> the member's handler
//!                              ^                                                   |
//!                              +------------- on_report <--- a commit -------------+
//! ```
//!
//! A turn is admitted if the [`Window`] has room, its stream has no long job, and the [`Probes`] permit it. A *long
//! job* is a handler that has run for a second. It would exceed the commit timeout, so the session keeps sending the
//! leaders an [`Extension`] for it.
//!
//! A report also has the member's [`Availability`]. A *stopping* member gets nothing more. A *busy* one, all of whose
//! handlers have long jobs, gets one event at a time, and the leaders prefer the other members.

use std::collections::BTreeSet;

use model::GroupId;
use model::consumer::{Delivery, EventOrigin, MemberId};

use super::events::Event;
use super::probes::Probes;
use super::window::{LongJobs, Window};
use super::{StreamKey, SubscriptionEnd, TurnRead};
use crate::event::{Availability, Expiry, Extension, Lane, MemberReport, MemberSession, Turn};

/// The progress of a member, and the rules for what its session may send.
#[derive(Debug)]
pub(super) struct MemberFlow {
    id: MemberId,
    commit_timeout_us: u64,
    /// The member's limit on the records of one event.
    event_records_max: u64,
    window: Window,
    probes: Probes,
    /// The merged reports from all groups.
    report: MemberReport,
    /// The streams of the long jobs in `report`.
    long_jobs: BTreeSet<StreamKey>,
    /// The last time at which the member made progress, had a long job, or had room in its window.
    active_us: u64,
    /// The time at which the groups next get their extensions.
    extend_at_us: u64,
    /// The time of the last report in which the member was busy.
    busy_us: u64,
}

impl MemberFlow {
    pub(super) fn new(now_us: u64, session: &MemberSession, event_records_max: u64) -> Self {
        Self {
            id: session.key.id,
            commit_timeout_us: u64::from(session.commit_timeout_s) * 1_000_000,
            event_records_max,
            window: Window::new(session.concurrency),
            probes: Probes::new(now_us),
            report: MemberReport::new(session.session),
            long_jobs: BTreeSet::new(),
            active_us: now_us,
            extend_at_us: 0,
            busy_us: 0,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.report.availability == Availability::Busy
    }

    /// Returns true if [`Self::admit`] may accept a turn of this lane.
    pub(super) fn is_open(&self, lane: Lane) -> bool {
        // The slow lane waits for a short probe, which is cheaper than giving back the turns of all other suspects. It
        // must not wait for a long one, because it also has the streams that are in the tier.
        let awaits_probe = lane == Lane::Slow && self.probes.current().is_some_and(|it| !self.long_jobs.contains(&it));
        self.window.room(lane) > 0 && !awaits_probe && !self.is_stopping()
    }

    /// Reserves the window for a turn. Returns the most records that it may deliver, or `None` if its stream must wait.
    pub(super) fn admit(&mut self, now_us: u64, group: GroupId, turn: &Turn) -> Option<u64> {
        let stream = (group, turn.stream);
        let backlog = if turn.retry.single_below.is_some() { 1 } else { turn.tail_seq_num - turn.seq_num };
        let room = self.window.turn_max(turn.lane, turn.uncommitted_count);
        let records_max = backlog.min(room).min(self.event_records_max).min(self.limit_behind_job(stream, turn));
        if records_max == 0 {
            return None;
        }
        if turn.retry.probe.is_some_and(|kind| !self.probes.try_start(now_us, stream, kind)) {
            return None;
        }
        self.window.reserve(turn.lane, records_max);
        Some(records_max)
    }

    /// Ends a turn that [`Self::admit`] has accepted. Returns the delivery of each of its events.
    pub(super) fn deliver(&mut self, now_us: u64, read: &TurnRead, events: &[Event]) -> Vec<(Delivery, EventOrigin)> {
        self.window.release(read.lane, read.records_max.expect("a member's turn has a limit"));
        let mut deliveries = Vec::with_capacity(events.len());
        let mut start_seq_num = read.seq_num;
        for event in events {
            self.window.on_sent(now_us, event.weight().into());
            deliveries.push(self.describe(read, event, start_seq_num));
            start_seq_num = event.next_seq_num();
        }
        if read.retry.is_probe() {
            let last_offset = deliveries.last().map(|(_, origin)| origin.offset);
            self.probes.on_read(now_us, read.stream_key(), last_offset);
        }
        deliveries
    }

    /// Applies a report. Returns the groups in which the member has new long jobs, and which therefore need an
    /// extension.
    ///
    /// # Errors
    /// The end of the session, if the member claims to have finished more than it was sent.
    pub(super) fn on_report(
        &mut self,
        now_us: u64,
        report: MemberReport,
    ) -> Result<BTreeSet<GroupId>, SubscriptionEnd> {
        if report.availability == Availability::Stopping && !self.is_stopping() {
            self.extend_at_us = now_us;
        }
        if report.availability == Availability::Busy {
            self.busy_us = now_us;
        }
        let was_busy = self.is_busy();
        self.report.merge(report);
        // A member that sends no `finished` handles its events in order, so its commits show its progress.
        let finished = self.report.finished.unwrap_or(self.report.committed_offset);
        if finished > self.window.sent() {
            return Err(SubscriptionEnd::FalseReport { finished, sent: self.window.sent() });
        }
        let groups = self.update_long_jobs();
        self.probes.on_report(now_us, self.report.probed_offset, &self.long_jobs);
        let weight = self.report.long_jobs.iter().map(|job| job.weight).fold(0, u64::saturating_add);
        let long_jobs = LongJobs { count: self.long_jobs.len() as u64, weight };
        // Neither returned events nor the end of a long job show how fast the member is.
        if was_busy || self.is_busy() {
            self.window.shrink();
        }
        if self.window.on_report(now_us, finished, long_jobs) {
            self.active_us = now_us;
        }
        Ok(groups)
    }

    /// Records that a leader has dropped the session, possibly with a report. A member that only commits never repeats
    /// one, and would wait for ever with a full window.
    pub(super) fn on_detached(&mut self) {
        if self.report.finished.is_none() && self.report.committed_offset < self.window.sent() {
            self.window.add_spare();
        }
    }

    /// Checks the timeouts. It must be called a few times a second.
    ///
    /// # Errors
    /// The end of the session, if the member is stuck. Its streams must then go to the others.
    pub(super) fn tick(&mut self, now_us: u64) -> Result<(), SubscriptionEnd> {
        // A busy member reports every second. A delayed report may have replaced the one that has ended that.
        if self.is_busy() && now_us >= self.busy_us + Availability::BUSY_US_MAX / 2 {
            self.report.availability = Availability::Ready;
        }
        self.window.end_round_if_due(now_us);
        self.probes.expire(now_us, &self.long_jobs, self.window.is_congested());
        if !self.window.is_full() || !self.long_jobs.is_empty() {
            self.active_us = now_us;
        } else if now_us >= self.active_us + self.commit_timeout_us + STUCK_GRACE_US {
            return Err(SubscriptionEnd::Expired(Expiry::Stuck));
        }
        Ok(())
    }

    /// Returns true if all groups must get their extensions now. That is due four times in each commit timeout.
    pub(super) fn take_due_extension(&mut self, now_us: u64) -> bool {
        let is_needed = !self.long_jobs.is_empty() || self.window.is_congested() || self.is_stopping();
        let is_due = is_needed && now_us >= self.extend_at_us;
        if is_due {
            self.extend_at_us = now_us + self.commit_timeout_us / 4;
        }
        is_due
    }

    /// Returns the extension for a group. It omits that the member is busy, because only some groups learn that.
    /// See [`SessionAttachment::set_busy`](super::attachment::SessionAttachment::set_busy).
    pub(super) fn extension_for(&self, group: GroupId) -> Extension {
        let long_jobs = self.report.long_jobs.iter().filter(|job| job.group == group).map(|job| job.end).collect();
        let availability = if self.is_stopping() { Availability::Stopping } else { Availability::Ready };
        Extension { long_jobs, covers_all: self.window.is_congested(), availability }
    }

    fn is_stopping(&self) -> bool {
        self.report.availability == Availability::Stopping
    }

    /// Returns the most records that a turn may deliver while its stream has a long job, or else no limit.
    ///
    /// Further records would only wait. After an election, however, the job's own records must arrive again while it
    /// runs. The member then recognizes them as a repeat, provided that the event has no others.
    fn limit_behind_job(&self, stream: StreamKey, turn: &Turn) -> u64 {
        if !self.long_jobs.contains(&stream) {
            return u64::MAX;
        }
        let job = self.report.long_jobs.iter().find(|job| (job.group, job.end.stream) == stream);
        let repeated = job.filter(|job| turn.uncommitted_count == 0 && job.end.generation == turn.generation);
        repeated.map_or(0, |job| job.end.seq_num.saturating_sub(turn.seq_num))
    }

    /// Takes the long jobs from the report. Returns the groups of the new ones.
    fn update_long_jobs(&mut self) -> BTreeSet<GroupId> {
        let reported: BTreeSet<_> = self.report.long_jobs.iter().map(|job| (job.group, job.end.stream)).collect();
        let groups = reported.difference(&self.long_jobs).map(|(group, _)| *group).collect();
        self.long_jobs = reported;
        groups
    }

    /// Returns the fields that an event carries, and those that its cursor brings back.
    fn describe(&self, read: &TurnRead, event: &Event, start_seq_num: u64) -> (Delivery, EventOrigin) {
        // The failures of a turn are those of its first record.
        let is_first = start_seq_num == read.seq_num;
        let attempt = if is_first { read.retry.attempts_count.saturating_add(1) } else { 1 };
        let delivery = Delivery {
            attempt,
            failures_count: if is_first { read.retry.failures_count } else { 0 },
            retry_cause: read.retry.cause.filter(|_| is_first),
            may_return: true,
            weight: event.weight(),
            report_after: self.window.report_after(),
            is_at_position: is_first && read.is_at_position,
            // Until its commit, the leader holds back the next records, and would blame this one for a lost member.
            is_urgent: read.retry.is_probe() || attempt > 1,
            generation: read.generation,
        };
        let origin = EventOrigin {
            member: self.id,
            session: self.report.session,
            offset: self.window.sent(),
            start_seq_num,
            attempt,
            is_probe: read.retry.is_probe(),
        };
        (delivery, origin)
    }
}

/// The time by which the session outlasts the commit timeout. The groups first record which events have timed out.
const STUCK_GRACE_US: u64 = 5_000_000;
