//! The record that the transactions which restores and recoveries have left open are ended, with its report
//! (docs/contributors/design/recovery.md#rewinds).

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::rows::key;
use crate::store::{NO_BASIN, RowKind};

/// The result of ending those transactions. It is stored, so the tags must never change.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct RewindReport {
    /// Identifies the latest rewind of each group, by group ID: the number of restores and recoveries of group 0, and
    /// the term of each data group's recovery. A group without one has 0, or is beyond the end.
    #[prost(uint64, repeated, tag = "1")]
    pub rewinds: Vec<u64>,
    /// The first [`Self::LISTED_MAX`] parts of transactions that were aborted without a decision of their coordinator.
    #[prost(message, repeated, tag = "2")]
    pub aborted: Vec<AbortedPart>,
    /// The number of all such parts.
    #[prost(uint64, tag = "3")]
    pub aborted_count: u64,
}

/// The part of a transaction in one partition or consumer group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
pub struct AbortedPart {
    /// The name of the basin.
    #[prost(string, tag = "1")]
    pub basin: String,
    /// The transactional ID, if a coordinator still knows the producer.
    #[prost(string, optional, tag = "2")]
    pub transactional_id: Option<String>,
    /// The producer ID.
    #[prost(uint64, tag = "3")]
    pub producer_id: u64,
    /// The partition, as in `orders-3`, or the consumer group, as in `group billing`.
    #[prost(string, tag = "4")]
    pub participant: String,
    /// The offset of the first aborted record, if the partition has one.
    #[prost(uint64, optional, tag = "5")]
    pub first_offset: Option<u64>,
}

/// The streams that the latest rewinds of some groups have trimmed, because their chunks were gone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimmedStreams {
    /// Some of them, as `BASIN/STREAM`.
    pub names: Vec<String>,
    /// The number of all of them.
    pub count: u64,
}

impl RewindReport {
    /// The maximum number of parts that a report lists. The server's log has all of them.
    pub const LISTED_MAX: usize = 100;

    /// Returns the entry of [`Self::rewinds`] for a group.
    #[must_use]
    pub fn rewind_of(&self, group: u32) -> u64 {
        self.rewinds.get(group as usize).copied().unwrap_or(0)
    }
}

pub(super) fn rewind_report_key() -> Bytes {
    key(RowKind::Cluster, NO_BASIN, &[6])
}
