//! Logs that fill up, on a cluster (ADR 0027). Each has its own waste, so they do not fill together; and what makes room, a trim or a chunk in the
//! tier, is an entry behind all those that have taken it. So:
//!
//! - a replica says with each answer to its leader what it has no room for;
//! - a leader refuses what no quorum has room for, so that there is room for the trim (the ADR says when there is not);
//! - a replica takes no frames into the last of its log, so that it can vote, but for those that wait for it alone;
//! - one that stays behind for that is told to copy the group, which tells it what is gone without any log.

use std::collections::BTreeMap;

use model::mutation::planted;
use replication::{Message, MessageKind, ReplicaId};

use crate::event::Now;
use crate::shard::Shard;
use crate::shard::append::Purpose;
use crate::shard::group::Group;
use crate::shard::handover::LAG_MAX;

/// What a log has no room for; each includes those before it. On the wire in [`Message::commit_term`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    #[default]
    None = 0,
    /// [`Purpose::Data`].
    Data = 1,
    /// [`Purpose::Change`].
    Changes = 2,
    /// [`Purpose::Following`].
    Frames = 3,
}

/// What a leader knows of the logs of others.
#[derive(Debug, Default)]
pub(crate) struct Shortages {
    /// By the position of a group and a replica of it that is short of anything: of what, and since when.
    told: BTreeMap<(usize, ReplicaId), (Shortage, u64)>,
    /// Since when replicas of those groups are far behind.
    lagging: BTreeMap<(usize, ReplicaId), u64>,
    /// What no quorum has room for, in some group that is led here.
    of_quorum: Shortage,
}

impl Shortages {
    /// Whether a quorum would take it.
    pub(crate) fn allow(&self, purpose: Purpose) -> bool {
        match purpose {
            Purpose::Data => self.of_quorum < Shortage::Data,
            Purpose::Change => self.of_quorum < Shortage::Changes,
            Purpose::Following | Purpose::Needed | Purpose::Moving | Purpose::Room => true,
        }
    }

    fn of(&self, group: usize, replica: ReplicaId) -> Shortage {
        self.told.get(&(group, replica)).map_or(Shortage::None, |(shortage, _)| *shortage)
    }
}

impl Shard {
    /// Whether the log takes frames of other replicas, behind so many bytes that wait for it.
    pub(crate) fn has_log_to_follow(&self, waiting_bytes: u64) -> bool {
        let room = self.space.room_bytes(self.writer.end()).saturating_sub(waiting_bytes);
        planted!(self.has_log(room, Purpose::Following), LogFollowedToItsEnd => true)
    }

    fn has_log_in_need(&self, waiting_bytes: u64) -> bool {
        let room = self.space.room_bytes(self.writer.end()) + self.space.unmade_spare_bytes();
        self.has_log(room.saturating_sub(waiting_bytes), Purpose::Needed)
    }

    /// Leaves out the entries of a leader from the first on that there is no room for, as if he had sent no more.
    pub(crate) fn cut_to_room(&self, message: &mut Message) {
        let mut waiting_bytes = self.peers.followed_bytes;
        let is_needed = message.commit_term == NEEDED;
        let taken = message.entries.iter().take_while(|head| {
            let Some(descriptor) = head.descriptor else { return true };
            let has_room = self.has_log_to_follow(waiting_bytes) || (is_needed && self.has_log_in_need(waiting_bytes));
            waiting_bytes += u64::from(descriptor.frames_bytes);
            has_room
        });
        message.entries.truncate(taken.count());
    }

    /// Makes a message fit for its way: an answer says what this log is short of, and no frames go where there is no room for them. `None` when
    /// nothing is left of it.
    pub(crate) fn fit_to_room(&self, now: Now, group: usize, to: ReplicaId, mut message: Message) -> Option<Message> {
        if is_answer(&message) {
            message.commit_term = self.shortage() as u64;
        } else if self.peers.shortages.of(group, to) == Shortage::Frames
            && let Some(first) = message.entries.iter().position(|head| head.descriptor.is_some())
        {
            // Who lacks what is committed may lack any amount of it.
            if message.index >= self.state.groups[group].committed
                && self.shortage_of_quorum(now, group) == Shortage::Frames
            {
                return Some(Message { commit_term: NEEDED, ..message });
            }
            message.entries.truncate(first);
            return (first > 0).then_some(message);
        }
        Some(message)
    }

    fn shortage(&self) -> Shortage {
        let room = self.space.room_bytes(self.writer.end()).saturating_sub(self.peers.followed_bytes);
        if !self.has_log_to_follow(self.peers.followed_bytes) {
            Shortage::Frames
        } else if !self.has_log(room, Purpose::Change) {
            Shortage::Changes
        } else if !self.has_log(room, Purpose::Data) || self.peers.copies.lack_room() {
            Shortage::Data
        } else {
            Shortage::None
        }
    }

    /// Takes down what another replica is short of, if the message says that.
    pub(crate) fn hear_shortage(&mut self, now: Now, group: usize, from: ReplicaId, message: &Message) {
        let shortage = match message.commit_term {
            0 => Shortage::None,
            1 => Shortage::Data,
            2 => Shortage::Changes,
            _ => Shortage::Frames,
        };
        if is_answer(message) && shortage != self.peers.shortages.of(group, from) {
            self.peers.shortages.told.insert((group, from), (shortage, now.mono_us));
            self.weigh_shortages(now);
        }
    }

    /// Time has passed: who has been without any room for long is told to copy.
    pub(crate) fn mind_shortages(&mut self, now: Now) {
        self.weigh_shortages(now);
        for ((group, from), (shortage, since_us)) in &self.peers.shortages.told {
            if *shortage == Shortage::Frames && now.mono_us >= *since_us + COPIES_AFTER_US {
                self.state.groups[*group].replica.leave_behind(*from);
            }
        }
    }

    /// Finds out what quorums have room for.
    fn weigh_shortages(&mut self, now: Now) {
        let Self { peers, state, config, .. } = self;
        peers.shortages.told.retain(|(group, from), (shortage, _)| {
            *shortage != Shortage::None && state.groups[*group].replica.is_leader() && config.voters.all.contains(from)
        });
        let Shortages { told, lagging, .. } = &mut peers.shortages;
        let replicas = told.keys().flat_map(|(group, _)| config.voters.voting().map(|id| (*group, id)));
        let behind = replicas.filter(|(group, id)| lags(now, &state.groups[*group], *id));
        *lagging = behind.map(|of| (of, lagging.get(&of).copied().unwrap_or(now.mono_us))).collect();
        let of_groups = self.peers.shortages.told.keys().map(|(group, _)| self.shortage_of_quorum(now, *group));
        self.peers.shortages.of_quorum = of_groups.max().unwrap_or_default();
    }

    /// The room of a replica that is away or far behind helps nobody. But that alone is no shortage: it counts as the worst that any has told.
    fn shortage_of_quorum(&self, now: Now, group: usize) -> Shortage {
        let (voters, lagging) = (&self.config.voters, &self.peers.shortages.lagging);
        let is_there = |id: &ReplicaId| self.peers.health.links.is_responsive(now.mono_us, *id);
        let told = |id| self.peers.shortages.of(group, id);
        let worst = voters.voting().map(told).max().unwrap_or_default();
        // What is taken meanwhile adds up, leader after leader: not once the room for the trim is being used.
        let lags_us = if worst == Shortage::Changes { 0 } else { LAGS_US };
        let keeps_up =
            |id| is_there(&id) && lagging.get(&(group, id)).is_none_or(|since_us| now.mono_us < since_us + lags_us);
        let of = |id| if id == voters.me || keeps_up(id) { told(id) } else { worst };
        let mut all: Vec<_> = voters.voting().map(of).collect();
        all.sort_unstable();
        all[all.len() / 2]
    }
}

/// Whether a replica lacks much, or something old: one that copies the group takes nothing, whatever room it has.
fn lags(now: Now, Group { replica, log, .. }: &Group, id: ReplicaId) -> bool {
    replica.lag(id).is_some_and(|lag| {
        let since_us = log.submitted_us(replica.last_index() + 1 - lag);
        lag > LAG_MAX || since_us.is_some_and(|since_us| now.mono_us >= since_us + OLD_US)
    })
}

const fn is_answer(message: &Message) -> bool {
    matches!(message.kind, MessageKind::Appended | MessageKind::Heard)
}

/// In [`Message::commit_term`] of entries: see [`Purpose::Needed`].
const NEEDED: u64 = 1;
/// An entry is no longer on its way after so long.
const OLD_US: u64 = 1_000_000;
/// A log that has no room for less long may be about to have some again.
const COPIES_AFTER_US: u64 = 2_000_000;
/// To a new leader everybody is far behind until he has answered.
const LAGS_US: u64 = 300_000;
