//! Nodes that are started from old backups of their data directories.
//!
//! Most backups are taken from a leader that was cut off, so they end with entries that are never committed. After the
//! restore, peers reject the node's connections because they remember a later incarnation
//! (docs/contributors/design/peers.md#stale-directories-and-clocks). The node still receives their messages until it
//! has moved to a new epoch, and must not commit the stale entries meanwhile.

use super::Cluster;
use super::node::Directory;

/// The progress of one backup and restore. The numbers are machines.
pub(super) enum BackupStep {
    Idle,
    /// The node is about to be stopped and backed up.
    Chosen(usize),
    /// The node continues, and the backup ages.
    Taken(usize, Box<Directory>),
}

impl Cluster {
    /// Performs one step. Returns the delay before the next one, in microseconds.
    pub(super) fn continue_backup(&mut self) -> Option<u64> {
        // A large cluster needs time to move replicas to and from the node, and to suffer other losses.
        let pause_us_max = if self.scenario.is_large() { 30_000_000 } else { 8_000_000 };
        let (next, after_us) = match std::mem::replace(&mut self.backup, BackupStep::Idle) {
            BackupStep::Idle | BackupStep::Chosen(_) | BackupStep::Taken(..) if !self.has_faults => return None,
            BackupStep::Idle => self.choose_backup_node(),
            BackupStep::Chosen(node) => {
                self.kill(node);
                self.note(node, format_args!("is backed up"));
                let backup = Box::new(self.nodes[node].directory.clone());
                (BackupStep::Taken(node, backup), self.rng.between(2_000_000, pause_us_max))
            }
            BackupStep::Taken(node, backup)
                if backup.cached_map.is_none() || backup.store.node != self.nodes[node].id() =>
            {
                (BackupStep::Idle, POLL_US)
            }
            BackupStep::Taken(node, backup) if self.claim_loss(node) => {
                self.note(node, format_args!("is restored from its backup"));
                self.counts.backups_restored += 1;
                self.replace_directory(node, Directory { restored_epoch: Some(backup.store.epoch), ..*backup });
                (BackupStep::Idle, self.rng.between(POLL_US, pause_us_max / 2))
            }
            step @ BackupStep::Taken(..) => (step, POLL_US),
        };
        self.backup = next;
        Some(after_us)
    }

    fn choose_backup_node(&mut self) -> (BackupStep, u64) {
        let stream = self.rng.index(self.streams.len());
        let node = self.presumed_leader(self.target(stream).group);
        // Long enough for the others to elect a leader, which overwrites what this node appends from now on.
        self.partition(node, 1_500_000);
        (BackupStep::Chosen(node), self.rng.between(1_000, 400_000))
    }
}

/// The delay before the operator checks again whether the next step can begin.
const POLL_US: u64 = 100_000;
