//! Scenarios in which an operator works on the cluster while the usual faults continue, and the simulated handshake.
//!
//! Every scenario, with or without an operator, uses the real [`PeerFilter`] to decide which nodes can exchange
//! messages.

use clap::ValueEnum;
use replication::{Configuration, PeerFilter, ReplicaConfig};

use super::backups::BackupStep;
use super::{Cluster, ClusterEvent, ClusterNode};
use crate::violation::{ScenarioViolation, violation};

/// The procedure that the operator repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Procedure {
    /// Add and remove nodes with commands that are interrupted and that conflict
    Membership,
    /// Start nodes from old backups of their data directories
    Backups,
}

/// The state of the operator's procedure.
pub(super) enum Operator {
    /// Holds the configuration whose successor is being recorded, or `None` between two changes.
    Membership(Option<Configuration>),
    Backups(BackupStep),
}

impl ClusterNode {
    /// Returns the configuration that the node has recorded.
    pub(super) fn configuration(&self) -> Configuration {
        configuration(&self.config.voters, self.configuration_number)
    }

    /// Records the voters in `self.config` as configuration `number`, as a running node does.
    pub(super) fn record_configuration(&mut self, number: u32) {
        self.configuration_number = number;
        self.filter.record(&self.configuration());
    }

    /// Activates the recorded configuration at a restart. A growing cluster accepts the promotion of its learners.
    pub(super) fn activate_configuration(&mut self, is_growing: bool) {
        let active = self.configuration();
        self.filter = PeerFilter::new(&active);
        if is_growing && !active.learners.is_empty() {
            self.filter.record(&Configuration { number: active.number + 1, learners: Vec::new(), ..active });
        }
    }
}

impl Cluster {
    pub(super) fn start_operator(&mut self, procedure: Procedure) {
        self.operator = Some(match procedure {
            Procedure::Membership => Operator::Membership(None),
            Procedure::Backups => Operator::Backups(BackupStep::Idle),
        });
        self.schedule(3_000_000, 0, ClusterEvent::Operate);
    }

    /// Performs the operator's next step.
    pub(super) fn operate(&mut self) {
        let (operator, after_us) = match self.operator.take() {
            Some(Operator::Membership(base)) => {
                let (base, after_us) = self.change_membership(base);
                (Operator::Membership(base), after_us)
            }
            Some(Operator::Backups(step)) => {
                let (step, after_us) = self.continue_backup(step);
                (Operator::Backups(step), after_us)
            }
            None => return,
        };
        self.operator = Some(operator);
        self.schedule(after_us, 0, ClusterEvent::Operate);
    }

    /// Returns whether the handshake lets node `to` receive messages from node `from`.
    pub(super) fn accepts(&self, from: usize, to: usize) -> bool {
        let sender = &self.nodes[from];
        let admitted = self.nodes[to].filter.admit(sender.config.voters.local_id, sender.filter.accepted());
        admitted.is_ok() && !self.runs_on_old_backup(from)
    }

    /// Returns whether a node runs on an old backup and has not yet restarted as non-voting.
    pub(super) fn runs_on_old_backup(&self, node: usize) -> bool {
        matches!(self.operator, Some(Operator::Backups(BackupStep::Restored(restored))) if restored == node)
    }

    /// Returns the number for a configuration that all members record at once.
    pub(super) fn next_configuration_number(&self) -> u32 {
        self.nodes.iter().map(|node| node.configuration_number).max().unwrap_or(0) + 1
    }

    /// Lets the operator complete the current procedure after the faults have ended.
    pub(super) fn finish_operating(&mut self) -> Result<(), ScenarioViolation> {
        for _ in 0..FINISH_SECONDS_MAX {
            if matches!(self.operator, None | Some(Operator::Membership(None) | Operator::Backups(BackupStep::Idle))) {
                return Ok(());
            }
            self.run_for(1_000_000)?;
        }
        Err(violation!("the operator cannot complete the procedure:\n{}", self.debug_state()))
    }
}

/// Returns the configuration with these voters.
pub(super) fn configuration(voters: &ReplicaConfig, number: u32) -> Configuration {
    Configuration { number, members: voters.members.clone(), learners: voters.learners.clone() }
}

const FINISH_SECONDS_MAX: u64 = 60;
