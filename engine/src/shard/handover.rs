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

use crate::event::{Condition, Effect, Effects, LeadOrder, Now, PeerMessage, Reply, ReplyTo, TierJob};
use crate::shard::append::Purpose;
use crate::shard::checkpoint::Damage;
use crate::shard::follow::not_leading;
use crate::shard::group::Group;
use crate::shard::health::{Readings, Transfer};
use crate::shard::{Shard, Voters};

/// The leadership transfer state of a shard.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    parting: Option<Parting>,
    /// A health poll or a transfer has ended, so another group may have to move.
    is_review_due: bool,
    /// The groups that the operator has pinned to this node, and the time at which each pin expires.
    kept: BTreeMap<usize, u64>,
}

/// A summary of the replication state of a shard's groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupsShown {
    /// The number of groups in which this node votes. This is all of them, unless the node has replaced another or lost
    /// data to corruption. 0 until the shard first publishes its statistics.
    pub voting_count: u64,
    /// The number of groups that this node leads.
    pub leading_count: u64,
    /// True if a leader has detected that this node lost entries that it had acknowledged.
    pub has_lost_state: bool,
    /// The number of unreachable replicas of the groups that this node leads.
    pub unheard_count: u64,
    /// The largest number of entries that a reachable follower is not known to have persisted.
    pub lag_entries_max: u64,
    /// True if the operator has drained this node. See [`LeadOrder::Rest`].
    pub is_resting: bool,
}

/// A leadership transfer in progress.
#[derive(Debug)]
struct Parting {
    group: usize,
    to: ReplicaId,
    until_us: u64,
    is_asked: bool,
    /// True if the transferee has declined.
    is_refused: bool,
    /// The hint sent with `TimeoutNow`: the number of seconds for which this node wants to lead nothing, or
    /// [`HINT_PINNED`].
    hint: u64,
}

impl Handover {
    /// Returns true if a transfer is in progress, during which writes are deferred.
    pub(crate) const fn is_under_way(&self) -> bool {
        self.parting.is_some()
    }

    /// Returns the node to which a group is being transferred.
    pub(crate) fn heir_of(&self, group: usize) -> Option<ReplicaId> {
        self.parting.as_ref().filter(|parting| parting.group == group).map(|parting| parting.to)
    }

    /// Pins a group's leadership to this node at the operator's request.
    fn keep(&mut self, now: Now, group: usize) {
        self.kept.insert(group, now.mono_us + KEPT_US);
    }
}

impl Parting {
    const fn new(until_us: u64, group: usize, to: ReplicaId, hint: u64) -> Self {
        Self { group, to, until_us, is_asked: false, is_refused: false, hint }
    }
}

impl Shard {
    /// Transfers the leadership of all groups because this node is shutting down.
    pub(crate) fn hand_over_all(&mut self, effects: &mut Effects) {
        (0..self.state.groups.len()).for_each(|at| self.hand_over(at, effects));
    }

    /// Transfers the leadership of one group for shutdown, if a follower is up to date.
    pub(crate) fn hand_over(&mut self, at: usize, effects: &mut Effects) {
        if let Some(heir) = self.heir(at) {
            self.ask_to_lead(at, heir, STOPS, effects);
        }
    }

    /// Sends `TimeoutNow` to `to`. See [`PendingTransfer::hint`].
    fn ask_to_lead(&mut self, at: usize, to: ReplicaId, hint: u64, effects: &mut Effects) {
        self.state.groups[at].replica.hand_over(to, hint);
        self.hear(at, &mut Vec::new(), effects);
    }

    /// Returns true if this node leads a group that another node could take over.
    pub(crate) fn has_heirs(&self) -> bool {
        (0..self.state.groups.len()).any(|at| self.heir(at).is_some())
    }

    /// Returns a summary of the groups' replication state.
    pub(crate) fn groups_shown(&self) -> GroupsShown {
        let (groups, Voters { me, all, .. }) = (&self.state.groups, &self.config.voters);
        if self.config.voters.is_sole() {
            let count = groups.len() as u64;
            return GroupsShown { voting_count: count, leading_count: count, ..GroupsShown::default() };
        }
        let leading = || groups.iter().filter(|group| group.lead.is_some()).map(|group| &group.replica);
        // The node does not count as a voter while its next recovery would encounter corruption.
        let has_say = |group: &&Group| self.checkpoint.damage == Damage::None && !group.replica.is_mute();
        let mut shown = GroupsShown {
            voting_count: groups.iter().filter(has_say).count() as u64,
            leading_count: leading().count() as u64,
            has_lost_state: groups.iter().any(|group| group.replica.has_detected_lost_state()),
            is_resting: self.peers.health.is_drained(),
            ..GroupsShown::default()
        };
        for id in all.iter().filter(|id| *id != me) {
            if self.peers.health.links.is_responsive(self.peers.step_us, *id) {
                let furthest = leading().filter_map(|replica| replica.lag(*id)).max();
                shown.lag_entries_max = shown.lag_entries_max.max(furthest.unwrap_or(0));
            } else {
                shown.unheard_count += shown.leading_count;
            }
        }
        shown
    }

    /// Returns the best follower that has all entries of a group that this node leads.
    fn heir(&self, at: usize) -> Option<ReplicaId> {
        let others = self.config.voters.voting().filter(|id| *id != self.config.voters.me);
        let has_all = |id: &ReplicaId| self.state.groups[at].replica.lag(*id) == Some(0);
        self.peers.health.choose_successor(self.peers.woken_us, at, others.filter(has_all))
    }

    /// Handles an operator's command to drain this node or to move a group's leadership.
    pub(crate) fn take_order(&mut self, now: Now, to: ReplyTo, order: LeadOrder, effects: &mut Effects) {
        match order {
            LeadOrder::Rest(is_resting) => self.peers.health.set_drained(is_resting),
            // Only one transfer runs at a time, and `TimeoutNow` cannot be revoked. The operator's command retries.
            LeadOrder::Move(..) if self.peers.handover.is_under_way() => return effects.reply(to, not_leading()),
            LeadOrder::Move(group, node) => {
                let at = self.state.group(group).filter(|at| self.state.groups[*at].lead.is_some());
                if let (Some(at), true) = (at, node == self.config.voters.me) {
                    self.peers.handover.keep(now, at);
                    return effects.reply(to, Reply::Done);
                }
                let is_able = |at: &usize| {
                    let lag = self.state.groups[*at].replica.lag(node);
                    self.config.voters.voting().any(|id| id == node)
                        && lag.is_some_and(|lag| lag <= LAG_MAX)
                        && self.peers.health.links.is_responsive(now.mono_us, node)
                };
                let Some(at) = at.filter(is_able) else { return effects.reply(to, not_leading()) };
                self.peers.handover.parting = Some(Parting::new(now.mono_us + PARTING_US_MAX, at, node, STAYS));
            }
        }
        effects.reply(to, Reply::Done);
    }

    /// Records that `from` has requested this node to lead a group, or has refused such a request.
    pub(crate) fn note_transfer_request(&mut self, now: Now, at: usize, from: ReplicaId, hint: u64) {
        if hint == STAYS {
            return self.peers.handover.keep(now, at);
        }
        // The hint stands in for the health report of a version 0.2.0 node.
        let seconds = if self.peers.health.has_report(now.mono_us, at, from) { 0 } else { hint.min(AWAY_SECONDS) };
        self.peers.health.links.back_off(from, now.mono_us + seconds * 1_000_000);
        if let Some(parting) = self.peers.handover.parting.as_mut().filter(|parting| parting.to == from) {
            parting.is_refused = true;
        }
    }

    /// Returns true if this node declines a request to take over a group. The current leader is notified.
    pub(crate) fn declines(&mut self, now: Now, at: usize, from: ReplicaId, hint: u64, effects: &mut Effects) -> bool {
        // A full log still serves reads, where the other node would serve nothing.
        let is_no_better =
            !matches!(hint, STAYS | STOPS | RESTS) && self.peers.health.is_worse_than(now.mono_us, at, from);
        let is_resting = self.peers.health.is_drained();
        let declines = (is_resting || is_no_better) && self.state.groups[at].lead.is_none();
        // A refusal uses the same message as the request, and must not be refused in turn.
        if declines && self.state.groups[at].replica.leader() == Some(from) {
            self.ask_to_lead(at, from, if is_resting { AWAY_SECONDS } else { BRIEFLY_SECONDS }, effects);
        }
        declines
    }

    /// Returns true if the log cannot accept data appends.
    pub(crate) fn is_full(&self) -> bool {
        !self.has_space(self.space.room_bytes(self.writer.end()), Purpose::Data)
    }

    /// Moves groups to better leaders, one at a time, each as soon as its transferee has all entries.
    pub(crate) fn change_places(&mut self, now: Now, effects: &mut Effects) {
        if self.config.voters.is_sole() {
            return;
        }
        if now.mono_us >= self.peers.health.next_poll_us() {
            self.poll_health(now, effects);
        }
        let Some(parting) = &mut self.peers.handover.parting else {
            return self.look_for_one_to_go(now);
        };
        let (at, to, is_refused) = (parting.group, parting.to, parting.is_refused);
        let is_slow = self.peers.health.conditions().contains(Condition::DiskSlow);
        let group = &mut self.state.groups[at];
        let is_over = now.mono_us >= parting.until_us;
        if group.lead.is_none() || is_refused || is_over {
            self.peers.handover.parting = None;
            if is_over && !is_refused && group.lead.is_some() {
                // The transferee did not respond in time, so it must show again that it is reachable.
                self.peers.health.links.back_off(to, now.mono_us);
            } else {
                self.peers.handover.is_review_due = true;
            }
            self.go_on(now, effects);
        } else if !parting.is_asked && group.replica.lag(to) == Some(0) && (is_slow || !self.stage.has_part(at)) {
            parting.is_asked = true;
            let hint = parting.hint;
            self.ask_to_lead(at, to, hint, effects);
        }
    }

    /// Returns when the next health poll is due. A node without peers has none.
    pub(crate) fn next_health_poll_us(&self) -> Option<u64> {
        (!self.config.voters.is_sole()).then(|| self.peers.health.next_poll_us())
    }

    /// Feeds the health model, starts a bucket probe if one is due, and sends the reports.
    fn poll_health(&mut self, now: Now, effects: &mut Effects) {
        // A follower that catches up has long write queues, so only a leader can find a new stall.
        let was_stalled = self.peers.health.conditions().contains(Condition::DiskStalled);
        let watched = self.state.groups.iter().filter(|group| group.lead.is_some() || was_stalled);
        let pending = watched.filter_map(|group| {
            group.log.iter().next().filter(|entry| !entry.is_durable && entry.index <= group.committed)
        });
        let is_reachable = |leader: ReplicaId| {
            leader == self.config.voters.me || self.peers.health.links.is_connected(now.mono_us, leader)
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
        for to in voters.all.iter().copied().filter(|to| *to != voters.me) {
            let report = health.report(now.mono_us, voters, to);
            for group in &self.state.groups {
                let message = PeerMessage::Health(report.clone());
                effects.push(Effect::SendPeer { to, group: group.id, message, frames: Vec::new() });
            }
        }
        self.peers.handover.is_review_due = true;
    }

    fn look_for_one_to_go(&mut self, now: Now) {
        if !std::mem::take(&mut self.peers.handover.is_review_due) || self.is_draining {
            return;
        }
        let leaves = (0..self.state.groups.len()).find_map(|at| Some((at, self.better_leader(now, at)?)));
        let Some((group, Transfer { to, cause })) = leaves else { return };
        let (timeout_us, hint) = match cause {
            None => (PARTING_US_MAX, 0),
            Some(Condition::Stopping | Condition::Drained) => (PARTING_US_MAX, RESTS),
            Some(Condition::DiskStalled | Condition::DiskSlow) => (PARTING_US_MAX, BRIEFLY_SECONDS),
            Some(
                Condition::BucketUnavailable
                | Condition::LogFull
                | Condition::LeaderUnreachable
                | Condition::PeerUnreachable
                | Condition::ExpressUnavailable,
            ) => (EVACUATION_US_MAX, AWAY_SECONDS),
        };
        self.peers.handover.parting = Some(Parting::new(now.mono_us + timeout_us, group, to, hint));
    }

    /// Returns the transfer to make if another node should and can lead a group.
    fn better_leader(&mut self, now: Now, at: usize) -> Option<Transfer> {
        let home = self.home(self.state.groups[at].id);
        let is_kept = self.peers.handover.kept.get(&at).is_some_and(|until_us| now.mono_us < *until_us);
        let Group { id, replica, lead, .. } = &mut self.state.groups[at];
        // Storage-class shards move with their host group, which takes seconds, so such a group does not follow its
        // clients.
        let routes = &self.config.routes;
        let has_classes = routes.classes().iter().any(|(class, _)| routes.host_of(*class) == *id);
        let wanted = lead.as_mut()?.askers.wanted(now.mono_us, home).map(|it| if has_classes { home } else { it });
        let voters = &self.config.voters;
        let is_voter = |node: ReplicaId| voters.voting().any(|id| id == node);
        let preferred = wanted.filter(|_| !is_kept).map(|wanted| if is_voter(wanted) { wanted } else { home });
        let is_near = |id: &ReplicaId| *id != voters.me && replica.lag(*id).is_some_and(|lag| lag <= LAG_MAX);
        let candidates: Vec<_> = voters.voting().filter(is_near).collect();
        self.peers.health.choose_transfer(now.mono_us, at, &candidates, preferred)
    }

    /// Returns a group's home: the node that leads it when all nodes are healthy and its clients favor no other node.
    ///
    /// All nodes compute the same home. Groups are assigned to shards round robin, so every node leads an equal share
    /// of each shard's groups.
    fn home(&self, group: GroupId) -> ReplicaId {
        let (all, groups_count) = (self.config.voters.voting(), self.config.routes.data_groups().len());
        let (all, place): (Vec<_>, _) = (all.collect(), (group.0 as usize).saturating_sub(1));
        all[(place * all.len() / groups_count).min(all.len() - 1)]
    }
}

/// The maximum lag, in entries, of a transferee.
pub(crate) const LAG_MAX: u64 = 256;
/// The hint in [`MessageKind::Stand`](replication::MessageKind) for a transfer that the operator requested. Any other
/// hint is the number of seconds for which the sender wants to lead nothing.
const STAYS: u64 = u64::MAX;
/// The hint of a node that is shutting down. `HINT_DRAINED` is that of a drained node.
const STOPS: u64 = 1;
const RESTS: u64 = AWAY_SECONDS + 1;
/// The time for which a group stays where the operator moved it.
const KEPT_US: u64 = LeadOrder::KEPT_MINUTES * 60_000_000;
/// The maximum time for which a transfer defers writes.
const PARTING_US_MAX: u64 = 50_000;
/// The same limit when the leader's fault will stop appends, so that the transfer also completes under heavy load.
const EVACUATION_US_MAX: u64 = 250_000;
/// The hints that keep a version 0.2.0 node from returning a group: after a slow disk, and after any other fault.
const BRIEFLY_SECONDS: u64 = 5;
const AWAY_SECONDS: u64 = 60;
