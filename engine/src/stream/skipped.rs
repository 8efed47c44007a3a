//! The sequence numbers that a stream has skipped after a restore or a recovery.
//!
//! A skip is a gap frame in the log, and usually covers billions of numbers. The stream's row lists its skips, so that
//! lag, tail offsets and limits can count records without reading the log.
//!
//! From feature level 4 on, the row also stores the time of each skip. A read can then rebuild the gap frame, so it does
//! not depend on the chunk that has the original. A replica knows no time for a skip that it has loaded from an earlier
//! row, so the replicas of a stream may differ in this respect.

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::format::codec::{Malformed, Reader, Writer};

/// The skipped ranges of one stream, in order. A clone shares them. Trims do not remove any.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SkippedRanges(Option<Arc<RangeList>>);

type RangeList = SmallVec<SkippedRange, 1>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SkippedRange {
    start: u64,
    end: u64,
    /// The skipped numbers in the range. These are all of its numbers, unless ranges were merged at [`RANGES_MAX`].
    count: u64,
    /// `None` if the range comes from a row without times.
    time: Option<SkipTime>,
}

/// The times in the gap frames of a skip. Adjacent skips share those of the latest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SkipTime {
    /// The timestamp of the stream's last record before the skip.
    pub(crate) timestamp: u64,
    /// The time of the skip, in Unix seconds.
    pub(crate) arrived_s: u32,
}

impl SkippedRanges {
    /// Returns whether no number was skipped.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the exact count of all skipped numbers.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.ranges().iter().map(|range| range.count).sum()
    }

    /// Returns how many of `numbers` were not skipped. The result is too high if `numbers` has a part of a merged
    /// range, and never too low.
    #[must_use]
    pub fn records_in(&self, numbers: Range<u64>) -> u64 {
        let skipped_count: u64 = self.ranges().iter().map(|range| range.count_in(&numbers)).sum();
        numbers.end.saturating_sub(numbers.start) - skipped_count
    }

    /// Returns the first number from `seq_num` on that may have a record.
    pub(crate) fn next_unskipped(&self, seq_num: u64) -> u64 {
        self.exact_ranges().find(|range| range.contains(&seq_num)).map_or(seq_num, |range| range.end)
    }

    /// Returns the time of the skip that covers `seq_num`, if there is one and its time is known.
    pub(crate) fn time_at(&self, seq_num: u64) -> Option<SkipTime> {
        let covers = |range: &&SkippedRange| range.records_count() == 0 && (range.start..range.end).contains(&seq_num);
        self.ranges().iter().find(covers)?.time
    }

    /// Returns the start of the first skip after `seq_num`.
    pub(crate) fn next_skip(&self, seq_num: u64) -> Option<u64> {
        self.exact_ranges().map(|range| range.start).find(|start| *start > seq_num)
    }

    /// Returns the number that lies `records_count` unskipped numbers before the stream's tail, or 0. In a merged
    /// range, it returns the start of that range.
    pub(crate) fn before_tail(&self, tail_seq_num: u64, records_count: u64) -> u64 {
        let mut end = tail_seq_num;
        let mut left_count = records_count;
        for range in self.ranges().iter().rev() {
            let after_count = end.saturating_sub(range.end);
            if left_count <= after_count {
                break;
            }
            left_count = (left_count - after_count).saturating_sub(range.records_count());
            end = range.start;
        }
        end.saturating_sub(left_count)
    }

    /// Adds a skip. It replaces whatever was skipped from its start on.
    pub(crate) fn push(&mut self, numbers: Range<u64>, time: SkipTime) {
        if numbers.is_empty() {
            return;
        }
        let mut list = self.ranges_below(numbers.start);
        let mut start = numbers.start;
        if let Some(last) = list.last().filter(|last| last.end == start && last.records_count() == 0) {
            start = last.start;
            list.pop();
        }
        list.push(SkippedRange { start, end: numbers.end, count: numbers.end - start, time: Some(time) });
        if list.len() > RANGES_MAX {
            let oldest = list.remove(0);
            list[0].start = oldest.start;
            list[0].count += oldest.count;
        }
        *self = Self::of(list);
    }

    /// Forgets the skipped numbers from `end` on.
    pub(crate) fn truncate(&mut self, end: u64) {
        *self = Self::of(self.ranges_below(end));
    }

    /// Encodes the ranges without their times.
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u8(u8::try_from(self.ranges().len()).expect("a stream has few ranges"));
        for range in self.ranges() {
            w.u64(range.start).u64(range.end).u64(range.count);
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut list = RangeList::new();
        for _ in 0..r.u8()? {
            let range = SkippedRange { start: r.u64()?, end: r.u64()?, count: r.u64()?, time: None };
            let is_in_order = list.last().is_none_or(|last| last.end <= range.start);
            if !is_in_order || !(1..=range.end.saturating_sub(range.start)).contains(&range.count) {
                return Err(Malformed);
            }
            list.push(range);
        }
        Ok(Self::of(list))
    }

    /// Encodes each known time with the position of its range. The result is empty if there is none.
    pub(crate) fn encode_times(&self) -> Vec<u8> {
        let mut w = Writer::new();
        for (range, position) in self.ranges().iter().zip(0..=u8::MAX) {
            if let Some(SkipTime { timestamp, arrived_s }) = range.time {
                w.u8(position).u64(timestamp).u32(arrived_s);
            }
        }
        w.finish()
    }

    /// Adds the result of [`Self::encode_times`] to the ranges.
    pub(crate) fn decode_times(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        let list = Arc::make_mut(self.0.as_mut().ok_or(Malformed)?);
        let mut r = Reader::new(bytes);
        while !r.is_empty() {
            let range = list.get_mut(usize::from(r.u8()?)).ok_or(Malformed)?;
            range.time = Some(SkipTime { timestamp: r.u64()?, arrived_s: r.u32()? });
        }
        Ok(())
    }

    fn of(list: RangeList) -> Self {
        if list.is_empty() { Self(None) } else { Self(Some(Arc::new(list))) }
    }

    fn ranges(&self) -> &[SkippedRange] {
        self.0.as_deref().map_or(&[], SmallVec::as_slice)
    }

    /// Returns the ranges that are known to have no record.
    fn exact_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.ranges().iter().filter(|range| range.records_count() == 0).map(|range| range.start..range.end)
    }

    fn ranges_below(&self, end: u64) -> RangeList {
        let cut =
            |range: &SkippedRange| SkippedRange { end: range.end.min(end), count: range.count_in(&(0..end)), ..*range };
        self.ranges().iter().map(cut).filter(|range| range.count > 0).collect()
    }
}

impl SkippedRange {
    const fn records_count(&self) -> u64 {
        self.end - self.start - self.count
    }

    /// Returns how many of `numbers` are certain to be skipped.
    fn count_in(&self, numbers: &Range<u64>) -> u64 {
        let shared_count = self.end.min(numbers.end).saturating_sub(self.start.max(numbers.start));
        shared_count.saturating_sub(self.records_count())
    }
}

/// The most ranges of a stream. A further skip merges the two oldest. Lag and tail offsets that reach into the merged
/// range are then too high, and a subscription reports its numbers as trimmed together with its records.
const RANGES_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    const fn time(timestamp: u64) -> SkipTime {
        SkipTime { timestamp, arrived_s: 7 }
    }

    /// Returns `count` skips of 90 numbers, each after 10 records.
    fn skips(count: u64) -> SkippedRanges {
        let mut skipped = SkippedRanges::default();
        (0..count).for_each(|n| skipped.push(100 * n + 10..100 * n + 100, time(n)));
        skipped
    }

    #[test]
    fn only_unskipped_numbers_count_as_records() {
        let skipped = skips(3);
        assert_eq!([0..300, 5..105, 50..150, 20..30].map(|numbers| skipped.records_in(numbers)), [30, 10, 10, 0]);
        assert_eq!([9, 10, 99, 100].map(|seq_num| skipped.next_unskipped(seq_num)), [9, 100, 100, 100]);
        assert_eq!([9, 100, 300].map(|seq_num| skipped.next_skip(seq_num)), [Some(10), Some(110), None]);
    }

    #[test]
    fn a_tail_offset_passes_over_skips() {
        let starts = [0, 1, 10, 11, 30, 31].map(|offset| skips(3).before_tail(300, offset));
        assert_eq!(starts, [300, 209, 200, 109, 0, 0]);
        assert_eq!([2, 3].map(|offset| skips(3).before_tail(302, offset)), [300, 209]);
    }

    #[test]
    fn skips_without_records_between_them_are_one_range() {
        let mut skipped = skips(1);
        (1..20).for_each(|n| skipped.push(100 * n..100 * n + 100, time(n)));
        assert_eq!((skipped.ranges().len(), skipped.next_unskipped(10)), (1, 2000));
    }

    #[test]
    fn merged_ranges_keep_the_total_and_hide_no_record() {
        let skipped = skips(20);
        assert_eq!((skipped.ranges().len(), skipped.total(), skipped.records_in(0..2000)), (RANGES_MAX, 1800, 200));
        for seq_num in (0..2000).filter(|seq_num| seq_num % 100 < 10) {
            let later_count = 200 - seq_num / 100 * 10 - seq_num % 100;
            assert_eq!(skipped.next_unskipped(seq_num), seq_num);
            assert!(skipped.records_in(seq_num..2000) >= later_count, "{seq_num}");
            assert!(skipped.before_tail(2000, later_count) <= seq_num, "{seq_num}");
        }
    }

    #[test]
    fn truncation_and_a_new_skip_replace_later_ranges() {
        let mut skipped = skips(3);
        skipped.truncate(150);
        assert_eq!(skipped.total(), 130);
        skipped.push(105..1000, time(0));
        assert_eq!(skipped.records_in(0..1000), 15);
        skipped.truncate(10);
        assert!(skipped.is_empty());
    }

    #[test]
    fn ranges_survive_their_encoding() {
        let mut w = Writer::new();
        skips(20).encode(&mut w);
        let mut decoded = SkippedRanges::decode(&mut Reader::new(&w.finish())).unwrap();
        assert!(decoded.time_at(1950).is_none() && decoded.encode_times().is_empty());
        decoded.decode_times(&skips(20).encode_times()).unwrap();
        assert_eq!(decoded, skips(20));
        assert!(skips(1).decode_times(&skips(2).encode_times()).is_err(), "a time needs its range");
    }

    #[test]
    fn only_numbers_that_are_certainly_skipped_have_a_time() {
        let times = [5, 50, 1905, 1950].map(|seq_num| skips(20).time_at(seq_num));
        assert_eq!(times, [None, None, None, Some(time(19))]);
    }
}
