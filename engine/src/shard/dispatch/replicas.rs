//! Adds the replica of a Raft group to a running shard, and removes it.
//!
//! Both change only the memory of the shard. Recovery still takes the groups from the routing tables, so no request or
//! event leads here yet.

use model::GroupId;
use replication::{RecoveredRaftState, Replica};

use crate::event::Effect;
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::outcome_unknown;
use crate::shard::groups::step::Step;
use crate::shard::log::stage::StagedOp;

#[cfg_attr(not(test), expect(dead_code, reason = "the groups of a shard are still fixed"))]
impl Dispatcher {
    /// Adds an empty replica of a group, and returns its slot.
    ///
    /// The names of chunks contain the term, so the replica must not lead in a term in which a removed one has led.
    ///
    /// # Panics
    /// Panics if the shard already has the group, or if a checkpoint is in progress.
    pub(crate) fn add_group(&mut self, step: &mut Step<'_>, id: GroupId) -> GroupSlot {
        assert!(!self.checkpointer.is_in_progress(), "a checkpoint must end with the groups that it started with");
        let slot = step.groups.insert(id, Replica::new(&step.cx.config.voters, RecoveredRaftState::default()));
        self.replicator.add_group(slot);
        self.tier.add_group(slot);
        if step.cx.config.voters.is_single_node() {
            step.groups[slot].lead_alone(step.now, step.effects);
            step.log.request_seal();
        }
        slot
    }

    /// Removes a replica, and fails the requests that wait for it. Its I/O in flight is ignored when it completes.
    ///
    /// # Panics
    /// Panics if the group still has streams, or if a checkpoint is in progress.
    pub(crate) fn remove_group(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        assert!(!self.checkpointer.is_in_progress(), "a checkpoint must end with the groups that it started with");
        assert_eq!(
            step.groups[slot].applied.streams.len(),
            0,
            "streams must be purged first, to release their segments"
        );
        if let Some(leader_state) = step.groups[slot].leader_state.take() {
            self.step_down(step, slot, leader_state);
        }
        self.replicator.remove_group(step.now, &step.groups[slot], step.effects);
        let mut group = step.groups.remove(slot);
        self.indexer.remove_group(group.id);
        group.time_out_awaited(u64::MAX, step.effects);
        step.effects.push(Effect::PublishLeader { group: group.id, leader: None, term: group.replica.term() });
        // The other replicas may still commit the unapplied entries.
        let awaiting_upload = self.tier.remove_group(&group);
        let unapplied = group.log.into_unapplied().flat_map(|entry| entry.ops).filter_map(StagedOp::into_requester);
        awaiting_upload.into_iter().chain(unapplied).for_each(|to| step.effects.reply(to, outcome_unknown()));
    }
}
