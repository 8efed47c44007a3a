//! Log corruption: a bit flips in the log of a stopped node.
//!
//! The next recovery detects the corrupt extent. The node moves to a new epoch, and its groups replace its replicas.

use engine::log::{Geometry, SegmentNo};
use engine::shard::{Shard, ShardConfig};

use super::node::ShardFiles;
use super::{Cluster, to_usize};
use crate::rng::Rng;

impl ShardFiles {
    /// Corrupts an extent that is followed by others, so that it cannot be mistaken for a torn write.
    ///
    /// Returns `Some(true)` if recovery must skip the extent. Returns `Some(false)` if only a later read can detect it,
    /// which `allow_latent` permits. Otherwise undoes the flip and returns `None`.
    fn flip_bit(&mut self, config: &ShardConfig, allow_latent: bool, rng: &mut Rng) -> Option<bool> {
        let geometry = Geometry { segment_bytes: config.segment_bytes };
        let lsn = self.durable_log.random_inner_extent(rng)?;
        let segment = geometry.segment(lsn);
        let offset = to_usize(geometry.offset(lsn)) + rng.index(EXTENT_BYTES);
        let flip = |files: &mut Self| {
            if let Some(byte) = files.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset)) {
                *byte ^= 1;
            }
        };
        let end = |files: &Self| Shard::recover(config.clone(), &files.disk).map(|(_, recovered)| recovered.end);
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

    /// Flips a bit, unless recovery would read it. Returns true if it has.
    pub(super) fn flip_before_replay(&mut self, config: &ShardConfig, segment: SegmentNo, offset: usize) -> bool {
        let recover = |files: &Self| Shard::recover(config.clone(), &files.disk).map(|(_, recovered)| recovered).ok();
        let flip = |files: &mut Self| {
            let byte = &mut files.disk.bytes_mut(segment).expect("the segment exists")[offset];
            *byte ^= 1;
            *byte
        };
        let Some(before) = recover(self).filter(|before| before.discarded_corruption.is_none()) else { return false };
        let flipped = flip(self);
        let is_latent = recover(self) == Some(before);
        if is_latent {
            self.bit_flips.push((segment, offset, flipped));
        } else {
            flip(self);
        }
        is_latent
    }

    /// Reverts all bit flips, so that any later failed read is the node's own fault.
    pub(super) fn revert_bit_flips(&mut self) {
        for (segment, offset, flipped) in self.bit_flips.drain(..).rev() {
            let byte = self.disk.bytes_mut(segment).and_then(|bytes| bytes.get_mut(offset));
            byte.into_iter().filter(|byte| **byte == flipped).for_each(|byte| *byte ^= 1);
        }
    }
}

impl Cluster {
    /// Kills a node, and corrupts the log of one of its shards.
    pub(super) fn corrupt_log(&mut self, node: usize) {
        self.kill(node);
        let shard = self.rng.index(self.nodes[node].directory.shards.len());
        let config = self.shard_config(node, shard);
        let allow_latent = self.corrupt_node.is_some() || self.rng.one_in(8);
        let directory = &mut self.nodes[node].directory;
        let Some(affects_recovery) = directory.shards[shard].flip_bit(&config, allow_latent, &mut self.rng) else {
            return;
        };
        directory.is_corrupt |= affects_recovery;
        // The log may continue before its former end.
        directory.shards[shard].created_at.clear();
        // Mark the node even if recovery skips the extent, because checkpoint rows may still point into it.
        self.corrupt_node = Some(node);
        self.counts.corruptions += 1;
        self.note(node, format_args!("has a flipped bit on shard {shard}, which affects recovery: {affects_recovery}"));
    }
}

/// Minimum size of an extent.
const EXTENT_BYTES: usize = 4096;
