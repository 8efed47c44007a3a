//! The operator, who works on the cluster while the usual faults continue.

use replication::control::{ClusterRequest, Setting};

use super::scenario::{Procedure, ScenarioKind};
use super::{Actor, Cluster};
use crate::violation::{ScenarioViolation, violation};

impl Cluster {
    /// Starts the nodes that join later, unless the procedure does that, and schedules the operator's work.
    pub(super) fn start_operator(&mut self) {
        if !self.scenario.has(Procedure::Grow) {
            (self.initial_members.len()..self.nodes.len()).for_each(|node| self.power_on(node));
        }
        if self.scenario.has_rewinds() {
            self.drive_marks();
        }
        let backups = (self.scenario.kind == ScenarioKind::Operator(Procedure::Scale)).then_some(Procedure::Backups);
        for procedure in self.scenario.procedures().chain(backups) {
            let after_us = self.rng.between(3_000_000, 10_000_000);
            self.schedule_actor(Actor::Operator(procedure), after_us);
        }
    }

    pub(super) fn drive_operator(&mut self, procedure: Procedure) {
        let after_us = match procedure {
            Procedure::Scale | Procedure::Drives if self.is_loss_in_progress() => Some(1_000_000),
            Procedure::Grow => self.grow(),
            Procedure::Scale => Some(self.scale()),
            Procedure::Backups => self.continue_backup(),
            Procedure::Recover => Some(self.continue_loss()),
            Procedure::Drives => Some(self.operate_drives()),
            Procedure::Copies => self.continue_copies().map_err(|problem| self.violation = Some(problem)).ok(),
        };
        if let Some(after_us) = after_us {
            self.schedule_actor(Actor::Operator(procedure), after_us);
        }
    }

    /// Restarts the single server with a peer listener, or starts the next node. Returns the next delay.
    fn grow(&mut self) -> Option<u64> {
        if self.is_standalone {
            self.kill(0);
            self.is_standalone = false;
            return Some(self.rng.between(1_000, 3_000_000));
        }
        let Some(node) = self.nodes.iter().position(|node| !node.is_powered) else {
            if self.has_faults && self.rng.one_in(2) {
                self.command(ClusterRequest::Set(Setting::ReplicationFactor(5)));
            }
            return None;
        };
        self.power_on(node);
        // The cluster stays at three nodes for a while.
        Some(if node == 2 { self.rng.between(5_000_000, 15_000_000) } else { self.rng.between(1_000, 3_000_000) })
    }

    /// Lets the operators complete their procedures after the faults have ended.
    pub(super) fn finish_operating(&mut self) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + FINISH_SECONDS_MAX * 1_000_000;
        while !self.scenario.procedures().all(|procedure| self.is_complete(procedure)) {
            if self.now_us >= until_us {
                let open: Vec<_> = self.scenario.procedures().filter(|it| !self.is_complete(*it)).collect();
                let loss = &self.loss;
                return Err(violation!(
                    "the operator has not finished {open:?} after {FINISH_SECONDS_MAX} s: {loss:?}"
                ));
            }
            self.run_for(1_000_000)?;
        }
        if self.scenario.has(Procedure::Drives) { self.finish_drives() } else { Ok(()) }
    }

    fn is_complete(&self, procedure: Procedure) -> bool {
        match procedure {
            Procedure::Backups | Procedure::Drives => true,
            Procedure::Grow => self.nodes.iter().all(|node| node.is_powered),
            Procedure::Scale => self.zone_outage.is_none(),
            Procedure::Recover => !self.is_loss_in_progress(),
            Procedure::Copies => self.are_copies_settled(),
        }
    }
}

const FINISH_SECONDS_MAX: u64 = 120;
