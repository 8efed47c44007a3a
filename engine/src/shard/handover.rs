//! Leadership transfer. A node that stops transfers its groups before an election is needed. Otherwise the health model
//! (`health.rs`) decides which groups move, given each group's preferred node: the one its clients use, or its home.
//!
//! A group goes while others write to it. Whoever stands for election has to have all entries, so none is made meanwhile: what would
//! make one waits, as it does for room in the open extent, for about as long as two messages and a synced write take.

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

/// What a shard knows of that.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    parting: Option<Parting>,
    /// A health poll or a transfer has ended, so another group may have to move.
    is_review_due: bool,
    /// Groups that the operator wants to be led here, and until when.
    kept: BTreeMap<usize, u64>,
}

/// The groups of a shard, beside those of other nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupsShown {
    /// In which this node has a say: all, unless it has taken the place of another, or has lost something to damage. 0 until the shard has shown anything.
    pub voting_count: u64,
    /// That it leads.
    pub leading_count: u64,
    /// Whether a leader has proved that this node lost entries that it had acknowledged.
    pub has_lost_state: bool,
    /// Replicas of those, on other nodes, of which nothing was heard lately.
    pub unheard_count: u64,
    /// Entries that the one which is furthest behind is not known to have on disk.
    pub lag_entries_max: u64,
    /// See [`LeadOrder::Rest`].
    pub is_resting: bool,
}

/// A group that is about to be led by another node.
#[derive(Debug)]
struct Parting {
    group: usize,
    to: ReplicaId,
    until_us: u64,
    is_asked: bool,
    /// That node does not want it.
    is_refused: bool,
    /// What is said with the question: the seconds for which this node wants to lead nothing, or [`STAYS`].
    hint: u64,
}

impl Handover {
    /// Whether entries have to wait.
    pub(crate) const fn is_under_way(&self) -> bool {
        self.parting.is_some()
    }

    /// The node that a group is about to go to.
    pub(crate) fn heir_of(&self, group: usize) -> Option<ReplicaId> {
        self.parting.as_ref().filter(|parting| parting.group == group).map(|parting| parting.to)
    }

    /// The operator wants a group to be led here.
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
    /// The node stops: others are asked to lead what it leads.
    pub(crate) fn hand_over_all(&mut self, effects: &mut Effects) {
        (0..self.state.groups.len()).for_each(|at| self.hand_over(at, effects));
    }

    /// The same for one group.
    pub(crate) fn hand_over(&mut self, at: usize, effects: &mut Effects) {
        if let Some(heir) = self.heir(at) {
            self.ask_to_lead(at, heir, STOPS, effects);
        }
    }

    /// See [`Parting::hint`].
    fn ask_to_lead(&mut self, at: usize, to: ReplicaId, hint: u64, effects: &mut Effects) {
        self.state.groups[at].replica.hand_over(to, hint);
        self.hear(at, &mut Vec::new(), effects);
    }

    /// Whether it leads something that another node could lead.
    pub(crate) fn has_heirs(&self) -> bool {
        (0..self.state.groups.len()).any(|at| self.heir(at).is_some())
    }

    /// How it stands with the other nodes.
    pub(crate) fn groups_shown(&self) -> GroupsShown {
        let (groups, Voters { me, all, .. }) = (&self.state.groups, &self.config.voters);
        if self.config.voters.is_sole() {
            let count = groups.len() as u64;
            return GroupsShown { voting_count: count, leading_count: count, ..GroupsShown::default() };
        }
        let leading = || groups.iter().filter(|group| group.lead.is_some()).map(|group| &group.replica);
        // With a damage that the next start would meet, it may not be counted on yet.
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

    /// Who has all of a group that this node leads.
    fn heir(&self, at: usize) -> Option<ReplicaId> {
        let others = self.config.voters.voting().filter(|id| *id != self.config.voters.me);
        let has_all = |id: &ReplicaId| self.state.groups[at].replica.lag(*id) == Some(0);
        self.peers.health.choose_successor(self.peers.woken_us, at, others.filter(has_all))
    }

    /// The operator says who shall lead.
    pub(crate) fn take_order(&mut self, now: Now, to: ReplyTo, order: LeadOrder, effects: &mut Effects) {
        match order {
            LeadOrder::Rest(is_resting) => self.peers.health.set_drained(is_resting),
            // One group goes at a time, and a node that was asked to lead cannot be called back: the operator says it again.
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

    /// Another node wants this one to lead a group. Whether it does not want to, and has said so.
    pub(crate) fn declines(&mut self, now: Now, at: usize, from: ReplicaId, hint: u64, effects: &mut Effects) -> bool {
        // A full log still serves reads, where the other node would serve nothing.
        let is_no_better =
            !matches!(hint, STAYS | STOPS | RESTS) && self.peers.health.is_worse_than(now.mono_us, at, from);
        let is_resting = self.peers.health.is_drained();
        let declines = (is_resting || is_no_better) && self.state.groups[at].lead.is_none();
        // A refusal looks like the question, and is not refused in turn.
        if declines && self.state.groups[at].replica.leader() == Some(from) {
            self.ask_to_lead(at, from, if is_resting { AWAY_SECONDS } else { BRIEFLY_SECONDS }, effects);
        }
        declines
    }

    /// Whether the log takes no appends of data.
    pub(crate) fn is_full(&self) -> bool {
        !self.has_space(self.space.room_bytes(self.writer.end()), Purpose::Data)
    }

    /// Lets another node lead what it leads best: one group after the other, each as soon as that has all entries.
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
                // It has not answered in time: it has to show again that it is there.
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

    /// The node that should lead a group instead of this one, and can.
    fn better_leader(&mut self, now: Now, at: usize) -> Option<Transfer> {
        let home = self.home(self.state.groups[at].id);
        let is_kept = self.peers.handover.kept.get(&at).is_some_and(|until_us| now.mono_us < *until_us);
        let Group { id, replica, lead, .. } = &mut self.state.groups[at];
        // Shards of storage classes go along with it, and that takes them seconds.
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

    /// The node that leads a group while all is well, and its clients are nowhere else. All nodes agree on that; and each leads as many
    /// as the others of every shard, since those have groups by turns.
    fn home(&self, group: GroupId) -> ReplicaId {
        let (all, groups_count) = (self.config.voters.voting(), self.config.routes.data_groups().len());
        let (all, place): (Vec<_>, _) = (all.collect(), (group.0 as usize).saturating_sub(1));
        all[(place * all.len() / groups_count).min(all.len() - 1)]
    }
}

/// A node that lacks more entries has to catch up first.
pub(crate) const LAG_MAX: u64 = 256;
/// Says beside [`MessageKind::Stand`](replication::MessageKind) that the operator wants it; else there are the seconds for which the sender wants to lead
/// nothing.
const STAYS: u64 = u64::MAX;
/// The seconds that a node says which stops, and one that the operator drains.
const STOPS: u64 = 1;
const RESTS: u64 = AWAY_SECONDS + 1;
/// So long a group stays where the operator wants it.
const KEPT_US: u64 = LeadOrder::KEPT_MINUTES * 60_000_000;
/// So long entries wait for a group to go.
const PARTING_US_MAX: u64 = 50_000;
/// The same limit when the leader's fault will stop appends, so that the transfer also completes under heavy load.
const EVACUATION_US_MAX: u64 = 250_000;
/// The hints that keep a version 0.2.0 node from returning a group: after a slow disk, and after any other fault.
const BRIEFLY_SECONDS: u64 = 5;
const AWAY_SECONDS: u64 = 60;
