//! The index of a partition's aborted transactions, from which a `read_committed` Fetch gets its list.
//!
//! The newest ranges are in the stream's row. A partition may abort transactions for months, so older ranges spill into
//! the partition itself, in two steps:
//!
//! 1. The leader attaches them to a marker as a *page*, and the row gains a pointer to that marker.
//! 2. A later marker *releases* the page, and its ranges leave the row. With a tier, the leader first waits until the
//!    page is uploaded, because a restore can recover a row that is newer than its records.
//!
//! A page follows all of its ranges in the partition, so it is never trimmed before them.

use std::ops::Range;

use bytes::{Buf, BufMut};
use model::varint;

/// The offsets within which the transactional records of a producer are aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedRange {
    /// The producer.
    pub producer_id: u64,
    /// The offset of the transaction's first record.
    pub first_offset: u64,
    /// The offset of the abort marker, or the last offset of a topic that was deleted before the transaction ended.
    pub last_offset: u64,
}

/// A pointer to a page of aborted ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedPage {
    /// The offset of the marker that holds the page.
    pub offset: u64,
    /// The lowest first offset of its ranges.
    pub first_offset: u64,
    /// The highest last offset of its ranges.
    pub last_offset: u64,
    /// The index of the Raft entry that wrote the page.
    pub entry_index: u64,
}

/// The aborted transactions that overlap a range of offsets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AbortedList {
    /// The ranges that are in the row, ordered by last offset.
    pub ranges: Vec<AbortedRange>,
    /// The pages with earlier ranges, ordered by offset. They also contain ranges that do not overlap.
    pub pages: Vec<AbortedPage>,
}

/// A step of spilling, which a marker carries in its attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexChange {
    /// The marker holds this page.
    AddPage(AbortedPage),
    /// The ranges up to this last offset are in durable pages, and leave the row.
    Release(u64),
}

/// The leader's knowledge of its log when it writes a marker.
#[derive(Debug, Clone, Copy)]
pub struct SpillContext {
    /// The index of the Raft entry that will contain the marker.
    pub entry_index: u64,
    /// The index up to which entries survive a restore from the tier, or `u64::MAX` without a tier.
    pub restorable_index: u64,
    /// True if the log has space for [`AbortedPage::BYTES_MAX`] more bytes.
    pub has_space: bool,
}

impl AbortedRange {
    /// Returns whether any offset of this range is in `offsets`.
    #[must_use]
    pub const fn overlaps(&self, offsets: &Range<u64>) -> bool {
        self.first_offset < offsets.end && offsets.start <= self.last_offset
    }
}

impl AbortedPage {
    /// The maximum size of the attachment that holds a page, in bytes.
    pub const BYTES_MAX: usize = PAGE_HEADER_BYTES + PAGE_RANGES_MAX * RANGE_BYTES_MAX;

    /// Returns the ranges in the attachment of a marker, or `None` if it holds no valid page.
    #[must_use]
    pub fn decode_ranges(attachment: &[u8]) -> Option<Vec<AbortedRange>> {
        let (header, ranges) = attachment.split_at_checked(PAGE_HEADER_BYTES)?;
        (header[0] == ADD_PAGE).then(|| decode_ranges(ranges))?
    }
}

impl IndexChange {
    /// Returns the change in the attachment of the marker at `offset`, if it has one.
    #[must_use]
    pub fn decode(mut attachment: &[u8], offset: u64) -> Option<Self> {
        let kind = attachment.try_get_u8().ok()?;
        let mut field = || attachment.try_get_u64_le().ok();
        match kind {
            ADD_PAGE => {
                let page = AbortedPage { offset, first_offset: field()?, last_offset: field()?, entry_index: field()? };
                Some(Self::AddPage(page))
            }
            RELEASE => field().map(Self::Release),
            _ => None,
        }
    }
}

/// The aborted transactions of one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AbortedIndex {
    /// The ranges that have not been released, ordered by last offset. The first ones may also be in pages.
    pub(super) ranges: Vec<AbortedRange>,
    /// Ordered by offset, and thus by last offset.
    pub(super) pages: Vec<AbortedPage>,
}

impl AbortedIndex {
    pub(super) const EMPTY: Self = Self { ranges: Vec::new(), pages: Vec::new() };

    /// Returns whether new transactions must be refused.
    pub(super) const fn is_full(&self) -> bool {
        self.ranges.len() >= RANGES_MAX
    }

    /// Returns the offset after the newest range, or 0 if there is none.
    pub(super) fn end_offset(&self) -> u64 {
        let in_page = || self.pages.last().map(|page| page.last_offset);
        self.ranges.last().map(|range| range.last_offset).or_else(in_page).map_or(0, |last| last + 1)
    }

    pub(super) fn overlapping(&self, offsets: &Range<u64>) -> AbortedList {
        let ranges = self.ranges[self.ranges_below(offsets.start)..].iter().filter(|range| range.overlaps(offsets));
        let released = &self.pages[..self.released_count()];
        let pages = released[released.partition_point(|page| page.last_offset < offsets.start)..].iter();
        AbortedList {
            ranges: ranges.copied().collect(),
            pages: pages.filter(|page| page.first_offset < offsets.end).copied().collect(),
        }
    }

    /// Returns the attachment for the next marker, which is empty if no change is due. No change may be pending.
    pub(super) fn next_attachment(&self, context: SpillContext) -> Vec<u8> {
        // A page from a later entry than the marker's was written before a restore, which has recovered it.
        let is_durable = |page: &&AbortedPage| {
            page.entry_index <= context.restorable_index || page.entry_index > context.entry_index
        };
        let mut out = Vec::new();
        if let Some(page) = self.pages[self.released_count()..].iter().take_while(is_durable).last() {
            out.put_u8(RELEASE);
            out.put_u64_le(page.last_offset);
        } else if let Some(ranges @ [.., last]) = self.next_page().filter(|_| context.has_space) {
            out.put_u8(ADD_PAGE);
            out.put_u64_le(ranges.iter().map(|range| range.first_offset).fold(u64::MAX, u64::min));
            out.put_u64_le(last.last_offset);
            out.put_u64_le(context.entry_index);
            encode_ranges(&mut out, ranges);
        }
        out
    }

    pub(super) fn apply(&mut self, change: IndexChange) {
        match change {
            IndexChange::AddPage(page) => self.pages.push(page),
            IndexChange::Release(last_offset) => self.drop_ranges_below(last_offset.saturating_add(1)),
        }
    }

    /// Drops the ranges and pages that end below `offset`.
    pub(super) fn trim(&mut self, offset: u64) {
        self.drop_ranges_below(offset);
        self.pages.drain(..self.pages.partition_point(|page| page.last_offset < offset));
        self.pages.shrink_to(2 * self.pages.len());
    }

    /// Returns the ranges for a new page, once enough are in none. Pages grow with their number, so that the row of a
    /// partition with few aborts stays small, and the number of pointers grows only with the square root of the aborts.
    fn next_page(&self) -> Option<&[AbortedRange]> {
        let unpaged = &self.ranges[self.pages.last().map_or(0, |page| self.ranges_below(page.last_offset + 1))..];
        let count_min = (PAGE_RANGES_MIN + 2 * self.pages.len()).min(PAGE_RANGES_MAX);
        // A restore or a change of topic can end several ranges at one offset, and a release would drop all of them.
        let count = unpaged.get(PAGE_RANGES_MAX).map_or(unpaged.len(), |excluded| {
            unpaged.partition_point(|range| range.last_offset < excluded.last_offset)
        });
        (unpaged.len() >= count_min && self.pages.len() < PAGES_MAX).then(|| &unpaged[..count])
    }

    /// Returns the number of pages whose ranges have left the row.
    pub(super) fn released_count(&self) -> usize {
        let first_in_row = self.ranges.first().map_or(u64::MAX, |range| range.last_offset);
        self.pages.partition_point(|page| page.last_offset < first_in_row)
    }

    /// Returns the number of ranges in the row that end below `offset`.
    fn ranges_below(&self, offset: u64) -> usize {
        self.ranges.partition_point(|range| range.last_offset < offset)
    }

    fn drop_ranges_below(&mut self, offset: u64) {
        self.ranges.drain(..self.ranges_below(offset));
        self.ranges.shrink_to(2 * self.ranges.len());
    }
}

/// Appends ranges that are ordered by last offset. Each is encoded relative to the previous one.
pub(super) fn encode_ranges(out: &mut Vec<u8>, ranges: &[AbortedRange]) {
    let mut previous_id = 0;
    let mut previous_offset = 0;
    for &AbortedRange { producer_id, first_offset, last_offset } in ranges {
        varint::push(out, producer_id ^ previous_id);
        varint::push(out, last_offset - previous_offset);
        varint::push(out, last_offset - first_offset);
        previous_id = producer_id;
        previous_offset = last_offset;
    }
}

/// Decodes the result of [`encode_ranges`], which must be all of `bytes`.
pub(super) fn decode_ranges(bytes: &[u8]) -> Option<Vec<AbortedRange>> {
    let mut ranges = Vec::new();
    let mut at = 0;
    let mut producer_id = 0;
    let mut last_offset = 0u64;
    while at < bytes.len() {
        let mut field = || varint::get(bytes, at).inspect(|(_, end)| at = *end).map(|(value, _)| value);
        producer_id ^= field()?;
        last_offset = last_offset.checked_add(field()?)?;
        ranges.push(AbortedRange { producer_id, first_offset: last_offset.checked_sub(field()?)?, last_offset });
    }
    ranges.shrink_to_fit();
    Some(ranges)
}

/// The number of ranges in the row from which new transactions are refused.
pub(super) const RANGES_MAX: usize = 1 << 16;
/// The number of ranges in the first page.
pub(super) const PAGE_RANGES_MIN: usize = 256;
const PAGE_RANGES_MAX: usize = 1 << 14;
/// The number of pages from which ranges stay in the row. That many pages hold about 200 million ranges.
const PAGES_MAX: usize = 1 << 14;
/// Three varints of 63 bits.
const RANGE_BYTES_MAX: usize = 27;
const PAGE_HEADER_BYTES: usize = 25;
const ADD_PAGE: u8 = 1;
const RELEASE: u8 = 2;
