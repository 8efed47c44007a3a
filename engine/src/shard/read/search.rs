//! The state of a read that looks for an intact copy of its next record. `dispatch::corruption::read_repair` drives it.

use std::ops::Range;

use model::{GroupId, NodeId, Position, StreamId};
use tiering::ChunkId;

use crate::format::frame::{FrameHeader, FrameKind, LOST};

/// The behaviour of a read whose next record is corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// It tries all copies, and then fails.
    Records,
    /// It tries these copies, and then reports the [`Hole`]. Each reply has records of only one index entry.
    Holes(Copies),
}

/// The copies that a read may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Copies {
    /// The local copy, the other replicas and the tier.
    All,
    /// The tail cache and the local disk.
    Local,
    Disk,
    Tier,
}

/// The progress of the search for one record.
#[derive(Debug, Clone, Default)]
pub(crate) struct CopySearch {
    pub(crate) seq_num: u64,
    /// A description of the latest failure.
    pub(crate) problem: String,
    /// The earliest later position at which some copy may be intact.
    pub(crate) end: Option<Position>,
    /// True if the tier should have the record.
    pub(crate) is_uploaded: bool,
    /// True if the index has failed to locate the record, so that the tier need not have it.
    pub(crate) is_unindexed: bool,
    /// True if the rebuild of a corrupt table may make the local copy readable again.
    pub(crate) awaits_rebuild: bool,
    /// See `PendingRead::is_piecewise`.
    pub(crate) is_piecewise: bool,
    pub(crate) has_queried_replicas: bool,
    pub(crate) has_read_tier: bool,
    /// True if the chunks that the read has found are intact, but lack the record.
    pub(crate) has_missed_in_tier: bool,
    pub(crate) has_surveyed_tier: bool,
    /// See [`Hole::silent`].
    pub(crate) silent: Vec<NodeId>,
    /// See [`Hole::fault`].
    pub(crate) fault: Option<ChunkFault>,
}

/// Consecutive records of which a read has found no intact copy.
#[derive(Debug, Clone)]
pub(crate) struct Hole {
    pub(crate) seq_nums: Range<u64>,
    /// A timestamp that is neither before those of the records, nor after that of the next one.
    pub(crate) timestamp: u64,
    /// The approximate arrival time of the records, in Unix seconds.
    pub(crate) arrived_s: u32,
    /// The replicas that have not responded, and so may have the records.
    pub(crate) silent: Vec<NodeId>,
    /// The reason why the tier has not returned the first record, if a chunk should have it.
    pub(crate) fault: Option<ChunkFault>,
}

/// A chunk from which a read cannot get its next record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChunkFault {
    /// The chunk is corrupt or missing.
    Corrupt(ChunkId),
    /// An upload has left the record out.
    Omitted(ChunkId),
}

impl Hole {
    pub(crate) const fn new(seq_nums: Range<u64>, timestamp: u64, arrived_s: u32) -> Self {
        Self { seq_nums, timestamp, arrived_s, silent: Vec::new(), fault: None }
    }

    /// Returns the [`LOST`] frame for the hole.
    pub(crate) fn frame(&self, group: GroupId, stream: StreamId) -> FrameHeader {
        let at = |seq_num| Position { seq_num, timestamp: self.timestamp };
        let header = FrameHeader { arrived_s: self.arrived_s, ..FrameHeader::new(FrameKind::Batch, group) };
        header.without_records(LOST, stream, at(self.seq_nums.start), at(self.seq_nums.end))
    }
}

impl CopySearch {
    /// Records that some copy has nothing intact before `end`, but may continue there.
    pub(crate) fn limit_hole(&mut self, end: Position) {
        if end.seq_num > self.seq_num && self.end.is_none_or(|known| end.seq_num < known.seq_num) {
            self.end = Some(end);
        }
    }

    /// Returns the result of a search that has failed, or `None` if the index does not locate the record.
    pub(crate) fn into_hole(self, arrived_s: u32) -> Option<Hole> {
        let Self { seq_num, end, silent, fault, .. } = self;
        let Position { seq_num: end, timestamp } = end?;
        let end = end.min(seq_num.saturating_add(u32::MAX.into()));
        Some(Hole { seq_nums: seq_num..end, timestamp, arrived_s, silent, fault })
    }
}
