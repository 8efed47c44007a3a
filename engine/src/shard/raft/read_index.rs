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

use model::Failure;
use model::planted_bugs::planted;

use crate::event::{Effects, Reply, ReplyTo};
use crate::shard::config::ShardConfig;
use crate::shard::groups::Groups;
use crate::shard::groups::group::not_leader_reply;
use crate::shard::log::Log;
use crate::shard::raft::Replicator;

/// The ReadIndex state of all groups that this node leads.
#[derive(Debug, Default)]
pub(crate) struct ReadIndexTracker {
    rounds: BTreeMap<usize, ReadIndexRounds>,
    /// Requests without a reply, each with its group and the round that must be confirmed first.
    requests: BTreeMap<ReplyTo, (usize, u64)>,
    /// Groups with replies that wait for a round that has not started.
    needs_round: BTreeSet<usize>,
    /// Replies that wait for their round, by group.
    held: BTreeMap<usize, Vec<(ReplyTo, Reply)>>,
}

/// The round counters of one group, kept while this node leads the group.
#[derive(Debug, Default)]
struct ReadIndexRounds {
    started: u64,
    started_us: u64,
    confirmed: u64,
}

impl ReadIndexTracker {
    /// Registers a request for a group that this node leads.
    pub(crate) fn register_request(&mut self, group: usize, to: ReplyTo) {
        let next = self.rounds.entry(group).or_default().started + 1;
        self.requests.insert(to, (group, next));
    }

    /// Lets the reply to a follow that has found records leave without a ReadIndex round.
    ///
    /// A follow continues a client read whose first reply was confirmed by a quorum, and starts at or after the tail
    /// of that reply. The tail that it reports is committed and greater, so it was the stream's tail at some moment
    /// during the client's read. The read therefore stays linearizable even if this node has been deposed.
    ///
    /// The request stays registered, so that it is redirected if this node steps down while it reads from disk.
    pub(crate) fn skip_confirmation(&mut self, to: ReplyTo) {
        if let Some((_, round)) = self.requests.get_mut(&to).filter(|(_, round)| *round != DEPOSED_ROUND) {
            *round = 0;
        }
    }

    /// Forgets a request whose client no longer waits for the reply.
    pub(crate) fn forget(&mut self, to: ReplyTo) {
        if let Some((group, _)) = self.requests.remove(&to)
            && let Some(held) = self.held.get_mut(&group)
        {
            held.retain(|(held, _)| *held != to);
        }
    }

    /// Handles the loss of leadership. Every outstanding request is redirected, even if its reply is produced later.
    fn on_leadership_lost(&mut self, group: usize) {
        self.rounds.remove(&group);
        self.needs_round.remove(&group);
        for (_, round) in self.requests.values_mut().filter(|(request_group, _)| *request_group == group) {
            *round = DEPOSED_ROUND;
        }
    }

    /// Releases the held replies of a group. Replies that must still wait are held again at the end of the step.
    fn release(&mut self, group: usize, effects: &mut Effects) {
        self.held.remove(&group).into_iter().flatten().for_each(|(to, reply)| effects.reply(to, reply));
    }

    /// Returns true if the reply must wait for a round. Otherwise, unregisters the request.
    fn must_hold(&mut self, to: ReplyTo, reply: &Reply) -> bool {
        let Some((group, round)) = self.requests.get(&to) else { return false };
        let needs_no_confirmation = matches!(reply, Reply::Failed(Failure::Unavailable(_)));
        let confirmed = self.rounds.get(group).map_or(0, |rounds| rounds.confirmed);
        if planted!(!needs_no_confirmation && confirmed < *round, DeposedLeaderReads => false) {
            if self.rounds.get(group).is_some_and(|rounds| rounds.started < *round) {
                self.needs_round.insert(*group);
            }
            return true;
        }
        self.requests.remove(&to);
        false
    }
}

impl Replicator {
    /// Holds back the replies of this step that need confirmation, and starts the rounds that they wait for.
    pub(crate) fn poll_read_index(
        &mut self,
        config: &ShardConfig,
        log: &mut Log,
        groups: &mut Groups,
        effects: &mut Effects,
    ) {
        if config.voters.is_single_node() {
            return;
        }
        let read_index = &mut self.read_index;
        for (to, reply) in effects.extract_replies(|to, reply| read_index.must_hold(to, reply)) {
            let (group, round) = *read_index.requests.get(&to).expect("only replies to registered requests are held");
            if round == DEPOSED_ROUND {
                read_index.requests.remove(&to);
                effects.reply(to, not_leader_reply());
            } else {
                read_index.held.entry(group).or_default().push((to, reply));
            }
        }
        // Run one round per group at a time. Requests that arrive meanwhile share the next round.
        let needs_round: Vec<usize> = read_index.needs_round.iter().copied().collect();
        for group in needs_round {
            let rounds = self.read_index.rounds.entry(group).or_default();
            if rounds.started == rounds.confirmed {
                (rounds.started, rounds.started_us) = (rounds.started + 1, self.step_us);
                groups[group].replica.read_index(rounds.started);
                self.read_index.needs_round.remove(&group);
                self.handle_ready(config, log, groups, group, &mut Vec::new(), effects);
            }
        }
    }

    /// Handles a quorum's confirmation that this node was the leader when `round` started.
    pub(super) fn on_leadership_confirmed(&mut self, group: usize, round: u64, effects: &mut Effects) {
        let read_index = &mut self.read_index;
        let Some(rounds) = read_index.rounds.get_mut(&group) else { return };
        rounds.confirmed = rounds.confirmed.max(round);
        self.waits.read_index.record(self.step_us.saturating_sub(rounds.started_us));
        read_index.release(group, effects);
    }

    /// Fails the group's held replies with a redirect after this node has lost leadership.
    pub(crate) fn abort_read_index(&mut self, group: usize, effects: &mut Effects) {
        self.read_index.on_leadership_lost(group);
        self.read_index.release(group, effects);
    }

    /// Sends the reply for an applied entry. It is valid regardless of who leads, so it needs no ReadIndex round.
    pub(crate) fn reply_committed(&mut self, config: &ShardConfig, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if !config.voters.is_single_node() {
            // The reply cannot be in `held`, because this is the first reply to the request.
            self.read_index.requests.remove(&to);
        }
        effects.reply(to, reply);
    }
}

/// The round that marks requests that were outstanding when this node lost leadership.
const DEPOSED_ROUND: u64 = u64::MAX;
