//! Growth from a single node with data to a cluster, as `millrace cluster init` performs it.
//!
//! The new nodes first catch up as learners and are then promoted to voters.
//!
//! When the first node starts counting votes, it is still the only node that can win: the others consider themselves
//! learners and do not campaign. Each of them restarts as a voter only after the first node leads, because everything
//! that it committed alone is then on a quorum. Until all have restarted, they receive only entries that are durable on
//! the first node. Otherwise it could not win an election after a crash.

use replication::{ReplicaId, Voters};

use super::{Broken, Cluster, Node, What};

/// Progress of the growth procedure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Growth {
    /// The other nodes have not started yet.
    Alone,
    /// The other nodes are learners.
    Learning,
    /// This many nodes have recorded the configuration in which all nodes vote.
    Voting(usize),
    Done,
}

impl Node {
    /// Returns true if the node leads all groups under its recorded configuration.
    fn leads_all(&self) -> bool {
        let shard = self.shard.as_ref().filter(|_| self.runs_with == self.config.voters);
        shard.is_some_and(|shard| shard.replicas().all(|replica| replica.serves))
    }
}

impl Cluster {
    /// Starts the run with a single node that knows of no others.
    pub(super) fn begin_alone(&mut self) {
        self.growth = Growth::Alone;
        self.nodes[0].config.voters = Voters::sole();
        let after_us = self.rng.between(3_000_000, 15_000_000);
        self.soon(after_us, 0, What::Grow);
    }

    /// Performs the next step if its precondition holds.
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
            // Usually wait for the learners to catch up. Safety must not depend on that wait.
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

    /// Runs until the procedure completes.
    pub(super) fn finish_growing(&mut self) -> Result<(), Broken> {
        for _ in 0..GROWS_SECONDS_MAX {
            if self.growth == Growth::Done {
                return Ok(());
            }
            self.go_on(1_000_000)?;
        }
        Err(format!("the nodes did not form a cluster; stuck at {:?}", self.growth))
    }
}

/// Maximum lag, in entries, of a learner that is promoted.
const LAG_MAX: u64 = 100;
const GROWS_SECONDS_MAX: u64 = 60;
