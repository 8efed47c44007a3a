//! Keyed rows, in which the coordinators store their state: applies changes to them, limits their size, and tracks
//! which groups have work for them.

use std::collections::BTreeSet;

use bytes::Bytes;
use coordinators::consumer_groups::GroupConfig;
use model::planted_bugs::planted;
use model::pool::{Occupancy, Usage};
use model::{BasinId, Feature, FeatureLevel, GroupId, Holder, Pool, Rejected};

use crate::event::{Effect, Effects, RowChange};
use crate::format::map_rows::MAP_PREFIX;
use crate::keyed_rows::pending::RowWriter;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::coordinator_host::{ConsumerGroupLimits, CoordinatorHost};
use crate::shard::groups::group::{ApplyPoint, Group};
use crate::shard::groups::lookup::PendingFailure;
use crate::shard::step_budget::ROW_COST;

/// The groups that have work for their rows, so that a step need not visit every group to find out.
#[derive(Debug, Default)]
pub(crate) struct RowSchedule {
    /// The groups that may have queued writes.
    pub(crate) queued: BTreeSet<GroupSlot>,
    /// No coordinator has work before this time.
    pub(crate) tick_at_us: Option<u64>,
    /// The groups that have rows of dropped basins to free.
    garbage: BTreeSet<GroupSlot>,
}

impl RowSchedule {
    /// Ensures that the coordinators are polled no later than `deadline_ms`.
    pub(crate) fn tick_by(&mut self, deadline_ms: Option<u64>) {
        let deadline_us = deadline_ms.map(|ms| ms.saturating_mul(1000));
        self.tick_at_us = self.tick_at_us.into_iter().chain(deadline_us).min();
    }

    pub(super) fn remove_group(&mut self, slot: GroupSlot) {
        self.queued.remove(&slot);
        self.garbage.remove(&slot);
    }

    /// Returns when the timer must fire for the rows.
    pub(crate) fn next_us(&self, now_us: u64) -> Option<u64> {
        if self.garbage.is_empty() { self.tick_at_us.map(|at_us| at_us.max(now_us)) } else { Some(now_us) }
    }
}

impl Group {
    /// Returns the level in whose formats the group's state is written.
    ///
    /// Group 0 uses a level as soon as it has applied its row. A copy with that row is thus always marked with it. The
    /// same holds for the streams of any group, because an earlier leader may have activated a level before this node.
    pub(crate) fn feature_level(&self, cx: &Context) -> FeatureLevel {
        let own =
            if self.id == GroupId::METADATA { self.committed_level() } else { self.applied.streams.required_level };
        cx.feature_level.max(own)
    }

    /// Returns the level in the applied rows of group 0.
    pub(crate) fn committed_level(&self) -> FeatureLevel {
        FeatureLevel(self.stored_level()).max(FeatureLevel::BASE)
    }

    /// Like [`Self::committed_level`], but also returns a level below the base, and 0 if none is stored.
    pub(crate) fn stored_level(&self) -> u32 {
        registry::decode_feature_level(self.applied.keyed_rows.get(&registry::feature_level_key()).map(Bytes::as_ref))
    }

    /// Returns when a coordinator next has work, in monotonic milliseconds, if this replica leads a data group.
    pub(crate) fn coordinator_deadline_ms(&self) -> Option<u64> {
        let leader_state = self.leader_state.as_ref().filter(|_| self.id != GroupId::METADATA)?;
        let host = &leader_state.coordinators;
        let rows = &self.applied.keyed_rows;
        host.consumer_groups_deadline_ms(rows).into_iter().chain(host.transactions_deadline_ms(rows)).min()
    }

    /// Publishes the rows of the cluster map, which [`publish_rows`] has withheld during a snapshot install.
    pub(crate) fn publish_map(&self, effects: &mut Effects) {
        let rows = self.applied.keyed_rows.with_prefix(&MAP_PREFIX);
        let changes = rows.map(|(key, value)| (key.clone(), Some(value.clone())));
        planted!(publish_rows(self, changes, effects), MapSkipsSnapshot => ());
    }

    fn members_usage(&self) -> Option<&Usage> {
        self.leader_state.as_ref()?.coordinators.members_usage()
    }
}

impl Group {
    /// Returns the approximate memory of the applied and pending rows, in bytes.
    fn rows_bytes(&self) -> usize {
        let pending = self.leader_state.as_ref().map(|leader_state| &leader_state.coordinators.rows);
        self.applied.keyed_rows.memory_bytes() + pending.map_or(0, |rows| rows.memory_bytes())
    }
}

impl Groups {
    pub(super) fn change_rows(&mut self, slot: GroupSlot, changes: &[RowChange]) {
        let Group { applied, leader_state, .. } = &mut self.groups[slot];
        applied.keyed_rows.apply(changes);
        if let Some(leader_state) = leader_state {
            leader_state.coordinators.rows.on_applied(changes);
        }
    }

    pub(super) fn drop_rows(&mut self, slot: GroupSlot, basin: BasinId) {
        let Group { applied, leader_state, .. } = &mut self.groups[slot];
        applied.keyed_rows.drop_basin(basin);
        if let Some(leader_state) = leader_state {
            leader_state.coordinators.rows.on_basin_dropped(basin);
        }
        self.row_schedule.garbage.insert(slot);
    }

    /// Frees a slice of the rows of dropped basins, and publishes their removal.
    pub(crate) fn free_dropped_rows(&mut self, cx: &mut Context, effects: &mut Effects) {
        let Some(slot) = self.row_schedule.garbage.first().copied() else { return };
        let group = &mut self.groups[slot];
        let keys = group.applied.keyed_rows.free_garbage(FREED_ROWS_MAX);
        cx.work.add(keys.len() as u64 * ROW_COST);
        // A snapshot from a replica that is less far along may have brought a row back.
        let current = keys.into_iter().map(|key| (key.clone(), group.applied.keyed_rows.get(&key).cloned()));
        publish_rows(group, current, effects);
        if !group.applied.keyed_rows.has_garbage() {
            self.row_schedule.garbage.remove(&slot);
        }
    }

    /// Publishes the recovered rows, and starts the timers of the groups that this node leads.
    pub(crate) fn start_keyed_rows(&mut self, effects: &mut Effects) {
        for group in self.groups.values() {
            let rows = group.applied.keyed_rows.after(None).map(|(key, value)| (key.clone(), Some(value.clone())));
            publish_rows(group, rows, effects);
            self.row_schedule.tick_by(group.coordinator_deadline_ms());
        }
    }

    /// Returns the approximate memory of the keyed rows of all groups, in bytes.
    pub(crate) fn keyed_rows_bytes(&self) -> usize {
        self.groups.values().map(|group| group.applied.keyed_rows.memory_bytes()).sum()
    }

    /// Returns the approximate memory of the applied and pending rows of all data groups, in bytes.
    pub(crate) fn data_rows_bytes(&self) -> usize {
        self.groups.values().filter(|group| group.id != GroupId::METADATA).map(Group::rows_bytes).sum()
    }

    /// Returns the memory by which a holder's rows may grow in a group that this node leads, in bytes.
    ///
    /// The data groups of a shard share one limit. The metadata group has its own, so that consumers cannot prevent the
    /// administration of topics.
    fn rows_room_bytes(&self, cx: &Context, slot: GroupSlot, holder: Holder) -> usize {
        let is_metadata = |group: &Group| group.id == GroupId::METADATA;
        let sharing = self.groups.values().filter(|group| is_metadata(group) == is_metadata(&self.groups[slot]));
        let applied = sharing.clone().map(|group| group.applied.keyed_rows.memory());
        let pending = sharing.filter_map(|group| Some(group.leader_state.as_ref()?.coordinators.rows.memory()));
        let parts = applied.chain(pending);
        if is_metadata(&self.groups[slot]) {
            Pool::Topics.room(holder, Occupancy::of(parts, holder, cx.config.keyed_rows_bytes_max))
        } else {
            Pool::Offsets.room(holder, Occupancy::of(parts, holder, cx.data_rows_bytes_max))
        }
    }

    /// Returns the memory by which a holder's transactional IDs may grow, in bytes. They get half of the memory for
    /// rows, so that they cannot lock out consumer groups.
    pub(crate) fn ids_room_bytes(&self, cx: &Context, holder: Holder) -> usize {
        let parts = self.groups.values().map(|group| group.applied.keyed_rows.ids_memory());
        Pool::TransactionalIds.room(holder, Occupancy::of(parts, holder, cx.data_rows_bytes_max / 2))
    }

    /// Returns the limits for a call into a coordinator on behalf of `holder`, in `basin`. Its members may grow to its
    /// share of the memory that the shard's coordinators have together.
    pub(crate) fn consumer_group_limits(
        &self,
        cx: &Context,
        slot: GroupSlot,
        holder: Holder,
        basin: Option<BasinId>,
    ) -> ConsumerGroupLimits {
        let config = cx.config.consumer_groups;
        let charged = basin.map_or(holder, |basin| holder.or_basin(basin));
        let parts = self.groups.values().filter_map(Group::members_usage);
        let room_bytes = Pool::GroupMembers.room(charged, Occupancy::of(parts, charged, config.members_bytes_max));
        let members_bytes_max = self.groups[slot].members_usage().map_or(0, Usage::total) + room_bytes;
        let writer = RowWriter { holder, room_bytes: self.rows_room_bytes(cx, slot, charged) };
        let keeps_unused_offsets = config.keeps_unused_offsets && cx.feature_level.enables(Feature::RetentionForEver);
        let can_evict = self.can_evict_offsets(cx);
        let config = GroupConfig { keeps_unused_offsets, can_evict, members_bytes_max, ..config };
        ConsumerGroupLimits { config, writer }
    }

    /// Returns true if the memory for the rows of data groups is full, and this shard has unused offsets to evict.
    pub(crate) fn is_evicting_offsets(&self, cx: &Context) -> bool {
        let data_groups = self.groups.values().filter(|group| group.id != GroupId::METADATA);
        let used_bytes: usize = data_groups.map(|group| group.applied.keyed_rows.memory_bytes()).sum();
        used_bytes > cx.data_rows_bytes_max / 100 * EVICTION_PERCENT && self.can_evict_offsets(cx)
    }

    fn can_evict_offsets(&self, cx: &Context) -> bool {
        cx.halt.is_none() && self.hosts().any(|(_, host)| host.next_eviction().is_some() || host.has_pending_eviction())
    }

    /// Returns the group with the offsets that have been unused longest, unless the next eviction must wait.
    pub(crate) fn group_to_evict_from(&self) -> Option<GroupSlot> {
        if self.hosts().any(|(slot, host)| host.delays_eviction(&self[slot].applied.keyed_rows)) {
            return None;
        }
        self.hosts().filter_map(|(slot, host)| Some((host.next_eviction()?, slot))).min().map(|(_, slot)| slot)
    }

    /// Returns the coordinators of the groups that this node leads.
    fn hosts(&self) -> impl Iterator<Item = (GroupSlot, &CoordinatorHost)> {
        self.slots().filter_map(|slot| Some((slot, &self[slot].leader_state.as_ref()?.coordinators)))
    }

    /// Rejects a request for a deleted basin, because nothing would ever remove the rows that it writes.
    pub(crate) fn check_basin_accepts_rows(&self, slot: GroupSlot, basin: BasinId) -> Result<(), PendingFailure> {
        let group = &self.groups[slot];
        let (is_live, apply_point) = if group.id == GroupId::METADATA {
            let found = group.applied.metadata.name_of(basin).and_then(|name| group.basin(name));
            found.map_or((false, ApplyPoint::Immediate), |(found, index)| {
                (found.info.id == basin && found.info.deleted_at_ms.is_none(), self.metadata_apply_point(index))
            })
        } else {
            (planted!(!self.rejects_basin(slot, basin), RowsOutliveBasin => true), ApplyPoint::Immediate)
        };
        if is_live {
            Ok(())
        } else {
            Err((Rejected::Invalid("the basin has been deleted".to_owned()).into(), apply_point))
        }
    }
}

/// Publishes changes to the workers, if they belong to the metadata group.
///
/// A partial replica withholds the rows of the cluster map. Its pages arrive in key order, so the agent would see the
/// targets of one time with the reports of a much earlier one. The agent fetches the map from a peer meanwhile.
pub(crate) fn publish_rows(group: &Group, changes: impl Iterator<Item = RowChange>, effects: &mut Effects) {
    let changes = changes.filter(|(key, _)| !group.is_partial || !key.starts_with(&MAP_PREFIX));
    let changes: Vec<_> = if group.id == GroupId::METADATA { changes.collect() } else { Vec::new() };
    if !changes.is_empty() {
        effects.push(Effect::PublishRows(changes));
    }
}

/// The use of the memory for rows above which unused offsets are evicted, in percent. No holder's share is used up
/// below it, so the eviction starts before a request is refused.
const EVICTION_PERCENT: usize = 90;

/// The maximum number of rows freed per step.
const FREED_ROWS_MAX: usize = 1024;
