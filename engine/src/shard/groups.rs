//! The groups of a shard: their applied and pending state, and the replicated state machine.
//!
//! This file applies committed operations. Normal operation and recovery use the same code. The submodules look up
//! streams and basins, and stage new operations in the log.

pub(crate) mod arrivals;
pub(crate) mod bases;
mod basins;
mod claims;
pub(crate) mod client_locality;
pub(crate) mod committed;
pub(crate) mod compaction;
pub(crate) mod consumers;
pub(crate) mod coordinator_host;
mod early_ack;
pub(crate) mod group;
mod idempotency;
pub(crate) mod keyed_rows;
mod leases;
mod lineage;
pub(crate) mod lineage_work;
pub(crate) mod lookup;
mod lost;
pub(crate) mod lost_found;
mod passes;
mod pending_consumers;
pub(crate) mod pending_records;
pub(crate) mod producer_gaps;
mod reapply;
mod replicas;
pub(crate) mod retained_entries;
pub(crate) mod sizes;
mod stage;
pub(crate) mod step;
mod table;
pub(crate) mod tasks;
pub(crate) mod temporary_consumers;
pub(crate) mod tiered;
mod uploads;
mod usage;

use std::collections::VecDeque;
use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;

use model::config::ResolvedStreamConfig;
use model::planted_bugs::planted;
use model::pool::Occupancy;
use model::{BasinId, GroupId, Holder, Pool, StreamId};
use smallvec::SmallVec;

use crate::event::{BasinChange, Effect, Effects, Now, Reply, ReplyTo, SessionId, Target, TokenChange};
use crate::format::checkpoint::Tombstones;
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::metadata::Basin;
use crate::read::trim_grace::Trim;
use crate::shard::config::ShardConfig;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::claims::CreateTokens;
use crate::shard::groups::group::{Group, LogEntry, not_leader_reply};
use crate::shard::groups::keyed_rows::RowSchedule;
use crate::shard::groups::pending_records::Run;
use crate::shard::groups::table::{GroupTable, Summary};
use crate::shard::groups::tasks::BackgroundTask;
use crate::shard::groups::uploads::UploadProgress;
use crate::shard::log::Log;
use crate::shard::log::stage::StagedOp;
use crate::stream::base::NewBase;
use crate::stream::index::{IndexEntry, TrimmedEntries};
use crate::stream::op::{BatchOp, ControlOp};
use crate::stream::repeat::Repeat;
use crate::stream::state::{Lifecycle, Stream, seconds};

/// The state of all groups of a shard.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    groups: GroupTable,
    /// The slot of each group, ordered by ID. It is shared so that [`Groups::slots`] neither borrows nor allocates.
    by_id: Arc<[(GroupId, GroupSlot)]>,
    /// The removed replicas, including those that are still in `groups`. See [`Groups::is_removed`].
    pub(crate) tombstones: Tombstones,
    /// Dropped basins whose streams still have to be removed, each with its group.
    pending_removals: VecDeque<(GroupSlot, BasinId)>,
    /// False without a tier, in which case the groups record no upload progress.
    tracks_uploads: bool,
    undated: arrivals::UndatedSegments,
    /// The time at which the shard started. It dates the entries that recovery has left unapplied.
    started_us: u64,
    /// The number of changes since recovery that may have deleted records, streams, basins or replicas.
    deletions_total: u64,
    create_tokens: CreateTokens,
    /// Operations that no client requested and that wait for space in the open extent.
    background_tasks: VecDeque<BackgroundTask>,
    pub(crate) row_schedule: RowSchedule,
}

impl Index<GroupSlot> for Groups {
    type Output = Group;

    fn index(&self, slot: GroupSlot) -> &Group {
        &self.groups[slot]
    }
}

impl IndexMut<GroupSlot> for Groups {
    fn index_mut(&mut self, slot: GroupSlot) -> &mut Group {
        &mut self.groups[slot]
    }
}

/// The side effects of an applied operation.
#[derive(Debug, Default)]
pub(crate) struct ApplyEffects {
    /// A new index entry, which references its segment.
    pub(crate) retained: Option<NewIndexEntry>,
    /// The index entries that were removed.
    pub(crate) released: SmallVec<IndexEntry, 1>,
    /// The records that a trim command removed.
    pub(crate) trim: Option<Trim>,
    /// The approximate metered bytes of removed records that are indexed in tables.
    pub(crate) cold_bytes: u64,
    /// The stream whose records expired.
    pub(crate) expired: Option<StreamId>,
    /// The deleted streams, whose waiting readers must be failed.
    pub(crate) closed: Vec<StreamId>,
    /// The records of a deleted stream that consumers had not committed, summed over the consumers.
    pub(crate) unread_count: u64,
    /// The sequence numbers that clients can no longer read. Unlike `trim`, they include expiry and bases.
    pub(crate) trimmed: Option<(StreamId, Range<u64>)>,
    /// The records that were marked as lost.
    pub(crate) lost: Vec<(StreamId, Range<u64>)>,
    /// A basin change to publish to the workers.
    pub(crate) published: Option<BasinChange>,
    /// An access token change to publish to the workers.
    pub(crate) published_token: Option<TokenChange>,
}

/// A new index entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewIndexEntry {
    pub(crate) stream: StreamId,
    pub(crate) lsn: Lsn,
    /// True if this is the stream's first index entry in the segment.
    pub(crate) is_first: bool,
    /// The arrival time of its records in Unix seconds, or `None` if it is a placeholder.
    pub(crate) arrived_s: Option<u32>,
}

/// The parameters for grouping frames into index entries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexingParams {
    pub(crate) geometry: Geometry,
    pub(crate) window_bytes: u32,
    /// The last segment whose index entries are in tables.
    pub(crate) indexed_through: SegmentNo,
}

impl Group {
    /// Elects this replica on a single node, and publishes that to the workers.
    pub(crate) fn lead_alone(&mut self, now: Now, effects: &mut Effects) {
        self.campaign(now.mono_us);
        effects.push(Effect::PublishLeader {
            group: self.id,
            leader: self.replica.leader(),
            term: self.replica.term(),
        });
    }

    fn change_token(&mut self, change: &TokenChange, index: u64) -> ApplyEffects {
        let grown = self.applied.tokens.apply(change);
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.pending.tokens.on_applied(change, index, grown);
        }
        ApplyEffects { published_token: Some(change.clone()), ..ApplyEffects::default() }
    }

    fn apply_to_stream(&mut self, id: StreamId, op: &ControlOp, index: u64) -> ApplyEffects {
        let mut change = ApplyEffects::default();
        let streams = &mut self.applied.streams;
        let parts: Vec<_> = streams.get(id).into_iter().flat_map(Stream::base_parts).collect();
        match op {
            ControlOp::CreateStream { basin, name, config, cipher, created_ms, request_key, holder, .. } => {
                let mut stream = Stream::new(id, *basin, name.clone(), Arc::clone(config), *created_ms);
                stream.cipher = *cipher;
                stream.request_key = *request_key;
                stream.holder = *holder;
                self.insert_stream(stream, &mut change);
            }
            ControlOp::CreateBase(new) => {
                let holder = streams.get(new.owner).map_or(Holder::ANONYMOUS, |owner| owner.holder);
                self.insert_stream(Stream { holder, ..Stream::new_base(new) }, &mut change);
            }
            ControlOp::ConfigureStream { config, .. } => {
                let topic_of = |config: &ResolvedStreamConfig| config.partition.map(|binding| binding.topic_id);
                if streams.get(id).is_some_and(|stream| topic_of(&stream.config) != topic_of(config)) {
                    streams.rebind_producers(id);
                }
                streams.configure(id, Arc::clone(config));
            }
            ControlOp::DeleteStream { at_ms, .. } => {
                if let Some(stream) = streams.get_mut(id) {
                    stream.lifecycle = Lifecycle::Deleting;
                    // 0 means "not deleted".
                    stream.deleted_ms = (*at_ms).max(1);
                    change.closed.push(id);
                }
                change.unread_count = self.drop_positions(id);
            }
            ControlOp::TrimStream { up_to, .. } => self.trim_with(id, &mut change, |stream| stream.trim(*up_to)),
            ControlOp::MarkLost { ranges, .. } => change.lost = self.mark_lost(id, ranges),
            ControlOp::PreferTier { up_to, .. } => self.prefer_tier(id, *up_to),
            ControlOp::SwitchBase { link, .. } => self.trim_with(id, &mut change, |stream| stream.switch_base(link)),
            ControlOp::PutLease { held, generation, .. } => self.grant_lease(id, held, *generation),
            ControlOp::SetLease { lease, .. } => self.set_lease(id, lease.clone()),
            ControlOp::SetKeyRule { rule, .. } => streams.set_key_rule(id, *rule),
            ControlOp::SetEpoch { epoch, .. } => streams.set_epoch(id, *epoch),
            ControlOp::Repeat(repeat) => streams.record_repeat(repeat),
            ControlOp::SetAside { name, .. } => self.set_aside(id, name.clone(), &mut change),
            ControlOp::PurgeStream { .. } => self.remove_stream(id, &mut change),
            ControlOp::DropBasin { .. }
            | ControlOp::PutBasin { .. }
            | ControlOp::PurgeBasin { .. }
            | ControlOp::ChangeToken(_)
            | ControlOp::ChangeChunks { .. }
            | ControlOp::ChangeLineage(_)
            | ControlOp::ChangeRows(_)
            | ControlOp::DropRows { .. }
            | ControlOp::ChangeConsumer(..)
            | ControlOp::ChangeKeys(_)
            | ControlOp::Origin { .. }
            | ControlOp::Reconfigure(_) => {
                unreachable!("operations on basins and tokens are applied elsewhere")
            }
        }
        [id].into_iter().chain(parts).for_each(|id| self.applied.streams.refresh_deadline(id));
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.pending.streams.on_applied(id, index);
        }
        change
    }

    fn insert_stream(&mut self, stream: Stream, change: &mut ApplyEffects) {
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.pending.streams.on_created(stream.id);
        }
        // The leader had already removed the slot's previous stream, of a dropped basin. This replica may not have yet.
        if let Some(previous) = self.applied.streams.in_slot_of(stream.id).map(|stream| stream.id) {
            self.remove_stream(previous, change);
        }
        self.applied.streams.insert(stream);
    }

    /// Lets `trim` move a stream's trim point, and releases the records below it without a grace period.
    fn trim_with(&mut self, id: StreamId, change: &mut ApplyEffects, trim: impl FnOnce(&mut Stream)) {
        let Some(stream) = self.applied.streams.get_mut(id) else { return };
        let basin = stream.basin;
        let from = stream.trim_point;
        let first_seq_num = stream.first_seq_num();
        trim(stream);
        change.trimmed = Some((id, first_seq_num..stream.first_seq_num()));
        change.cold_bytes = stream.cold_bytes_below(from, stream.trim_point);
        let dropped = stream.index.trim(stream.trim_point, stream.tail.seq_num);
        self.applied.streams.usage.subtract(basin, dropped.metered_bytes);
        change.released = dropped.entries;
        change.expired = Some(id);
    }

    /// Applies the drop of a basin. Returns true if it has streams to remove.
    fn drop_basin(&mut self, basin: BasinId, index: u64) -> bool {
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.pending.streams.on_basin_dropped(basin, index);
        }
        self.drop_consumers(basin);
        self.applied.streams.drop_basin(basin)
    }

    fn remove_stream(&mut self, id: StreamId, change: &mut ApplyEffects) {
        if let Some(stream) = self.applied.streams.remove(id) {
            change.released.extend(stream.index.entries().iter().copied());
            change.cold_bytes += stream.index.cold().map_or(0, |cold| cold.metered_bytes.max(1));
            change.closed.push(id);
            if let Some(leader_state) = &mut self.leader_state {
                leader_state.leases.forget(id);
                leader_state.passes.forget(id);
            }
        }
    }
}

impl Groups {
    /// Adds an empty group, in the slot of a removed one if there is any. It has nothing to upload from the segments up
    /// to `indexed_through`.
    ///
    /// # Panics
    /// Panics if the group is already on this shard.
    pub(crate) fn insert(&mut self, id: GroupId, indexed_through: SegmentNo) -> GroupSlot {
        let position = self.position(id).expect_err("a shard has at most one replica of a group");
        let slot = self.groups.insert_with_key(|slot| Group::new(id, slot, UploadProgress::new(indexed_through)));
        let (before, after) = self.by_id.split_at(position);
        self.by_id = [before, &[(id, slot)], after].concat().into();
        slot
    }

    /// Removes a group, and the work that is queued for it.
    pub(crate) fn remove(&mut self, slot: GroupSlot) -> Group {
        // Every field is named, so that a new one cannot be forgotten here.
        let Self {
            groups,
            by_id,
            tombstones: _,
            pending_removals,
            tracks_uploads: _,
            undated: _,
            started_us: _,
            deletions_total,
            create_tokens: _,
            background_tasks,
            row_schedule,
        } = self;
        *by_id = by_id.iter().copied().filter(|(_, other)| *other != slot).collect();
        pending_removals.retain(|(other, _)| *other != slot);
        background_tasks.retain(|task| task.data_group() != Some(slot));
        row_schedule.remove_group(slot);
        // This node will not learn of the group's later deletions.
        *deletions_total += 1;
        groups.remove(slot).expect("a group is removed only once")
    }

    /// Returns the slot of a group, or `None` if it is not on this shard.
    pub(crate) fn slot(&self, id: GroupId) -> Option<GroupSlot> {
        self.position(id).ok().map(|position| self.by_id[position].1)
    }

    /// Returns the slot of the metadata group.
    ///
    /// # Panics
    /// Panics if that group is not on this shard.
    pub(crate) fn metadata_slot(&self) -> GroupSlot {
        self.slot(GroupId::METADATA).expect("only the shard of the metadata group handles basins and tokens")
    }

    pub(crate) fn metadata(&self) -> &Group {
        &self.groups[self.metadata_slot()]
    }

    pub(crate) fn metadata_mut(&mut self) -> &mut Group {
        let slot = self.metadata_slot();
        &mut self.groups[slot]
    }

    /// Searches the groups in the order of their IDs, like [`slice::binary_search`].
    pub(crate) fn position(&self, id: GroupId) -> Result<usize, usize> {
        self.by_id.binary_search_by_key(&id, |(id, _)| *id)
    }

    /// Returns the slot of the first group whose ID is at least `id`. A cursor that is an ID stays valid when groups
    /// are added or removed.
    pub(crate) fn first_from(&self, id: GroupId) -> Option<GroupSlot> {
        let (Ok(position) | Err(position)) = self.position(id);
        self.by_id.get(position).map(|(_, slot)| *slot)
    }

    /// Returns the slots of all groups, in the order of their IDs.
    pub(crate) fn slots(&self) -> impl Iterator<Item = GroupSlot> + Clone + use<> {
        let by_id = Arc::clone(&self.by_id);
        (0..by_id.len()).map(move |position| by_id[position].1)
    }

    /// Returns a group, or `None` if it has been removed.
    pub(crate) fn get(&self, slot: GroupSlot) -> Option<&Group> {
        self.groups.get(slot)
    }

    pub(crate) fn get_mut(&mut self, slot: GroupSlot) -> Option<&mut Group> {
        self.groups.get_mut(slot)
    }

    /// Returns false if a group has been removed.
    pub(crate) fn contains(&self, slot: GroupSlot) -> bool {
        self.groups.get(slot).is_some()
    }

    /// Returns all groups, in the order of their slots.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Group> + Clone {
        self.groups.values()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Group> {
        self.groups.values_mut()
    }

    /// Returns the active groups, in any order. They include every group with an unapplied entry.
    pub(crate) fn active(&self) -> impl Iterator<Item = &Group> {
        self.groups.active()
    }

    /// Returns the summary of all groups. It visits only the active ones.
    pub(crate) fn summary(&mut self) -> Summary {
        self.groups.settle()
    }

    pub(crate) fn len(&self) -> usize {
        self.groups.len()
    }

    /// Returns the applied state of a stream, if both the stream and its group exist.
    pub(crate) fn applied_stream(&self, group: GroupId, id: StreamId) -> Option<&Stream> {
        self.groups[self.slot(group)?].applied.streams.get(id)
    }

    /// Like [`Self::applied_stream`], to change the stream's index, which is local to this replica.
    pub(crate) fn applied_stream_mut(&mut self, group: GroupId, id: StreamId) -> Option<&mut Stream> {
        let slot = self.slot(group)?;
        self.groups[slot].applied.streams.get_local_mut(id)
    }

    pub(crate) fn streams_count(&self) -> usize {
        self.groups.values().map(|g| g.applied.streams.len()).sum()
    }

    /// Returns the usage of `streams_max`: the streams, and the memory that is reserved for positions.
    pub(crate) fn pooled_streams_count(&self) -> usize {
        let streams_count: usize = self.groups.values().map(|g| g.applied.streams.counts().total()).sum();
        streams_count + self.positions_occupancy(Holder::ANONYMOUS, 0).used / POSITIONS_PER_STREAM
    }

    /// Reserves the positions of the consumers that a recovery or a snapshot has brought.
    pub(crate) fn update_reservations(&mut self) {
        self.groups.values_mut().for_each(Group::update_reservations);
    }

    /// Returns true if the holder of `target` may create a stream that `followers_count` consumers follow, on a shard
    /// that can have `streams_max`.
    ///
    /// Only the creator's share decides, but `followers_count` includes the consumers of root and of other teams. The
    /// creator is assumed to hold as many positions in each of its other streams, because root has no share. Another
    /// team's consumers can therefore stop it, if they follow the new stream.
    pub(crate) fn has_room_for_positions(&self, target: &Target, followers_count: usize, streams_max: u64) -> bool {
        let holder = target.holder.or_basin(target.basin_id);
        let streams_count: usize = self.groups.values().map(|g| g.applied.streams.counts().held(holder)).sum();
        let mut occupancy = self.positions_occupancy(holder, streams_max);
        occupancy.held = (streams_count * followers_count).clamp(occupancy.held, occupancy.used);
        Pool::Positions.room(holder, occupancy) >= followers_count
    }

    /// Returns true if the consumers of `holder` leave it some of its shares of the positions and of the streams.
    pub(crate) fn has_room_for_consumers(&self, holder: Holder, basin: BasinId, streams_max: u64) -> bool {
        let charged = holder.or_basin(basin);
        Pool::Positions.room(charged, self.positions_occupancy(charged, streams_max)) > 0
            && (!holder.has_share() || self.has_room_for_stream(holder, streams_max))
    }

    fn positions_occupancy(&self, holder: Holder, streams_max: u64) -> Occupancy {
        // The other quarter of the memory stays available to streams that no consumer follows.
        let capacity = usize::try_from(streams_max).unwrap_or(usize::MAX).saturating_mul(POSITIONS_PER_STREAM - 1);
        Occupancy::of(self.groups.values().map(|g| g.applied.streams.reserved_positions()), holder, capacity)
    }

    /// Returns true if `holder` may create a stream on a shard that can have `streams_max`.
    pub(crate) fn has_room_for_stream(&self, holder: Holder, streams_max: u64) -> bool {
        let capacity = usize::try_from(streams_max).unwrap_or(usize::MAX);
        let mut occupancy = Occupancy::of(self.groups.values().map(|g| g.applied.streams.counts()), holder, capacity);
        let positions = self.positions_occupancy(holder, streams_max);
        occupancy.used += positions.used / POSITIONS_PER_STREAM;
        occupancy.held += positions.held / POSITIONS_PER_STREAM;
        if holder.has_share() {
            // Otherwise a burst of creations would exceed the share. Any of the pending ones may be this holder's.
            let leader_states = self.groups.values().filter_map(|group| group.leader_state.as_ref());
            let pending_count: usize = leader_states.map(|state| state.pending.streams.creations_count()).sum();
            occupancy.used += pending_count;
            occupancy.held += pending_count;
        }
        Pool::Streams.room(holder, occupancy) > 0
    }

    /// Applies a batch of entry `index`, whose frame is at `lsn`.
    ///
    /// # Panics
    /// Panics if the stream does not exist. The caller must check that first.
    pub(crate) fn apply_batch(
        &mut self,
        slot: GroupSlot,
        index: u64,
        op: &BatchOp,
        lsn: Lsn,
        indexing: IndexingParams,
    ) -> ApplyEffects {
        let mut change = ApplyEffects::default();
        let Group { applied, leader_state, overwritten_to, sizes, uploads, arrivals, .. } = &mut self.groups[slot];
        sizes.add_batch(op);
        let streams = &mut applied.streams;
        if let Some(event) =
            planted!(op.producer.as_ref(), DuplicateAfterFailover => leader_state.as_ref().and(op.producer.as_ref()))
        {
            streams.record_produced(op.stream, event, op.arrived_s);
        }
        if let Some(tag) = planted!(op.writer, WritersOnLeaderOnly => leader_state.as_ref().and(op.writer)) {
            streams.record_written(tag, op);
        }
        let stream = streams.get_mut(op.stream).expect("records are committed only to existing streams");
        let basin = stream.basin;
        let mut dropped = TrimmedEntries::default();
        let from = stream.trim_point;
        let parts = if op.commands.is_empty() { Vec::new() } else { stream.base_parts().collect() };
        let first_seq_num = stream.first_seq_num();
        let trimmed = stream.commit(op);
        // A trim command that removes itself is no loss.
        let lost_end = if op.end.seq_num - op.first.seq_num == 1 { op.first.seq_num } else { op.end.seq_num };
        change.trimmed = Some((op.stream, first_seq_num..stream.first_seq_num().min(lost_end)));
        let segment = indexing.geometry.segment(lsn);
        if segment <= indexing.indexed_through {
            stream.index.push_cold(op, segment);
        } else {
            let last = stream.index.entries().last().map(|last| last.lsn);
            let before = last.map(|last| indexing.geometry.segment(last));
            let crosses_overwritten =
                planted!(last.is_some_and(|last| last < *overwritten_to), DeadFrameServed => false);
            let is_frozen = last.is_some_and(|last| last < uploads.pending.frozen_to());
            let window_bytes = if crosses_overwritten || is_frozen { 0 } else { indexing.window_bytes };
            if stream.index.push(op, lsn, window_bytes, indexing.geometry) {
                let is_first = before != Some(segment);
                let arrived_s = stream.index.entries().last().and_then(IndexEntry::local_arrival_s);
                change.retained = Some(NewIndexEntry { stream: op.stream, lsn, is_first, arrived_s });
            }
            if self.tracks_uploads && stream.index.entries().last().is_some_and(|last| !last.is_placeholder()) {
                arrivals.record(segment, op.arrived_s);
            }
        }
        if let Some(to) = trimmed {
            change.cold_bytes = stream.cold_bytes_below(from, to);
            dropped = stream.index.trim(to, stream.tail.seq_num);
            let reaches_cold = dropped.reaches_cold;
            let dropped_to = stream.index.first_hot(stream.tail.seq_num);
            change.trim = Some(Trim { stream: op.stream, from, to, reaches_cold, dropped_to });
        }
        let deadline_s = stream.next_deadline_s();
        if planted!(deadline_s != stream.deadline_s, NeverExpires => false) {
            streams.set_deadline(op.stream, deadline_s);
        }
        parts.into_iter().for_each(|part| streams.refresh_deadline(part));
        let consumers = applied.keyed_rows.consumers();
        planted!(streams.track_append(op.stream, op.first.seq_num, consumers), FollowersDoNotMark =>
            if leader_state.is_some() { streams.track_append(op.stream, op.first.seq_num, consumers) });
        streams.usage.add(basin, u64::from(op.metered_bytes));
        streams.usage.subtract(basin, dropped.metered_bytes);
        change.released = dropped.entries;
        if let Some(leader_state) = leader_state {
            leader_state.pending.streams.on_applied(op.stream, index);
        }
        change
    }

    /// Applies a control operation of entry `index`.
    pub(crate) fn apply_control(&mut self, slot: GroupSlot, index: u64, op: &ControlOp) -> ApplyEffects {
        match op {
            ControlOp::PutBasin { info, request_key } => {
                let basin = Basin { info: Arc::clone(info), request_key: *request_key };
                self.groups[slot].put_basin(basin, index)
            }
            ControlOp::PurgeBasin { name } => self.groups[slot].purge_basin(name, index),
            ControlOp::ChangeToken(change) => self.groups[slot].change_token(change, index),
            ControlOp::ChangeChunks { put, up_to, removed } => {
                self.groups[slot].change_chunks(*put, *up_to, removed);
                ApplyEffects::default()
            }
            ControlOp::ChangeLineage(change) => {
                self.groups[slot].change_lineage(index, *change);
                ApplyEffects::default()
            }
            ControlOp::ChangeRows(changes) => {
                self.change_rows(slot, changes);
                ApplyEffects::default()
            }
            ControlOp::DropRows { basin } => {
                self.drop_rows(slot, *basin);
                ApplyEffects::default()
            }
            ControlOp::ChangeConsumer(consumer, change) => {
                self.groups[slot].change_consumer(index, *consumer, change);
                ApplyEffects::default()
            }
            ControlOp::ChangeKeys(change) => {
                self.groups[slot].change_keys(change, None);
                ApplyEffects::default()
            }
            // An origin changes no state. It only identifies a forwarded append.
            ControlOp::Origin { .. } => ApplyEffects::default(),
            ControlOp::Reconfigure(configuration) => {
                self.groups[slot].replica.apply_configuration(index, configuration);
                ApplyEffects::default()
            }
            ControlOp::CreateStream { id, .. }
            | ControlOp::ConfigureStream { id, .. }
            | ControlOp::DeleteStream { id, .. }
            | ControlOp::PurgeStream { id }
            | ControlOp::TrimStream { id, .. }
            | ControlOp::MarkLost { id, .. }
            | ControlOp::PreferTier { id, .. }
            | ControlOp::CreateBase(NewBase { id, .. })
            | ControlOp::SwitchBase { id, .. }
            | ControlOp::SetLease { id, .. }
            | ControlOp::SetKeyRule { id, .. }
            | ControlOp::SetEpoch { id, .. }
            | ControlOp::Repeat(Repeat { stream: id, .. })
            | ControlOp::SetAside { id, .. }
            | ControlOp::PutLease { id, .. } => self.groups[slot].apply_to_stream(*id, op, index),
            ControlOp::DropBasin { basin } => {
                if self.groups[slot].drop_basin(*basin, index) {
                    self.pending_removals.push_back((slot, *basin));
                }
                ApplyEffects::default()
            }
        }
    }

    /// Removes up to `streams_max` streams of a dropped basin.
    ///
    /// The drop itself is applied atomically, and from then on neither requests nor recovery find the streams. The
    /// progress of their removal is therefore local to this process.
    pub(crate) fn remove_dropped_streams(&mut self, streams_max: usize) -> Option<(GroupSlot, BasinId, ApplyEffects)> {
        let (slot, basin) = *self.pending_removals.front()?;
        let mut change = ApplyEffects::default();
        let is_done = loop {
            let Some(id) = self.groups[slot].applied.streams.next_to_purge(basin) else { break true };
            if change.closed.len() >= streams_max {
                break false;
            }
            self.groups[slot].remove_stream(id, &mut change);
        };
        if is_done {
            self.pending_removals.pop_front();
        }
        Some((slot, basin, change))
    }

    /// Returns true if a group has durably dropped a basin and removed all of its streams.
    pub(crate) fn has_dropped(&self, slot: GroupSlot, basin: BasinId) -> bool {
        let streams = &self.groups[slot].applied.streams;
        streams.is_dropped(basin) && !streams.is_purging(basin)
    }

    /// Returns true if a group's drop of a basin is pending or applied.
    pub(crate) fn is_dropping(&self, slot: GroupSlot, basin: BasinId) -> bool {
        let Group { applied, leader_state, .. } = &self.groups[slot];
        applied.streams.is_dropped(basin)
            || leader_state.as_ref().is_some_and(|leader_state| leader_state.pending.streams.is_dropping(basin))
    }

    /// Returns true if a group rejects new streams in a basin, because its drop is pending or applied.
    pub(crate) fn rejects_basin(&self, slot: GroupSlot, basin: BasinId) -> bool {
        let Group { applied, leader_state, .. } = &self.groups[slot];
        let dropping =
            leader_state.as_ref().is_some_and(|leader_state| leader_state.pending.streams.is_dropping(basin));
        planted!(dropping, CreateInDroppingBasin => false) || applied.streams.is_dropped(basin)
    }

    /// Panics if an invariant that holds between steps is violated.
    pub(crate) fn check_invariants(&self) {
        self.groups.check_invariants();
        self.groups.values().for_each(Group::check_invariants);
        assert!(self.by_id.is_sorted_by(|a, b| a.0 < b.0), "groups must be ordered by ID");
        assert!(
            self.pending_removals.iter().all(|(slot, _)| self.contains(*slot)),
            "a pending removal must belong to a group of this shard"
        );
    }

    /// Publishes the recovered basins and access tokens. On a single node, also elects it the leader of every group.
    pub(crate) fn start_groups(&mut self, config: &ShardConfig, now: Now, effects: &mut Effects) {
        self.started_us = now.mono_us;
        self.deletions_total = 0;
        for group in self.groups.values_mut() {
            group.uploads.pending.restart_clock(now.mono_us);
            for basin in group.applied.metadata.iter() {
                effects.push(Effect::PublishBasin(BasinChange::Put(basin.info.clone())));
            }
            for token in group.applied.tokens.iter() {
                effects.push(Effect::PublishToken(TokenChange::Put(token.clone())));
            }
            if !config.membership.has_peers {
                group.lead_alone(now, effects);
            }
        }
    }

    /// Extends the range of indexed segments that is searched for a stream to include `segment`, to which its frames
    /// were relocated.
    pub(crate) fn widen_cold(&mut self, group: GroupId, stream: StreamId, segment: SegmentNo) {
        if let Some(stream) = self.applied_stream_mut(group, stream) {
            stream.index.widen_cold(segment);
        }
    }

    /// Records that an entry was applied. `is_exact` is false if the group's state may be newer than the entry.
    pub(crate) fn record_applied(&mut self, geometry: Geometry, slot: GroupSlot, entry: &LogEntry, is_exact: bool) {
        let segment = geometry.segment(entry.lsn);
        let last_entry = is_exact.then_some(entry.index);
        if self.tracks_uploads {
            self.groups[slot].uploads.set_last_entry(segment, last_entry);
        }
        if entry.ops.iter().any(|op| matches!(op, StagedOp::Batch(..))) {
            let start = entry.lsn.plus(entry.spans.hull().start.into());
            let since_us = entry.submitted_us.max(self.started_us);
            self.record_records(slot, Run { start, segment, last_entry, since_us });
        }
        self.deletions_total += u64::from(entry.ops.iter().any(StagedOp::deletes_data));
    }

    /// Records that data may have been deleted, other than by an entry.
    pub(crate) const fn count_deletion(&mut self) {
        self.deletions_total += 1;
    }

    /// Returns a number that grows whenever records, streams, basins or replicas may have been deleted.
    pub(crate) const fn deletions_total(&self) -> u64 {
        self.deletions_total
    }

    /// Replies with a group's local applied index.
    pub(crate) fn reply_applied_index(&self, to: ReplyTo, group: GroupId, effects: &mut Effects) {
        let slot = self.slot(group);
        effects.reply(to, slot.map_or_else(not_leader_reply, |slot| Reply::Applied(self.groups[slot].applied_index)));
    }

    /// Replies once the given entry is applied locally.
    pub(crate) fn await_applied(&mut self, now: Now, to: ReplyTo, group: GroupId, index: u64, effects: &mut Effects) {
        match self.slot(group).map(|slot| &mut self.groups[slot]) {
            Some(group) if group.applied_index < index => {
                group.awaited.entry(index).or_default().push((to, now.mono_us + AWAIT_APPLIED_TIMEOUT_US));
            }
            Some(_) => effects.reply(to, Reply::Done),
            None => effects.reply(to, not_leader_reply()),
        }
    }

    /// Forgets a session that has ended.
    pub(crate) fn forget_session(&mut self, config: &ShardConfig, session: SessionId) {
        if config.membership.has_peers {
            self.groups.values_mut().flat_map(|group| &mut group.leader_state).for_each(|leader_state| {
                leader_state.sessions.remove(&session);
            });
        }
    }

    /// Returns the LSN before which every entry is applied or never will be.
    pub(crate) fn applied_to(&self, config: &ShardConfig, log: &Log) -> Lsn {
        if planted!(!config.membership.has_peers, TableBeforeApplied => true) {
            return log.applied_end();
        }
        let waiting = self.active().filter_map(Group::settled_to);
        waiting.min().map_or(log.applied_end(), |lsn| lsn.min(log.applied_end()))
    }

    /// Installs the remaining fields of a row whose records are all present.
    pub(crate) fn install_snapshot_row(&mut self, slot: GroupSlot, row_index: u64, row: Stream) {
        let group = &mut self.groups[slot];
        group.applied.streams.configure(row.id, Arc::clone(&row.config));
        if let Some(stream) = group.applied.streams.get_mut(row.id) {
            // The lag of the positions depends on these.
            stream.skipped.clone_from(&row.skipped);
        }
        let positions = row.positions.as_deref().cloned().unwrap_or_default();
        group.applied.streams.change_positions(row.id, |_, local| *local = positions);
        group.applied.streams.replace_producers(row.id, row.producers);
        group.applied.streams.replace_writers(row.id, row.writers);
        let stream = group.applied.streams.get_mut(row.id).expect("a stream with installed records exists");
        assert_eq!(stream.tail.seq_num, row.tail.seq_num, "a row is installed only after all of its records");
        let config = Arc::clone(&stream.config);
        let producers = stream.producers.take();
        let index = std::mem::take(&mut stream.index);
        let writers = stream.writers.take();
        let deadline_s = stream.deadline_s;
        let last_tailed_s = stream.last_tailed_s;
        *stream = Stream {
            index,
            config,
            producers,
            writers,
            deadline_s,
            last_tailed_s,
            as_of: planted!(row_index, SnapshotRowReapplied => 0),
            ..row
        };
        let id = stream.id;
        group.applied.streams.refresh_deadline(id);
        group.rows_as_of = group.rows_as_of.max(row_index);
    }
}

/// Returns the wall-clock time in Unix seconds.
pub(crate) fn now_s(now: Now) -> u32 {
    seconds(now.wall_ms)
}

/// The maximum time that a request waits for an entry to be applied locally.
const AWAIT_APPLIED_TIMEOUT_US: u64 = 3_000_000;

/// This many reserved positions of consumers take as much memory as one stream.
const POSITIONS_PER_STREAM: usize = 4;
