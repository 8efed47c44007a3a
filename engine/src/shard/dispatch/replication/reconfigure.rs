//! Moves the groups that this node leads towards their targets in the cluster map, one configuration entry at a time.
//!
//! A configuration needs no free space, because a move is how a full node gets relief. It therefore has an entry of
//! its own, which a follower accepts however full its log is. See docs/contributors/design/placement.md#membership.

use replication::MembershipStep;
use replication::membership::{Member, Role};

use crate::shard::Dispatcher;
use crate::shard::dispatch::writes::commit::WokenStreams;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::step::Step;
use crate::stream::op::ControlOp;

impl Dispatcher {
    /// Takes the next step in each group, if that is due and as far as the open extent allows.
    pub(crate) fn step_towards_targets(&mut self, step: &mut Step<'_>) {
        if self.are_targets_due && !step.cx.is_draining {
            self.are_targets_due = !step.groups.slots().all(|slot| self.step_towards_target(step, slot));
            step.log.isolate_configurations();
        }
    }

    /// Returns false if the group must wait for the next extent.
    fn step_towards_target(&mut self, step: &mut Step<'_>, slot: GroupSlot) -> bool {
        let group = &step.groups[slot];
        let may_step = group.leader_state.is_some() && self.replicator.leader_transfer().transferee_of(slot).is_none();
        let in_map = step.cx.map.as_ref().filter(|_| may_step).and_then(|map| map.group(group.id));
        let configuration =
            match in_map.and_then(|it| group.replica.next_membership_step(step.now.mono_us, it.target())) {
                Some(MembershipStep::Propose(configuration)) => configuration,
                Some(MembershipStep::TransferLeadership(to)) => {
                    self.replicator.transfer_to(step, slot, to);
                    return true;
                }
                None => return true,
            };
        let is_leaving = |member: &Member| {
            member.role == Role::Outgoing
                && self.replicator.is_reachable(&step.cx.config, step.now.mono_us, member.store.node)
        };
        // That replica may have the only copy, and its successor would receive none. The next review tries again.
        if configuration.members.iter().any(is_leaving) && self.repairs.is_missing_from_tier(group.id) {
            return true;
        }
        if step.log.stage().has_part(slot) {
            // The staged operations take the index for which this configuration was made.
            return step.log.writer().has_slot() && self.seal(step) && self.step_towards_target(step, slot);
        }
        let op = ControlOp::Reconfigure(configuration);
        let has_space = self.ensure_extent_space(step, op.encode().len());
        if has_space {
            step.stage_control(slot, op, None);
        }
        has_space
    }

    /// Handles the outputs of a replica that has applied a configuration. The new quorum may commit further entries.
    pub(crate) fn on_reconfigured(&mut self, step: &mut Step<'_>, slot: GroupSlot, woken: &mut WokenStreams) {
        step.cx.has_replica_news = true;
        self.are_targets_due = true;
        if !step.groups[slot].replica.configuration().is_joint() {
            // A replica that restarted in the joint configuration would need the votes of its old half again.
            step.log.request_applied_indexes();
        }
        self.replicator.request_tick();
        self.replicator.handle_ready(step, slot, &mut Vec::new());
        self.apply_committed(step, slot, woken);
    }
}
