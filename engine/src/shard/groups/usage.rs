//! Storage usage of streams and basins, for the usage metrics. See `docs/reference/s2-compatibility.md`.

use std::collections::BTreeMap;

use model::BasinId;

use crate::event::{Effects, Reply, ReplyTo, UsageScope};
use crate::shard::context::Context;
use crate::shard::groups::Groups;

impl Groups {
    /// Replies with the stored metered bytes. Only applied records count.
    pub(crate) fn meter_storage(&mut self, cx: &mut Context, to: ReplyTo, scope: UsageScope, effects: &mut Effects) {
        let groups = self.groups.values();
        let stored = match scope {
            UsageScope::BasinsAfter(basin) => {
                let mut sums = BTreeMap::<BasinId, u64>::new();
                // A basin on the merged page is also on the first page of every group that has it.
                for (basin, stored) in groups.flat_map(|g| g.applied.catalog.usage.basins_after(basin).take(BASINS_MAX))
                {
                    cx.work.add(1);
                    *sums.entry(basin).or_default() += stored;
                }
                sums.into_iter().take(BASINS_MAX).collect()
            }
            UsageScope::Basin(basin) => vec![(basin, groups.map(|group| group.applied.catalog.usage.get(basin)).sum())],
            UsageScope::Stream(target) => match self.require_stream(cx, &target) {
                Err(failure) => return self.fail(to, failure, effects),
                Ok(stream_ref) => {
                    let stream = self.stream(stream_ref);
                    let stored_bytes = self.groups[stream_ref.slot].applied.catalog.stored_bytes(stream.applied);
                    let stored = vec![(stream.applied.basin, stored_bytes)];
                    // The stream's creation may not be durable yet.
                    return self.reply_after(self.apply_point(stream_ref), to, Reply::StorageUsage(stored), effects);
                }
            },
        };
        effects.reply(to, Reply::StorageUsage(stored));
    }
}

/// The maximum number of basins in one reply.
const BASINS_MAX: usize = 512;
