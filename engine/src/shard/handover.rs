//! Who leads is changed before anybody has to wait for an election: a node that stops hands over what it leads, and a group goes to the node that its
//! clients talk to. Those that have no such node are at home, so that each node has as much to do.
//!
//! A group goes while others write to it. Whoever stands for election has to have all entries, so none is made meanwhile: what would
//! make one waits, as it does for room in the open extent, for about as long as two messages and a synced write take.

use std::collections::BTreeMap;

use model::GroupId;
use replication::ReplicaId;

use crate::event::{Effects, LeadOrder, Now, Reply, ReplyTo};
use crate::shard::append::Purpose;
use crate::shard::checkpoint::Damage;
use crate::shard::follow::not_leading;
use crate::shard::group::Group;
use crate::shard::own_disk::{AWAY_SECONDS, BRIEFLY_SECONDS};
use crate::shard::{Shard, Voters};

/// What a shard knows of that.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    parting: Option<Parting>,
    /// When to look for the next group.
    next_look_us: u64,
    heard: BTreeMap<ReplicaId, Heard>,
    /// The operator wants this node to lead nothing.
    pub(crate) is_resting: bool,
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

/// When a node has said something: last, and since when without a long pause.
#[derive(Debug, Clone, Copy)]
struct Heard {
    last_us: u64,
    since_us: u64,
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

    /// A node has said something.
    pub(crate) fn heard(&mut self, now: Now, from: ReplicaId) {
        let now_us = now.mono_us;
        let heard = self.heard.entry(from).or_insert(Heard { last_us: now_us, since_us: now_us });
        if now_us - heard.last_us > SILENCE_US_MAX {
            // It may have begun again: what it did not want to lead before does not count.
            heard.since_us = now_us;
        }
        heard.last_us = now_us;
    }

    /// A node has asked this one to lead a group. It may be about to go, or does not want to lead for some seconds: nothing goes there for a while.
    pub(crate) fn gave_up(&mut self, now: Now, node: ReplicaId, group: usize, hint: u64) {
        if hint == STAYS {
            return self.keep(now, group);
        }
        let since_us = now.mono_us + hint.min(AWAY_SECONDS) * 1_000_000;
        self.heard.entry(node).and_modify(|heard| heard.since_us = heard.since_us.max(since_us));
        if let Some(parting) = self.parting.as_mut().filter(|parting| parting.to == node) {
            parting.is_refused = true;
        }
    }

    /// The operator wants a group to be led here.
    fn keep(&mut self, now: Now, group: usize) {
        self.kept.insert(group, now.mono_us + KEPT_US);
    }

    /// Whether a node has not said that it wants to lead nothing.
    fn is_willing(&self, now_us: u64, node: ReplicaId) -> bool {
        self.heard.get(&node).is_some_and(|heard| heard.since_us <= now_us)
    }

    /// Whether a node has said something lately.
    pub(crate) fn is_there(&self, now_us: u64, node: ReplicaId) -> bool {
        self.heard.get(&node).is_some_and(|heard| now_us.saturating_sub(heard.last_us) <= SILENCE_US_MAX)
    }

    /// Whether a node is there, and has been for a while.
    fn is_steady(&self, now: Now, node: ReplicaId) -> bool {
        let is_back_for_long = |heard: &Heard| now.mono_us.saturating_sub(heard.since_us) >= STEADY_US;
        self.is_there(now.mono_us, node) && self.heard.get(&node).is_some_and(is_back_for_long)
    }
}

impl Parting {
    const fn new(now: Now, group: usize, to: ReplicaId, hint: u64) -> Self {
        Self { group, to, until_us: now.mono_us + PARTING_US_MAX, is_asked: false, is_refused: false, hint }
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
            is_resting: self.peers.handover.is_resting,
            ..GroupsShown::default()
        };
        for id in all.iter().filter(|id| *id != me) {
            if self.peers.handover.is_there(self.peers.woken_us, *id) {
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
        let (handover, now_us) = (&self.peers.handover, self.peers.woken_us);
        let has_all = |id: &ReplicaId| self.state.groups[at].replica.lag(*id) == Some(0);
        let able = others.filter(|id| handover.is_there(now_us, *id)).filter(has_all);
        able.max_by_key(|id| handover.is_willing(now_us, *id))
    }

    /// The operator says who shall lead.
    pub(crate) fn take_order(&mut self, now: Now, to: ReplyTo, order: LeadOrder, effects: &mut Effects) {
        match order {
            LeadOrder::Rest(is_resting) => {
                self.peers.handover.is_resting = is_resting;
                self.peers.handover.next_look_us = now.mono_us;
            }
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
                        && self.peers.handover.is_there(now.mono_us, node)
                };
                let Some(at) = at.filter(is_able) else { return effects.reply(to, not_leading()) };
                self.peers.handover.parting = Some(Parting::new(now, at, node, STAYS));
            }
        }
        effects.reply(to, Reply::Done);
    }

    /// Another node wants this one to lead a group. Whether it does not want to, and has said so.
    pub(crate) fn declines(&mut self, at: usize, from: ReplicaId, hint: u64, effects: &mut Effects) -> bool {
        // A full log still serves reads, where the other node would serve nothing.
        let is_no_better = !matches!(hint, STAYS | STOPS | RESTS) && self.is_full();
        let is_resting = self.peers.handover.is_resting;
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
        let Some(parting) = &mut self.peers.handover.parting else {
            return self.look_for_one_to_go(now);
        };
        let (at, to, is_refused) = (parting.group, parting.to, parting.is_refused);
        let is_slow = self.peers.own_disk.is_slow(now);
        let group = &mut self.state.groups[at];
        let is_over = now.mono_us >= parting.until_us;
        if group.lead.is_none() || is_refused || is_over {
            self.peers.handover.parting = None;
            if is_over && !is_refused {
                // It has not answered in time: it has to show again that it is there.
                self.peers.handover.heard.remove(&to);
            } else {
                self.peers.handover.next_look_us = now.mono_us;
            }
            self.go_on(now, effects);
        } else if !parting.is_asked && group.replica.lag(to) == Some(0) && (is_slow || !self.stage.has_part(at)) {
            parting.is_asked = true;
            let hint = parting.hint;
            self.ask_to_lead(at, to, hint, effects);
        }
    }

    fn look_for_one_to_go(&mut self, now: Now) {
        if now.mono_us < self.peers.handover.next_look_us || self.is_draining {
            return;
        }
        self.peers.handover.next_look_us = now.mono_us + LOOK_US;
        for group in self.state.groups.iter().filter(|group| group.lead.is_some()) {
            let waiting = group.log.iter().next().filter(|entry| !entry.is_durable && entry.index <= group.committed);
            if let Some(entry) = waiting {
                self.peers.own_disk.waits(now, now.mono_us.saturating_sub(entry.submitted_us));
            }
        }
        self.peers.own_disk.fills(now, self.is_full());
        let leaves = (0..self.state.groups.len()).find_map(|at| Some((at, self.better_leader(now, at)?)));
        if let Some((group, to)) = leaves {
            let hint = self.away_seconds(now);
            self.peers.handover.parting = Some(Parting::new(now, group, to, hint));
        }
    }

    /// For how long any other node had better lead.
    fn away_seconds(&mut self, now: Now) -> u64 {
        if self.peers.handover.is_resting { RESTS } else { self.peers.own_disk.away_seconds(now) }
    }

    /// The node that should lead a group instead of this one, and can.
    fn better_leader(&mut self, now: Now, at: usize) -> Option<ReplicaId> {
        let (home, leads_badly) = (self.home(self.state.groups[at].id), self.away_seconds(now) > 0);
        let is_kept = self.peers.handover.kept.get(&at).is_some_and(|until_us| now.mono_us < *until_us);
        let Group { id, replica, lead, .. } = &mut self.state.groups[at];
        // Shards of storage classes go along with it, and that takes them seconds.
        let routes = &self.config.routes;
        let has_classes = routes.classes().iter().any(|(class, _)| routes.host_of(*class) == *id);
        let wanted = lead.as_mut()?.askers.wanted(now.mono_us, home).map(|it| if has_classes { home } else { it });
        let Voters { me, .. } = self.config.voters;
        let handover = &self.peers.handover;
        let is_near = |id: &ReplicaId| replica.lag(*id).is_some_and(|lag| lag <= LAG_MAX);
        let is_able = |id: &ReplicaId| is_near(id) && handover.is_steady(now, *id);
        let others = || self.config.voters.voting().filter(|id| *id != me);
        if self.peers.own_disk.stands_still(now) {
            // Any node is better than this one, though it has just begun, or had a bad moment itself.
            let there = others().filter(|id| is_near(id) && handover.is_there(now.mono_us, *id));
            return there.min_by_key(|id| handover.heard[id].since_us);
        }
        if leads_badly {
            return others().find(is_able);
        }
        let wanted = wanted.filter(|_| !is_kept)?;
        let is_voter = self.config.voters.voting().any(|id| id == wanted);
        Some(if is_voter { wanted } else { home }).filter(is_able)
    }

    /// The node that leads a group while all is well, and its clients are nowhere else. All nodes agree on that; and each leads as many
    /// as the others of every shard, since those have groups by turns.
    fn home(&self, group: GroupId) -> ReplicaId {
        let (all, groups_count) = (self.config.voters.voting(), self.config.routes.data_groups().len());
        let (all, place): (Vec<_>, _) = (all.collect(), (group.0 as usize).saturating_sub(1));
        all[(place * all.len() / groups_count).min(all.len() - 1)]
    }
}

/// A node that says nothing for longer may be gone: replicas hear of each other every 125 ms.
const SILENCE_US_MAX: u64 = 500_000;
/// A node that has just come back may go again.
const STEADY_US: u64 = 3_000_000;
/// How often it is looked for a group that is not at home.
const LOOK_US: u64 = 250_000;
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
