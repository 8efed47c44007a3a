//! The descriptions of basins, streams and consumers.

use std::time::Duration;

use crate::position::Position;
use crate::proto;

/// One page of a listing, ordered by name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// Whether more items follow. Pass the last name as `start_after` to get them.
    pub has_more: bool,
}

/// A basin in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BasinInfo {
    /// The name.
    pub name: String,
    /// The time of its creation, in milliseconds since the Unix epoch.
    pub created_at: u64,
}

/// A stream in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamInfo {
    /// The name.
    pub name: String,
    /// The time of its creation, in milliseconds since the Unix epoch.
    pub created_at: u64,
    /// If it is being deleted, the time at which that started, in milliseconds since the Unix epoch.
    pub deleted_at: Option<u64>,
}

/// The state of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamDescription {
    /// The name.
    pub name: String,
    /// The time of its creation, in milliseconds since the Unix epoch.
    pub created_at: u64,
    /// The storage class: `native`, `express` or `standard`.
    pub storage_class: String,
    /// Whether its records are encrypted with a key that the client supplies.
    pub is_encrypted: bool,
    /// The first sequence number that is neither trimmed nor expired.
    pub first_seq_num: u64,
    /// The position after the last record.
    pub tail: Position,
    /// The metered bytes of its records. It can include recently trimmed ones.
    pub stored_bytes: u64,
}

/// A named consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Consumer {
    /// The name, which is unique in its basin.
    pub name: String,
    /// The prefix of the names of its streams.
    pub prefix: String,
    /// Its start in the streams that existed when it was created.
    pub start: ConsumerStart,
    /// The time of its creation, in milliseconds since the Unix epoch.
    pub created_at: u64,
    /// A value that changes with every seek that succeeds.
    pub revision: u64,
    /// The work that it has not committed. The response to its creation has none.
    pub lag: Option<ConsumerLag>,
}

/// The start of a consumer in existing streams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConsumerStart {
    /// At the tail.
    Now,
    /// At the first retained record.
    #[default]
    Earliest,
}

/// The work that a consumer has not committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerLag {
    /// The number of streams with uncommitted records.
    pub streams_behind: u64,
    /// The number of sequence numbers between the committed positions and the tails.
    pub records_behind: u64,
    /// The age of the oldest uncommitted record. It can be too high, but not too low.
    pub oldest_age: Duration,
    /// The number of uncommitted records that were deleted with their streams, since the consumer was created.
    pub deleted_records: u64,
    /// The number of records that were trimmed or expired before a member had received them, since the consumer was
    /// created.
    pub trimmed_records: u64,
    /// The number of streams whose delivery has failed, and has not succeeded since.
    pub failing_streams: u64,
    /// The number of members.
    pub member_count: u32,
    /// Whether some streams are unavailable, or have not been counted yet. The other fields do not include them.
    pub is_partial: bool,
}

impl BasinInfo {
    pub(crate) fn from_proto(info: proto::BasinInfo) -> Self {
        Self { name: info.name, created_at: info.created_at }
    }
}

impl StreamDescription {
    /// Returns `None` if the tail is missing.
    pub(crate) fn from_proto(description: proto::StreamDescription) -> Option<Self> {
        Some(Self {
            name: description.stream,
            created_at: description.created_at,
            storage_class: description.storage_class,
            is_encrypted: description.encrypted,
            first_seq_num: description.first_seq_num,
            tail: Position::from_proto(description.tail?),
            stored_bytes: description.stored_bytes,
        })
    }
}

impl StreamInfo {
    pub(crate) fn from_proto(info: proto::StreamInfo) -> Self {
        Self { name: info.name, created_at: info.created_at, deleted_at: info.deleted_at }
    }
}

impl Consumer {
    pub(crate) fn from_proto(consumer: proto::Consumer) -> Self {
        let start = match consumer.start() {
            proto::ConsumerStart::Unspecified | proto::ConsumerStart::Now => ConsumerStart::Now,
            proto::ConsumerStart::Earliest => ConsumerStart::Earliest,
        };
        let lag = consumer.lag.map(|lag| ConsumerLag {
            streams_behind: lag.streams_behind,
            records_behind: lag.records_behind,
            oldest_age: Duration::from_secs(lag.oldest_age_secs.into()),
            deleted_records: lag.deleted_records,
            trimmed_records: lag.trimmed_records,
            failing_streams: lag.failing_streams,
            member_count: lag.member_count,
            is_partial: lag.partial,
        });
        Self {
            name: consumer.name,
            prefix: consumer.prefix,
            start,
            created_at: consumer.created_at,
            revision: consumer.revision,
            lag,
        }
    }
}

impl ConsumerStart {
    pub(crate) const fn into_proto(self) -> proto::ConsumerStart {
        match self {
            Self::Now => proto::ConsumerStart::Now,
            Self::Earliest => proto::ConsumerStart::Earliest,
        }
    }
}
