//! The handler of a member, which takes time, fails and crashes. It also reports its progress.
//!
//! The rule: a slow handler never has more than a few seconds of unfinished work.

use std::collections::VecDeque;

use engine::event::{Availability, FailedEvent, LongJob, MemberReport, ReturnedEvent, StreamPosition};
use engine::tasks::subscription::{SessionEvent, TurnRead};
use model::GroupId;
use model::consumer::{Delivery, EventOrigin, FailureReason};

use super::stream_key::key_of;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// The client of one session. It handles one event at a time.
pub(super) struct Handler {
    /// The time for each record in microseconds. It becomes 0 when the faults end.
    record_us: u64,
    /// False if only its commits show its progress.
    reports_finished: bool,
    may_fail: bool,
    queue: VecDeque<Job>,
    /// The start and the end of the first job in microseconds, once it runs.
    running: Option<(u64, u64)>,
    report: MemberReport,
    finished: u64,
    unfinished: u64,
    /// The value of `finished` at which it reports early.
    report_at: u64,
    report_after: u64,
}

/// An event that the handler has received.
pub(super) struct Job {
    pub(super) group: GroupId,
    pub(super) term: u32,
    end: StreamPosition,
    pub(super) delivery: Delivery,
    origin: EventOrigin,
}

/// The result of a job.
pub(super) enum Outcome {
    Handled(Job),
    Failed(Job),
    /// The job has waited behind a long job of another stream, and has not started.
    Returned(Job),
    Crashed,
}

impl Handler {
    pub(super) fn new(rng: &mut Rng, session: u64, may_fail: bool) -> Self {
        Self {
            record_us: rng.pick(&[0, 0, 0, 2_000, 200_000]),
            reports_finished: !rng.one_in(4),
            may_fail,
            queue: VecDeque::new(),
            running: None,
            report: MemberReport::new(session),
            finished: 0,
            unfinished: 0,
            report_at: 1,
            report_after: 1,
        }
    }

    /// Queues an event, and verifies that it fits into the window.
    pub(super) fn receive(&mut self, read: &TurnRead, event: &SessionEvent) -> Result<(), ScenarioViolation> {
        let (delivery, origin) = event.delivery.ok_or_else(|| violation!("a member gets {event:?}"))?;
        let (group, stream) = key_of(read);
        let position = StreamPosition::new(stream, event.event.next_seq_num());
        let end = StreamPosition { generation: read.generation, ..position };
        self.queue.push_back(Job { group, term: read.term, end, delivery, origin });
        self.unfinished += u64::from(delivery.weight);
        self.report_after = delivery.report_after.into();
        if self.unfinished * self.record_us > UNFINISHED_US_MAX {
            return Err(violation!("a member has {} records of {} µs each", self.unfinished, self.record_us));
        }
        Ok(())
    }

    /// Returns the outcome of the next job, if that has ended.
    pub(super) fn finish_next(&mut self, now_us: u64, has_faults: bool, rng: &mut Rng) -> Option<Outcome> {
        if !has_faults {
            self.record_us = 0;
            self.running = None;
        }
        let weight = u64::from(self.queue.front()?.delivery.weight);
        let is_long = |rng: &mut Rng| self.record_us > 0 && rng.one_in(200);
        let mut duration_us = || weight * self.record_us + if is_long(rng) { LONG_JOB_US } else { 0 };
        let (_, end_us) = *self.running.get_or_insert_with(|| (now_us, now_us + duration_us()));
        if now_us < end_us {
            return self.return_waiting(now_us).map(Outcome::Returned);
        }
        let job = self.queue.pop_front()?;
        self.running = None;
        self.finished += weight;
        self.unfinished -= weight;
        self.report.add_event(&job.origin);
        // An event that has failed often fails again.
        let is_bad = has_faults && self.may_fail && rng.one_in(if job.delivery.attempt > 1 { 4 } else { 60 });
        Some(match is_bad.then(|| rng.one_in(4)) {
            None => Outcome::Handled(job),
            Some(false) => Outcome::Failed(job),
            Some(true) => Outcome::Crashed,
        })
    }

    pub(super) const fn is_report_due(&self) -> bool {
        self.reports_finished && self.finished >= self.report_at
    }

    pub(super) fn report(&mut self, now_us: u64) -> MemberReport {
        self.report_at = self.finished + self.report_after;
        if !self.reports_finished {
            return self.report.clone();
        }
        let availability = if self.is_busy(now_us) { Availability::Busy } else { Availability::Ready };
        let long_job = self.long_job(now_us).map(|job| {
            let own = self.queue.iter().filter(|other| other.group == job.group && other.end.stream == job.end.stream);
            LongJob { group: job.group, end: job.end, weight: own.map(|it| u64::from(it.delivery.weight)).sum() }
        });
        let long_jobs = long_job.into_iter().collect();
        MemberReport { finished: Some(self.finished), long_jobs, availability, ..self.report.clone() }
    }

    fn long_job(&self, now_us: u64) -> Option<&Job> {
        self.queue.front().filter(|_| self.running.is_some_and(|(start_us, _)| now_us >= start_us + 1_000_000))
    }

    /// Only a member that may fail is ever busy, because the oracle expects no repeats from the others.
    fn is_busy(&self, now_us: u64) -> bool {
        self.may_fail && self.reports_finished && self.long_job(now_us).is_some_and(|job| job.delivery.may_return)
    }

    /// Removes an event of another stream than that of the long job, if the member is busy.
    fn return_waiting(&mut self, now_us: u64) -> Option<Job> {
        let running = self.long_job(now_us).filter(|_| self.is_busy(now_us))?;
        let is_other = |job: &Job| (job.group, job.end.stream) != (running.group, running.end.stream);
        let job = self.queue.remove(self.queue.iter().position(is_other)?)?;
        self.finished += u64::from(job.delivery.weight);
        self.unfinished -= u64::from(job.delivery.weight);
        self.report.add_event(&job.origin);
        Some(job)
    }
}

impl Job {
    pub(super) const fn returned(&self) -> ReturnedEvent {
        ReturnedEvent::new(self.end, self.term, &self.origin)
    }

    pub(super) fn failure(&self, delay_ms: Option<u32>) -> FailedEvent {
        let EventOrigin { start_seq_num, attempt, .. } = self.origin;
        FailedEvent { end: self.end, start_seq_num, attempt, delay_ms, reason: FailureReason::default() }
    }
}

/// The window has two seconds of work, or four if the member seemed idle. Each of its two lanes can fill it.
const UNFINISHED_US_MAX: u64 = 9_000_000;
const LONG_JOB_US: u64 = 3_000_000;
