//! A node that was alone gets others, as `millrace cluster init` does it with one that has data: first they get all there is, then
//! they have a vote.
//!
//! Once the first node counts votes it is still the only one that can win: the others know of none of their own, and stand for nothing. Each
//! of them begins again with its vote only when the first one leads, since all that it had committed alone is on a quorum then. Until all
//! have, they get nothing that is not durable on the first one, which could not win else after a crash.

use replication::{ReplicaId, Voters};

use super::{Broken, Cluster, Node, What};

/// How far that is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Growth {
    /// The others are nothing yet.
    Alone,
    /// The others learn.
    Learning,
    /// So many nodes have been told that all have a vote.
    Voting(usize),
    Done,
}

impl Node {
    /// Whether it leads all groups, with the voters that are recorded.
    fn leads_all(&self) -> bool {
        let shard = self.shard.as_ref().filter(|_| self.runs_with == self.config.voters);
        shard.is_some_and(|shard| shard.replicas().all(|replica| replica.serves))
    }
}

impl Cluster {
    /// Nothing is known of others, who are nothing yet.
    pub(super) fn begin_alone(&mut self) {
        self.growth = Growth::Alone;
        self.nodes[0].config.voters = Voters::sole();
        let after_us = self.rng.between(3_000_000, 15_000_000);
        self.soon(after_us, 0, What::Grow);
    }

    /// The next step, if it is time for it.
    pub(super) fn grow(&mut self) {
        let ids: Vec<ReplicaId> = self.nodes.iter().map(|node| node.config.voters.me).collect();
        self.growth = match self.growth {
            Growth::Alone => {
                let entries_kept = self.nodes[1].config.voters.entries_kept;
                for (node, me) in self.nodes.iter_mut().zip(&ids) {
                    let (learners, is_first) = (ids[1..].to_vec(), *me == ids[0]);
                    node.config.voters = Voters { entries_kept, learners, is_first, ..Voters::of(*me, ids.clone()) };
                }
                self.soon(0, 0, What::Stop);
                for other in 1..self.nodes.len() {
                    let after_us = self.rng.between(1_000, 3_000_000);
                    self.soon(after_us, other, What::Restart);
                }
                Growth::Learning
            }
            // Mostly it is waited for them. It must hold without that.
            Growth::Learning if self.has_learned() || self.rng.one_in(20) => {
                self.begin_with_all_votes(0);
                Growth::Voting(1)
            }
            Growth::Voting(told) if told == self.nodes.len() => {
                self.nodes[0].config.voters.is_first = false;
                self.soon(0, 0, What::Stop);
                Growth::Done
            }
            Growth::Voting(told) if told > 1 || self.nodes[0].leads_all() => {
                self.begin_with_all_votes(told);
                Growth::Voting(told + 1)
            }
            Growth::Learning | Growth::Voting(_) | Growth::Done => self.growth,
        };
        if self.growth != Growth::Done {
            let after_us = self.rng.between(100_000, 2_000_000);
            self.soon(after_us, 0, What::Grow);
        }
    }

    fn begin_with_all_votes(&mut self, node: usize) {
        self.nodes[node].config.voters.learners.clear();
        self.nodes[node].record_configuration(1);
        self.soon(0, node, What::Stop);
    }

    fn has_learned(&self) -> bool {
        let has = |node: &Node, group, applied_index| {
            node.applied.get(group).is_some_and(|index| index + LAG_MAX >= applied_index)
        };
        let is_with_all = |(group, index): (_, &u64)| self.nodes.iter().all(|node| has(node, group, *index));
        self.nodes[0].leads_all() && self.nodes[0].applied.iter().all(is_with_all)
    }

    /// Lets it come to its end.
    pub(super) fn finish_growing(&mut self) -> Result<(), Broken> {
        for _ in 0..GROWS_SECONDS_MAX {
            if self.growth == Growth::Done {
                return Ok(());
            }
            self.go_on(1_000_000)?;
        }
        Err(format!("the nodes do not become one cluster: {:?}", self.growth))
    }
}

/// Entries that a learner may lack when it gets its vote.
const LAG_MAX: u64 = 100;
const GROWS_SECONDS_MAX: u64 = 60;
