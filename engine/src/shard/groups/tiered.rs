//! Per-group state of the tier: the chunk list.

use tiering::{ChunkListUpdate, IndexedChunkList};

use crate::event::{Effect, Effects};
use crate::log::tier_job::TierJob;
use crate::shard::config::ShardConfig;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;

/// The replicated state of a group's data in the tier.
#[derive(Debug, Default)]
pub(crate) struct TieredState {
    /// The records of entries up to this index are in chunks or have been trimmed.
    pub(crate) up_to: u64,
    pub(crate) chunks: IndexedChunkList,
}

impl Groups {
    /// Publishes the chunk lists of all groups to the tier's I/O threads.
    pub(crate) fn publish_all_chunks(&self, config: &ShardConfig, effects: &mut Effects) {
        self.slots().for_each(|slot| self.publish_chunks(config, slot, effects));
    }

    /// Publishes the chunk list of one group.
    pub(crate) fn publish_chunks(&self, config: &ShardConfig, slot: GroupSlot, effects: &mut Effects) {
        if config.has_tier {
            let id = self.groups[slot].id;
            let applied = &self.groups[slot].applied;
            effects.push(Effect::Tier(TierJob::UpdateChunks(
                id,
                ChunkListUpdate::Replace(applied.tiered.chunks.iter().copied().collect()),
            )));
        }
    }

    /// Returns true if a group still exists, this node still leads it in the given term, and is not draining.
    pub(crate) fn leads_in(&self, cx: &Context, slot: GroupSlot, term: u64) -> bool {
        self.get(slot).is_some_and(|group| group.leader_state.is_some() && group.replica.term() == term)
            && !cx.is_draining
    }
}
