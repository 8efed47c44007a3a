//! A producer's transaction in a group: TxnOffsetCommit adds pending offsets to it, and a marker ends it.
//!
//! Each pending offset is a row, and one more row per producer and group lists them. The transaction's marker removes
//! these rows and, if it commits, writes the offsets. A transaction's size is limited so that this is one atomic write.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::kafka::{ErrorCode, Marker, TransactionOutcome};
use model::lineage::restores_between;
use registry::store::{RowStore, WRITE_BYTES_MAX, WRITE_ROWS_MAX, holder_of, with_holder};

use super::context::Context;
use super::group::AnyGroup;
use super::key::{GroupKey, TopicPartition};
use super::limits::{OFFSET_METADATA_BYTES_MAX, PARTITION_TRANSACTIONS_MAX, TRANSACTION_OFFSETS_MAX};
use super::offsets;
use super::pending;
use super::request::{CommittedOffset, TransactionalCommit};
use super::response::GroupResponse;
use super::rows::{self, OffsetRow, PendingOffsetRow, TransactionRow};
use super::verification::{RecentMarkers, Verification};

/// The maximum sum of [`write_bytes`] in a transaction. The rest of a write is enough for the two other rows.
const TRANSACTION_BYTES_MAX: u64 = WRITE_BYTES_MAX as u64 - 8_192;
/// An upper bound on the size of a pending offset's value without its metadata, in bytes.
const NUMBERS_BYTES_MAX: usize = 96;

const _: () = assert!(2 * TRANSACTION_OFFSETS_MAX < WRITE_ROWS_MAX);

/// Adds offsets to a producer's transaction. Returns the result for each, or `Unverified` if the transaction is not
/// known to be open.
pub(super) fn commit<W: Copy>(
    cx: &mut Context<'_, W>,
    group: &mut AnyGroup<W>,
    recent_markers: &RecentMarkers,
    request: TransactionalCommit,
) -> Result<GroupResponse, ErrorCode> {
    offsets::check_size(&request.commit.offsets)?;
    let key = group.key().clone();
    let Some(row) = open_transaction(cx.store, cx.now.term, &key, recent_markers, &request)? else {
        return Ok(GroupResponse::Unverified(recent_markers.guard(cx.now.term)));
    };
    group.admit_transactional_commit(&request.commit.member, &request.commit.offsets)?;
    let mut transaction = Transaction::new(&key, request.producer.id, row);
    let add = |offset| transaction.add(cx, offset).err().unwrap_or(ErrorCode::None);
    let results: Vec<_> = request.commit.offsets.into_iter().map(add).collect();
    if results.contains(&ErrorCode::None) {
        group.create(cx.store);
        transaction.save(cx.store);
    }
    Ok(GroupResponse::PerItem(results))
}

/// Ends a producer's transaction in a group. Does nothing if it has no offsets, or the marker is of an earlier one.
pub(super) fn apply_marker(
    store: &mut dyn RowStore,
    term: u64,
    group: &GroupKey,
    marker: Marker,
) -> Result<(), ErrorCode> {
    let row = load(store, term, group, marker.producer.id)?;
    let Some(row) = row.filter(|row| marker.transaction_number > row.last_transaction_number) else { return Ok(()) };
    // An offset that was deleted during the transaction has no row. Nothing is written unless all rows are readable.
    let mut pending = Vec::new();
    for partition in row.partitions {
        let partition = TopicPartition::of_key_suffix(&partition).ok_or(rows::UNREADABLE)?;
        let key = group.pending_offset_row(&partition, marker.producer.id);
        if let Some(value) = store.get(&key) {
            let holder = holder_of(&value);
            pending.push((key, group.offset_row(&partition), holder, rows::decode::<PendingOffsetRow>(value)?.offset));
        }
    }
    for (pending_key, committed_key, holder, offset) in pending {
        store.remove(pending_key);
        if marker.outcome == TransactionOutcome::Commit && offset.rank > committed_rank(store.get(&committed_key)) {
            store.put(committed_key, with_holder(holder, rows::encode(&offset)));
        }
    }
    store.remove(group.transaction_row(marker.producer.id));
    Ok(())
}

/// A producer's open transaction in a group, while a commit adds offsets to it.
struct Transaction<'a> {
    group: &'a GroupKey,
    producer_id: u64,
    partitions: BTreeSet<Bytes>,
    /// The row without its partitions.
    row: TransactionRow,
}

impl<'a> Transaction<'a> {
    fn new(group: &'a GroupKey, producer_id: u64, mut row: TransactionRow) -> Self {
        let partitions = row.partitions.drain(..).collect();
        Self { group, producer_id, partitions, row }
    }

    fn add<W>(&mut self, cx: &mut Context<'_, W>, offset: CommittedOffset) -> Result<(), ErrorCode> {
        let store = &mut *cx.store;
        if offset.metadata.len() > OFFSET_METADATA_BYTES_MAX {
            return Err(ErrorCode::OffsetMetadataTooLarge);
        }
        let key = self.group.pending_offset_row(&offset.partition, self.producer_id);
        let committed = store.get(&self.group.offset_row(&offset.partition));
        let mut others = pending::partition_rows(store, self.group, &offset.partition);
        let own = others.extract_if(.., |(other, _)| *other == key).next();
        // At the bound of the rows, a partition that has an offset can still advance, by one transaction at a time.
        if store.is_full() && !(others.is_empty() && offsets::can_replace(committed.clone(), &offset)) {
            return Err(cx.config.no_memory_error());
        }
        if others.len() >= PARTITION_TRANSACTIONS_MAX {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        let own = own.map(|(_, value)| rows::decode::<PendingOffsetRow>(value)).transpose()?;
        let released = own.map_or(0, |own| write_bytes(&key, &own.offset.metadata));
        self.reserve(&offset.partition, released, write_bytes(&key, &offset.metadata))?;
        let rank = pending::rank_after(&others).max(committed_rank(committed) + 1);
        let offset = OffsetRow { rank, ..offsets::to_row(offset, cx.now.wall_ms, None) };
        store.put(key, rows::encode(&PendingOffsetRow { offset, term: cx.now.term }));
        Ok(())
    }

    /// Lists a partition and accounts for the change of its size, unless the transaction would become too large.
    fn reserve(&mut self, partition: &TopicPartition, released_bytes: u64, bytes: u64) -> Result<(), ErrorCode> {
        let suffix = Bytes::from(partition.key_suffix());
        let total_bytes = self.row.write_bytes.saturating_sub(released_bytes) + bytes;
        let has_place = self.partitions.len() < TRANSACTION_OFFSETS_MAX || self.partitions.contains(&suffix);
        if !has_place || total_bytes > TRANSACTION_BYTES_MAX {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        self.partitions.insert(suffix);
        self.row.write_bytes = total_bytes;
        Ok(())
    }

    fn save(self, store: &mut dyn RowStore) {
        let row = TransactionRow { partitions: self.partitions.into_iter().collect(), ..self.row };
        store.put(self.group.transaction_row(self.producer_id), rows::encode(&row));
    }
}

/// Returns the row of the request's transaction, or `None` if the sender must verify the transaction first.
fn open_transaction(
    store: &dyn RowStore,
    term: u64,
    group: &GroupKey,
    recent_markers: &RecentMarkers,
    request: &TransactionalCommit,
) -> Result<Option<TransactionRow>, ErrorCode> {
    let id = request.producer.id;
    let epoch = u32::from(request.producer.epoch);
    let verification = request.verification.filter(|it| recent_markers.is_valid(it.guard, term, id));
    match (load(store, term, group, id)?, verification) {
        (Some(row), _) if row.epoch == epoch => Ok(Some(row)),
        (Some(row), _) if row.epoch > epoch => Err(ErrorCode::InvalidProducerEpoch),
        // The transaction of an earlier epoch still needs its marker.
        (Some(_), Some(_)) => Err(ErrorCode::CoordinatorLoadInProgress),
        (None, Some(Verification { last_transaction_number, .. })) => {
            Ok(Some(TransactionRow { epoch, last_transaction_number, term, ..TransactionRow::default() }))
        }
        (_, None) => Ok(None),
    }
}

/// Returns the row of a producer's transaction, unless it predates a restore. `RestoreSweep` removes such rows.
fn load(
    store: &dyn RowStore,
    term: u64,
    group: &GroupKey,
    producer_id: u64,
) -> Result<Option<TransactionRow>, ErrorCode> {
    let row = store.get(&group.transaction_row(producer_id)).map(rows::decode::<TransactionRow>).transpose()?;
    Ok(row.filter(|row| restores_between(row.term, term) == 0))
}

fn committed_rank(value: Option<Bytes>) -> u64 {
    value.and_then(|value| rows::decode::<OffsetRow>(value).ok()).map_or(0, |row| row.rank)
}

/// Returns an upper bound on the bytes that a commit or a marker writes for a pending offset.
const fn write_bytes(key: &[u8], metadata: &[u8]) -> u64 {
    (2 * key.len() + metadata.len() + NUMBERS_BYTES_MAX) as u64
}
