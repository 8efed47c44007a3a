//! Expiry of offsets and of empty groups (KIP-211).
//!
//! | Group | An offset expires one retention period after |
//! |---|---|
//! | Empty | Its commit, or the departure of the last member if that is later |
//! | Stable, and no member subscribes to the topic | Its commit |
//! | Any other | Never |
//!
//! An offset does not expire while a transaction has a pending one for its partition. An empty group is deleted once it
//! has neither committed nor pending offsets.
//!
//! With `GroupConfig::keeps_unused_offsets`, an offset that would expire is *unused* instead, and stays until it is
//! evicted. Only one that its client has committed with a retention still expires.

use bytes::Bytes;

use super::context::{Context, GroupConfig};
use super::group::AnyGroup;
use super::key::TopicPartition;
use super::offsets;
use super::pending::PendingOffsets;
use super::response::GroupState;
use super::rows::{self, OffsetRow};

/// The result of examining some of a group's offsets.
#[derive(Default)]
pub(super) struct Page {
    /// The number of rows that were read.
    pub(super) rows_count: usize,
    /// The offsets whose retention has ended.
    pub(super) old: Vec<OldOffset>,
    /// The key after which the next page starts, or `None` if the group is finished.
    pub(super) resume_after: Option<Bytes>,
}

/// An offset whose retention has ended.
#[derive(Clone)]
pub(super) struct OldOffset {
    pub(super) row_key: Bytes,
    /// The Unix time in milliseconds from which the retention is counted.
    pub(super) unused_since_ms: u64,
    /// True if the offset stays until it is evicted.
    pub(super) is_kept: bool,
}

/// Returns the pause between two scans for expired offsets, in milliseconds.
pub(super) fn scan_interval_ms(config: &GroupConfig) -> u64 {
    config.offsets_retention_ms.clamp(1_000, 10 * 60 * 1_000)
}

/// Like [`examine`], and removes the expired offsets. After the last page, it deletes a group that has none left.
pub(super) fn expire_offsets<W: Copy>(
    cx: &mut Context<'_, W>,
    group: &mut AnyGroup<W>,
    after: Option<&[u8]>,
    limit: usize,
) -> Page {
    let page = examine(cx, group, after, limit);
    for offset in page.old.iter().filter(|offset| !offset.is_kept) {
        cx.store.remove(offset.row_key.clone());
    }
    if page.resume_after.is_none() && is_abandoned(cx, group) {
        group.delete(cx.store, false);
    }
    page
}

/// Examines at most `limit` offsets of a group after the key `after`.
pub(super) fn examine<W: Copy>(cx: &Context<'_, W>, group: &AnyGroup<W>, after: Option<&[u8]>, limit: usize) -> Page {
    let emptied_at_ms = match group.state() {
        GroupState::Empty => group.emptied_at_ms(),
        GroupState::Stable if group.has_consumers() => 0,
        GroupState::Stable
        | GroupState::PreparingRebalance
        | GroupState::CompletingRebalance
        | GroupState::Assigning
        | GroupState::Reconciling
        | GroupState::Dead => return Page::default(),
    };
    let rows = offsets::scan(&*cx.store, group.key(), after, limit);
    let resume_after = rows.last().filter(|_| rows.len() == limit).map(|(key, _)| key.clone());
    let old = rows.iter().filter_map(|(key, value)| old_offset(cx, key, value.clone(), emptied_at_ms));
    let old: Vec<(TopicPartition, OldOffset)> =
        old.filter_map(|offset| Some((group.key().partition_of(&offset.row_key)?, offset))).collect();
    let unsubscribed = group.unsubscribed(old.iter().map(|(partition, _)| partition.topic.as_str()).collect());
    let pending = PendingOffsets::of(&*cx.store, group.key());
    let is_unused = |partition: &TopicPartition| {
        unsubscribed.contains(partition.topic.as_str()) && pending.rows(&*cx.store, partition).is_empty()
    };
    let old = old.iter().filter(|(partition, _)| is_unused(partition)).map(|(_, offset)| offset.clone()).collect();
    Page { rows_count: rows.len(), old, resume_after }
}

fn old_offset<W>(cx: &Context<'_, W>, row_key: &Bytes, value: Bytes, emptied_at_ms: u64) -> Option<OldOffset> {
    let row = rows::decode::<OffsetRow>(value).ok()?;
    let (unused_since_ms, retention_ms) = match row.retention_ms {
        Some(retention_ms) => (row.committed_at_ms, retention_ms),
        None => (row.committed_at_ms.max(emptied_at_ms), cx.config.offsets_retention_ms),
    };
    let is_kept = cx.config.keeps_unused_offsets && row.retention_ms.is_none();
    let is_old = unused_since_ms.saturating_add(retention_ms) <= cx.now.wall_ms;
    is_old.then(|| OldOffset { row_key: row_key.clone(), unused_since_ms, is_kept })
}

/// Returns true if a group has no offsets and has been empty for a while. The delay keeps the scan that follows a
/// failover from deleting a group that a client has only just left.
fn is_abandoned<W: Copy>(cx: &Context<'_, W>, group: &AnyGroup<W>) -> bool {
    group.state() == GroupState::Empty
        && !group.is_active()
        && group.emptied_at_ms().saturating_add(scan_interval_ms(&cx.config)) <= cx.now.wall_ms
        && offsets::scan(&*cx.store, group.key(), None, 1).is_empty()
        && PendingOffsets::of(&*cx.store, group.key()).is_empty()
}
