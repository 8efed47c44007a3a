//! Disk pressure in a cluster: keeps enough space on a quorum to commit the entries that free space.
//!
//! The replicas' logs fill at different rates, because each wastes different amounts. Space is freed only by an entry,
//! such as a trim or a chunk upload, which must follow all the entries that consumed it. Therefore:
//!
//! - A follower reports its disk pressure in every response to its leader.
//! - A leader rejects writes that no quorum has space for, which leaves space for the trim.
//! - A follower keeps the last of its log for votes. It accepts frames there only if no quorum can commit them without
//!   it.
//! - A follower that stays behind for lack of space is sent a snapshot, which conveys deletions without using the log.
//!
//! See ADR 0027, which also lists the cases in which this is not enough.

use std::collections::BTreeMap;

use model::mutation::planted;
use replication::{Message, MessageKind, ReplicaId};

use crate::event::Now;
use crate::shard::Shard;
use crate::shard::append::Purpose;
use crate::shard::group::Group;
use crate::shard::handover::LAG_MAX;

/// The kinds of write that a log has no space for. Each level includes the lower ones. Sent in
/// [`Message::commit_term`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    #[default]
    None = 0,
    /// No space for `WritePurpose::Data`.
    Data = 1,
    /// No space for `WritePurpose::Control`.
    Changes = 2,
    /// No space for `WritePurpose::Replicated`.
    Frames = 3,
}

/// A leader's view of its followers' disk pressure.
#[derive(Debug, Default)]
pub(crate) struct Shortages {
    /// The pressure that each follower has reported and the time of the change, by group index and follower. Omits
    /// followers without pressure.
    told: BTreeMap<(usize, ReplicaId), (Shortage, u64)>,
    /// For the same groups, the time since which each lagging replica has been far behind.
    lagging: BTreeMap<(usize, ReplicaId), u64>,
    /// The highest quorum pressure among the groups that this node leads.
    of_quorum: Shortage,
}

impl Shortages {
    /// Returns true if a quorum has space for this kind of write.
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
    /// Returns true if the log can accept replicated frames after `waiting_bytes` of queued ones.
    pub(crate) fn has_log_to_follow(&self, waiting_bytes: u64) -> bool {
        let room = self.space.room_bytes(self.writer.end()).saturating_sub(waiting_bytes);
        planted!(self.has_log(room, Purpose::Following), LogFollowedToItsEnd => true)
    }

    fn has_log_in_need(&self, waiting_bytes: u64) -> bool {
        let room = self.space.room_bytes(self.writer.end()) + self.space.unmade_spare_bytes();
        self.has_log(room.saturating_sub(waiting_bytes), Purpose::Needed)
    }

    /// Drops a leader's entries from the first one that does not fit, as if the message had ended there.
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

    /// Adjusts an outgoing message for disk pressure. A response carries this node's pressure, and a follower without
    /// space receives no frames. Returns `None` if nothing is left to send.
    pub(crate) fn fit_to_room(&self, now: Now, group: usize, to: ReplicaId, mut message: Message) -> Option<Message> {
        if is_answer(&message) {
            message.commit_term = self.shortage() as u64;
        } else if self.peers.shortages.of(group, to) == Shortage::Frames
            && let Some(first) = message.entries.iter().position(|head| head.descriptor.is_some())
        {
            // Use the follower's reserve only for uncommitted entries. A follower that lacks committed ones may lack
            // any amount.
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

    /// Records the disk pressure that a follower's response reports.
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

    /// Switches followers that have had no space for a while to a snapshot.
    pub(crate) fn mind_shortages(&mut self, now: Now) {
        self.weigh_shortages(now);
        for ((group, from), (shortage, since_us)) in &self.peers.shortages.told {
            if *shortage == Shortage::Frames && now.mono_us >= *since_us + COPIES_AFTER_US {
                self.state.groups[*group].replica.leave_behind(*from);
            }
        }
    }

    /// Recomputes the quorum pressure of the groups that this node leads.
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

    /// Returns the lowest pressure at which a quorum can still write.
    ///
    /// The free space of an unreachable or lagging replica is of no use, but its absence alone is not pressure. It
    /// therefore counts as the highest pressure that any replica has reported.
    fn shortage_of_quorum(&self, now: Now, group: usize) -> Shortage {
        let (voters, lagging) = (&self.config.voters, &self.peers.shortages.lagging);
        let is_there = |id: &ReplicaId| self.peers.health.links.is_responsive(now.mono_us, *id);
        let told = |id| self.peers.shortages.of(group, id);
        let worst = voters.voting().map(told).max().unwrap_or_default();
        // Writes accepted during the grace period add up over successive leaders, so there is none once the reserve for
        // trims is in use.
        let lags_us = if worst == Shortage::Changes { 0 } else { LAGS_US };
        let keeps_up =
            |id| is_there(&id) && lagging.get(&(group, id)).is_none_or(|since_us| now.mono_us < since_us + lags_us);
        let of = |id| if id == voters.me || keeps_up(id) { told(id) } else { worst };
        let mut all: Vec<_> = voters.voting().map(of).collect();
        all.sort_unstable();
        all[all.len() / 2]
    }
}

/// Returns true if a replica lacks many entries or an old one. A replica that is installing a snapshot accepts no
/// entries, however much space it has.
fn lags(now: Now, Group { replica, log, .. }: &Group, id: ReplicaId) -> bool {
    replica.lag(id).is_some_and(|lag| {
        let since_us = log.submitted_us(replica.last_index() + 1 - lag);
        lag > LAG_MAX || since_us.is_some_and(|since_us| now.mono_us >= since_us + OLD_US)
    })
}

const fn is_answer(message: &Message) -> bool {
    matches!(message.kind, MessageKind::Appended | MessageKind::Heard)
}

/// The value of [`Message::commit_term`] that marks a message's entries as `WritePurpose::QuorumCritical`.
const NEEDED: u64 = 1;
/// The age at which an unacknowledged entry no longer counts as in flight.
const OLD_US: u64 = 1_000_000;
/// The time without space after which a follower is sent a snapshot. A shorter shortage may resolve itself.
const COPIES_AFTER_US: u64 = 2_000_000;
/// The grace period for lagging replicas. To a new leader, every follower appears far behind until it responds.
const LAGS_US: u64 = 300_000;
