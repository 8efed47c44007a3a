//! Flow control for the session of a member, measured in work instead of bytes
//! (docs/contributors/design/subscriptions.md#flow-control-and-retries).
//!
//! Nothing can take an event back once it is in the member's buffers. A handover, a seek or a new leader would have to
//! wait for all of them, or repeat them. The session therefore sends only about two seconds of work.
//!
//! Each event has a *weight*, and the member reports the total weight that it has finished. The window follows the
//! member's rate, which is sampled like the delivery rate of TCP BBR. A *round* starts with the work that is unfinished,
//! and ends when the member has finished that much. A delayed report shortens the next round, so the window grows only
//! by the rate of both together.

use model::planted_bugs::planted;

use crate::event::Lane;

/// The window of one session. All amounts are weights.
#[derive(Debug)]
pub(super) struct Window {
    /// The number of events that the member handles at the same time.
    concurrency: u64,
    /// The work that the member finishes in [`TARGET_US`], as far as that is known.
    limit: u64,
    sent: u64,
    finished: u64,
    /// The most that the reads in flight can add, for each lane. A read that hangs must not close the other lane.
    reserved: [u64; 2],
    long_jobs: LongJobs,
    /// True if one more record may be sent, so that its commit repeats a report that may be lost.
    has_spare: bool,
    round: Option<Round>,
}

/// The handlers that have been running for long. Each counts as one event, whatever waits behind it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LongJobs {
    pub(super) count: u64,
    /// The unfinished work in their streams.
    pub(super) weight: u64,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    start_us: u64,
    /// The value of [`Window::finished`] at the start.
    finished: u64,
    /// The work that was unfinished then.
    goal: u64,
    /// The work and the duration in microseconds of the previous round, if that has left work to this one.
    previous: (u64, u64),
}

impl Window {
    pub(super) fn new(concurrency: u32) -> Self {
        Self {
            concurrency: concurrency.max(1).into(),
            limit: FIRST_LIMIT,
            sent: 0,
            finished: 0,
            reserved: [0; 2],
            long_jobs: LongJobs::default(),
            has_spare: false,
            round: None,
        }
    }

    pub(super) const fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns the finished work after which the member should report early.
    pub(super) fn report_after(&self) -> u32 {
        u32::try_from(self.limit / 4).unwrap_or(u32::MAX).max(1)
    }

    /// Returns true if nothing more can be sent until the member makes progress.
    pub(super) fn is_full(&self) -> bool {
        self.unfinished() >= self.size()
    }

    /// Returns true if some events are waiting for a handler through no fault of their own.
    pub(super) fn is_congested(&self) -> bool {
        let has_no_handler = self.long_jobs.count >= self.concurrency;
        self.unfinished() > if has_no_handler { 0 } else { 2 * self.size() }
    }

    /// Returns the most work that a further read in `lane` may deliver.
    pub(super) fn room(&self, lane: Lane) -> u64 {
        let taken = planted!(self.unfinished(), WindowExceeded => 0) + self.reserved[lane as usize];
        (self.size() + u64::from(self.has_spare)).saturating_sub(taken)
    }

    /// Returns the most records for the next turn of a stream with this many uncommitted ones. It can be 0.
    ///
    /// A stream gets half of the window at most, so that a slow one leaves room for the others. An event takes one
    /// handler a quarter of [`TARGET_US`] at most.
    pub(super) fn turn_max(&self, lane: Lane, uncommitted_count: u64) -> u64 {
        let stream_max = (self.limit / 2).max(1) + u64::from(self.has_spare);
        let stream_room = stream_max.saturating_sub(uncommitted_count.min(self.unfinished()));
        let event_max = (self.limit / (4 * self.concurrency)).clamp(1, TURN_RECORDS_MAX);
        self.room(lane).min(stream_room).min(event_max)
    }

    pub(super) const fn reserve(&mut self, lane: Lane, weight: u64) {
        self.reserved[lane as usize] += weight;
    }

    pub(super) const fn release(&mut self, lane: Lane, weight: u64) {
        self.reserved[lane as usize] -= weight;
    }

    pub(super) fn on_sent(&mut self, now_us: u64, weight: u64) {
        self.sent += weight;
        self.has_spare = false;
        self.start_round(now_us, (0, 0));
    }

    /// Lets only one event wait for a busy member. It returns events unstarted, so its reports do not show its rate.
    pub(super) const fn shrink(&mut self) {
        self.limit = 1;
        self.round = None;
    }

    /// Lets one more record pass, like the zero window probe of TCP.
    pub(super) const fn add_spare(&mut self) {
        self.has_spare = true;
    }

    /// Records the member's progress. `finished` must be at most [`Self::sent`]. Returns true if it has grown.
    pub(super) fn on_report(&mut self, now_us: u64, finished: u64, long_jobs: LongJobs) -> bool {
        let has_grown = finished > self.finished;
        self.finished = self.finished.max(finished);
        self.long_jobs = long_jobs;
        self.end_round_if_due(now_us);
        has_grown
    }

    /// Adjusts the window if the member has reached the goal of the round, or has missed it for too long.
    pub(super) fn end_round_if_due(&mut self, now_us: u64) {
        let Some(round) = self.round else { return self.start_round(now_us, (0, 0)) };
        let done = self.finished - round.finished;
        let elapsed_us = now_us.saturating_sub(round.start_us).max(1);
        let is_late = elapsed_us >= TARGET_US;
        if done < round.goal && !is_late {
            return;
        }
        // A member that reports only at intervals has been idle for an unknown part of the round.
        let was_starved = self.sent == self.finished && elapsed_us >= PERIODIC_REPORT_US_MIN;
        let busy_us = if was_starved { elapsed_us / 2 } else { elapsed_us };
        let estimate = |done: u64, busy_us: u64| done.saturating_mul(TARGET_US) / busy_us;
        self.limit = if is_late {
            estimate(done, busy_us).max(1)
        } else {
            // A short round may have lacked work, so it proves only that the window is not too large.
            let (previous_done, previous_us) = round.previous;
            let both = estimate(previous_done + done, previous_us + busy_us);
            self.limit.max(both.min(done.saturating_mul(GROWTH_MAX)))
        };
        self.round = None;
        self.start_round(now_us, (done, elapsed_us));
    }

    fn start_round(&mut self, now_us: u64, previous: (u64, u64)) {
        let goal = self.unfinished();
        if self.round.is_none() && goal > 0 {
            self.round = Some(Round { start_us: now_us, finished: self.finished, goal, previous });
        }
    }

    /// Returns the unfinished work, apart from the streams of long jobs.
    const fn unfinished(&self) -> u64 {
        (self.sent - self.finished).saturating_sub(self.long_jobs.weight)
    }

    /// Every handler without a long job gets an event, and one more waits.
    fn size(&self) -> u64 {
        self.limit.max((self.concurrency + 1).saturating_sub(self.long_jobs.count))
    }
}

/// The time for which the window keeps a member busy.
const TARGET_US: u64 = 2_000_000;
/// The window of a new session. Its handler may need minutes for each record.
const FIRST_LIMIT: u64 = 4;
/// The window is at most this many times the work of one round, because a few quick records prove little.
const GROWTH_MAX: u64 = 32;
/// A report that takes this long may have waited for the member's timer.
const PERIODIC_REPORT_US_MIN: u64 = 500_000;
/// One read returns no more records than this, so a larger reservation would only limit the number of reads.
const TURN_RECORDS_MAX: u64 = 4_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// A member with one handler and an endless backlog.
    struct Member {
        window: Window,
        now_us: u64,
        finished: u64,
        reported: (u64, u64),
        reports_early: bool,
        /// True if all records are in one stream.
        has_one_stream: bool,
    }

    impl Member {
        fn new(reports_early: bool, has_one_stream: bool) -> Self {
            Self { window: Window::new(1), now_us: 0, finished: 0, reported: (0, 0), reports_early, has_one_stream }
        }

        /// Runs for some seconds. Returns the records that the member has handled, and the most that it has had.
        fn run(&mut self, seconds: u64, record_us: u64) -> (u64, u64) {
            let end_us = self.now_us + seconds * 1_000_000;
            let finished_before = self.finished;
            let mut unfinished_max = 0;
            while self.now_us < end_us {
                let uncommitted_count = if self.has_one_stream { u64::MAX } else { 0 };
                while let weight @ 1.. = self.window.turn_max(Lane::Fast, uncommitted_count) {
                    self.window.on_sent(self.now_us, weight);
                }
                let unfinished = self.window.sent() - self.finished;
                unfinished_max = unfinished_max.max(unfinished);
                self.finished += unfinished.min(1);
                self.now_us += if unfinished > 0 { record_us } else { 1_000 };
                self.report_if_due();
            }
            (self.finished - finished_before, unfinished_max)
        }

        fn report_if_due(&mut self) {
            let (reported_us, reported) = self.reported;
            let is_early = self.reports_early && self.finished - reported >= self.window.report_after().into();
            if is_early || self.now_us >= reported_us + 1_000_000 {
                self.reported = (self.now_us, self.finished);
                self.window.on_report(self.now_us, self.finished, LongJobs::default());
            }
        }
    }

    #[test]
    fn a_member_stays_busy_with_about_two_seconds_of_work() {
        for has_one_stream in [false, true] {
            let (handled, unfinished_max) = Member::new(true, has_one_stream).run(20, 20_000);
            assert!(handled >= 990 && unfinished_max <= 105, "{handled} handled, {unfinished_max} unfinished");
        }
    }

    #[test]
    fn the_window_follows_a_handler_that_becomes_faster_or_slower() {
        let mut member = Member::new(true, false);
        member.run(5, 20_000);
        assert!(member.run(5, 1_000).0 >= 4_900);
        member.run(60, 20_000);
        assert!(member.run(10, 20_000).1 <= 105);
    }

    #[test]
    fn a_member_with_very_slow_jobs_has_one_waiting() {
        let mut member = Member::new(true, false);
        member.run(300, 60_000_000);
        assert_eq!(member.run(600, 60_000_000), (10, 2));
    }

    #[test]
    fn a_member_that_reports_once_a_second_reaches_its_full_speed() {
        for has_one_stream in [false, true] {
            let mut member = Member::new(false, has_one_stream);
            member.run(12, 1_000);
            let (handled, unfinished_max) = member.run(10, 1_000);
            assert!(handled >= 9_500 && unfinished_max <= 4_100, "{handled} handled, {unfinished_max} unfinished");
        }
    }

    #[test]
    fn reports_that_arrive_together_do_not_inflate_the_window() {
        let mut window = Window::new(1);
        window.on_sent(0, 10);
        window.on_sent(0, 80);
        window.on_report(1_800_000, 10, LongJobs::default());
        window.on_report(1_800_001, 90, LongJobs::default());
        assert!(window.limit <= 100, "{window:?}");
    }

    #[test]
    fn a_quiet_time_does_not_shrink_the_window() {
        let mut window = Window::new(1);
        window.limit = 2_000;
        window.end_round_if_due(60_000_000);
        window.on_sent(60_000_000, 1);
        window.on_report(61_000_000, 1, LongJobs::default());
        assert_eq!(window.room(Lane::Fast), 2_000);
    }

    #[test]
    fn the_work_behind_a_long_job_leaves_room_for_other_streams() {
        let mut window = Window::new(8);
        window.on_sent(0, 500);
        assert_eq!(window.room(Lane::Fast), 0);
        window.on_report(1_000_000, 0, LongJobs { count: 1, weight: 500 });
        assert_eq!(window.room(Lane::Fast), 8);
    }

    #[test]
    fn reads_that_wait_for_the_bucket_do_not_close_the_fast_lane() {
        let mut window = Window::new(1);
        window.reserve(Lane::Slow, FIRST_LIMIT);
        assert_eq!(Lane::ALL.map(|lane| window.room(lane)), [FIRST_LIMIT, 0]);
    }
}
