//! The deletions that a shard has skipped, because a fact that makes them safe did not hold.
//!
//! Code that destroys data checks these facts just before it acts, apart from the code that chose the data. A fact that
//! a disk, a peer or the bucket can contradict is not asserted: the shard would stop again after each restart, and so
//! might the other replicas. The shard keeps the data instead, and its driver logs an error that raises an alert.

use std::fmt;

use model::GroupId;
use tiering::{ChunkId, chunk_name};

use crate::log::SegmentNo;

/// A deletion that a shard has skipped, and the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkippedDeletion {
    /// The eviction of a segment, because the tier may lack records that this group has in it.
    Eviction(GroupId, SegmentNo),
    /// The commit of a checkpoint, because its replay would start after an unapplied entry of this group.
    Checkpoint(GroupId),
    /// The removal of index tables, because no other table would cover this segment.
    Tables(SegmentNo),
    /// The removal or the rewrite of a chunk, because its index in the bucket has no rows of the group.
    UnindexedChunk(GroupId, ChunkId),
    /// The deletion of a chunk's object, because the group lists the chunk or has not reached its term.
    Object(GroupId, ChunkId),
}

impl fmt::Display for SkippedDeletion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Eviction(GroupId(group), SegmentNo(segment)) => {
                write!(f, "the tier may lack the records of Raft group {group} in segment {segment:016x}.seg")
            }
            Self::Checkpoint(GroupId(group)) => {
                write!(f, "the new checkpoint would discard unapplied entries of Raft group {group}")
            }
            Self::Tables(SegmentNo(segment)) => write!(f, "no index table would cover segment {segment:016x}.seg"),
            Self::UnindexedChunk(group, id) => {
                write!(f, "the index of {} has no rows of its Raft group", chunk_name(group, id))
            }
            Self::Object(group, id) => {
                write!(f, "{} is in use, or belongs to a later leader", chunk_name(group, id))
            }
        }
    }
}
