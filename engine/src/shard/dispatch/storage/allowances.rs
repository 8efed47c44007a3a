//! The shard's side of [allowances](crate::allowances): reports what it uses, and applies its allowance.

use crate::allowances::{Resources, ShardUsage};
use crate::idempotency::KEY_BYTES;
use crate::shard::groups::step::Step;
use crate::shard::{Dispatcher, Shard};

impl Shard {
    /// Returns the shard's use of the resources that it shares with the node's other shards.
    #[must_use]
    pub fn usage(&self) -> ShardUsage {
        let Dispatcher { replicator, tier, .. } = &self.dispatcher;
        let segments = self.log.segments();
        let reserve_count = self.log.reserve_count(replicator.persist_queue_bytes());
        let used = Resources {
            segments: segments.needed_count(reserve_count) - tier.cached_segments_count(&self.cx.config, &self.log),
            streams: self.groups.pooled_streams_count() as u64,
            keyed_rows_bytes: self.groups.data_rows_bytes() as u64,
            idempotency_keys_bytes: (self.groups.keys_count() * KEY_BYTES) as u64,
        };
        ShardUsage { used, held_segments: segments.held_count(reserve_count) }
    }
}

impl Dispatcher {
    pub(crate) fn on_allowance(&self, step: &mut Step<'_>, allowance: Resources) {
        step.log.set_allowance(allowance.segments, self.replicator.persist_queue_bytes());
        step.cx.streams_max = allowance.streams;
        step.cx.data_rows_bytes_max = usize::try_from(allowance.keyed_rows_bytes).unwrap_or(usize::MAX);
        step.cx.keys_bytes_max = usize::try_from(allowance.idempotency_keys_bytes).unwrap_or(usize::MAX);
        step.cx.unchecked_keys_count = 0;
    }
}
