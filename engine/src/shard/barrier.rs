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
use model::mutation::planted;

use crate::event::{Effects, Reply, ReplyTo};
use crate::shard::Shard;
use crate::shard::follow::not_leading;

/// The ReadIndex state of all groups that this node leads.
#[derive(Debug, Default)]
pub(crate) struct Barrier {
    rounds: BTreeMap<usize, Rounds>,
    /// Requests without a reply, each with its group and the round that must be confirmed first.
    requests: BTreeMap<ReplyTo, (usize, u64)>,
    /// Groups with replies that wait for a round that has not started.
    asking: BTreeSet<usize>,
    /// Replies that wait for their round, by group.
    held: BTreeMap<usize, Vec<(ReplyTo, Reply)>>,
}

/// The round counters of one group, kept while this node leads the group.
#[derive(Debug, Default)]
struct Rounds {
    begun: u64,
    begun_us: u64,
    answered: u64,
}

impl Barrier {
    /// Registers a request for a group that this node leads.
    pub(crate) fn came(&mut self, group: usize, to: ReplyTo) {
        let next = self.rounds.entry(group).or_default().begun + 1;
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
        if let Some((_, round)) = self.requests.get_mut(&to).filter(|(_, round)| *round != LOST) {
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
    fn lose(&mut self, group: usize) {
        self.rounds.remove(&group);
        self.asking.remove(&group);
        for (_, round) in self.requests.values_mut().filter(|(of, _)| *of == group) {
            *round = LOST;
        }
    }

    /// Releases the held replies of a group. Replies that must still wait are held again at the end of the step.
    fn release(&mut self, group: usize, effects: &mut Effects) {
        self.held.remove(&group).into_iter().flatten().for_each(|(to, reply)| effects.reply(to, reply));
    }

    /// Returns true if the reply must wait for a round. Otherwise, unregisters the request.
    fn holds(&mut self, to: ReplyTo, reply: &Reply) -> bool {
        let Some((group, round)) = self.requests.get(&to) else { return false };
        let is_true_anyway = matches!(reply, Reply::Failed(Failure::Unavailable(_)));
        let answered = self.rounds.get(group).map_or(0, |rounds| rounds.answered);
        if planted!(!is_true_anyway && answered < *round, DeposedLeaderReads => false) {
            if self.rounds.get(group).is_some_and(|rounds| rounds.begun < *round) {
                self.asking.insert(*group);
            }
            return true;
        }
        self.requests.remove(&to);
        false
    }
}

impl Shard {
    /// Holds back the replies of this step that need confirmation, and starts the rounds that they wait for.
    pub(crate) fn ask_whether_leading(&mut self, effects: &mut Effects) {
        if self.config.voters.is_sole() {
            return;
        }
        let barrier = &mut self.peers.barrier;
        for (to, reply) in effects.hold(|to, reply| barrier.holds(to, reply)) {
            let (group, round) = *barrier.requests.get(&to).expect("only replies to registered requests are held");
            if round == LOST {
                barrier.requests.remove(&to);
                effects.reply(to, not_leading());
            } else {
                barrier.held.entry(group).or_default().push((to, reply));
            }
        }
        // Run one round per group at a time. Requests that arrive meanwhile share the next round.
        let asking: Vec<usize> = barrier.asking.iter().copied().collect();
        for group in asking {
            let rounds = self.peers.barrier.rounds.entry(group).or_default();
            if rounds.begun == rounds.answered {
                (rounds.begun, rounds.begun_us) = (rounds.begun + 1, self.peers.step_us);
                self.state.groups[group].replica.confirm(rounds.begun);
                self.peers.barrier.asking.remove(&group);
                self.hear(group, &mut Vec::new(), effects);
            }
        }
    }

    /// Handles a quorum's confirmation that this node was the leader when `round` started.
    pub(crate) fn still_leads(&mut self, group: usize, round: u64, effects: &mut Effects) {
        let barrier = &mut self.peers.barrier;
        let Some(rounds) = barrier.rounds.get_mut(&group) else { return };
        rounds.answered = rounds.answered.max(round);
        self.peers.waits.barrier.record(self.peers.step_us.saturating_sub(rounds.begun_us));
        barrier.release(group, effects);
    }

    /// Fails the group's held replies with a redirect after this node has lost leadership.
    pub(crate) fn leads_no_more(&mut self, group: usize, effects: &mut Effects) {
        self.peers.barrier.lose(group);
        self.peers.barrier.release(group, effects);
    }

    /// Sends the reply for an applied entry. It is valid regardless of who leads, so it needs no ReadIndex round.
    pub(crate) fn answer_done(&mut self, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if !self.config.voters.is_sole() {
            // The reply cannot be in `held`, because this is the first reply to the request.
            self.peers.barrier.requests.remove(&to);
        }
        effects.reply(to, reply);
    }
}

/// The round that marks requests that were outstanding when this node lost leadership.
const LOST: u64 = u64::MAX;
