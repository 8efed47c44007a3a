//! The tier job that examines a reported chunk, and its result. [`crate::read`] performs it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::{GroupId, StreamId};
use table::Row;
use tiering::{Chunk, ChunkId, ChunkList};

use crate::stream::holes::Holes;

/// The examination of a chunk that may be corrupt or missing.
#[derive(Debug, Clone)]
pub struct ExaminationJob {
    /// The group.
    pub group: GroupId,
    /// The chunk.
    pub chunk: Chunk,
    pub(crate) chunks: ChunkList,
    /// The term in which this node may change the chunks, or `None` on a follower.
    pub(crate) leader_term: Option<u64>,
    /// The reported chunks of the group. Their rows may name records that they no longer have.
    pub(crate) reported: Arc<BTreeSet<ChunkId>>,
    /// The records that the tier must have, once an earlier job has found the chunk incomplete.
    pub(crate) expected: Option<Arc<StreamRanges>>,
}

/// Sequence numbers of streams, with one range for each.
pub(crate) type StreamRanges = Vec<(StreamId, Range<u64>)>;

/// The result of an [`ExaminationJob`].
#[derive(Debug, Clone)]
pub struct Examination {
    /// True if every checksum is valid. Records may still be omitted.
    pub is_intact: bool,
    /// The last time at which the chunk had no deleted records, in Unix seconds.
    pub(crate) purged_s: u32,
    /// The first and the last arrival time of the chunk's records, in Unix seconds.
    pub(crate) arrived_s: (u32, u32),
    /// False if the object has had records that it no longer names.
    pub(crate) is_complete: bool,
    pub(crate) pieces: Vec<Piece>,
    /// The sequence numbers of the pieces that reads cannot get from this chunk, nor from another.
    pub(crate) unreadable: Holes,
    /// The expected sequence numbers that no chunk names.
    pub(crate) unnamed: Holes,
}

/// Consecutive sequence numbers of one stream in a chunk.
#[derive(Debug, Clone)]
pub(crate) struct Piece {
    pub(crate) row: Row,
    /// The frames. They are empty if the piece is corrupt, and its unit cannot be decoded.
    pub(crate) bytes: Bytes,
    pub(crate) state: PieceState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PieceState {
    Intact,
    /// The frames are intact, but reads fail on another frame of their row, or on the chunk's metadata.
    Stranded,
    /// A `LOST` frame stands for records that an upload has left out.
    Omitted,
    Corrupt,
}
