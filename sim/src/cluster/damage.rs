//! Log corruption: a bit flips in the log of a stopped node.
//!
//! The next recovery detects and skips the corrupt extent, and the node fetches the lost entries from its peers.

use engine::log::Geometry;
use engine::shard::{Recovered, Shard};

use super::{Broken, Cluster, Node, small};
use crate::rng::Rng;

impl Node {
    /// Corrupts an extent that is followed by others, so that it cannot be mistaken for a torn write.
    ///
    /// Returns `Some(true)` if recovery must skip the extent. Returns `Some(false)` if only a later read can detect it,
    /// which `allow_latent` permits. Otherwise undoes the flip and returns `None`.
    fn flip(&mut self, later: bool, rng: &mut Rng) -> Option<bool> {
        let geometry = Geometry { segment_bytes: self.config.segment_bytes };
        let lsn = self.holds.one_of(rng)?;
        let (segment, offset) = (geometry.segment(lsn), small(geometry.offset(lsn)) + rng.at(EXTENT_BYTES));
        let flip = |node: &mut Self| {
            if let Some(byte) = node.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset)) {
                *byte ^= 1;
            }
        };
        let end = |node: &Self| Shard::recover(node.config.clone(), &node.disk).map(|(_, recovered)| recovered.end);
        let before = end(self);
        flip(self);
        let is_met = match end(self) {
            Err(refusal) if refusal.is_passable => true,
            // A changed log end means that recovery treated the last extents as a torn write.
            found @ Ok(_) if later && found == before => false,
            Ok(_) | Err(_) => {
                flip(self);
                return None;
            }
        };
        self.flipped
            .extend(self.disk.bytes_mut(segment).and_then(|bytes| Some((segment, offset, *bytes.get(offset)?))));
        Some(is_met)
    }

    /// Reverts all bit flips, so that any later failed read is the node's own fault.
    pub(super) fn unflip(&mut self) {
        for (segment, offset, flipped) in self.flipped.drain(..).rev() {
            let byte = self.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset));
            byte.into_iter().filter(|byte| **byte == flipped).for_each(|byte| *byte ^= 1);
        }
    }

    /// Recovers as a server does, skipping corrupt extents if necessary.
    pub(super) fn recover(&mut self) -> Result<(Shard, Recovered), Broken> {
        let found = Shard::recover(self.config.clone(), &self.disk);
        if !self.is_damaged || !found.as_ref().is_err_and(|refusal| refusal.is_passable) {
            return found.map_err(|error| error.text);
        }
        self.config.voters.has_lost = true;
        Shard::recover(self.config.clone(), &self.disk).map_err(|error| error.text)
    }
}

impl Cluster {
    /// Corrupts a node's log, unless another node is missing data: an entry stored on only those two would be lost.
    pub(super) fn damage(&mut self, node: usize) {
        if !self.can_lose(node) {
            return;
        }
        self.kill(node);
        let Self { nodes, rng, flawed, .. } = self;
        let may_stay = flawed.is_some() || rng.below(8) == 0;
        let Some(is_met_at_start) = nodes[node].flip(may_stay, rng) else { return };
        nodes[node].is_damaged |= is_met_at_start;
        // Mark the node even if recovery skips the extent, because checkpoint rows may still point into it.
        *flawed = Some(node);
        self.counts.damaged += 1;
    }
}

/// Minimum size of an extent.
const EXTENT_BYTES: usize = 4096;
