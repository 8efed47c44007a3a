//! The interface between a coordinator, such as the registry, and the Raft group that stores its state.
//!
//! A coordinator keeps its durable state in *keyed rows*: an ordered map of byte strings that every replica of the
//! group holds in memory. A new leader can therefore serve requests without loading anything.
//!
//! A row that a client has caused starts with its holder, towards whose share it counts
//! (docs/contributors/design/access.md#shares). The host adds that header. It has the form of a protobuf field, which
//! the decoders of the rows skip.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::pool::Usage;
use model::{BasinId, Holder, Pool};

/// The keyed rows of one Raft group, as its leader sees them.
///
/// Reads include all earlier writes, even those that are not durable yet. The host commits the writes of one call into
/// a coordinator atomically, and sends the responses of that call only after they and all earlier writes are committed.
pub trait RowStore {
    /// Returns the value of a row.
    fn get(&self, key: &[u8]) -> Option<Bytes>;

    /// Returns at most `limit` rows in key order. Their keys start with `prefix`, and are greater than `after`.
    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, Bytes)>;

    /// Inserts or replaces a row.
    fn put(&mut self, key: Bytes, value: Bytes);

    /// Removes a row, if it exists.
    fn remove(&mut self, key: Bytes);

    /// Returns true if the client has used up its share of the memory for rows. Writes still succeed, but the caller
    /// should refuse new state.
    fn is_full(&self) -> bool {
        false
    }

    /// Returns the holder of the client whose request is being handled.
    fn holder(&self) -> Holder {
        Holder::ANONYMOUS
    }
}

/// The kind of a row, which is the first byte of its key. The values are stored, so they must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum RowKind {
    /// Metadata group: cluster-wide values, such as the feature level.
    Cluster = 1,
    /// Metadata group: the Kafka address of a node.
    Broker = 2,
    /// Metadata group: a topic.
    Topic = 3,
    /// Metadata group: what must be remembered of a basin's deleted topics.
    TopicHistory = 4,
    /// Data groups: a consumer group.
    ConsumerGroup = 5,
    /// Data groups: a member of a consumer group.
    GroupMember = 6,
    /// Data groups: a committed offset.
    CommittedOffset = 7,
    /// Metadata group: a network policy.
    NetworkPolicy = 8,
    /// Data groups: a transactional ID, with its producer and its latest transaction.
    TransactionalId = 9,
    /// Data groups: an index of the transactional IDs whose transaction is open or completing.
    UnfinishedTransaction = 10,
    /// Data groups: a producer's open transaction in a consumer group.
    GroupTransaction = 11,
    /// Data groups: an offset that was committed in an open transaction.
    PendingOffset = 12,
    /// Metadata group: a row of the cluster map, which the engine's controller writes.
    ClusterMap = 13,
    /// Metadata group: a stored grant, or a count of them.
    Grant = 14,
    /// Metadata group: the definition of a named consumer.
    Consumer = 15,
    /// Metadata group: the rate limits of a principal or basin.
    RateLimit = 40,
    /// Metadata group: the latest use of an access token.
    TokenActivity = 41,
    /// Data groups and class shards: a consumer whose positions the group keeps. The engine writes it.
    InstalledConsumer = 50,
}

impl RowKind {
    /// All kinds, in key order.
    pub const ALL: [Self; 18] = [
        Self::Cluster,
        Self::Broker,
        Self::Topic,
        Self::TopicHistory,
        Self::ConsumerGroup,
        Self::GroupMember,
        Self::CommittedOffset,
        Self::NetworkPolicy,
        Self::TransactionalId,
        Self::UnfinishedTransaction,
        Self::GroupTransaction,
        Self::PendingOffset,
        Self::ClusterMap,
        Self::Grant,
        Self::Consumer,
        Self::RateLimit,
        Self::TokenActivity,
        Self::InstalledConsumer,
    ];

    /// The kinds whose rows have a holder. Grants record their grantor instead.
    pub const HELD: [Self; 10] = [
        Self::Topic,
        Self::ConsumerGroup,
        Self::GroupMember,
        Self::CommittedOffset,
        Self::NetworkPolicy,
        Self::TransactionalId,
        Self::GroupTransaction,
        Self::PendingOffset,
        Self::Consumer,
        Self::RateLimit,
    ];

    /// Returns the prefix of the keys of this kind that belong to `basin`. Deleting a basin removes its rows.
    #[must_use]
    pub fn prefix(self, basin: BasinId) -> Vec<u8> {
        [&[self as u8][..], &basin.0.to_be_bytes()].concat()
    }
}

/// The owner of the rows that belong to the whole cluster. No basin has this ID.
pub const NO_BASIN: BasinId = BasinId(0);

/// The maximum size of the keys and values that one call into a coordinator may write, in bytes.
pub const WRITE_BYTES_MAX: usize = 2 << 20;

/// The maximum number of rows that one call may write atomically. The host splits a larger write, in order.
pub const WRITE_ROWS_MAX: usize = 8_192;

/// Splits the value of a row into its holder and the rest. A value without a header is anonymous.
#[must_use]
pub fn split_holder(value: &[u8]) -> (Holder, &[u8]) {
    match value.strip_prefix(&HOLDER_TAG).and_then(<[u8]>::split_first_chunk) {
        Some((holder, rest)) => (Holder(u32::from_le_bytes(*holder)), rest),
        None => (Holder::ANONYMOUS, value),
    }
}

/// Returns the holder in the value of a row.
#[must_use]
pub fn holder_of(value: &[u8]) -> Holder {
    split_holder(value).0
}

/// Returns a value that has no header with one for `holder`, unless that is anonymous.
#[must_use]
pub fn with_holder(holder: Holder, value: Bytes) -> Bytes {
    if holder == Holder::ANONYMOUS {
        return value;
    }
    [&HOLDER_TAG[..], &holder.0.to_le_bytes()[..], &value[..]].concat().into()
}

/// Returns true if the client may add a row to a pool that consists of at most `capacity` rows of one kind.
pub(crate) fn has_room(store: &dyn RowStore, pool: Pool, kind: RowKind, capacity: usize) -> bool {
    let usage: Usage = store.scan(&[kind as u8], None, capacity).iter().map(|(_, value)| holder_of(value)).collect();
    usage.room(pool, store.holder(), capacity) > 0
}

/// The protobuf tag of field 2047 as a `fixed32`. No other value of a row with a holder starts with these bytes.
const HOLDER_TAG: [u8; 2] = [0xfd, 0x7f];

impl RowStore for BTreeMap<Bytes, Bytes> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        Self::get(self, key).cloned()
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, Bytes)> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let start = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
        let rows = self.range::<[u8], _>((start, Unbounded)).take_while(|(key, _)| key.starts_with(prefix));
        rows.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    fn put(&mut self, key: Bytes, value: Bytes) {
        self.insert(key, value);
    }

    fn remove(&mut self, key: Bytes) {
        Self::remove(self, &key);
    }
}
