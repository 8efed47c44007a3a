//! The boundary between the producer IDs from before and after the latest restore.
//!
//! A restore rolls back the transaction coordinators, but not the partitions of the Standard and Express classes. Those
//! can then have open transactions that no coordinator knows. Every transactional producer gets a new ID after a
//! restore, so the reconciler can recognize these transactions by their IDs, and abort them.

use bytes::Bytes;
use model::kafka::ProducerEpoch;
use model::lineage::restores_between;
use prost::Message;

use super::refusal::Refusal;
use super::rows::{key, next_counter, read};
use crate::Time;
use crate::producers::ProducerStatus;
use crate::store::{NO_BASIN, RowKind, RowStore};

#[derive(Message)]
pub(super) struct RestoreRow {
    /// The term of the metadata group in which the row was last written.
    #[prost(uint64, tag = "1")]
    term: u64,
    /// Lower producer IDs were issued before the latest restore. It is 0 if there was none.
    #[prost(uint64, tag = "2")]
    pub(super) producer_id_min: u64,
}

/// Returns those of a partition's producers that have an open transaction from before the latest restore.
pub fn orphaned_producers(
    producers: &[ProducerStatus],
    restored_producer_id_min: u64,
) -> impl Iterator<Item = ProducerEpoch> {
    let open = producers.iter().filter(|status| status.open_offset.is_some());
    open.map(|status| status.producer).filter(move |producer| producer.id < restored_producer_id_min)
}

pub(super) fn restore_key() -> Bytes {
    key(RowKind::Cluster, NO_BASIN, &[3])
}

/// Moves the boundary if the cluster was restored since the last call. It must precede every use of the counter.
pub(super) fn detect_restore(store: &mut dyn RowStore, now: Time) -> Result<(), Refusal> {
    let row: RestoreRow = read(store, &restore_key())?.unwrap_or_default();
    if row.term == now.term {
        return Ok(());
    }
    let is_restored = restores_between(row.term, now.term) > 0;
    let producer_id_min = if is_restored { next_counter(store, now.wall_ms)? } else { row.producer_id_min };
    store.put(restore_key(), RestoreRow { term: now.term, producer_id_min }.encode_to_vec().into());
    Ok(())
}
