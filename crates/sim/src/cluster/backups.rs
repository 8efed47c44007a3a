//! Nodes that are started from old backups of their data directories.
//!
//! Most backups are taken from a leader that was cut off, so they end with entries that are never committed. After the
//! restore, peers reject the node's connections because they remember a later incarnation (ADR 0026). The node still
//! receives their messages until it has restarted as non-voting, and must not commit the stale entries meanwhile.

use super::clients::STREAMS;
use super::durable_log::DurableLog;
use super::{Cluster, ClusterEvent};
use crate::disk::Disk;

/// The progress of one backup and restore. The numbers are node positions.
pub(super) enum BackupStep {
    Idle,
    /// The node is about to be stopped and backed up.
    Chosen(usize),
    /// The node continues, and the backup ages.
    Taken(usize, Box<(Disk, DurableLog)>),
    /// The node runs on the backup.
    Restored(usize),
}

impl Cluster {
    /// Performs one step. Returns the next step and the delay before it, in microseconds.
    pub(super) fn continue_backup(&mut self, step: BackupStep) -> (BackupStep, u64) {
        match step {
            BackupStep::Restored(node) => {
                self.stop_if_running(node);
                self.nodes[node].config.voters.has_lost_state = true;
                (BackupStep::Idle, POLL_US)
            }
            BackupStep::Idle | BackupStep::Chosen(_) | BackupStep::Taken(..) if !self.has_faults => {
                (BackupStep::Idle, POLL_US)
            }
            BackupStep::Idle => self.choose_backup_node(),
            BackupStep::Chosen(node) => {
                self.stop_if_running(node);
                let backup = Box::new((self.nodes[node].disk.clone(), self.nodes[node].durable_log.clone()));
                (BackupStep::Taken(node, backup), self.rng.between(2_000_000, 8_000_000))
            }
            BackupStep::Taken(node, backup) if self.can_lose(node) => {
                let (disk, holds) = *backup;
                self.restore_backup(node, disk, holds);
                (BackupStep::Restored(node), self.rng.between(100_000, 2_000_000))
            }
            step @ BackupStep::Taken(..) => (step, POLL_US),
        }
    }

    fn choose_backup_node(&mut self) -> (BackupStep, u64) {
        let stream = self.rng.index(STREAMS);
        let node = self.presumed_leader(stream);
        if !self.can_lose(node) {
            return (BackupStep::Idle, POLL_US);
        }
        // Long enough for the others to elect a leader, which overwrites what this node appends from now on.
        let until_us = self.now_us + 1_500_000;
        for peer in 0..self.nodes.len() {
            self.partitions.extend([((node, peer), until_us), ((peer, node), until_us)]);
        }
        (BackupStep::Chosen(node), self.rng.between(1_000, 400_000))
    }

    fn restore_backup(&mut self, at: usize, disk: Disk, holds: DurableLog) {
        self.stop_if_running(at);
        self.counts.backups_restored += 1;
        let node = &mut self.nodes[at];
        node.disk = disk;
        node.lost_disk = Some((node.config.voters.local_id, std::mem::replace(&mut node.durable_log, holds)));
        let after_us = self.rng.between(1_000, 300_000);
        self.schedule(after_us, at, ClusterEvent::Restart);
    }

    fn stop_if_running(&mut self, node: usize) {
        if self.nodes[node].shard.is_some() {
            self.kill(node);
        }
    }
}

/// The delay before the operator checks again whether the next step can begin.
const POLL_US: u64 = 100_000;
