//! Before a leader tells what only a leader can know, a quorum says that it still is one: another may have been elected, and have served
//! since. Tails, reads and refusals wait for that, appends do not: what is committed is true by itself.
//!
//! A round is one question to all replicas of a group. It is good for all requests that came before it was begun, and begun only when an
//! answer waits for it: an append that is done needs none.

use std::collections::{BTreeMap, BTreeSet};

use model::Failure;
use model::mutation::planted;

use crate::event::{Effects, Reply, ReplyTo};
use crate::shard::Shard;
use crate::shard::follow::not_leading;

/// The questions of all groups that this node leads.
#[derive(Debug, Default)]
pub(crate) struct Barrier {
    rounds: BTreeMap<usize, Rounds>,
    /// Requests that are not answered, each with its group and the round that has to come back first.
    requests: BTreeMap<ReplyTo, (usize, u64)>,
    /// Groups with answers that wait for a round that is not begun.
    asking: BTreeSet<usize>,
    /// Answers that wait for their round, by group.
    held: BTreeMap<usize, Vec<(ReplyTo, Reply)>>,
}

/// Of one group, while this node leads it.
#[derive(Debug, Default)]
struct Rounds {
    begun: u64,
    begun_us: u64,
    answered: u64,
}

impl Barrier {
    /// A request for a group that this node leads has come.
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

    /// Nobody waits for the answer any more.
    pub(crate) fn forget(&mut self, to: ReplyTo) {
        if let Some((group, _)) = self.requests.remove(&to)
            && let Some(held) = self.held.get_mut(&group)
        {
            held.retain(|(held, _)| *held != to);
        }
    }

    /// Another node leads the group: nothing that was not told is told, though it come later.
    fn lose(&mut self, group: usize) {
        self.rounds.remove(&group);
        self.asking.remove(&group);
        for (_, round) in self.requests.values_mut().filter(|(of, _)| *of == group) {
            *round = LOST;
        }
    }

    /// Gives back the answers of a group that are held: what still has to wait is held again at the end of the step.
    fn release(&mut self, group: usize, effects: &mut Effects) {
        self.held.remove(&group).into_iter().flatten().for_each(|(to, reply)| effects.reply(to, reply));
    }

    /// Whether this answer has to wait. One that goes out is forgotten.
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
    /// At the end of a step: holds back what has to wait, and begins the rounds that it waits for.
    pub(crate) fn ask_whether_leading(&mut self, effects: &mut Effects) {
        if self.config.voters.is_sole() {
            return;
        }
        let barrier = &mut self.peers.barrier;
        for (to, reply) in effects.hold(|to, reply| barrier.holds(to, reply)) {
            let (group, round) = *barrier.requests.get(&to).expect("only answers to requests are held");
            if round == LOST {
                barrier.requests.remove(&to);
                effects.reply(to, not_leading());
            } else {
                barrier.held.entry(group).or_default().push((to, reply));
            }
        }
        // One at a time: requests gather meanwhile, and share the next.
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

    /// A quorum has said that this node led the group when the round was begun.
    pub(crate) fn still_leads(&mut self, group: usize, round: u64, effects: &mut Effects) {
        let barrier = &mut self.peers.barrier;
        let Some(rounds) = barrier.rounds.get_mut(&group) else { return };
        rounds.answered = rounds.answered.max(round);
        self.peers.waits.barrier.record(self.peers.step_us.saturating_sub(rounds.begun_us));
        barrier.release(group, effects);
    }

    /// Another node leads the group now.
    pub(crate) fn leads_no_more(&mut self, group: usize, effects: &mut Effects) {
        self.peers.barrier.lose(group);
        self.peers.barrier.release(group, effects);
    }

    /// Answers what an entry has done that is applied: that is so, whoever leads.
    pub(crate) fn answer_done(&mut self, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        if !self.config.voters.is_sole() {
            // It is not held: what is answered here was not answered before.
            self.peers.barrier.requests.remove(&to);
        }
        effects.reply(to, reply);
    }
}

/// The round of requests that came while this node led, and are not answered now that it does not.
const LOST: u64 = u64::MAX;
