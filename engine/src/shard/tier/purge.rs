//! The schedule on which chunks in the tier are rewritten to remove trimmed, expired and deleted records.
//!
//! A chunk is checked after ten minutes, then at doubling intervals of up to a day. It is rewritten at once if less
//! than half of it is live. With fewer deleted records, it is rewritten when its [`PurgeMark`] is as old as the period
//! of the [`ErasureDeadline`]. The mark is in the object, so a restart or a new leader repeats only the checks.

use model::StreamId;
use tiering::{Chunk, PurgeMark, StreamRange};

use crate::event::Now;
use crate::log::tier_job::Purge;
use crate::shard::erasure::{DAY_S, ErasureDeadline};
use crate::shard::groups::now_s;

/// The live part of a chunk.
#[derive(Debug, Default)]
pub(super) struct ChunkUsage {
    /// The first live sequence number of each stream that has one. The size of a chunk bounds the length.
    live_starts: Vec<(StreamId, u64)>,
    /// An estimate that assumes records of equal size within a stream.
    live_bytes: u64,
    live_records: u64,
    has_deleted: bool,
}

/// The purge state of one chunk. Times are on the monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct PurgeSchedule {
    check_at_us: u64,
    interval_us: u64,
    /// The chunk's mark, once it has been needed.
    pub(super) mark: Option<PurgeMark>,
    /// The time since which the chunk has been waiting for a check or a rewrite to succeed.
    due_since_us: u64,
    history: CheckHistory,
}

/// The results of a leader's checks of one chunk. They show whether it knows since when the rewrite has been due.
#[derive(Debug, Clone, Copy)]
enum CheckHistory {
    Unchecked,
    /// The first check has ordered a rewrite.
    DueAtFirst,
    /// That rewrite has failed. Earlier leaders may have failed for this many seconds.
    StillDue(u32),
    /// A check has found nothing due.
    Known,
}

impl ChunkUsage {
    /// Adds the records of one stream, which are live from `live_from` on, or not at all.
    pub(super) fn add(&mut self, slice: &StreamRange, live_from: Option<u64>) {
        let all = slice.end_seq_num - slice.first_seq_num;
        let live = live_from.map_or(0, |live_from| slice.end_seq_num - live_from.max(slice.first_seq_num));
        self.live_starts.extend(live_from.map(|live_from| (slice.stream, live_from)));
        self.live_bytes += slice.bytes.saturating_mul(live) / all.max(1);
        self.live_records += live;
        self.has_deleted |= live < all;
    }

    /// Returns true if a rewrite might remove records. A chunk without live records is dropped as a whole.
    pub(super) const fn is_partly_deleted(&self) -> bool {
        self.has_deleted && !self.live_starts.is_empty()
    }

    /// Returns the order to keep only the live records.
    pub(super) fn into_purge(self, now: Now) -> Purge {
        let mark = PurgeMark { at_s: now_s(now), live_records: self.live_records };
        Purge { live_starts: self.live_starts.into(), mark }
    }
}

impl PurgeSchedule {
    pub(super) fn new(now: Now, deadline: ErasureDeadline) -> Self {
        let interval_us = micros(FIRST_CHECK_S.min(deadline.period_s()));
        let check_at_us = now.mono_us + interval_us;
        Self { check_at_us, interval_us, mark: None, due_since_us: check_at_us, history: CheckHistory::Unchecked }
    }

    pub(super) const fn is_due(&self, now: Now) -> bool {
        now.mono_us >= self.check_at_us
    }

    /// Returns the time since which a check or a rewrite has been due. It may be in the future.
    pub(super) const fn due_since_us(&self) -> u64 {
        self.due_since_us
    }

    /// Returns the time by which the rewrite may be late although this leader has not tried for that long, in seconds.
    /// Restarts and elections would otherwise hide a rewrite that keeps failing.
    pub(super) const fn inherited_delay_s(&self) -> u32 {
        if let CheckHistory::StillDue(delay_s) = self.history { delay_s } else { 0 }
    }

    /// Records the result of a check and schedules the next one. Returns true if the chunk must be rewritten now.
    pub(super) fn decide_rewrite(
        &mut self,
        now: Now,
        deadline: ErasureDeadline,
        chunk: &Chunk,
        usage: &ChunkUsage,
    ) -> bool {
        self.interval_us = (2 * self.interval_us).min(micros(DAY_S.min(deadline.period_s())));
        // A partly trimmed Kafka batch survives a rewrite, and must not cause another one.
        let is_changed = |mark: &PurgeMark| mark.live_records == 0 || usage.live_records < mark.live_records;
        let is_mostly_dead = 2 * usage.live_bytes < chunk.frames_bytes.into();
        let wait_s = self.mark.filter(|mark| usage.is_partly_deleted() && is_changed(mark)).map(|mark| {
            let age_s = now_s(now).saturating_sub(mark.at_s);
            if is_mostly_dead { 0 } else { deadline.period_s().saturating_sub(age_s) }
        });
        let is_due = wait_s == Some(0);
        let pause_s = if is_due { Some(RETRY_S) } else { wait_s };
        self.check_at_us =
            now.mono_us + pause_s.map_or(self.interval_us, |pause_s| micros(pause_s).min(self.interval_us));
        if !is_due {
            self.due_since_us = self.check_at_us;
        }
        let age_s = self.mark.map_or(0, |mark| now_s(now).saturating_sub(mark.at_s));
        self.history = match self.history {
            CheckHistory::Unchecked if is_due => CheckHistory::DueAtFirst,
            CheckHistory::DueAtFirst | CheckHistory::StillDue(_) if is_due => {
                CheckHistory::StillDue(age_s.saturating_sub(deadline.period_s()))
            }
            CheckHistory::Unchecked | CheckHistory::DueAtFirst | CheckHistory::StillDue(_) | CheckHistory::Known => {
                CheckHistory::Known
            }
        };
        is_due
    }
}

fn micros(seconds: u32) -> u64 {
    u64::from(seconds) * 1_000_000
}

const FIRST_CHECK_S: u32 = 600;
/// The longest wait before a failed rewrite is repeated.
const RETRY_S: u32 = 3600;

#[cfg(test)]
mod tests {
    use tiering::ChunkId;

    use super::*;

    #[test]
    fn a_new_leader_reports_the_age_of_a_rewrite_that_fails_again() {
        let deadline = ErasureDeadline::from_days(3);
        let now = Now { mono_us: 0, wall_ms: 10 * u64::from(DAY_S) * 1000 };
        let id = ChunkId { term: 1, number: 1 };
        let chunk = Chunk { id, bytes: 0, frames_bytes: 100, tail_bytes: 0, arrived_s: (0, 0) };
        let mut usage = ChunkUsage::default();
        usage.add(&StreamRange { stream: StreamId(1), first_seq_num: 0, end_seq_num: 10, bytes: 100 }, Some(1));
        let mark = Some(PurgeMark { at_s: 4 * DAY_S, live_records: 0 });
        let mut schedule = PurgeSchedule { mark, ..PurgeSchedule::new(now, deadline) };
        for delay_s in [0, 5 * DAY_S] {
            assert!(schedule.decide_rewrite(now, deadline, &chunk, &usage));
            assert_eq!(schedule.inherited_delay_s(), delay_s);
        }
    }
}
