//! The part of a session that only a member has: its window, its long jobs and its probe (ADR 0100).

use std::collections::BTreeSet;

use model::consumer::{Delivery, EventOrigin, MemberId};
use model::{GroupId, StreamId};

use super::events::Event;
use super::window::{LongJobs, Window};
use super::{SubscriptionEnd, TurnRead};
use crate::event::{Expiry, Extension, Lane, MemberReport, MemberSession, Turn};

/// The progress of a member, and the rules for what its session may send.
#[derive(Debug)]
pub(super) struct MemberFlow {
    id: MemberId,
    commit_timeout_us: u64,
    window: Window,
    /// The merged reports from all groups.
    report: MemberReport,
    /// The streams of the long jobs in `report`.
    paused: BTreeSet<(GroupId, StreamId)>,
    probe: Option<Probe>,
    /// The last time at which the member made progress, had a long job, or had room in its window.
    active_us: u64,
    /// The time at which the groups next learn of the events that must not time out.
    extend_at_us: u64,
}

/// The turn of a suspect stream, until its events are committed.
#[derive(Debug, Clone, Copy)]
struct Probe {
    stream: (GroupId, StreamId),
    /// The offset of its last event, once that is sent.
    offset: Option<u64>,
    since_us: u64,
}

impl MemberFlow {
    pub(super) fn new(now_us: u64, session: &MemberSession) -> Self {
        Self {
            id: session.key.id,
            commit_timeout_us: u64::from(session.commit_timeout_s) * 1_000_000,
            window: Window::new(session.concurrency),
            report: MemberReport::new(session.session),
            paused: BTreeSet::new(),
            probe: None,
            active_us: now_us,
            extend_at_us: 0,
        }
    }

    /// Returns true if a read may start in a lane.
    pub(super) fn is_open(&self, lane: Lane) -> bool {
        // The lane waits for a short probe. That is cheaper than giving back the turns of all other suspects.
        let awaits_probe = self.probe.is_some_and(|probe| !self.paused.contains(&probe.stream));
        self.window.room(lane) > 0 && (lane == Lane::Fast || !awaits_probe) && !self.report.is_stopping
    }

    /// Reserves the window for a turn. Returns the most records that it may deliver, or `None` if its stream must wait.
    pub(super) fn admit(&mut self, now_us: u64, group: GroupId, turn: &Turn) -> Option<u64> {
        let stream = (group, turn.stream);
        let backlog = if turn.retry.single_below.is_some() { 1 } else { turn.tail_seq_num - turn.seq_num };
        let records_max = self.window.turn_max(turn.lane, turn.uncommitted_count).min(backlog);
        if records_max == 0 || self.paused.contains(&stream) || (turn.retry.is_probe && self.probe.is_some()) {
            return None;
        }
        self.window.reserve(turn.lane, records_max);
        if turn.retry.is_probe {
            self.probe = Some(Probe { stream, offset: None, since_us: now_us });
        }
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
        let is_own =
            |probe: &mut Probe| read.retry.is_probe && probe.stream == read.stream_key() && probe.offset.is_none();
        if let Some(probe) = self.probe.take_if(is_own) {
            let offset = Some(self.window.sent());
            self.probe = (!events.is_empty()).then_some(Probe { offset, since_us: now_us, ..probe });
        }
        deliveries
    }

    fn describe(&self, read: &TurnRead, event: &Event, start_seq_num: u64) -> (Delivery, EventOrigin) {
        let is_first = start_seq_num == read.seq_num;
        let attempt = if is_first { read.retry.failures_count.saturating_add(1) } else { 1 };
        let delivery = Delivery {
            attempt,
            weight: event.weight(),
            report_after: self.window.report_after(),
            is_at_position: is_first && read.is_at_position,
            // The commit clears the stream before anything else can kill the member.
            is_urgent: read.retry.is_probe || attempt > 1,
            generation: read.generation,
        };
        let origin = EventOrigin {
            member: self.id,
            session: self.report.session,
            offset: self.window.sent(),
            start_seq_num,
            attempt,
            is_probe: read.retry.is_probe,
        };
        (delivery, origin)
    }

    /// Applies a report. Returns the groups in which the member has new long jobs.
    ///
    /// # Errors
    /// The end of the session, if the member claims to have finished more than it was sent.
    pub(super) fn on_report(
        &mut self,
        now_us: u64,
        report: MemberReport,
    ) -> Result<BTreeSet<GroupId>, SubscriptionEnd> {
        if report.is_stopping && !self.report.is_stopping {
            self.extend_at_us = now_us;
        }
        self.report.merge(report);
        let MemberReport { finished, long_jobs, committed_offset, probed_offset, .. } = &self.report;
        let finished = finished.unwrap_or(*committed_offset);
        if finished > self.window.sent() {
            return Err(SubscriptionEnd::FalseReport { finished, sent: self.window.sent() });
        }
        self.probe.take_if(|probe| probe.offset.is_some_and(|offset| offset <= *probed_offset));
        let paused: BTreeSet<_> = long_jobs.iter().map(|job| (job.group, job.end.stream)).collect();
        let weight = long_jobs.iter().map(|job| job.weight).fold(0, u64::saturating_add);
        if self.window.on_report(now_us, finished, LongJobs { count: paused.len() as u64, weight }) {
            self.active_us = now_us;
        }
        let groups = paused.difference(&self.paused).map(|(group, _)| *group).collect();
        self.paused = paused;
        Ok(groups)
    }

    /// Records that a leader has dropped the session, possibly with a report. A member that only commits never repeats
    /// one, and would wait for ever with a full window.
    pub(super) fn on_detached(&mut self) {
        if self.report.finished.is_none() && self.report.committed_offset < self.window.sent() {
            self.window.add_spare();
        }
    }

    /// Checks the timeouts. Returns true if the groups are due to get their [`Self::extension_for`].
    ///
    /// # Errors
    /// The end of the session, if the member is stuck. Its streams must then go to the others.
    pub(super) fn tick(&mut self, now_us: u64) -> Result<bool, SubscriptionEnd> {
        self.window.end_round_if_due(now_us);
        // The probe may be a long job, the member may have dropped it, or its stream may be deleted.
        self.probe.take_if(|it| now_us >= it.since_us + PROBE_US_MAX);
        if !self.window.is_full() || !self.paused.is_empty() {
            self.active_us = now_us;
        } else if now_us >= self.active_us + self.commit_timeout_us + STUCK_GRACE_US {
            return Err(SubscriptionEnd::Expired(Expiry::Stuck));
        }
        let has_extension = !self.paused.is_empty() || self.window.is_congested() || self.report.is_stopping;
        let is_due = has_extension && now_us >= self.extend_at_us;
        if is_due {
            self.extend_at_us = now_us + self.commit_timeout_us / 4;
        }
        Ok(is_due)
    }

    /// Returns the events of a group that must not time out.
    pub(super) fn extension_for(&self, group: GroupId) -> Extension {
        let long_jobs = self.report.long_jobs.iter().filter(|job| job.group == group).map(|job| job.end).collect();
        Extension { long_jobs, covers_all: self.window.is_congested(), is_stopping: self.report.is_stopping }
    }
}

/// The time after which the next probe starts without a commit of the last one.
const PROBE_US_MAX: u64 = 10_000_000;
/// The time by which the session outlasts the commit timeout. The groups first record which events have timed out.
const STUCK_GRACE_US: u64 = 5_000_000;
