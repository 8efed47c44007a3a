//! The shard's side of [grants](crate::grants): reports what it uses, and applies what it is granted.

use crate::grants::{Resources, ShardUsage};
use crate::shard::groups::step::Step;
use crate::shard::{Dispatcher, Shard};

impl Shard {
    /// Returns the shard's use of the resources that it shares with the node's other shards.
    #[must_use]
    pub fn usage(&self) -> ShardUsage {
        let Dispatcher { replicator, tier, .. } = &self.dispatcher;
        let (segments, reserve_count) = (self.log.segments(), self.log.reserve_count(replicator.persist_queue_bytes()));
        let used = Resources {
            segments: segments.needed_count(reserve_count) - tier.cached_segments_count(&self.cx.config, &self.log),
            streams: self.groups.pooled_streams_count() as u64,
            keyed_rows_bytes: self.groups.data_rows_bytes() as u64,
        };
        ShardUsage { used, held_segments: segments.held_count(reserve_count) }
    }
}

impl Dispatcher {
    pub(super) fn on_granted(&self, step: &mut Step<'_>, grant: Resources) {
        step.log.set_grant(grant.segments, self.replicator.persist_queue_bytes());
        step.cx.streams_max = grant.streams;
        step.cx.data_rows_bytes_max = usize::try_from(grant.keyed_rows_bytes).unwrap_or(usize::MAX);
    }
}
