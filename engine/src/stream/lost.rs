//! The records of a stream that an administrator has given up, because no intact copy exists.
//!
//! Readers get a gap in their place. Unlike the [skips](super::skipped), the ranges are always exact, because a reader
//! must not miss an intact record between two of them. A stream's row also lists those of its base.

use std::ops::Range;
use std::sync::Arc;

use coordinators::producers::{AbortedList, AbortedRange};

use crate::format::codec::{Malformed, Reader, Writer};

/// The lost ranges of one stream, in order and disjoint. A clone shares them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::rc_buffer, reason = "a slice would take twice the space in every stream")]
pub struct LostRanges(Option<Arc<Vec<LostRange>>>);

/// Consecutive lost records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostRange {
    /// The sequence numbers.
    pub seq_nums: Range<u64>,
    /// The timestamp of the gap. It is neither before those of the records, nor after that of the next one.
    pub timestamp: u64,
    /// The approximate arrival time of the records, in Unix seconds.
    pub arrived_s: u32,
    /// The aborted Kafka transactions that the lost markers listed in their pages. `None` if they are unknown, in which
    /// case `read_committed` reads of those transactions fail.
    pub aborted: Option<Vec<AbortedRange>>,
}

impl LostRanges {
    /// The number of ranges that one stream can have, without those that are trimmed.
    pub const RANGES_MAX: usize = 4096;

    /// Returns the ranges. Some may be trimmed.
    #[must_use]
    pub fn ranges(&self) -> &[LostRange] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Returns the first range that ends after `seq_num`.
    pub(crate) fn next_from(&self, seq_num: u64) -> Option<&LostRange> {
        let ranges = self.ranges();
        ranges.get(ranges.partition_point(|range| range.seq_nums.end <= seq_num))
    }

    /// Returns how many of `seq_nums` are lost.
    pub(crate) fn count_in(&self, seq_nums: &Range<u64>) -> u64 {
        let count = |lost: &Range<u64>| lost.end.min(seq_nums.end).saturating_sub(lost.start.max(seq_nums.start));
        self.ranges().iter().map(|range| count(&range.seq_nums)).sum()
    }

    /// Adds a range, and drops those below `first_seq_num`. Returns false, and adds nothing, if it overlaps another.
    pub(crate) fn insert(&mut self, range: &LostRange, first_seq_num: u64) -> bool {
        if self.count_in(&range.seq_nums) > 0 {
            return false;
        }
        let mut ranges: Vec<_> = self.ranges().iter().chain([range]).cloned().collect();
        ranges.retain(|range| range.seq_nums.end > first_seq_num);
        ranges.sort_by_key(|range| range.seq_nums.start);
        *self = Self::from(ranges);
        true
    }

    /// Removes the sequence numbers from `end_seq_num` on, which a restore has lost and may assign again.
    pub(crate) fn truncate(&mut self, end_seq_num: u64) {
        let kept = self.ranges().iter().filter(|range| range.seq_nums.start < end_seq_num);
        let cut =
            |it: &LostRange| LostRange { seq_nums: it.seq_nums.start..it.seq_nums.end.min(end_seq_num), ..it.clone() };
        *self = Self::from(kept.map(cut).collect::<Vec<_>>());
    }

    /// Replaces the lost pages in the list for `offsets` with their transactions.
    pub(crate) fn replace_pages(&self, list: &mut AbortedList, offsets: &Range<u64>) {
        for LostRange { seq_nums, aborted, .. } in self.ranges() {
            let Some(aborted) = aborted else { continue };
            if list.pages.extract_if(.., |page| seq_nums.contains(&page.offset)).count() > 0 {
                list.ranges.extend(aborted.iter().filter(|range| range.overlaps(offsets)));
                list.ranges.sort_by_key(|range| range.last_offset);
            }
        }
    }
}

impl From<Vec<LostRange>> for LostRanges {
    fn from(ranges: Vec<LostRange>) -> Self {
        Self((!ranges.is_empty()).then(|| Arc::new(ranges)))
    }
}

/// Encodes ranges for a row or a control operation.
///
/// ```text
/// count u32 | (start u64 | end u64 | timestamp u64 | arrived_s u32 | aborted_count opt u64
///              | (producer_id u64 | first_offset u64 | last_offset u64)*)*
/// ```
pub(crate) fn put_lost(w: &mut Writer, ranges: &[LostRange]) {
    w.u32(u32::try_from(ranges.len()).expect("a stream has few lost ranges"));
    for LostRange { seq_nums, timestamp, arrived_s, aborted } in ranges {
        w.u64(seq_nums.start).u64(seq_nums.end).u64(*timestamp).u32(*arrived_s);
        w.option_u64(aborted.as_ref().map(|aborted| aborted.len() as u64));
        for range in aborted.iter().flatten() {
            w.u64(range.producer_id).u64(range.first_offset).u64(range.last_offset);
        }
    }
}

/// Decodes the output of [`put_lost`].
pub(crate) fn get_lost(r: &mut Reader<'_>) -> Result<Vec<LostRange>, Malformed> {
    let get_aborted =
        |r: &mut Reader<'_>| Ok(AbortedRange { producer_id: r.u64()?, first_offset: r.u64()?, last_offset: r.u64()? });
    let mut ranges = Vec::<LostRange>::new();
    for _ in 0..r.u32()? {
        let seq_nums = r.u64()?..r.u64()?;
        if seq_nums.is_empty() || ranges.last().is_some_and(|last| last.seq_nums.end > seq_nums.start) {
            return Err(Malformed);
        }
        let timestamp = r.u64()?;
        let arrived_s = r.u32()?;
        let aborted = r.option_u64()?.map(|count| (0..count).map(|_| get_aborted(r)).collect()).transpose()?;
        ranges.push(LostRange { seq_nums, timestamp, arrived_s, aborted });
    }
    Ok(ranges)
}
