//! A bit flips in the log of a node that is down. Its next start finds that, passes it over, and gets what it has lost from the others.

use engine::log::Geometry;
use engine::shard::{Recovered, Shard};

use super::{Broken, Cluster, Node, small};
use crate::rng::Rng;

impl Node {
    /// Damages an extent that others follow, so it is no torn end. Where the start has to do without it that is true; else whoever reads it
    /// finds out, if it may be so for `later`.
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
            // The last ones are taken for torn.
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

    /// Bits flip back: whatever is not found from now on was lost by the node itself.
    pub(super) fn unflip(&mut self) {
        for (segment, offset, flipped) in self.flipped.drain(..).rev() {
            let byte = self.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset));
            byte.into_iter().filter(|byte| **byte == flipped).for_each(|byte| *byte ^= 1);
        }
    }

    /// As a server starts: without what is damaged, if it has to.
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
    /// Damages the log of a node. Not while another one lacks something: what only two have would be lost with both.
    pub(super) fn damage(&mut self, node: usize) {
        if !self.can_lose(node) {
            return;
        }
        self.kill(node);
        let Self { nodes, rng, flawed, .. } = self;
        let may_stay = flawed.is_some() || rng.below(8) == 0;
        let Some(is_met_at_start) = nodes[node].flip(may_stay, rng) else { return };
        nodes[node].is_damaged |= is_met_at_start;
        // Also what a start passes over: the checkpoint may have rows that lead there.
        *flawed = Some(node);
        self.counts.damaged += 1;
    }
}

/// No extent is smaller.
const EXTENT_BYTES: usize = 4096;
