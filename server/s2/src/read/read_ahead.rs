//! Read-ahead for a session that catches up, by stride prefetching.
//!
//! Only a reply shows where the next one starts. But replies often cover equally many sequence numbers, because their
//! batches are full or the appends are alike. The following reads can then start early. Such a read is used only if it
//! is exactly the read that the session needs next, so a wrong prediction costs work and never records.
//! See docs/contributors/design/log.md#catch-up-reads.

use std::collections::VecDeque;

/// The parameters that differ between the reads of one session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReadPosition {
    pub(super) seq_num: u64,
    /// The number of records that the session may still return, if it has a limit.
    pub(super) count: Option<u64>,
}

/// The predicted reads of a session. `R` is a read in flight, which ends when it is dropped.
pub(super) struct ReadAhead<R> {
    /// The reads after the current one, in order.
    reads: VecDeque<(ReadPosition, R)>,
    /// The sequence numbers that the last reply covered.
    stride: u64,
    /// The number of consecutive earlier replies with the same stride.
    repeats_count: usize,
}

impl<R> ReadAhead<R> {
    pub(super) const fn new() -> Self {
        Self { reads: VecDeque::new(), stride: 0, repeats_count: 0 }
    }

    /// Records that a reply has covered `stride` sequence numbers.
    pub(super) const fn record_reply(&mut self, stride: u64) {
        self.repeats_count = if stride == self.stride && stride > 0 { self.repeats_count + 1 } else { 0 };
        self.stride = stride;
    }

    /// Returns the read at `position` if it was predicted. Otherwise drops all reads.
    pub(super) fn take(&mut self, position: ReadPosition) -> Option<R> {
        let read = self.reads.pop_front().filter(|(predicted, _)| *predicted == position);
        if read.is_none() {
            self.reads = VecDeque::new();
        }
        read.map(|(_, read)| read)
    }

    /// Calls `start` for further reads after the `current` one and before `tail`, until it returns `None`.
    pub(super) fn extend(&mut self, current: ReadPosition, tail: u64, start: impl Fn(ReadPosition) -> Option<R>) {
        // The depth grows with the evidence, so that at most a third of the reads is wasted.
        while self.reads.len() < READS_MAX.min(self.repeats_count / 2) {
            let ReadPosition { seq_num, count } = self.reads.back().map_or(current, |(last, _)| *last);
            let count = count.map(|count| count.saturating_sub(self.stride));
            let position = ReadPosition { seq_num: seq_num.saturating_add(self.stride), count };
            let is_wanted = position.seq_num < tail && count != Some(0);
            let Some(read) = is_wanted.then(|| start(position)).flatten() else { return };
            self.reads.push_back((position, read));
        }
    }
}

/// The maximum number of reads in flight beside the current one.
const READS_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Runs a session whose replies have these strides. Returns the numbers of predicted reads started and used.
    fn run(strides: &[u64], count: Option<u64>, tail: u64) -> (usize, usize) {
        let mut ahead = ReadAhead::new();
        let mut position = ReadPosition { seq_num: 0, count };
        let started = Cell::new(0);
        let mut used = 0;
        for stride in strides {
            if let Some(read) = ahead.take(position) {
                assert_eq!(read, position);
                used += 1;
            }
            ahead.extend(position, tail, |position| {
                started.set(started.get() + 1);
                Some(position)
            });
            assert!(ahead.reads.len() <= READS_MAX);
            position = ReadPosition { seq_num: position.seq_num + stride, count: position.count.map(|n| n - stride) };
            ahead.record_reply(*stride);
        }
        (started.get(), used)
    }

    #[test]
    fn equal_replies_are_predicted_up_to_the_tail_or_the_count() {
        assert_eq!(run(&[10; 20], None, 200), (16, 16));
        assert_eq!(run(&[10; 20], Some(200), u64::MAX), (16, 16));
    }

    #[test]
    fn irregular_replies_start_no_reads() {
        assert_eq!(run(&[10, 10, 7, 9, 9, 12, 0, 0, 0, 0], None, u64::MAX), (0, 0));
    }

    #[test]
    fn reads_after_a_different_reply_are_dropped() {
        assert_eq!(run(&[10, 10, 10, 10, 7, 10, 10], None, u64::MAX), (2, 1));
    }

    #[test]
    fn read_is_not_used_if_a_gap_has_left_the_session_more_records() {
        let mut ahead = ReadAhead::new();
        (0..3).for_each(|_| ahead.record_reply(10));
        ahead.extend(ReadPosition { seq_num: 30, count: Some(50) }, u64::MAX, Some);
        assert_eq!(ahead.reads.len(), 1);
        assert_eq!(ahead.take(ReadPosition { seq_num: 40, count: Some(45) }), None);
    }
}
