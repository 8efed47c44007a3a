//! The sequence numbers that a stream has skipped after a restore or a recovery.
//!
//! A skip is a gap frame in the log, and usually covers billions of numbers. The stream's row lists its skips, so that
//! lag, tail offsets and limits can count records without reading the log.

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::format::codec::{Malformed, Reader, Writer};

/// The skipped ranges of one stream, in order. A clone shares them. Trims do not remove any.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SkippedRanges(Option<Arc<RangeList>>);

type RangeList = SmallVec<[SkippedRange; 1]>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SkippedRange {
    start: u64,
    end: u64,
    /// The skipped numbers in the range. These are all of its numbers, unless ranges were merged at [`RANGES_MAX`].
    count: u64,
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
    pub(crate) fn push(&mut self, numbers: Range<u64>) {
        if numbers.is_empty() {
            return;
        }
        let mut list = self.ranges_below(numbers.start);
        let mut start = numbers.start;
        if let Some(last) = list.last().filter(|last| last.end == start && last.records_count() == 0) {
            start = last.start;
            list.pop();
        }
        list.push(SkippedRange { start, end: numbers.end, count: numbers.end - start });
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

    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u8(u8::try_from(self.ranges().len()).expect("a stream has few ranges"));
        for range in self.ranges() {
            w.u64(range.start).u64(range.end).u64(range.count);
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut list = RangeList::new();
        for _ in 0..r.u8()? {
            let range = SkippedRange { start: r.u64()?, end: r.u64()?, count: r.u64()? };
            let is_in_order = list.last().is_none_or(|last| last.end <= range.start);
            if !is_in_order || !(1..=range.end.saturating_sub(range.start)).contains(&range.count) {
                return Err(Malformed);
            }
            list.push(range);
        }
        Ok(Self::of(list))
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
        let cut = |range: &SkippedRange| SkippedRange {
            start: range.start,
            end: range.end.min(end),
            count: range.count_in(&(0..end)),
        };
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

    /// Returns `count` skips of 90 numbers, each after 10 records.
    fn skips(count: u64) -> SkippedRanges {
        let mut skipped = SkippedRanges::default();
        (0..count).for_each(|n| skipped.push(100 * n + 10..100 * n + 100));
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
        (1..20).for_each(|n| skipped.push(100 * n..100 * n + 100));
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
        skipped.push(105..1000);
        assert_eq!(skipped.records_in(0..1000), 15);
        skipped.truncate(10);
        assert!(skipped.is_empty());
    }

    #[test]
    fn ranges_survive_their_encoding() {
        let mut w = Writer::new();
        skips(20).encode(&mut w);
        assert_eq!(SkippedRanges::decode(&mut Reader::new(&w.finish())).ok(), Some(skips(20)));
    }
}
