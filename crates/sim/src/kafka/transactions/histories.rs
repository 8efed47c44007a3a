//! The state that all transactional clients share: the histories that check their replies, and the time.

use engine::event::BasinInfo;
use model::Routes;

use super::ledger::Ledger;
use super::offsets::OffsetHistory;
use super::partition::{PartitionKind, TransactionalPartition};

pub(super) struct Histories {
    pub(super) ledger: Ledger,
    pub(super) partitions: Vec<TransactionalPartition>,
    pub(super) offsets: OffsetHistory,
    /// The time of the latest poll.
    pub(super) now_us: u64,
    /// True from a rewind until the transactions that it has left open are ended.
    pub(super) is_rewinding: bool,
}

impl Histories {
    pub(super) fn new(routes: &Routes, basin: &BasinInfo) -> Self {
        let kinds: [_; PARTITIONS] = [PartitionKind::Plain, PartitionKind::Plain, PartitionKind::Compacted];
        let partition = |(index, kind)| TransactionalPartition::new(routes, basin, index, kind);
        Self {
            ledger: Ledger::new(routes, basin),
            partitions: (FIRST_INDEX..).zip(kinds).map(partition).collect(),
            offsets: OffsetHistory::new(routes, basin),
            now_us: 0,
            is_rewinding: false,
        }
    }

    /// Returns the partition with this index in the topic.
    pub(super) fn partition_with_index(&self, index: u32) -> &TransactionalPartition {
        &self.partitions[index as usize - FIRST_INDEX]
    }
}

pub(super) const PARTITIONS: usize = 3;
/// The position of the compacted partition among them.
pub(super) const COMPACTED: usize = 2;

/// The lower partitions of the topic belong to the idempotent producers.
const FIRST_INDEX: usize = crate::kafka::PARTITIONS;
