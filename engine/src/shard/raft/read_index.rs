//! ReadIndex: leadership confirmation for linearizable reads.
//!
//! A leader may have been replaced without knowing it. Before it sends a reply that depends on its state being current
//! (a tail, a read or a rejection), it confirms its leadership with a quorum. Successful appends need no confirmation,
//! because a committed entry is valid regardless of who leads.
//!
//! A round is one heartbeat exchange with all replicas of a group. It covers every request that arrived before the
//! round started, and it starts only when a reply is waiting for it.
//!
//! See Ongaro's dissertation, section 6.4.

use std::collections::{BTreeMap, BTreeSet};

use model::planted_bugs::planted;
use model::{Failure, Unavailable};

use crate::event::{Effects, Reply, ReplyTo};
use crate::shard::config::ShardConfig;
use crate::shard::group_slot::{GroupSlot, PerGroup};
use crate::shard::groups::Groups;
use crate::shard::groups::group::not_leader_reply;
use crate::shard::groups::step::Step;
use crate::shard::raft::{GroupReplication, Replicator};

/// The requests that may need a ReadIndex round.
#[derive(Debug, Default)]
pub(crate) struct ReadIndexTracker {
    /// Requests without a reply, each with its group and the round that must be confirmed first, or
    /// [`NO_ROUND`].
    requests: BTreeMap<ReplyTo, (GroupSlot, u64)>,
    /// Groups that must start a round in this step.
    needs_round: BTreeSet<GroupSlot>,
}

/// The ReadIndex state of one group.
#[derive(Debug, Default)]
pub(super) struct GroupReadIndex {
    rounds: Option<ReadIndexRounds>,
    /// Replies that wait for their round.
    held: Vec<(ReplyTo, Reply)>,
}

impl GroupReadIndex {
    /// Releases the held replies. Those that must still wait are held again at the end of the step.
    fn release(&mut self, effects: &mut Effects) {
        std::mem::take(&mut self.held).into_iter().for_each(|(to, reply)| effects.reply(to, reply));
    }
}

/// The round counters of one group, kept while this node leads the group.
#[derive(Debug, Default)]
struct ReadIndexRounds {
    started: u64,
    started_us: u64,
    confirmed: u64,
}

impl ReadIndexTracker {
    /// Lets the reply to a follow that has found records leave without a ReadIndex round.
    ///
    /// A follow continues a client read whose first reply was confirmed by a quorum, and starts at or after the tail
    /// of that reply. The tail that it reports is committed and greater, so it was the stream's tail at some moment
    /// during the client's read. The read therefore stays linearizable even if this node has been deposed.
    ///
    /// The request stays registered, so that it is redirected if this node steps down while it reads from disk.
    pub(crate) fn skip_confirmation(&mut self, to: ReplyTo) {
        if let Some((_, round)) = self.requests.get_mut(&to).filter(|(_, round)| *round != DEPOSED_ROUND) {
            *round = NO_ROUND;
        }
    }

    /// Returns true if the reply must wait for a round. Otherwise, unregisters the request.
    fn must_hold(
        &mut self,
        groups: &Groups,
        per_group: &PerGroup<GroupReplication>,
        to: ReplyTo,
        reply: &Reply,
    ) -> bool {
        let Some((slot, round)) = self.requests.get_mut(&to) else { return false };
        // A follower may have started a snapshot or been removed while it read from a device.
        let is_usable =
            |slot| groups.contains(slot) && (groups[slot].leader_state.is_some() || groups[slot].is_exact());
        if *round == NO_ROUND && !is_usable(*slot) {
            *round = DEPOSED_ROUND;
        }
        // A batch can seem early to a deposed leader because its successor has accepted the previous one.
        let needs_no_confirmation =
            matches!(reply, Reply::Failed(Failure::Unavailable(reason)) if *reason != Unavailable::EarlyBatch);
        let rounds = per_group.get(*slot).and_then(|state| state.read_index.rounds.as_ref());
        let confirmed = rounds.map_or(0, |rounds| rounds.confirmed);
        if planted!(!needs_no_confirmation && confirmed < *round, DeposedLeaderReads => false) {
            // A group runs one round at a time. Its end releases the held replies, which then share the next one.
            if rounds.is_some_and(|rounds| rounds.started == rounds.confirmed && rounds.started < *round) {
                self.needs_round.insert(*slot);
            }
            return true;
        }
        self.requests.remove(&to);
        false
    }
}

impl Replicator {
    /// Registers a request for a group that this node leads.
    pub(crate) fn register_request(&mut self, slot: GroupSlot, to: ReplyTo) {
        let next = self.per_group[slot].read_index.rounds.get_or_insert_default().started + 1;
        self.read_index.requests.insert(to, (slot, next));
    }

    /// Registers a read that this replica may serve without leading. It needs no round.
    pub(crate) fn register_follower_read(&mut self, slot: GroupSlot, to: ReplyTo) {
        self.read_index.requests.insert(to, (slot, NO_ROUND));
    }

    /// Returns true if a waiting request was registered with [`Self::register_follower_read`].
    pub(crate) fn is_follower_read(&self, to: ReplyTo) -> bool {
        self.read_index.requests.get(&to).is_some_and(|(_, round)| *round == NO_ROUND)
    }

    /// Forgets a request whose client no longer waits for the reply.
    pub(crate) fn forget_request(&mut self, to: ReplyTo) {
        if let Some((slot, _)) = self.read_index.requests.remove(&to)
            && let Some(state) = self.per_group.get_mut(slot)
        {
            state.read_index.held.retain(|(held, _)| *held != to);
        }
    }

    /// Holds back the replies of this step that need confirmation, and starts the rounds that they wait for.
    pub(crate) fn poll_read_index(&mut self, step: &mut Step<'_>) {
        if !step.cx.config.membership.has_peers {
            return;
        }
        let read_index = &mut self.read_index;
        let groups = &*step.groups;
        let per_group = &self.per_group;
        let held = step.effects.extract_new_replies(|to, reply| read_index.must_hold(groups, per_group, to, reply));
        for (to, reply) in held {
            let (slot, round) = *read_index.requests.get(&to).expect("only replies to registered requests are held");
            if round == DEPOSED_ROUND {
                read_index.requests.remove(&to);
                step.effects.reply(to, not_leader_reply());
            } else {
                self.per_group[slot].read_index.held.push((to, reply));
            }
        }
        while let Some(slot) = self.read_index.needs_round.pop_first() {
            let rounds = self.per_group[slot].read_index.rounds.get_or_insert_default();
            rounds.started += 1;
            rounds.started_us = self.step_us;
            step.groups[slot].replica.read_index(rounds.started);
            self.handle_ready(step, slot, &mut Vec::new());
        }
    }

    /// Handles a quorum's confirmation that this node was the leader when `round` started.
    pub(super) fn on_leadership_confirmed(&mut self, slot: GroupSlot, round: u64, effects: &mut Effects) {
        let read_index = &mut self.per_group[slot].read_index;
        let Some(rounds) = &mut read_index.rounds else { return };
        rounds.confirmed = rounds.confirmed.max(round);
        self.latencies.read_index.record(self.step_us.saturating_sub(rounds.started_us));
        read_index.release(effects);
    }

    /// Handles the loss of leadership. Every outstanding request is redirected, even if its reply is produced later.
    pub(crate) fn abort_read_index(&mut self, slot: GroupSlot, effects: &mut Effects) {
        for (_, round) in self.read_index.requests.values_mut().filter(|(other, _)| *other == slot) {
            *round = DEPOSED_ROUND;
        }
        let read_index = &mut self.per_group[slot].read_index;
        read_index.rounds = None;
        read_index.release(effects);
    }

    /// Sends the reply for an applied entry. It is valid regardless of who leads, so it needs no ReadIndex round.
    pub(crate) fn reply_committed(&mut self, config: &ShardConfig, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if config.membership.has_peers {
            // The reply cannot be in `held`, because this is the first reply to the request.
            self.read_index.requests.remove(&to);
        }
        effects.reply(to, reply);
    }
}

/// The round of a request whose reply needs no confirmation.
const NO_ROUND: u64 = 0;
/// The round that marks requests that were outstanding when this node lost leadership.
const DEPOSED_ROUND: u64 = u64::MAX;
