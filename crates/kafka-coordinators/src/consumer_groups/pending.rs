//! Pending offsets: those that a producer has committed in a transaction which is still open (KIP-98 and KIP-447).
//!
//! If several commits name a partition, the one that arrived last wins, whenever their transactions end. Each offset
//! has a rank for this purpose, which exceeds the ranks of the partition's offsets at its arrival.

use bytes::Bytes;
use model::planted_bugs::planted;
use registry::store::{RowKind, RowStore};

use super::key::{GroupKey, TopicPartition};
use super::limits::PARTITION_TRANSACTIONS_MAX;
use super::rows::{self, PendingOffsetRow};

/// The pending offsets of one group, for lookups by partition.
pub(super) struct PendingOffsets<'a> {
    group: &'a GroupKey,
    /// True if the group has none, which spares most requests a lookup for each partition.
    is_empty: bool,
}

impl<'a> PendingOffsets<'a> {
    pub(super) fn of(store: &dyn RowStore, group: &'a GroupKey) -> Self {
        Self { group, is_empty: store.scan(&group.prefix(RowKind::PendingOffset), None, 1).is_empty() }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Like [`partition_rows`].
    pub(super) fn rows(&self, store: &dyn RowStore, partition: &TopicPartition) -> Vec<(Bytes, Bytes)> {
        if self.is_empty {
            return Vec::new();
        }
        partition_rows(store, self.group, partition)
    }

    /// Returns the partitions whose offsets an open transaction may still change.
    pub(super) fn unstable<'p>(
        &self,
        store: &dyn RowStore,
        partitions: impl Iterator<Item = &'p TopicPartition>,
    ) -> Vec<TopicPartition> {
        let is_unstable = |it: &&TopicPartition| !self.rows(store, it).is_empty();
        partitions.filter(|it| planted!(is_unstable(it), UnstableOffsetReturned => false)).cloned().collect()
    }
}

/// Returns the rows of a partition's pending offsets, one for each transaction.
pub(super) fn partition_rows(
    store: &dyn RowStore,
    group: &GroupKey,
    partition: &TopicPartition,
) -> Vec<(Bytes, Bytes)> {
    store.scan(&group.pending_offsets_prefix(partition), None, PARTITION_TRANSACTIONS_MAX)
}

/// Returns a rank above those of a partition's pending offsets, or 0 if there are none.
pub(super) fn rank_after(pending_rows: &[(Bytes, Bytes)]) -> u64 {
    let pending = pending_rows.iter().filter_map(|(_, value)| rows::decode::<PendingOffsetRow>(value.clone()).ok());
    pending.map(|row| row.offset.rank + 1).max().unwrap_or(0)
}
