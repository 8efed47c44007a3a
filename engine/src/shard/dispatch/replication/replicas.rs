//! Executes the agent's commands, which create, remove and force the replicas of a running shard
//! (docs/contributors/design/placement.md#membership).
//!
//! ```text
//! command -> the replica is paused -> a checkpoint starts: its state changes -> the checkpoint is committed
//!   -> create, force: the replica resumes
//!   -> remove: its streams are purged in short steps -> its tombstone is published
//! ```
//!
//! A forced replica then leads, and completes the rewind of its group; see `dispatch::history::rewind`.
//!
//! No command writes to the log, so all of them work when it is full. The commands that arrive before a checkpoint
//! starts share it. A removed replica keeps its state until that checkpoint is committed, because a crash would bring
//! it back.

use model::GroupId;
use replication::HardState;
use replication::control::{ClusterMap, Recovery, ReplicaCommand};
use replication::membership::{Member, MemberId, MemberState, Role};

use crate::event::{Effect, Reply, ReplyTo};
use crate::format::lineage::{Rewind, RewindStage, rewinds_between};
use crate::shard::Dispatcher;
use crate::shard::config::GROUPS_MAX;
use crate::shard::dispatch::writes::commit::WokenStreams;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::{Group, outcome_unknown};
use crate::shard::groups::step::Step;
use crate::shard::groups::tiered::TieredState;
use crate::shard::recovery::restore::generation_after_rewinds;
use crate::shard::replica_changes::Change;

impl Dispatcher {
    /// Starts a command, or ignores it if it does not fit the state of the shard. The agent learns the outcome from
    /// the published status, and repeats a command until then.
    pub(crate) fn on_replica_command(&mut self, step: &mut Step<'_>, to: ReplyTo, command: ReplicaCommand) {
        step.effects.reply(to, Reply::Done);
        if !step.cx.config.membership.has_peers || step.cx.is_draining {
            return;
        }
        let (id, change) = match command {
            ReplicaCommand::SetMap(map) => return self.set_map(step, map),
            ReplicaCommand::Create { group, member } => (group, check_create(step, group, member)),
            ReplicaCommand::Remove { group, id } => (group, check_remove(step, group, id)),
            ReplicaCommand::Force { group, recovery, skipped_count } => {
                (group, is_valid_order(step, group, recovery).then_some(Change::Force(recovery, skipped_count)))
            }
        };
        let Some(change) = change.filter(|change| self.may_start(step, id, change)) else { return };
        if let Some(slot) = step.groups.slot(id) {
            let commit = commit_index_for(&step.groups[slot], &change);
            self.pause_replica(step, slot, commit);
        }
        self.changes.pending.insert(id, change);
        step.cx.has_replica_news = true;
    }

    fn set_map(&mut self, step: &mut Step<'_>, map: ClusterMap) {
        let node = step.cx.config.membership.node();
        let shards_count = step.cx.config.routes.shards().len();
        let data_groups = map.groups_of(node).filter(|group| group.id != GroupId::METADATA);
        let members = data_groups.filter_map(|group| group.configuration().member(node));
        // The rate is that of the node. Each of its shards installs one snapshot at a time.
        let installs_count = members.filter(|member| member.role == Role::Learner).count().clamp(1, shards_count);
        self.replicator.set_move_rate(map.settings().move_bytes_per_sec.div_ceil(installs_count as u64));
        step.cx.map = Some(map);
        step.cx.has_replica_news = true;
        self.are_targets_due = true;
        self.retry_deferred(step);
    }

    /// Returns false if a valid command has to wait for other work.
    fn may_start(&self, step: &Step<'_>, id: GroupId, change: &Change) -> bool {
        if self.changes.pending.contains_key(&id) {
            return false;
        }
        let Some(slot) = step.groups.slot(id) else {
            let created_count = self.changes.pending.keys().filter(|id| step.groups.slot(**id).is_none()).count();
            let is_log_clear = step.log.applied_end() >= self.changes.removed_to || step.log.writer().is_idle();
            return is_log_clear && step.groups.len() + created_count <= usize::from(GROUPS_MAX);
        };
        // The completion of a write must not reach a replica that has not requested it.
        let is_writing = self.replicator.has_queued_persist(slot) || step.log.has_pending_persist(slot);
        (!is_writing || matches!(change, Change::Remove))
            && self.replicator.snapshots().completed_group() != Some(slot)
            && !step.groups[slot].replica.has_detected_lost_state()
    }

    /// Makes a replica silent, and fails the requests that wait for it. It may apply the entries up to `commit`.
    fn pause_replica(&mut self, step: &mut Step<'_>, slot: GroupSlot, commit: u64) {
        if let Some(leader_state) = step.groups[slot].leader_state.take() {
            self.step_down(step, slot, leader_state);
        }
        self.replicator.remove_group(step.now, &step.groups[slot], step.effects);
        self.replicator.add_group(slot);
        let group = &mut step.groups[slot];
        // The other replicas may still commit the unapplied entries.
        group.log.take_requesters().for_each(|to| step.effects.reply(to, outcome_unknown()));
        group.time_out_awaited(u64::MAX, step.effects);
        group.pause(group.replica.member_state().clone(), HardState { commit, ..group.replica.hard_state() });
        self.reader.redirect_readers(group.id);
        self.subscriptions.detach_group(slot, step.effects);
        self.on_role_change(step, slot);
    }

    /// Makes the changes that the checkpoint which is about to start will record.
    pub(crate) fn make_replica_changes(&mut self, step: &mut Step<'_>) {
        for (id, change) in std::mem::take(&mut self.changes.pending) {
            let next = match change {
                Change::Create(state) => self.create_replica(step, id, state),
                Change::Force(recovery, skipped_count) if !change.has_work(id, step.groups) => {
                    self.force_replica(step, id, &recovery, skipped_count)
                }
                Change::Remove => {
                    let slot = step.groups.slot(id).expect("a replica stays until it has been purged");
                    let member = step.groups[slot].replica.member_state().id;
                    step.groups.tombstones.insert(id, member);
                    Change::Saving
                }
                Change::Force(..) | Change::Saving | Change::Purging(_) => change,
            };
            self.changes.pending.insert(id, next);
        }
    }

    /// Adds a partial replica, or turns the existing one into it. That one keeps its applied state, so its snapshot is
    /// incremental.
    fn create_replica(&mut self, step: &mut Step<'_>, id: GroupId, state: MemberState) -> Change {
        let slot = self.slot_or_new(step, id);
        self.replicator.discard_unapplied(step, slot);
        let group = &mut step.groups[slot];
        group.is_partial = true;
        group.pause(state, group.replica.hard_state());
        Change::Saving
    }

    fn force_replica(&mut self, step: &mut Step<'_>, id: GroupId, recovery: &Recovery, skipped_count: u32) -> Change {
        let slot = self.slot_or_new(step, id);
        let group = &mut step.groups[slot];
        // Unlike a stream, a basin or a topic does not show whether an old copy has used it since the newest catalog.
        let may_have_diverged = id == GroupId::METADATA && !group.applied.lineage.is_checked_in(group.applied_term);
        let kept = (!may_have_diverged).then_some((group.applied_term, group.applied_index));
        let rewinds_count = rewinds_between(group.applied_term, recovery.term);
        let skipped_count = u64::from(skipped_count) * u64::from(rewinds_count);
        let rewind = Rewind { term: recovery.term, skipped_count, kept, stage: RewindStage::Skipping(0) };
        group.applied.lineage.begin_rewind(rewind);
        group.force(recovery, step.log.applied_end());
        let streams = &mut group.applied.streams;
        streams.skip_generations(generation_after_rewinds(streams.generation(), rewinds_count));
        streams.doubt_open_transactions(recovery.index);
        Change::Saving
    }

    /// Returns the slot of a group, after adding it with an empty state if the shard lacks it.
    fn slot_or_new(&mut self, step: &mut Step<'_>, id: GroupId) -> GroupSlot {
        step.cx.has_replica_news = true;
        if let Some(slot) = step.groups.slot(id) {
            return slot;
        }
        // After a crash, the log continues no earlier than this.
        let created_at = step.log.applied_end();
        let slot = step.groups.insert(id, self.indexer.tables().indexed_through());
        let group = &mut step.groups[slot];
        group.created_at = created_at;
        group.overwritten_to = created_at;
        self.indexer.add_group(id, step.log.geometry().segment(created_at));
        self.replicator.add_group(slot);
        self.tier.add_group(slot);
        slot
    }

    /// Continues the commands whose checkpoint has been committed.
    pub(crate) fn on_replica_changes_saved(&mut self, step: &mut Step<'_>) {
        let saved: Vec<_> = self.changes.pending.extract_if(.., |_, it| matches!(it, Change::Saving)).collect();
        for (id, _) in saved {
            let slot = step.groups.slot(id).expect("a replica stays until it has been purged");
            if step.groups.is_removed(&step.groups[slot]) {
                self.changes.pending.insert(id, Change::Purging(0));
            } else {
                step.groups[slot].resume(&step.cx.config.membership);
                self.replicator.request_tick();
            }
        }
    }

    /// Performs the next step of one command: purges some streams, or applies some entries of a survivor.
    pub(crate) fn advance_replica_changes(&mut self, step: &mut Step<'_>) {
        let Some(id) = self.changes.next_with_work(step.groups) else { return };
        if self.changes.is_forcing_metadata(step.groups) && self.checkpointer.is_in_progress() {
            return;
        }
        let slot = step.groups.slot(id).expect("a replica stays until it has been purged");
        let Some(Change::Purging(next)) = self.changes.pending.get_mut(&id) else {
            let (last_index, _) = step.groups[slot].last();
            return self.apply_through(step, slot, last_index);
        };
        let group = &step.groups[slot];
        assert!(step.groups.is_removed(group), "only a replica with a tombstone is purged");
        assert!(group.is_paused && group.leader_state.is_none(), "a purged replica takes no part in its group");
        match step.groups[slot].purge(next, PURGED_STREAMS_MAX) {
            Some(change) => self.propagate_change(step, id, change),
            None => self.drop_replica(step, slot),
        }
    }

    /// Applies some entries of a survivor, up to `last_index`.
    fn apply_through(&mut self, step: &mut Step<'_>, slot: GroupSlot, last_index: u64) {
        let mut woken = WokenStreams::new();
        let units_max = step.cx.work.units() + FORCED_WORK_MAX;
        for index in step.groups[slot].applied_index + 1..=last_index {
            step.groups[slot].committed = index;
            self.apply_committed(step, slot, &mut woken);
            step.cx.work.add(1);
            if step.cx.work.units() >= units_max {
                break;
            }
        }
        self.wake_all(step, woken);
    }

    /// Forgets a purged replica. Its I/O in flight is ignored when it completes. Its chunks belong to the group.
    fn drop_replica(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        let id = step.groups[slot].id;
        step.groups[slot].applied.tiered = TieredState::default();
        step.groups.publish_chunks(&step.cx.config, slot, step.effects);
        self.replicator.remove_group(step.now, &step.groups[slot], step.effects);
        let mut group = step.groups.remove(slot);
        group.time_out_awaited(u64::MAX, step.effects);
        self.indexer.remove_group(id);
        self.tier.remove_group(&group).into_iter().for_each(|to| step.effects.reply(to, outcome_unknown()));
        self.tier.request_check();
        step.effects.push(Effect::PublishLeader { group: id, leader: None, term: 0 });
        self.changes.removed_to = step.log.writer().end().plus(u64::from(step.log.writer().has_frames()));
        self.changes.pending.remove(&id);
        step.cx.has_replica_news = true;
    }
}

/// Accepts a learner that the map reports on this node, with an ID that this shard has never had. The agent ensures
/// that no other shard has had it.
fn check_create(step: &Step<'_>, id: GroupId, member: Member) -> Option<Change> {
    let configuration = step.cx.map.as_ref()?.group(id)?.configuration();
    let state = MemberState::of_learner(member.store, configuration)?;
    let is_own = step.cx.config.membership.store.covers(member.store);
    (is_own && state.id == member.id && is_new(step, id, member.id.added_at())).then_some(Change::Create(state))
}

/// Accepts the removal of the current replica of a data group. A node has group 0 for as long as it is a member.
fn check_remove(step: &Step<'_>, id: GroupId, member: MemberId) -> Option<Change> {
    let current = step.groups[step.groups.slot(id)?].replica.member_state().id;
    (current == member && id != GroupId::METADATA).then_some(Change::Remove)
}

/// Returns true for an order for this node that names its complete replica, or no replica if it has none.
fn is_valid_order(step: &Step<'_>, id: GroupId, recovery: Recovery) -> bool {
    let group = step.groups.slot(id).map(|slot| &step.groups[slot]);
    step.cx.config.membership.store.covers(recovery.store)
        && recovery.survivor == group.map(|group| group.replica.member_state().id)
        && recovery.configuration().is_valid()
        && is_new(step, id, recovery.index)
        && group.is_none_or(|it| it.is_complete() && it.last().0 < recovery.index && it.replica.term() < recovery.term)
}

/// Returns the last entry that a replica may apply while it is paused for a command.
fn commit_index_for(group: &Group, change: &Change) -> u64 {
    match change {
        Change::Force(..) => group.last().0,
        Change::Create(_) | Change::Remove | Change::Saving | Change::Purging(_) => group.applied_index,
    }
}

/// Returns true if `index` is above the entries that added the shard's replica of a group, and its removed one.
fn is_new(step: &Step<'_>, id: GroupId, index: u64) -> bool {
    let current = step.groups.slot(id).map(|slot| step.groups[slot].replica.member_state().id);
    current.iter().chain(step.groups.tombstones.get(&id)).all(|earlier| earlier.added_at() < index)
}

/// The maximum number of streams, or of keyed rows, that one step purges.
const PURGED_STREAMS_MAX: usize = 64;
/// A step applies another entry of a survivor only while its work for them is below this.
const FORCED_WORK_MAX: u64 = 1024;
