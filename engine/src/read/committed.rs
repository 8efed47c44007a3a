//! Reading with the isolation level `read_committed` (KIP-98): the decisions that Fetch and key compaction share.
//!
//! Every transaction below a partition's last stable offset has ended, so the aborted ranges there never change. A
//! reader looks them up for a *window* of offsets, and then reads the records of that window.
//!
//! ```text
//! Query the stream's row -> ReadPage for each page that the window needs -> Read up to the end of the window
//! ```
//!
//! The order matters. A trim or compaction drops ranges together with their records, so a lookup after the read could
//! miss the range of a batch that the reader already has.

mod page_cache;
mod response;

use std::cmp::Reverse;
use std::ops::Range;

use bytes::Bytes;
use coordinators::producers::{AbortedList, AbortedPage, AbortedRange};
use model::kafka::BatchHeader;
use model::{GroupId, StreamId};

pub use self::page_cache::PageCache;
pub use self::response::{AbortedTransactions, BatchRole};
use crate::event::{Follow, Op, ReadLimits, StreamStatus, Target, Watch, WatchMode, WholeFrames};
use crate::format::batch::aborted_page;
use crate::format::frame::{FLAG_SPARSE, FrameHeader};

/// The aborted ranges that one reader of one stream knows.
#[derive(Debug)]
pub struct AbortedLookup {
    stream: (GroupId, StreamId),
    /// The offsets whose aborted ranges are all in `ranges` or `pages`.
    window: Range<u64>,
    /// The ranges that overlap the window, ordered by producer and first offset.
    ranges: Vec<AbortedRange>,
    /// The pages that have not been added to `ranges`. The one with the lowest first offset is last.
    pages: Vec<AbortedPage>,
    /// The offset of the last page that a read did not return.
    missed_page: Option<u64>,
    /// The offsets of the pages that compaction has removed in a history which the group has lost.
    compacted: Range<u64>,
}

/// The request that a reader must send next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupStep {
    /// Query the aborted ranges, and pass the status to [`AbortedLookup::on_status`].
    Query,
    /// Read the marker that holds a page, and pass the frames to [`AbortedLookup::on_page`].
    ReadPage {
        /// The sequence number of the marker.
        seq_num: u64,
    },
    /// Read records, and pass each batch to [`AbortedLookup::classify`].
    Read {
        /// The sequence number at which the read must stop.
        end_seq_num: u64,
    },
}

/// The reason why the aborted ranges at a position are unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The position has been trimmed.
    #[error("the records below offset {first_seq_num} are trimmed")]
    Trimmed {
        /// The first sequence number that remains.
        first_seq_num: u64,
    },
    /// The position is not below the last stable offset.
    #[error("offset {0} is not below the last stable offset")]
    Unstable(u64),
    /// The stream's row points to a page that its log does not have.
    #[error("the marker at offset {0} has no list of aborted transactions")]
    MissingPage(u64),
}

/// The request to the shard for a [`LookupStep`].
#[derive(Debug)]
pub enum LookupCall {
    /// Queries the status of the stream, with its aborted ranges.
    Watch(Watch),
    /// Reads records, or a page of aborted ranges.
    Follow(Follow),
}

impl LookupStep {
    /// Like [`LookupStep::call`], but returns the operation.
    #[must_use]
    pub fn op(self, target: Target, from_seq_num: u64, limits: ReadLimits) -> Op {
        match self.call(target, from_seq_num, limits) {
            LookupCall::Watch(watch) => Op::Watch(watch),
            LookupCall::Follow(follow) => Op::Follow(follow),
        }
    }

    /// Returns the request for this step of a reader at `from_seq_num`, whose reads of records have `limits`.
    #[must_use]
    pub fn call(self, target: Target, from_seq_num: u64, limits: ReadLimits) -> LookupCall {
        let (from_seq_num, end_seq_num, batches) = match self {
            Self::Query => return LookupCall::Watch(Watch::of_one(target, WatchMode::Aborted { from_seq_num })),
            Self::ReadPage { seq_num } => (seq_num, seq_num + 1, 1),
            Self::Read { end_seq_num } => (from_seq_num, end_seq_num, limits.batches),
        };
        let limits = ReadLimits { end_seq_num: Some(end_seq_num), batches, ..limits };
        LookupCall::Follow(Follow { target, from_seq_num, limits })
    }
}

impl AbortedLookup {
    /// Returns a lookup that knows nothing about the stream.
    #[must_use]
    pub const fn new(stream: (GroupId, StreamId)) -> Self {
        Self { stream, window: 0..0, ranges: Vec::new(), pages: Vec::new(), missed_page: None, compacted: 0..0 }
    }

    /// Saves the query if `status` shows that no record from `from_seq_num` on is aborted.
    pub fn observe(&mut self, from_seq_num: u64, status: &StreamStatus) {
        // The status does not describe trimmed records, which a follow can still read during the grace period.
        if status.aborted_end_seq_num.max(status.trim_point) <= from_seq_num {
            self.start_window(from_seq_num..status.stable_seq_num, AbortedList::default());
        }
    }

    /// Returns the next step of a reader at `from_seq_num`, which must be below the last stable offset.
    pub fn next_step(&mut self, from_seq_num: u64, cache: &PageCache) -> LookupStep {
        if !self.window.contains(&from_seq_num) {
            return LookupStep::Query;
        }
        while let Some(page) = self.pages.last().copied() {
            if page.first_offset > from_seq_num {
                // The reader may never get that far, so the page is left to the next window.
                self.window.end = self.window.end.min(page.first_offset);
                self.pages = Vec::new();
            } else if let Some(ranges) = cache.get(self.stream, page.offset) {
                self.pages.pop();
                self.add_ranges(ranges);
            } else {
                return LookupStep::ReadPage { seq_num: page.offset };
            }
        }
        LookupStep::Read { end_seq_num: self.window.end }
    }

    /// Handles the reply to [`LookupStep::Query`].
    ///
    /// # Errors
    ///
    /// If `from_seq_num` is trimmed or not stable.
    pub fn on_status(&mut self, from_seq_num: u64, status: StreamStatus) -> Result<(), LookupError> {
        if from_seq_num < status.trim_point {
            return Err(LookupError::Trimmed { first_seq_num: status.trim_point });
        }
        let list = status.aborted.filter(|_| from_seq_num < status.stable_seq_num);
        self.start_window(from_seq_num..status.stable_seq_num, *list.ok_or(LookupError::Unstable(from_seq_num))?);
        Ok(())
    }

    /// Handles the reply to [`LookupStep::ReadPage`].
    ///
    /// # Errors
    ///
    /// If the page is missing for the second time. The first time, a trim or compaction may just have removed it.
    pub fn on_page(&mut self, frames: &WholeFrames, cache: &mut PageCache) -> Result<(), LookupError> {
        let Some(page) = self.pages.pop() else { return Ok(()) };
        let marker = frames.list.first().filter(|(frame, _)| frame.is_kafka() && frame.first_seq_num == page.offset);
        let Some(ranges) = marker.and_then(|(_, batch)| aborted_page(batch)) else {
            // After a rewind, the row can point to a marker whose records were adopted from a base
            // (docs/contributors/design/recovery.md#rewinds).
            let is_compacted = |frame: &FrameHeader| {
                frame.flags & FLAG_SPARSE != 0 && (frame.first_seq_num..frame.end_seq_num()).contains(&page.offset)
            };
            if frames.list.first().is_some_and(|(frame, _)| is_compacted(frame)) {
                self.compacted = self.window.start..self.compacted.end.max(page.last_offset);
                return Ok(());
            }
            self.start_window(0..0, AbortedList::default());
            let is_repeated = self.missed_page.replace(page.offset) == Some(page.offset);
            return if is_repeated { Err(LookupError::MissingPage(page.offset)) } else { Ok(()) };
        };
        self.add_ranges(&ranges);
        cache.insert(self.stream, page.offset, ranges);
        Ok(())
    }

    /// Checks the reply to [`LookupStep::Read`], before any of its batches is classified.
    ///
    /// # Errors
    ///
    /// If a transactional batch was not compacted, but the page that may list it was. A base has no aborted batches.
    pub fn check_frames(&mut self, frames: &WholeFrames) -> Result<(), LookupError> {
        let is_in_doubt = |(frame, batch): &(FrameHeader, Bytes)| {
            self.compacted.contains(&frame.first_seq_num)
                && frame.is_kafka()
                && frame.flags & FLAG_SPARSE == 0
                && matches!(self.classify(batch), BatchRole::Committed { .. })
        };
        if !frames.list.iter().any(is_in_doubt) {
            return Ok(());
        }
        let error = LookupError::MissingPage(self.compacted.end);
        self.start_window(0..0, AbortedList::default());
        Err(error)
    }

    /// Returns the role of a Kafka batch from the reply to [`LookupStep::Read`].
    #[must_use]
    pub fn classify(&self, batch: &[u8]) -> BatchRole {
        let header = BatchHeader::parse(batch).ok().filter(BatchHeader::is_transactional);
        let Some((header, producer_id)) = header.and_then(|header| Some((header, header.producer?.id))) else {
            return BatchRole::Plain;
        };
        if header.is_control() {
            let outcome = records::parse_marker(batch).map(|(marker, _)| marker.outcome);
            return outcome.map_or(BatchRole::Plain, |outcome| BatchRole::Marker { producer_id, outcome });
        }
        let later = self.ranges.partition_point(|range| sort_key(range) <= (producer_id, header.base_offset));
        let contains =
            |range: &&AbortedRange| range.producer_id == producer_id && header.base_offset <= range.last_offset;
        match self.ranges[..later].last().filter(contains) {
            Some(range) => BatchRole::Aborted { producer_id, first_offset: range.first_offset },
            None => BatchRole::Committed { producer_id },
        }
    }

    /// Returns the heap memory of the lookup, in bytes.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        self.ranges.capacity() * size_of::<AbortedRange>() + self.pages.capacity() * size_of::<AbortedPage>()
    }

    /// Replaces the window. `list` must have all of its aborted ranges.
    pub(crate) fn start_window(&mut self, window: Range<u64>, list: AbortedList) {
        self.window = window;
        self.compacted = 0..0;
        self.ranges = Vec::new();
        self.pages = list.pages;
        self.pages.sort_unstable_by_key(|page| Reverse(page.first_offset));
        self.add_ranges(&list.ranges);
    }

    /// Adds the ranges that overlap the window, and shortens the window if too many start in it.
    fn add_ranges(&mut self, added: &[AbortedRange]) {
        self.ranges.extend(added.iter().filter(|range| range.overlaps(&self.window)));
        let first_offsets = self.ranges.iter().map(|range| range.first_offset);
        let mut starts: Vec<u64> = first_offsets.filter(|offset| *offset > self.window.start).collect();
        if starts.len() > WINDOW_RANGES_MAX {
            self.window.end = *starts.select_nth_unstable(WINDOW_RANGES_MAX).1;
            self.ranges.retain(|range| range.overlaps(&self.window));
            self.ranges.shrink_to_fit();
        }
        self.ranges.sort_unstable_by_key(sort_key);
    }
}

const fn sort_key(range: &AbortedRange) -> (u64, u64) {
    (range.producer_id, range.first_offset)
}

/// The number of aborted transactions that may start in one window. A window also has those that are open at its start.
const WINDOW_RANGES_MAX: usize = 1024;

#[cfg(test)]
mod tests;
