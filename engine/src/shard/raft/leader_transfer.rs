//! Leadership transfer (Ongaro's dissertation, section 3.10).
//!
//! A node that shuts down transfers its groups so that no election timeout is needed. Otherwise the health model
//! ([`Health`](super::health::Health)) decides which groups move, given each group's preferred node: the one that its
//! clients use, or its home.
//!
//! A group can be transferred under load. The transferee wins its election only if it has all entries, so the leader
//! pauses the writes of that group. A transfer has two phases:
//!
//! 1. The transferee catches up. If that takes too long, the leader resumes the writes, and nothing has changed.
//! 2. The leader sends `TimeoutNow`, which cannot be revoked. Writes stay paused for up to an election timeout, because
//!    a transferee that campaigns without the latest entry deposes the leader and cannot replace it.
//!
//! The pause normally lasts about two messages and one synced write. See ADR 0056.

use std::collections::BTreeMap;

use model::GroupId;
use replication::{ReplicaConfig, ReplicaId};

use crate::event::{Condition, Effect, LeadershipCommand, Now, PeerMessage, Reply, ReplyTo, TierJob};
use crate::shard::checkpoint::{Checkpointer, SkippedCorruption};
use crate::shard::config::ShardConfig;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::{Group, not_leader_reply};
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::raft::Replicator;
use crate::shard::raft::health::{Readings, Transfer};
use crate::shard::stats::GroupsStatus;

/// The leadership transfer state of a shard.
#[derive(Debug, Default)]
pub(crate) struct LeaderTransfer {
    pending_transfer: Option<PendingTransfer>,
    /// A health poll or a transfer has ended, so another group may have to move.
    is_review_due: bool,

    /// The nodes to which the latest transfer timed out.
    backoffs: BTreeMap<ReplicaId, Backoff>,
}

/// The time for which load balancing moves no group to a node. It doubles with each transfer that times out.
#[derive(Debug, Default)]
struct Backoff {
    until_us: u64,
    length_us: u64,
}

/// A leadership transfer in progress.
#[derive(Debug)]
struct PendingTransfer {
    slot: GroupSlot,
    to: ReplicaId,
    /// The deadline of the current phase.
    until_us: u64,
    /// True once `TimeoutNow` has been sent.
    is_requested: bool,
    /// True if the transferee has declined.
    is_rejected: bool,
    /// The hint sent with `TimeoutNow`: the number of seconds for which this node wants to lead nothing, or
    /// [`HINT_PINNED`].
    hint: u64,
}

impl LeaderTransfer {
    /// Returns true if a transfer is in progress.
    pub(crate) const fn is_in_progress(&self) -> bool {
        self.pending_transfer.is_some()
    }

    /// Returns the node to which a group is being transferred.
    pub(crate) fn transferee_of(&self, slot: GroupSlot) -> Option<ReplicaId> {
        self.pending_transfer
            .as_ref()
            .filter(|pending_transfer| pending_transfer.slot == slot)
            .map(|pending_transfer| pending_transfer.to)
    }

    fn back_off(&mut self, now: Now, node: ReplicaId) {
        let backoff = self.backoffs.entry(node).or_default();
        backoff.length_us = (2 * backoff.length_us).clamp(BACKOFF_US_MIN, BACKOFF_US_MAX);
        backoff.until_us = now.mono_us + backoff.length_us;
    }

    fn is_backing_off(&self, now: Now, node: ReplicaId) -> bool {
        self.backoffs.get(&node).is_some_and(|backoff| now.mono_us < backoff.until_us)
    }
}

impl PendingTransfer {
    const fn new(until_us: u64, slot: GroupSlot, to: ReplicaId, hint: u64) -> Self {
        Self { slot, to, until_us, is_requested: false, is_rejected: false, hint }
    }
}

impl Replicator {
    /// Transfers the leadership of all groups because this node is shutting down.
    pub(crate) fn transfer_all_leadership(&mut self, step: &mut Step<'_>) {
        step.groups.slots().for_each(|slot| self.transfer_leadership(step, slot));
    }

    /// Transfers the leadership of one group for shutdown, if a follower is up to date.
    pub(crate) fn transfer_leadership(&mut self, step: &mut Step<'_>, slot: GroupSlot) {
        if let Some(transferee) = self.choose_transferee(&step.cx.config, step.groups, slot) {
            self.send_timeout_now(step, slot, transferee, HINT_STOPPING);
        }
    }

    /// Sends `TimeoutNow` to `to`. See [`PendingTransfer::hint`].
    fn send_timeout_now(&mut self, step: &mut Step<'_>, slot: GroupSlot, to: ReplicaId, hint: u64) {
        step.groups[slot].replica.transfer_leadership(to, hint);
        self.handle_ready(step, slot, &mut Vec::new());
    }

    /// Returns true if this node leads a group that another node could take over.
    pub(crate) fn has_transferable_groups(&self, config: &ShardConfig, groups: &Groups) -> bool {
        groups.slots().any(|slot| self.choose_transferee(config, groups, slot).is_some())
    }

    /// Returns a summary of the groups' replication state.
    pub(crate) fn groups_status(
        &self,
        config: &ShardConfig,
        groups: &Groups,
        checkpointer: &Checkpointer,
    ) -> GroupsStatus {
        let ReplicaConfig { local_id, members, .. } = &config.voters;
        if config.voters.is_single_node() {
            let count = groups.len() as u64;
            return GroupsStatus { voting_count: count, leading_count: count, ..GroupsStatus::default() };
        }
        let leading = || groups.iter().filter(|group| group.leader_state.is_some()).map(|group| &group.replica);
        // The node does not count as a voter while its next recovery would encounter corruption.
        let is_voting =
            |group: &&Group| checkpointer.corruption() == SkippedCorruption::None && !group.replica.is_non_voting();
        let mut status = GroupsStatus {
            voting_count: groups.iter().filter(is_voting).count() as u64,
            leading_count: leading().count() as u64,
            has_lost_state: groups.iter().any(|group| group.replica.has_detected_lost_state()),
            is_drained: self.health.is_drained(),
            ..GroupsStatus::default()
        };
        for id in members.iter().filter(|id| *id != local_id) {
            if self.health.links.is_responsive(self.step_us, *id) {
                let furthest = leading().filter_map(|replica| replica.lag(*id)).max();
                status.lag_entries_max = status.lag_entries_max.max(furthest.unwrap_or(0));
            } else {
                status.unreachable_count += status.leading_count;
            }
        }
        status
    }

    /// Returns the best follower that has all entries of a group that this node leads.
    fn choose_transferee(&self, config: &ShardConfig, groups: &Groups, slot: GroupSlot) -> Option<ReplicaId> {
        let others = config.voters.voter_ids().filter(|id| *id != config.voters.local_id);
        let has_all = |id: &ReplicaId| groups[slot].replica.lag(*id) == Some(0);
        self.health.choose_successor(self.last_tick_us, &self.per_group[slot].health, others.filter(has_all))
    }

    /// Handles an operator's command to drain this node or to move a group's leadership.
    pub(crate) fn handle_leadership_command(&mut self, step: &mut Step<'_>, to: ReplyTo, command: LeadershipCommand) {
        match command {
            LeadershipCommand::Drain(is_drained) => self.health.set_drained(is_drained),
            LeadershipCommand::LackKafkaListener(is_lacking) => self.health.lacks_kafka_listener = is_lacking,
            // Only one transfer runs at a time, and `TimeoutNow` cannot be revoked. The operator's command retries.
            LeadershipCommand::Transfer(..) if self.leader_transfer.is_in_progress() => {
                return step.effects.reply(to, not_leader_reply());
            }
            LeadershipCommand::Transfer(group, node) => {
                let slot = step.groups.slot(group).filter(|slot| step.groups[*slot].leader_state.is_some());
                if let (Some(slot), true) = (slot, node == step.cx.config.voters.local_id) {
                    self.pin_leadership(step.now, slot);
                    return step.effects.reply(to, Reply::Done);
                }
                let is_eligible = |slot: &GroupSlot| {
                    let lag = step.groups[*slot].replica.lag(node);
                    step.cx.config.voters.voter_ids().any(|id| id == node)
                        && lag.is_some_and(|lag| lag <= LAG_MAX)
                        && self.health.links.is_responsive(step.now.mono_us, node)
                };
                let Some(slot) = slot.filter(is_eligible) else { return step.effects.reply(to, not_leader_reply()) };
                self.leader_transfer.pending_transfer =
                    Some(PendingTransfer::new(step.now.mono_us + CATCH_UP_US_MAX, slot, node, HINT_PINNED));
            }
        }
        step.effects.reply(to, Reply::Done);
    }

    /// Pins a group's leadership to this node at the operator's request.
    fn pin_leadership(&mut self, now: Now, slot: GroupSlot) {
        self.per_group[slot].pinned_until_us = now.mono_us + PIN_US;
    }

    /// Records that `from` has requested this node to lead a group, or has refused such a request.
    pub(crate) fn note_transfer_request(&mut self, now: Now, slot: GroupSlot, from: ReplicaId, hint: u64) {
        if hint == HINT_PINNED {
            return self.pin_leadership(now, slot);
        }
        // The hint stands in for a missing health report.
        let seconds = if self.health.has_report(now.mono_us, &self.per_group[slot].health, from) {
            0
        } else {
            hint.min(LONG_BACKOFF_SECONDS)
        };
        self.health.links.back_off(from, now.mono_us + seconds * 1_000_000);
        if let Some(pending_transfer) =
            self.leader_transfer.pending_transfer.as_mut().filter(|pending_transfer| pending_transfer.to == from)
        {
            pending_transfer.is_rejected = true;
        }
    }

    /// Returns true if this node declines a request to take over a group. The current leader is notified.
    pub(crate) fn decline_transfer(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        from: ReplicaId,
        hint: u64,
    ) -> bool {
        // A full log still serves reads, where the other node would serve nothing.
        let is_no_better = !matches!(hint, HINT_PINNED | HINT_STOPPING | HINT_DRAINED)
            && self.health.is_worse_than(step.now.mono_us, &self.per_group[slot].health, from);
        let is_drained = self.health.is_drained();
        let declines = (is_drained || is_no_better) && step.groups[slot].leader_state.is_none();
        // A refusal uses the same message as the request, and must not be refused in turn.
        if declines && step.groups[slot].replica.leader() == Some(from) {
            self.send_timeout_now(
                step,
                slot,
                from,
                if is_drained { LONG_BACKOFF_SECONDS } else { SHORT_BACKOFF_SECONDS },
            );
        }
        declines
    }

    /// Moves groups to better leaders, one at a time, each as soon as its transferee has all entries.
    ///
    /// Returns true if a transfer has ended, so that the paused writes can continue.
    pub(crate) fn rebalance_leaders(&mut self, step: &mut Step<'_>, indexer: &Indexer) -> bool {
        if step.cx.config.voters.is_single_node() {
            return false;
        }
        if step.now.mono_us >= self.health.next_poll_us() {
            self.poll_health(step, indexer);
        }
        let Some(pending_transfer) = &mut self.leader_transfer.pending_transfer else {
            self.start_next_transfer(step);
            return false;
        };
        let (slot, to, is_rejected) = (pending_transfer.slot, pending_transfer.to, pending_transfer.is_rejected);
        let is_slow = self.health.conditions().contains(Condition::DiskSlow);
        let is_leading = step.groups.get(slot).is_some_and(|group| group.leader_state.is_some());
        let is_timed_out = step.now.mono_us >= pending_transfer.until_us;
        if !is_leading || is_rejected || is_timed_out {
            self.leader_transfer.pending_transfer = None;
            if is_timed_out && !is_rejected && is_leading {
                // The transferee did not respond in time, so it must show again that it is reachable.
                self.health.links.back_off(to, step.now.mono_us);
                self.leader_transfer.back_off(step.now, to);
            } else {
                self.leader_transfer.backoffs.remove(&to);
                self.leader_transfer.is_review_due = true;
            }
            return true;
        } else if !pending_transfer.is_requested
            && step.groups[slot].replica.lag(to) == Some(0)
            && (is_slow || !step.log.stage().has_part(slot))
        {
            pending_transfer.is_requested = true;
            pending_transfer.until_us = step.now.mono_us + ELECTION_US_MAX;
            let hint = pending_transfer.hint;
            self.send_timeout_now(step, slot, to, hint);
        }
        false
    }

    /// Returns when the next health poll is due. A node without peers has none.
    pub(crate) fn next_health_poll_us(&self, config: &ShardConfig) -> Option<u64> {
        (!config.voters.is_single_node()).then(|| self.health.next_poll_us())
    }

    /// Feeds the health model, starts a bucket probe if one is due, and sends the reports.
    fn poll_health(&mut self, step: &mut Step<'_>, indexer: &Indexer) {
        // A follower that catches up has long write queues, so only a leader can find a new stall.
        let was_stalled = self.health.conditions().contains(Condition::DiskStalled);
        let watched = step.groups.iter().filter(|group| group.leader_state.is_some() || was_stalled);
        let pending = watched.filter_map(|group| {
            group.log.iter().next().filter(|entry| !entry.is_durable && entry.index <= group.committed)
        });
        let readings = Readings {
            has_tier: step.cx.config.has_tier,
            is_stopping: step.cx.is_draining,
            is_log_full: indexer.is_full(&step.cx.config, step.log),
            pending_write_us: pending
                .map(|entry| step.now.mono_us.saturating_sub(entry.submitted_us))
                .max()
                .unwrap_or(0),
        };
        let (health, voters) = (&mut self.health, &step.cx.config.voters);
        health.poll(step.now.mono_us, voters, readings, self.per_group.values_mut().map(|state| &mut state.health));
        let of_groups = self.per_group.values().map(|state| &state.health);
        if readings.has_tier && !readings.is_stopping && health.start_probe(step.now.mono_us, of_groups) {
            step.effects.push(Effect::Tier(TierJob::Probe));
        }
        for to in voters.members.iter().copied().filter(|to| *to != voters.local_id) {
            let report = health.report(step.now.mono_us, voters, to);
            for group in step.groups.iter() {
                let message = PeerMessage::Health(report.clone());
                step.effects.push(Effect::SendPeer { to, group: group.id, message, frames: Vec::new() });
            }
        }
        self.leader_transfer.is_review_due = true;
    }

    fn start_next_transfer(&mut self, step: &mut Step<'_>) {
        if !std::mem::take(&mut self.leader_transfer.is_review_due) || step.cx.is_draining {
            return;
        }
        let next_transfer = step
            .groups
            .slots()
            .find_map(|slot| Some((slot, self.better_leader(&step.cx.config, step.groups, step.now, slot)?)));
        let Some((slot, Transfer { to, cause })) = next_transfer else { return };
        let timeout_us = if cause.is_some() { CATCH_UP_US_MAX } else { BALANCING_CATCH_UP_US_MAX };
        let hint = match cause {
            None => 0,
            Some(Condition::Stopping | Condition::Drained) => HINT_DRAINED,
            Some(Condition::DiskStalled | Condition::DiskSlow) => SHORT_BACKOFF_SECONDS,
            Some(
                Condition::BucketUnavailable
                | Condition::LogFull
                | Condition::LeaderUnreachable
                | Condition::PeerUnreachable
                | Condition::ExpressUnavailable
                | Condition::NoKafkaListener,
            ) => LONG_BACKOFF_SECONDS,
        };
        self.leader_transfer.pending_transfer =
            Some(PendingTransfer::new(step.now.mono_us + timeout_us, slot, to, hint));
    }

    /// Returns the transfer to make if another node should and can lead a group.
    fn better_leader(&self, config: &ShardConfig, groups: &mut Groups, now: Now, slot: GroupSlot) -> Option<Transfer> {
        let home = home_node(config, groups[slot].id);
        let is_pinned = now.mono_us < self.per_group[slot].pinned_until_us;
        let Group { id, replica, leader_state, .. } = &mut groups[slot];
        // Storage-class shards move with their host group, which takes seconds, so such a group does not follow its
        // clients.
        let routes = &config.routes;
        let has_classes = routes.classes().iter().any(|(class, _)| routes.host_of(*class) == *id);
        let wanted = leader_state
            .as_mut()?
            .client_locality
            .preferred_leader(now.mono_us, home)
            .map(|it| if has_classes { home } else { it });
        let voters = &config.voters;
        let is_voter = |node: ReplicaId| voters.voter_ids().any(|id| id == node);
        // `HOME_NODE` is not a voter either.
        let preferred = wanted.filter(|_| !is_pinned).map(|wanted| if is_voter(wanted) { wanted } else { home });
        let preferred = preferred.filter(|node| !self.leader_transfer.is_backing_off(now, *node));
        let is_near = |id: &ReplicaId| *id != voters.local_id && replica.lag(*id).is_some_and(|lag| lag <= LAG_MAX);
        let mut candidates: Vec<_> = voters.voter_ids().filter(is_near).collect();
        let mut prompt: Vec<_> =
            candidates.iter().copied().filter(|id| !is_slow_follower(now, &groups[slot], *id)).collect();
        // Starting at a different candidate for each group spreads the groups over equally healthy nodes.
        let position = groups.position(groups[slot].id).unwrap_or_default();
        for nodes in [&mut candidates, &mut prompt] {
            let first = position % nodes.len().max(1);
            nodes.rotate_left(first);
        }
        let group_health = &self.per_group[slot].health;
        // A slow follower receives a group only if the leader must give it up and no other node can take it.
        let transfer = self.health.choose_transfer(now.mono_us, group_health, &prompt, preferred);
        transfer.or_else(|| self.health.choose_transfer(now.mono_us, group_health, &candidates, None))
    }
}

/// Returns true if a follower lacks an entry that is not new and that a quorum has committed without it. If all nodes
/// are equally slow, this is rare.
fn is_slow_follower(now: Now, Group { replica, log, committed, .. }: &Group, id: ReplicaId) -> bool {
    let first_missing = replica.lag(id).map(|lag| replica.last_index() + 1 - lag);
    let submitted_us = first_missing.filter(|index| index <= committed).and_then(|index| log.submitted_us(index));
    submitted_us.is_some_and(|submitted_us| now.mono_us >= submitted_us + SLOW_FOLLOWER_US)
}

/// Returns a group's home: the node that leads it when all nodes are healthy and its clients favor no other node.
///
/// All nodes compute the same home. Groups are assigned to shards round robin, so every node leads an equal share
/// of each shard's groups.
fn home_node(config: &ShardConfig, group: GroupId) -> ReplicaId {
    let (all, groups_count) = (config.voters.voter_ids(), config.routes.data_groups().len());
    let (all, position): (Vec<_>, _) = (all.collect(), (group.0 as usize).saturating_sub(1));
    all[(position * all.len() / groups_count).min(all.len() - 1)]
}

/// The maximum lag, in entries, of a transferee.
pub(super) const LAG_MAX: u64 = 256;
/// The hint in [`MessageKind::TimeoutNow`](replication::MessageKind) for a transfer that the operator requested. Any
/// other hint is the number of seconds for which the sender wants to lead nothing.
const HINT_PINNED: u64 = u64::MAX;
/// The hint of a node that is shutting down. `HINT_DRAINED` is that of a drained node.
const HINT_STOPPING: u64 = 1;
const HINT_DRAINED: u64 = LONG_BACKOFF_SECONDS + 1;
/// The time for which a group stays where the operator moved it.
const PIN_US: u64 = LeadershipCommand::PIN_MINUTES * 60_000_000;
/// The maximum time for which a group's writes wait for the transferee to catch up, if the group moves for load
/// balancing.
const BALANCING_CATCH_UP_US_MAX: u64 = 50_000;
/// The same limit for an evacuation or an operator's command, which must also complete under heavy load.
const CATCH_UP_US_MAX: u64 = 250_000;
/// The maximum time for which a group's writes wait after `TimeoutNow`. It is about one election timeout, so a longer
/// wait would cost more than the election that it avoids.
const ELECTION_US_MAX: u64 = 350_000;
/// The age of a missing entry at which a follower counts as slow.
const SLOW_FOLLOWER_US: u64 = 20_000;
/// The range of [`Backoff::length_us`].
const BACKOFF_US_MIN: u64 = 3_000_000;
const BACKOFF_US_MAX: u64 = 30_000_000;
/// The hints that keep a node without our health report from returning a group: after a slow disk, and after other
/// faults.
const SHORT_BACKOFF_SECONDS: u64 = 5;
const LONG_BACKOFF_SECONDS: u64 = 60;
