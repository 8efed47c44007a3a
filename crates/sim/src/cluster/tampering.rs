//! The planted bugs that the driver of a simulated cluster node injects. See also `single_node::tampering`.

use engine::event::{Effect, TierJob};
use model::planted_bugs::{Mutation, chosen};
use tiering::ChunkListUpdate;

use super::Cluster;

impl Cluster {
    /// Returns the effect that the driver executes instead of `effect`.
    pub(super) fn tamper_with_effect(&self, node: usize, shard: usize, effect: Effect) -> Effect {
        // A shard publishes an empty chunk list for a replica that it removes.
        if chosen() == Some(Mutation::RemovalDeletesChunks)
            && let Effect::Tier(TierJob::UpdateChunks(group, ChunkListUpdate::Replace(chunks))) = &effect
            && chunks.is_empty()
        {
            let known = self.nodes[node].directory.shards[shard].disk.known_chunks.chunks(*group);
            return Effect::Tier(TierJob::Delete(*group, known.iter().map(|chunk| chunk.id).collect()));
        }
        effect
    }
}
