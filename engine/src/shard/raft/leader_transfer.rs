//! Leadership transfer (Ongaro's dissertation, section 3.10).
//!
//! A node that shuts down transfers its groups so that no election timeout is needed. Otherwise the health model
//! ([`Health`](super::health::Health)) decides which groups move, given each group's preferred node: the one that its
//! clients use, or its home.
//!
//! A group can be transferred under load. The transferee needs all entries, so the shard defers writes during the
//! transfer, just as it does when the open extent is full. The pause lasts about two messages and one synced write.

use std::collections::BTreeMap;

use model::GroupId;
use replication::ReplicaId;

use crate::event::{Condition, Effect, Effects, LeadershipCommand, Now, PeerMessage, Reply, ReplyTo, TierJob};
use crate::shard::raft::health::{Readings, Transfer};
use crate::shard::raft::replicate::not_leader_reply;
use crate::shard::recovery::checkpoint::SkippedCorruption;
use crate::shard::state::group::Group;
use crate::shard::write::append::WritePurpose;
use crate::shard::{ReplicaConfig, Shard};

/// The leadership transfer state of a shard.
#[derive(Debug, Default)]
pub(crate) struct LeaderTransfer {
    pending_transfer: Option<PendingTransfer>,
    /// A health poll or a transfer has ended, so another group may have to move.
    is_review_due: bool,
    /// The groups that the operator has pinned to this node, and the time at which each pin expires.
    pinned: BTreeMap<usize, u64>,
}

/// A summary of the replication state of a shard's groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupsStatus {
    /// The number of groups in which this node votes. This is all of them, unless the node has replaced another or lost
    /// data to corruption. 0 until the shard first publishes its statistics.
    pub voting_count: u64,
    /// The number of groups that this node leads.
    pub leading_count: u64,
    /// True if a leader has detected that this node lost entries that it had acknowledged.
    pub has_lost_state: bool,
    /// The number of unreachable replicas of the groups that this node leads.
    pub unreachable_count: u64,
    /// The largest number of entries that a reachable follower is not known to have persisted.
    pub lag_entries_max: u64,
    /// True if the operator has drained this node. See [`LeadershipCommand::Rest`].
    pub is_drained: bool,
}

/// A leadership transfer in progress.
#[derive(Debug)]
struct PendingTransfer {
    group: usize,
    to: ReplicaId,
    until_us: u64,
    is_requested: bool,
    /// True if the transferee has declined.
    is_refused: bool,
    /// The hint sent with `TimeoutNow`: the number of seconds for which this node wants to lead nothing, or
    /// [`HINT_PINNED`].
    hint: u64,
}

impl LeaderTransfer {
    /// Returns true if a transfer is in progress, during which writes are deferred.
    pub(crate) const fn is_in_progress(&self) -> bool {
        self.pending_transfer.is_some()
    }

    /// Returns the node to which a group is being transferred.
    pub(crate) fn transferee_of(&self, group: usize) -> Option<ReplicaId> {
        self.pending_transfer
            .as_ref()
            .filter(|pending_transfer| pending_transfer.group == group)
            .map(|pending_transfer| pending_transfer.to)
    }

    /// Pins a group's leadership to this node at the operator's request.
    fn pin(&mut self, now: Now, group: usize) {
        self.pinned.insert(group, now.mono_us + PIN_US);
    }
}

impl PendingTransfer {
    const fn new(until_us: u64, group: usize, to: ReplicaId, hint: u64) -> Self {
        Self { group, to, until_us, is_requested: false, is_refused: false, hint }
    }
}

impl Shard {
    /// Transfers the leadership of all groups because this node is shutting down.
    pub(crate) fn transfer_all_leadership(&mut self, effects: &mut Effects) {
        (0..self.state.groups.len()).for_each(|at| self.transfer_leadership(at, effects));
    }

    /// Transfers the leadership of one group for shutdown, if a follower is up to date.
    pub(crate) fn transfer_leadership(&mut self, at: usize, effects: &mut Effects) {
        if let Some(transferee) = self.choose_transferee(at) {
            self.send_timeout_now(at, transferee, HINT_STOPPING, effects);
        }
    }

    /// Sends `TimeoutNow` to `to`. See [`PendingTransfer::hint`].
    fn send_timeout_now(&mut self, at: usize, to: ReplicaId, hint: u64, effects: &mut Effects) {
        self.state.groups[at].replica.transfer_leadership(to, hint);
        self.handle_ready(at, &mut Vec::new(), effects);
    }

    /// Returns true if this node leads a group that another node could take over.
    pub(crate) fn has_transferable_groups(&self) -> bool {
        (0..self.state.groups.len()).any(|at| self.choose_transferee(at).is_some())
    }

    /// Returns a summary of the groups' replication state.
    pub(crate) fn groups_status(&self) -> GroupsStatus {
        let (groups, ReplicaConfig { local_id: me, members: all, .. }) = (&self.state.groups, &self.config.voters);
        if self.config.voters.is_single_node() {
            let count = groups.len() as u64;
            return GroupsStatus { voting_count: count, leading_count: count, ..GroupsStatus::default() };
        }
        let leading = || groups.iter().filter(|group| group.leader_state.is_some()).map(|group| &group.replica);
        // The node does not count as a voter while its next recovery would encounter corruption.
        let is_voting =
            |group: &&Group| self.checkpoint.corruption == SkippedCorruption::None && !group.replica.is_non_voting();
        let mut status = GroupsStatus {
            voting_count: groups.iter().filter(is_voting).count() as u64,
            leading_count: leading().count() as u64,
            has_lost_state: groups.iter().any(|group| group.replica.has_detected_lost_state()),
            is_drained: self.peers.health.is_drained(),
            ..GroupsStatus::default()
        };
        for id in all.iter().filter(|id| *id != me) {
            if self.peers.health.links.is_responsive(self.peers.step_us, *id) {
                let furthest = leading().filter_map(|replica| replica.lag(*id)).max();
                status.lag_entries_max = status.lag_entries_max.max(furthest.unwrap_or(0));
            } else {
                status.unreachable_count += status.leading_count;
            }
        }
        status
    }

    /// Returns the best follower that has all entries of a group that this node leads.
    fn choose_transferee(&self, at: usize) -> Option<ReplicaId> {
        let others = self.config.voters.voter_ids().filter(|id| *id != self.config.voters.local_id);
        let has_all = |id: &ReplicaId| self.state.groups[at].replica.lag(*id) == Some(0);
        self.peers.health.choose_successor(self.peers.last_tick_us, at, others.filter(has_all))
    }

    /// Handles an operator's command to drain this node or to move a group's leadership.
    pub(crate) fn handle_leadership_command(
        &mut self,
        now: Now,
        to: ReplyTo,
        command: LeadershipCommand,
        effects: &mut Effects,
    ) {
        match command {
            LeadershipCommand::Drain(is_drained) => self.peers.health.set_drained(is_drained),
            // Only one transfer runs at a time, and `TimeoutNow` cannot be revoked. The operator's command retries.
            LeadershipCommand::Transfer(..) if self.peers.leader_transfer.is_in_progress() => {
                return effects.reply(to, not_leader_reply());
            }
            LeadershipCommand::Transfer(group, node) => {
                let at = self.state.group_index(group).filter(|at| self.state.groups[*at].leader_state.is_some());
                if let (Some(at), true) = (at, node == self.config.voters.local_id) {
                    self.peers.leader_transfer.pin(now, at);
                    return effects.reply(to, Reply::Done);
                }
                let is_eligible = |at: &usize| {
                    let lag = self.state.groups[*at].replica.lag(node);
                    self.config.voters.voter_ids().any(|id| id == node)
                        && lag.is_some_and(|lag| lag <= LAG_MAX)
                        && self.peers.health.links.is_responsive(now.mono_us, node)
                };
                let Some(at) = at.filter(is_eligible) else { return effects.reply(to, not_leader_reply()) };
                self.peers.leader_transfer.pending_transfer =
                    Some(PendingTransfer::new(now.mono_us + TRANSFER_US_MAX, at, node, HINT_PINNED));
            }
        }
        effects.reply(to, Reply::Done);
    }

    /// Records that `from` has requested this node to lead a group, or has refused such a request.
    pub(crate) fn note_transfer_request(&mut self, now: Now, at: usize, from: ReplicaId, hint: u64) {
        if hint == HINT_PINNED {
            return self.peers.leader_transfer.pin(now, at);
        }
        // The hint stands in for the health report of a version 0.2.0 node.
        let seconds =
            if self.peers.health.has_report(now.mono_us, at, from) { 0 } else { hint.min(LONG_BACKOFF_SECONDS) };
        self.peers.health.links.back_off(from, now.mono_us + seconds * 1_000_000);
        if let Some(pending_transfer) =
            self.peers.leader_transfer.pending_transfer.as_mut().filter(|pending_transfer| pending_transfer.to == from)
        {
            pending_transfer.is_refused = true;
        }
    }

    /// Returns true if this node declines a request to take over a group. The current leader is notified.
    pub(crate) fn decline_transfer(
        &mut self,
        now: Now,
        at: usize,
        from: ReplicaId,
        hint: u64,
        effects: &mut Effects,
    ) -> bool {
        // A full log still serves reads, where the other node would serve nothing.
        let is_no_better = !matches!(hint, HINT_PINNED | HINT_STOPPING | HINT_DRAINED)
            && self.peers.health.is_worse_than(now.mono_us, at, from);
        let is_drained = self.peers.health.is_drained();
        let declines = (is_drained || is_no_better) && self.state.groups[at].leader_state.is_none();
        // A refusal uses the same message as the request, and must not be refused in turn.
        if declines && self.state.groups[at].replica.leader() == Some(from) {
            self.send_timeout_now(
                at,
                from,
                if is_drained { LONG_BACKOFF_SECONDS } else { SHORT_BACKOFF_SECONDS },
                effects,
            );
        }
        declines
    }

    /// Returns true if the log cannot accept data appends.
    pub(crate) fn is_full(&self) -> bool {
        !self.has_space(self.space.free_bytes(self.writer.end()), WritePurpose::Data)
    }

    /// Moves groups to better leaders, one at a time, each as soon as its transferee has all entries.
    pub(crate) fn rebalance_leaders(&mut self, now: Now, effects: &mut Effects) {
        if self.config.voters.is_single_node() {
            return;
        }
        if now.mono_us >= self.peers.health.next_poll_us() {
            self.poll_health(now, effects);
        }
        let Some(pending_transfer) = &mut self.peers.leader_transfer.pending_transfer else {
            return self.start_next_transfer(now);
        };
        let (at, to, is_refused) = (pending_transfer.group, pending_transfer.to, pending_transfer.is_refused);
        let is_slow = self.peers.health.conditions().contains(Condition::DiskSlow);
        let group = &mut self.state.groups[at];
        let is_timed_out = now.mono_us >= pending_transfer.until_us;
        if group.leader_state.is_none() || is_refused || is_timed_out {
            self.peers.leader_transfer.pending_transfer = None;
            if is_timed_out && !is_refused && group.leader_state.is_some() {
                // The transferee did not respond in time, so it must show again that it is reachable.
                self.peers.health.links.back_off(to, now.mono_us);
            } else {
                self.peers.leader_transfer.is_review_due = true;
            }
            self.retry_deferred(now, effects);
        } else if !pending_transfer.is_requested
            && group.replica.lag(to) == Some(0)
            && (is_slow || !self.stage.has_part(at))
        {
            pending_transfer.is_requested = true;
            let hint = pending_transfer.hint;
            self.send_timeout_now(at, to, hint, effects);
        }
    }

    /// Returns when the next health poll is due. A node without peers has none.
    pub(crate) fn next_health_poll_us(&self) -> Option<u64> {
        (!self.config.voters.is_single_node()).then(|| self.peers.health.next_poll_us())
    }

    /// Feeds the health model, starts a bucket probe if one is due, and sends the reports.
    fn poll_health(&mut self, now: Now, effects: &mut Effects) {
        // A follower that catches up has long write queues, so only a leader can find a new stall.
        let was_stalled = self.peers.health.conditions().contains(Condition::DiskStalled);
        let watched = self.state.groups.iter().filter(|group| group.leader_state.is_some() || was_stalled);
        let pending = watched.filter_map(|group| {
            group.log.iter().next().filter(|entry| !entry.is_durable && entry.index <= group.committed)
        });
        let is_reachable = |leader: ReplicaId| {
            leader == self.config.voters.local_id || self.peers.health.links.is_connected(now.mono_us, leader)
        };
        let readings = Readings {
            groups_count: self.state.groups.len(),
            has_tier: self.config.has_tier,
            is_stopping: self.is_draining,
            is_log_full: self.is_full(),
            lacks_leader: !self.state.groups.iter().all(|group| group.replica.leader().is_some_and(is_reachable)),
            pending_write_us: pending.map(|entry| now.mono_us.saturating_sub(entry.submitted_us)).max().unwrap_or(0),
        };
        let (health, voters) = (&mut self.peers.health, &self.config.voters);
        health.poll(now.mono_us, voters, readings);
        if readings.has_tier && !readings.is_stopping && health.start_probe(now.mono_us) {
            effects.push(Effect::Tier(TierJob::Probe));
        }
        for to in voters.members.iter().copied().filter(|to| *to != voters.local_id) {
            let report = health.report(now.mono_us, voters, to);
            for group in &self.state.groups {
                let message = PeerMessage::Health(report.clone());
                effects.push(Effect::SendPeer { to, group: group.id, message, frames: Vec::new() });
            }
        }
        self.peers.leader_transfer.is_review_due = true;
    }

    fn start_next_transfer(&mut self, now: Now) {
        if !std::mem::take(&mut self.peers.leader_transfer.is_review_due) || self.is_draining {
            return;
        }
        let next_transfer = (0..self.state.groups.len()).find_map(|at| Some((at, self.better_leader(now, at)?)));
        let Some((group, Transfer { to, cause })) = next_transfer else { return };
        let (timeout_us, hint) = match cause {
            None => (TRANSFER_US_MAX, 0),
            Some(Condition::Stopping | Condition::Drained) => (TRANSFER_US_MAX, HINT_DRAINED),
            Some(Condition::DiskStalled | Condition::DiskSlow) => (TRANSFER_US_MAX, SHORT_BACKOFF_SECONDS),
            Some(
                Condition::BucketUnavailable
                | Condition::LogFull
                | Condition::LeaderUnreachable
                | Condition::PeerUnreachable
                | Condition::ExpressUnavailable,
            ) => (EVACUATION_US_MAX, LONG_BACKOFF_SECONDS),
        };
        self.peers.leader_transfer.pending_transfer =
            Some(PendingTransfer::new(now.mono_us + timeout_us, group, to, hint));
    }

    /// Returns the transfer to make if another node should and can lead a group.
    fn better_leader(&mut self, now: Now, at: usize) -> Option<Transfer> {
        let home = self.home_node(self.state.groups[at].id);
        let is_pinned = self.peers.leader_transfer.pinned.get(&at).is_some_and(|until_us| now.mono_us < *until_us);
        let Group { id, replica, leader_state: lead, .. } = &mut self.state.groups[at];
        // Storage-class shards move with their host group, which takes seconds, so such a group does not follow its
        // clients.
        let routes = &self.config.routes;
        let has_classes = routes.classes().iter().any(|(class, _)| routes.host_of(*class) == *id);
        let wanted = lead
            .as_mut()?
            .client_locality
            .preferred_leader(now.mono_us, home)
            .map(|it| if has_classes { home } else { it });
        let voters = &self.config.voters;
        let is_voter = |node: ReplicaId| voters.voter_ids().any(|id| id == node);
        let preferred = wanted.filter(|_| !is_pinned).map(|wanted| if is_voter(wanted) { wanted } else { home });
        let is_near = |id: &ReplicaId| *id != voters.local_id && replica.lag(*id).is_some_and(|lag| lag <= LAG_MAX);
        let candidates: Vec<_> = voters.voter_ids().filter(is_near).collect();
        self.peers.health.choose_transfer(now.mono_us, at, &candidates, preferred)
    }

    /// Returns a group's home: the node that leads it when all nodes are healthy and its clients favor no other node.
    ///
    /// All nodes compute the same home. Groups are assigned to shards round robin, so every node leads an equal share
    /// of each shard's groups.
    fn home_node(&self, group: GroupId) -> ReplicaId {
        let (all, groups_count) = (self.config.voters.voter_ids(), self.config.routes.data_groups().len());
        let (all, position): (Vec<_>, _) = (all.collect(), (group.0 as usize).saturating_sub(1));
        all[(position * all.len() / groups_count).min(all.len() - 1)]
    }
}

/// The maximum lag, in entries, of a transferee.
pub(crate) const LAG_MAX: u64 = 256;
/// The hint in [`MessageKind::TimeoutNow`](replication::MessageKind) for a transfer that the operator requested. Any other
/// hint is the number of seconds for which the sender wants to lead nothing.
const HINT_PINNED: u64 = u64::MAX;
/// The hint of a node that is shutting down. `HINT_DRAINED` is that of a drained node.
const HINT_STOPPING: u64 = 1;
const HINT_DRAINED: u64 = LONG_BACKOFF_SECONDS + 1;
/// The time for which a group stays where the operator moved it.
const PIN_US: u64 = LeadershipCommand::PIN_MINUTES * 60_000_000;
/// The maximum time for which a transfer defers writes.
const TRANSFER_US_MAX: u64 = 50_000;
/// The same limit when the leader's fault will stop appends, so that the transfer also completes under heavy load.
const EVACUATION_US_MAX: u64 = 250_000;
/// The hints that keep a version 0.2.0 node from returning a group: after a slow disk, and after any other fault.
const SHORT_BACKOFF_SECONDS: u64 = 5;
const LONG_BACKOFF_SECONDS: u64 = 60;
