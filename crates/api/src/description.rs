//! The response of `GET /v1/streams/{stream}/description` (docs/reference/http-api.md).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of a stream, its replicas and the location of its records, as the leader of its Raft group sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamDescription {
    /// The name of the basin.
    pub basin: String,
    /// The name of the stream.
    pub stream: String,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// `native`, `express` or `standard`.
    pub storage_class: String,
    /// True if the records are encrypted with a key that the client supplies.
    pub encrypted: bool,
    /// The rules by which old records are removed.
    pub retention: Retention,
    /// The first sequence number that is neither trimmed nor expired.
    pub first_seq_num: u64,
    /// The position after the last record.
    pub tail: Tail,
    /// The metered bytes of the stored records, each counted once. It can include recently trimmed records.
    pub stored_bytes: u64,
    /// The Raft group or class shard that stores the stream.
    pub group: u32,
    /// The peer address of the node that serves the stream, or `local` on a single node.
    pub leader: String,
    /// The nodes that store the stream. For a Standard or Express stream, this is only the leader.
    pub replicas: Vec<Replica>,
    /// The records on the leader's disk, as at most two ranges in order.
    pub on_disk: Vec<SeqRange>,
    /// The records in object storage, as at most two ranges in order. They may be on disk as well.
    pub in_tier: Vec<SeqRange>,
    /// The records that key compaction has processed, or null. Not every sequence number in it has a record.
    pub compacted: Option<SeqRange>,
}

/// The rules by which the old records of a stream are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "StreamRetention")]
pub struct Retention {
    /// The age at which records expire, in seconds, or null for no limit.
    pub age_secs: Option<u64>,
    /// The metered bytes beyond which the oldest records are trimmed, or null for no limit.
    pub bytes: Option<u64>,
    /// True if key compaction is enabled.
    pub compacted: bool,
}

/// The position after the last record of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "StreamTail")]
pub struct Tail {
    /// The sequence number that the next record will have.
    pub seq_num: u64,
    /// The timestamp of the last record, in milliseconds since the Unix epoch.
    pub timestamp: u64,
}

/// A node that stores a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "StreamReplica")]
pub struct Replica {
    /// The node's peer address, or `local` on a single node.
    pub node: String,
    /// The node's role in the stream's Raft group.
    pub role: Role,
    /// True if the leader has recently received a message from the node.
    pub reachable: bool,
    /// The entries of the whole Raft group that the node has not persisted yet, or null if it is unreachable.
    pub lag_entries: Option<u64>,
}

/// The role of a node in a Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "StreamReplicaRole")]
pub enum Role {
    /// The node serves the group's appends and reads.
    Leader,
    /// The node replicates the group and votes.
    Follower,
    /// The node replicates the group, but does not vote yet.
    Learner,
}

/// A range of sequence numbers, which is never empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SeqRange {
    /// The first sequence number.
    pub start: u64,
    /// The sequence number after the last one.
    pub end: u64,
}
