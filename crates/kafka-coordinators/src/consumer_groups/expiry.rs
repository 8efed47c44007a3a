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

use bytes::Bytes;

use super::context::{Context, GroupConfig};
use super::group::AnyGroup;
use super::key::TopicPartition;
use super::offsets;
use super::pending::PendingOffsets;
use super::response::GroupState;
use super::rows::{self, OffsetRow};

/// The progress of one call to [`expire_offsets`].
pub(super) struct Progress {
    /// The number of rows that were read.
    pub(super) rows_count: usize,
    /// The key after which the next call must continue, or `None` if the group is finished.
    pub(super) resume_after: Option<Bytes>,
}

/// Returns the pause between two scans for expired offsets, in milliseconds.
pub(super) fn scan_interval_ms(config: &GroupConfig) -> u64 {
    config.offsets_retention_ms.clamp(1_000, 10 * 60 * 1_000)
}

/// Examines at most `limit` offsets of a group after the key `after`, and removes the expired ones.
pub(super) fn expire_offsets<W: Copy>(
    cx: &mut Context<'_, W>,
    group: &mut AnyGroup<W>,
    after: Option<&[u8]>,
    limit: usize,
) -> Progress {
    let unused_since_ms = match group.state() {
        GroupState::Empty => group.emptied_at_ms(),
        GroupState::Stable if group.has_consumers() => 0,
        GroupState::Stable
        | GroupState::PreparingRebalance
        | GroupState::CompletingRebalance
        | GroupState::Assigning
        | GroupState::Reconciling
        | GroupState::Dead => {
            return Progress { rows_count: 0, resume_after: None };
        }
    };
    let rows = offsets::scan(cx.store, group.key(), after, limit);
    let resume_after = rows.last().filter(|_| rows.len() == limit).map(|(key, _)| key.clone());
    let old = rows.iter().filter(|(_, value)| is_old(cx, value.clone(), unused_since_ms));
    let old: Vec<(&Bytes, TopicPartition)> =
        old.filter_map(|(key, _)| Some((key, group.key().partition_of(key)?))).collect();
    let unsubscribed = group.unsubscribed(old.iter().map(|(_, partition)| partition.topic.as_str()).collect());
    let pending = PendingOffsets::of(cx.store, group.key());
    for (key, partition) in &old {
        if unsubscribed.contains(partition.topic.as_str()) && pending.rows(cx.store, partition).is_empty() {
            cx.store.remove(Bytes::clone(key));
        }
    }
    if resume_after.is_none() && is_abandoned(cx, group) {
        group.delete(cx.store, false);
    }
    Progress { rows_count: rows.len(), resume_after }
}

fn is_old<W>(cx: &Context<'_, W>, value: Bytes, unused_since_ms: u64) -> bool {
    rows::decode::<OffsetRow>(value).is_ok_and(|row| {
        let expires_at_ms = match row.retention_ms {
            Some(retention_ms) => row.committed_at_ms.saturating_add(retention_ms),
            None => row.committed_at_ms.max(unused_since_ms).saturating_add(cx.config.offsets_retention_ms),
        };
        expires_at_ms <= cx.now.wall_ms
    })
}

/// Returns true if a group has no offsets and has been empty for a while. The delay keeps the scan that follows a
/// failover from deleting a group that a client has only just left.
fn is_abandoned<W: Copy>(cx: &Context<'_, W>, group: &AnyGroup<W>) -> bool {
    !group.is_active()
        && group.emptied_at_ms().saturating_add(scan_interval_ms(&cx.config)) <= cx.now.wall_ms
        && offsets::scan(&*cx.store, group.key(), None, 1).is_empty()
        && PendingOffsets::of(&*cx.store, group.key()).is_empty()
}
