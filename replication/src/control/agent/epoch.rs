//! The rule by which a node with drives moves to a new epoch without a restart
//! (docs/contributors/design/drives.md#drive-failures).
//!
//! A drive takes its replicas and tombstones with it, so the node no longer knows which member IDs it has used. It
//! therefore creates only members of an epoch in which it has lost no drive. Drives can change in any way while the
//! node is stopped, so each start needs a new epoch, as each failure does.

use model::planted_bugs::planted;

use super::RETRY_MS;
use crate::control::Now;
use crate::control::node::{NodeFacts, next_epoch};
use crate::control::shard::{ShardDrive, ShardReplicas};

/// Decides when the node needs a new epoch.
#[derive(Debug, Default)]
pub(super) struct EpochGuard {
    /// The number of shards that did not run at the previous poll, or `None` before the first.
    offline_count: Option<usize>,
    /// True if a drive may have been lost in the current epoch.
    is_due: bool,
    /// True if a replica of the current epoch should move to another drive.
    pub(super) is_wanted: bool,
    /// True if the controller has accepted a heartbeat. Until then, a new epoch would hide a stale data directory.
    is_accepted: bool,
    retry_ms: u64,
}

impl EpochGuard {
    /// Notes the state of the drives. Returns true if the node may create members of its current epoch.
    pub(super) fn observe(&mut self, facts: &NodeFacts, shards: &[ShardReplicas]) -> bool {
        let offline_count = shards.iter().filter(|shard| !shard.is_online()).count();
        let may_have_lost = match self.offline_count.replace(offline_count) {
            Some(before) => offline_count > before,
            // Only a node that has had drives has two epochs.
            None => has_drives(shards) || facts.epoch > facts.intact_since_epoch,
        };
        self.is_due |= planted!(may_have_lost, DriveLossKeepsEpoch => false);
        !self.is_due
    }

    /// Returns the epoch to record, if one is due or wanted, and was not requested lately.
    pub(super) fn request(&mut self, now: Now, current: u64) -> Option<u64> {
        if !(self.is_due || self.is_wanted) || !self.is_accepted || now.mono_ms < self.retry_ms {
            return None;
        }
        self.retry_ms = now.mono_ms + RETRY_MS;
        Some(next_epoch(current, now.wall_ms))
    }

    pub(super) const fn on_accepted(&mut self) {
        self.is_accepted = true;
    }

    /// Notes that a new epoch is durable. No member has it yet, so it also covers failures since its request.
    pub(super) const fn on_recorded(&mut self) {
        self.is_due = false;
        self.is_wanted = false;
        self.retry_ms = 0;
    }
}

/// Returns true if the node has drives besides its data directory, or has gained shards.
pub(super) fn has_drives(shards: &[ShardReplicas]) -> bool {
    shards.iter().any(|shard| ShardDrive { free_bytes: None, ..shard.drive } != ShardDrive::default())
}
