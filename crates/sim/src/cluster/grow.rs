//! Growth from a single node with data to a cluster, as `millrace cluster init` performs it.
//!
//! The new nodes first catch up as learners and are then promoted to voters.
//!
//! When the first node starts counting votes, it is still the only node that can win: the others consider themselves
//! learners and do not campaign. Each of them restarts as a voter only after the first node leads, because everything
//! that it committed alone is then on a quorum. Until all have restarted, they receive only entries that are durable on
//! the first node. Otherwise it could not win an election after a crash.

use replication::{ReplicaConfig, ReplicaId};

use super::{Cluster, ClusterEvent, ClusterNode};
use crate::violation::{ScenarioViolation, violation};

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

impl ClusterNode {
    /// Returns true if the node leads all groups under its recorded configuration.
    fn leads_all(&self) -> bool {
        let shard = self.shard.as_ref().filter(|_| self.active_voters == self.config.voters);
        shard.is_some_and(|shard| shard.replicas().all(|replica| replica.is_serving))
    }
}

impl Cluster {
    /// Starts the run with a single node that knows of no others.
    pub(super) fn start_as_single_node(&mut self) {
        self.growth = Growth::Alone;
        self.nodes[0].config.voters = ReplicaConfig::single_node();
        let after_us = self.rng.between(3_000_000, 15_000_000);
        self.schedule(after_us, 0, ClusterEvent::Grow);
    }

    /// Performs the next step if its precondition holds.
    pub(super) fn grow(&mut self) {
        let ids: Vec<ReplicaId> = self.nodes.iter().map(|node| node.config.voters.local_id).collect();
        self.growth = match self.growth {
            Growth::Alone => {
                let entries_kept = self.nodes[1].config.voters.retained_entries_max;
                for (node, me) in self.nodes.iter_mut().zip(&ids) {
                    let (learners, is_first) = (ids[1..].to_vec(), *me == ids[0]);
                    node.config.voters = ReplicaConfig {
                        retained_entries_max: entries_kept,
                        learners,
                        persist_before_send: is_first,
                        ..ReplicaConfig::new(*me, ids.clone())
                    };
                }
                self.schedule(0, 0, ClusterEvent::Stop);
                for other in 1..self.nodes.len() {
                    let after_us = self.rng.between(1_000, 3_000_000);
                    self.schedule(after_us, other, ClusterEvent::Restart);
                }
                Growth::Learning
            }
            // Usually wait for the learners to catch up. Safety must not depend on that wait.
            Growth::Learning if self.learners_caught_up() || self.rng.one_in(20) => {
                self.promote_learners_on(0);
                Growth::Voting(1)
            }
            Growth::Voting(promoted) if promoted == self.nodes.len() => {
                self.nodes[0].config.voters.persist_before_send = false;
                self.schedule(0, 0, ClusterEvent::Stop);
                Growth::Done
            }
            Growth::Voting(promoted) if promoted > 1 || self.nodes[0].leads_all() => {
                self.promote_learners_on(promoted);
                Growth::Voting(promoted + 1)
            }
            Growth::Learning | Growth::Voting(_) | Growth::Done => self.growth,
        };
        if self.growth != Growth::Done {
            let after_us = self.rng.between(100_000, 2_000_000);
            self.schedule(after_us, 0, ClusterEvent::Grow);
        }
    }

    fn promote_learners_on(&mut self, node: usize) {
        self.nodes[node].config.voters.learners.clear();
        self.nodes[node].record_configuration(1);
        self.schedule(0, node, ClusterEvent::Stop);
    }

    fn learners_caught_up(&self) -> bool {
        let has = |node: &ClusterNode, group, applied_index| {
            node.applied.get(group).is_some_and(|index| index + LAG_MAX >= applied_index)
        };
        let is_on_all_nodes = |(group, index): (_, &u64)| self.nodes.iter().all(|node| has(node, group, *index));
        self.nodes[0].leads_all() && self.nodes[0].applied.iter().all(is_on_all_nodes)
    }

    /// Runs until the procedure completes.
    pub(super) fn finish_growing(&mut self) -> Result<(), ScenarioViolation> {
        for _ in 0..GROW_SECONDS_MAX {
            if self.growth == Growth::Done {
                return Ok(());
            }
            self.run_for(1_000_000)?;
        }
        Err(violation!("the nodes did not form a cluster; stuck at {:?}", self.growth))
    }
}

/// Maximum lag, in entries, of a learner that is promoted.
const LAG_MAX: u64 = 100;
const GROW_SECONDS_MAX: u64 = 60;
