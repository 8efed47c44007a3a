//! Log corruption: a bit flips in the log of a stopped node.
//!
//! The next recovery detects and skips the corrupt extent, and the node fetches the lost entries from its peers.

use engine::log::Geometry;
use engine::shard::{RecoverySummary, Shard};

use super::{Cluster, ClusterNode, to_usize};
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

impl ClusterNode {
    /// Corrupts an extent that is followed by others, so that it cannot be mistaken for a torn write.
    ///
    /// Returns `Some(true)` if recovery must skip the extent. Returns `Some(false)` if only a later read can detect it,
    /// which `allow_latent` permits. Otherwise undoes the flip and returns `None`.
    fn flip_bit(&mut self, allow_latent: bool, rng: &mut Rng) -> Option<bool> {
        let geometry = Geometry { segment_bytes: self.config.segment_bytes };
        let lsn = self.durable_log.random_inner_extent(rng)?;
        let (segment, offset) = (geometry.segment(lsn), to_usize(geometry.offset(lsn)) + rng.index(EXTENT_BYTES));
        let flip = |node: &mut Self| {
            if let Some(byte) = node.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset)) {
                *byte ^= 1;
            }
        };
        let end = |node: &Self| Shard::recover(node.config.clone(), &node.disk).map(|(_, recovered)| recovered.end);
        let before = end(self);
        flip(self);
        let affects_recovery = match end(self) {
            Err(error) if error.is_skippable => true,
            // A changed log end means that recovery treated the last extents as a torn write.
            recovery @ Ok(_) if allow_latent && recovery == before => false,
            Ok(_) | Err(_) => {
                flip(self);
                return None;
            }
        };
        self.bit_flips
            .extend(self.disk.bytes_mut(segment).and_then(|bytes| Some((segment, offset, *bytes.get(offset)?))));
        Some(affects_recovery)
    }

    /// Reverts all bit flips, so that any later failed read is the node's own fault.
    pub(super) fn revert_bit_flips(&mut self) {
        for (segment, offset, flipped) in self.bit_flips.drain(..).rev() {
            let byte = self.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset));
            byte.into_iter().filter(|byte| **byte == flipped).for_each(|byte| *byte ^= 1);
        }
    }

    /// Recovers as a server does, skipping corrupt extents if necessary.
    pub(super) fn recover(&mut self) -> Result<(Shard, RecoverySummary), ScenarioViolation> {
        let recovery = Shard::recover(self.config.clone(), &self.disk);
        if !self.is_corrupt || !recovery.as_ref().is_err_and(|recovery_error| recovery_error.is_skippable) {
            return recovery.map_err(ScenarioViolation::from);
        }
        self.config.voters.has_lost_state = true;
        Shard::recover(self.config.clone(), &self.disk).map_err(ScenarioViolation::from)
    }
}

impl Cluster {
    /// Corrupts a node's log, unless another node is missing data: an entry stored on only those two would be lost.
    pub(super) fn corrupt_log(&mut self, node: usize) {
        if !self.can_lose(node) {
            return;
        }
        self.kill(node);
        let Self { nodes, rng, corrupt_node, .. } = self;
        let allow_latent = corrupt_node.is_some() || rng.below(8) == 0;
        let Some(affects_recovery) = nodes[node].flip_bit(allow_latent, rng) else { return };
        nodes[node].is_corrupt |= affects_recovery;
        // Mark the node even if recovery skips the extent, because checkpoint rows may still point into it.
        *corrupt_node = Some(node);
        self.counts.corruptions += 1;
    }
}

/// Minimum size of an extent.
const EXTENT_BYTES: usize = 4096;
