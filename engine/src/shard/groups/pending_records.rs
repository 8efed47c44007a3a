//! The position up to which the tier has a group's records, within the segments of the local log.
//!
//! A flush uploads a prefix of the open segment, so the next upload must know where that prefix ends. Any replica may
//! be the next to upload, but the replicas share only a Raft index. Each therefore divides its pending records into
//! *runs*, and drops a run once the tiered index has reached its last entry.
//!
//! A run that is only partly in the tier stays. A new leader then uploads some records again, which is harmless. See
//! docs/contributors/design/tier.md#flushes.

use std::collections::VecDeque;

use model::planted_bugs::planted;

use crate::log::{Lsn, SegmentNo};

/// The applied records of a group that the tier may lack.
///
/// Invariant: the tier has every live record whose frame precedes the first run, and all of them if there is no run.
#[derive(Debug, Default)]
pub(crate) struct PendingRecords {
    /// In the order of the log.
    runs: VecDeque<Run>,
    /// The number of leading runs that the leader's unfinished flush covers.
    flushing_count: usize,
    /// The end of the log when the latest flush began.
    flushed_to: Lsn,
}

/// Records that were applied at about the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    /// No frame of the run precedes this position.
    pub(crate) start: Lsn,
    /// No frame of the run is in a later segment.
    pub(crate) segment: SegmentNo,
    /// The records belong to the entries up to this index. It is unknown for those of a snapshot or a checkpoint.
    pub(crate) last_entry: Option<u64>,
    /// The time at which the first record was submitted to the disk.
    pub(crate) since_us: u64,
}

impl PendingRecords {
    /// Returns the run with the oldest pending record.
    pub(crate) fn oldest(&self) -> Option<&Run> {
        self.runs.front()
    }

    /// Returns the oldest run that the unfinished flush does not cover.
    pub(crate) fn oldest_unflushed(&self) -> Option<&Run> {
        self.runs.get(self.flushing_count)
    }

    /// Returns true if the tier has the records of all frames before `lsn`.
    pub(crate) fn is_uploaded_to(&self, lsn: Lsn) -> bool {
        self.oldest().is_none_or(|oldest| lsn <= oldest.start)
    }

    /// Returns the position before which index entries must not grow any more. An upload takes whole entries, so it
    /// would repeat the records of one that a flush has already covered.
    pub(crate) fn frozen_to(&self) -> Lsn {
        self.oldest().map_or(self.flushed_to, |oldest| oldest.start.max(self.flushed_to))
    }

    /// Adds the records of an entry, or a frame of a snapshot.
    pub(super) fn push(&mut self, run: Run) {
        // Recovery reports the frames of a snapshot before it applies the entries that precede them.
        for later in self.runs.iter_mut().rev().take_while(|later| later.start > run.start) {
            later.start = run.start;
        }
        let runs_count = self.runs.len();
        let is_extensible = |last: &&mut Run| {
            let is_recent = run.since_us < last.since_us + RUN_US;
            runs_count > self.flushing_count && last.segment == run.segment && (is_recent || runs_count >= RUNS_MAX)
        };
        match self.runs.back_mut().filter(is_extensible) {
            Some(last) => last.last_entry = run.last_entry,
            None => self.runs.push_back(run),
        }
    }

    /// Records that all applied records belong to the entries up to `index`.
    pub(super) fn attribute_to(&mut self, index: u64) {
        if let Some(last) = self.runs.back_mut() {
            last.last_entry.get_or_insert(index);
        }
    }

    /// Dates the runs that recovery has found.
    pub(super) fn restart_clock(&mut self, now_us: u64) {
        self.runs.iter_mut().for_each(|run| run.since_us = now_us);
    }

    /// Records that the tier has the records of the entries up to `index`.
    pub(crate) fn drop_through_entry(&mut self, index: u64) {
        let tiered = planted!(index, FollowerSkipsRecords => if self.flushing_count == 0 { u64::MAX } else { index });
        let last = self.runs.iter().rposition(|run| run.last_entry.is_some_and(|last| last <= tiered));
        self.drop_first(last.map_or(0, |last| last + 1));
    }

    /// Records that the tier has the records of the segments up to `segment`.
    pub(crate) fn drop_through_segment(&mut self, segment: SegmentNo) {
        self.drop_first(self.runs.iter().take_while(|run| run.segment <= segment).count());
    }

    /// Starts a flush of all pending records, which precede `end`.
    pub(crate) fn begin_flush(&mut self, end: Lsn) {
        self.flushing_count = self.runs.len();
        self.flushed_to = end;
    }

    /// Records that the tier has the records of the unfinished flush.
    pub(crate) fn finish_flush(&mut self) {
        self.drop_first(planted!(self.flushing_count, FlushSkipsRecords => self.runs.len()));
    }

    /// Leaves the records of the unfinished flush, if there is one, to the next.
    pub(crate) const fn abandon_flush(&mut self) {
        self.flushing_count = 0;
    }

    fn drop_first(&mut self, count: usize) {
        self.runs.drain(..count);
        self.flushing_count = self.flushing_count.saturating_sub(count);
    }
}

/// The time that a run spans. A new leader repeats the upload of at most that many records.
const RUN_US: u64 = 250_000;
/// Beyond this number of runs, as during an outage of the bucket, each further segment has only one.
const RUNS_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the run of an entry whose index is also its position and its time in seconds.
    fn entry(index: u64) -> Run {
        Run { start: Lsn(index), segment: SegmentNo(1), last_entry: Some(index), since_us: index * 1_000_000 }
    }

    fn first_position(pending: &PendingRecords) -> Option<u64> {
        pending.oldest().map(|run| run.start.0)
    }

    #[test]
    fn a_follower_finds_the_position_of_the_tiered_index() {
        let mut pending = PendingRecords::default();
        [3, 5, 9].into_iter().for_each(|index| pending.push(entry(index)));
        let positions = [2, 3, 8, 9].map(|index| {
            pending.drop_through_entry(index);
            first_position(&pending)
        });
        assert_eq!(positions, [Some(3), Some(5), Some(9), None]);
    }

    #[test]
    fn a_run_that_is_partly_uploaded_stays() {
        let mut pending = PendingRecords::default();
        pending.push(entry(3));
        pending.push(Run { since_us: entry(3).since_us, ..entry(4) });
        pending.drop_through_entry(3);
        assert_eq!(first_position(&pending), Some(3));
    }

    #[test]
    fn records_that_arrive_during_a_flush_stay_pending() {
        let mut pending = PendingRecords::default();
        pending.push(entry(3));
        pending.begin_flush(Lsn(4));
        pending.push(Run { since_us: entry(3).since_us, ..entry(4) });
        pending.finish_flush();
        assert_eq!(first_position(&pending), Some(4));
    }

    #[test]
    fn records_of_a_snapshot_stay_until_the_tier_has_a_later_entry() {
        let mut pending = PendingRecords::default();
        pending.push(Run { last_entry: None, ..entry(3) });
        pending.drop_through_entry(100);
        assert_eq!(first_position(&pending), Some(3));
        pending.attribute_to(101);
        pending.drop_through_entry(101);
        assert_eq!(first_position(&pending), None);
    }

    #[test]
    fn an_outage_adds_one_run_for_each_segment() {
        let mut pending = PendingRecords::default();
        (0..10_000).for_each(|index| pending.push(Run { segment: SegmentNo(index / 1000), ..entry(index) }));
        assert_eq!(pending.runs.len(), RUNS_MAX + 9);
        pending.drop_through_segment(SegmentNo(7));
        assert_eq!(first_position(&pending), Some(8000));
    }
}
