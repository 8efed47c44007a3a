//! The reply to `Op::DescribeStream`: the state of a stream, its replicas and the location of its records.

use std::sync::Arc;

use model::config::MeteredClass;
use model::{GroupId, NodeId, Position, ResolvedStreamConfig, StreamInfo};

/// A stream as the leader of its group sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamLayout {
    /// The stream's name, creation time and cipher.
    pub info: StreamInfo,
    /// The stream's configuration.
    pub config: Arc<ResolvedStreamConfig>,
    /// The class in which the stream is stored. It can be Native although the configuration requests another.
    pub class: MeteredClass,
    /// The group that stores the stream.
    pub group: GroupId,
    /// The durable tail.
    pub tail: Position,
    /// Metered bytes of the stored records.
    pub stored_bytes: u64,
    /// The members of the group. Empty on a single node and in a storage-class shard.
    pub replicas: Vec<ReplicaLag>,
    /// The records that compaction has rewritten, if there are any.
    pub base: Option<StoredRange>,
    /// The other records, up to the tail.
    pub own: StoredRange,
}

/// A member of a group, as its leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaLag {
    /// The member.
    pub id: NodeId,
    /// True for the leader itself.
    pub is_leader: bool,
    /// The number of entries that the member is not known to have persisted, or `None` if it is unreachable.
    pub lag_entries: Option<u64>,
}

/// The location of consecutive sequence numbers. Both boundaries are within `start..=end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredRange {
    /// The first sequence number.
    pub start: u64,
    /// The sequence number after the last one.
    pub end: u64,
    /// The records from this sequence number on are on the leader's disk.
    pub disk_start: u64,
    /// The records below this sequence number are in the tier.
    pub tier_end: u64,
}
