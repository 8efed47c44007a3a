//! Committed offsets: commits, fetches and deletions. Each offset is one row, and none is cached.

use bytes::Bytes;
use model::kafka::{ErrorCode, TopicId};
use registry::store::{RowKind, RowStore, WRITE_BYTES_MAX};

use super::context::Context;
use super::group::AnyGroup;
use super::key::{GroupKey, TopicPartition};
use super::limits::{OFFSET_METADATA_BYTES_MAX, PAGE_ITEMS_MAX};
use super::pending::{self, PendingOffsets};
use super::request::{CommitRequest, CommittedOffset};
use super::response::{GroupResponse, GroupState, Page};
use super::rows::{self, OffsetRow, UNREADABLE};

/// The maximum size of the metadata of one commit in bytes. The other half of a write is enough for keys and numbers.
const COMMIT_METADATA_BYTES_MAX: usize = WRITE_BYTES_MAX / 2;

/// Splits offsets into the fewest consecutive parts that each fit in one commit. There is always at least one part.
#[must_use]
pub fn split_commit(offsets: Vec<CommittedOffset>) -> Vec<Vec<CommittedOffset>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut bytes = 0;
    for offset in offsets {
        if part.len() == PAGE_ITEMS_MAX || bytes + stored_metadata_bytes(&offset) > COMMIT_METADATA_BYTES_MAX {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
        bytes += stored_metadata_bytes(&offset);
        part.push(offset);
    }
    parts.push(part);
    parts
}

/// Commits offsets, and returns the result for each. A client that is not a member creates the group if necessary.
pub(super) fn commit<W: Copy>(
    cx: &mut Context<'_, W>,
    group: &mut AnyGroup<W>,
    request: CommitRequest,
) -> Result<Vec<ErrorCode>, ErrorCode> {
    check_size(&request.offsets)?;
    group.admit_commit(cx.now.mono_ms, &request)?;
    let group_key = group.key().clone();
    let pending = PendingOffsets::of(cx.store, &group_key);
    let commit_one = |offset: CommittedOffset| {
        if offset.metadata.len() > OFFSET_METADATA_BYTES_MAX {
            return ErrorCode::OffsetMetadataTooLarge;
        }
        let key = group.key().offset_row(&offset.partition);
        if cx.store.is_full() && !can_replace(cx.store.get(&key), &offset) {
            return cx.config.no_memory_error();
        }
        group.create(cx.store);
        let rank = pending::rank_after(&pending.rows(cx.store, &offset.partition));
        cx.store.put(key, rows::encode(&OffsetRow { rank, ..to_row(offset, cx.now.wall_ms, request.retention_ms) }));
        ErrorCode::None
    };
    Ok(request.offsets.into_iter().map(commit_one).collect())
}

/// Refuses a commit that [`split_commit`] would have split.
pub(super) fn check_size(offsets: &[CommittedOffset]) -> Result<(), ErrorCode> {
    let metadata_bytes: usize = offsets.iter().map(stored_metadata_bytes).sum();
    let fits = offsets.len() <= PAGE_ITEMS_MAX && metadata_bytes <= COMMIT_METADATA_BYTES_MAX;
    fits.then_some(()).ok_or(ErrorCode::InvalidCommitOffsetSize)
}

/// Returns the offsets that a group has for `partitions`.
pub(super) fn fetch<W: Copy>(
    store: &dyn RowStore,
    group: &AnyGroup<W>,
    partitions: Vec<TopicPartition>,
) -> Result<GroupResponse, ErrorCode> {
    if partitions.len() > PAGE_ITEMS_MAX {
        return Err(ErrorCode::InvalidRequest);
    }
    let is_visible = group.state() != GroupState::Dead;
    let unstable = PendingOffsets::of(store, group.key()).unstable(store, partitions.iter());
    let fetch_one = |partition| store.get(&group.key().offset_row(&partition)).map(|value| from_row(partition, value));
    let items = partitions.into_iter().filter(|_| is_visible).filter_map(fetch_one).collect::<Result<_, _>>()?;
    Ok(GroupResponse::Offsets { page: Page { items, has_more: false }, unstable })
}

/// Returns a page of a group's offsets, ordered by topic and partition.
pub(super) fn fetch_all<W: Copy>(
    store: &dyn RowStore,
    group: &AnyGroup<W>,
    after: Option<&TopicPartition>,
) -> Result<GroupResponse, ErrorCode> {
    let key = group.key();
    let after = after.map(|partition| key.offset_row(partition));
    let is_visible = group.state() != GroupState::Dead;
    let rows = if is_visible { scan(store, key, after.as_deref(), PAGE_ITEMS_MAX) } else { Vec::new() };
    let has_more = rows.len() == PAGE_ITEMS_MAX;
    let items = rows.into_iter().map(|(row_key, value)| from_row(key.partition_of(&row_key).ok_or(UNREADABLE)?, value));
    let items: Vec<_> = items.collect::<Result<_, _>>()?;
    let unstable = PendingOffsets::of(store, key).unstable(store, items.iter().map(|it| &it.partition));
    Ok(GroupResponse::Offsets { page: Page { items, has_more }, unstable })
}

/// Deletes the committed and pending offsets of partitions whose topics no member subscribes to (KIP-496). Returns the
/// result for each.
pub(super) fn delete<W: Copy>(
    store: &mut dyn RowStore,
    group: &AnyGroup<W>,
    partitions: &[TopicPartition],
) -> Result<Vec<ErrorCode>, ErrorCode> {
    if partitions.len() > PAGE_ITEMS_MAX {
        return Err(ErrorCode::InvalidRequest);
    }
    if !group.exists() {
        return Err(ErrorCode::GroupIdNotFound);
    }
    if group.state() != GroupState::Empty && !group.has_consumers() {
        return Err(ErrorCode::NonEmptyGroup);
    }
    let unsubscribed = group.unsubscribed(partitions.iter().map(|it| it.topic.as_str()).collect());
    let pending = PendingOffsets::of(store, group.key());
    let delete_one = |partition: &TopicPartition| {
        if !unsubscribed.contains(partition.topic.as_str()) {
            return ErrorCode::GroupSubscribedToTopic;
        }
        let key = group.key().offset_row(partition);
        if store.get(&key).is_some() {
            store.remove(key);
        }
        for (key, _) in pending.rows(store, partition) {
            store.remove(key);
        }
        ErrorCode::None
    };
    Ok(partitions.iter().map(delete_one).collect())
}

/// Deletes an empty or dead group with a page of its offsets. If more remain, the group is dead until a later call.
pub(super) fn delete_group<W: Copy>(store: &mut dyn RowStore, group: &mut AnyGroup<W>) {
    let mut rows = store.scan(&group.key().prefix(RowKind::PendingOffset), None, PAGE_ITEMS_MAX + 1);
    rows.extend(scan(store, group.key(), None, PAGE_ITEMS_MAX + 1 - rows.len()));
    let has_more = rows.len() > PAGE_ITEMS_MAX;
    for (key, _) in rows.into_iter().take(PAGE_ITEMS_MAX) {
        store.remove(key);
    }
    group.delete(store, has_more);
}

/// Returns at most `limit` of a group's offset rows, whose keys are greater than `after`.
pub(super) fn scan(store: &dyn RowStore, group: &GroupKey, after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, Bytes)> {
    store.scan(&group.prefix(RowKind::CommittedOffset), after, limit)
}

/// Returns the size of the metadata that a commit stores. Oversized metadata is rejected, so it counts as nothing.
fn stored_metadata_bytes(offset: &CommittedOffset) -> usize {
    Some(offset.metadata.len()).filter(|bytes| *bytes <= OFFSET_METADATA_BYTES_MAX).unwrap_or(0)
}

/// Returns true if `offset` fits in the place of an existing row, apart from the few bytes by which numbers grow.
pub(super) fn can_replace(old: Option<Bytes>, offset: &CommittedOffset) -> bool {
    let old = old.and_then(|value| rows::decode::<OffsetRow>(value).ok());
    old.is_some_and(|old| offset.metadata.len() <= old.metadata.len())
}

pub(super) fn to_row(offset: CommittedOffset, committed_at_ms: u64, retention_ms: Option<u64>) -> OffsetRow {
    let half = |bits: u128| u64::try_from(bits & u128::from(u64::MAX)).expect("masked to 64 bits");
    OffsetRow {
        topic_id_high: half(offset.topic_id.0 >> 64),
        topic_id_low: half(offset.topic_id.0),
        offset: offset.offset,
        leader_epoch: offset.leader_epoch,
        metadata: offset.metadata,
        committed_at_ms,
        retention_ms,
        rank: 0,
    }
}

fn from_row(partition: TopicPartition, value: Bytes) -> Result<CommittedOffset, ErrorCode> {
    let row: OffsetRow = rows::decode(value)?;
    let topic_id = TopicId((u128::from(row.topic_id_high) << 64) | u128::from(row.topic_id_low));
    Ok(CommittedOffset {
        partition,
        topic_id,
        offset: row.offset,
        leader_epoch: row.leader_epoch,
        metadata: row.metadata,
    })
}
