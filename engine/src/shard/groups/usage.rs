//! Storage usage of streams and basins, for the usage metrics. See `docs/reference/s2-compatibility.md`.

use std::collections::BTreeMap;

use model::{BasinId, GroupId};

use crate::event::{Reply, ReplyTo, UsageScope};
use crate::shard::groups::step::Step;

impl Step<'_> {
    /// Replies with the stored metered bytes. Only applied records count, of all groups or `only` of one.
    pub(crate) fn meter_storage(&mut self, to: ReplyTo, scope: UsageScope, only: Option<GroupId>) {
        let groups = || self.groups.iter().filter(move |group| only.is_none_or(|id| id == group.id));
        let usages = || groups().map(|group| &group.applied.streams.usage);
        let stored = match scope {
            UsageScope::BasinsAfter(basin) => {
                let mut sums = BTreeMap::<BasinId, u64>::new();
                // A basin on the merged page is also on the first page of every group that has it.
                for (basin, stored) in usages().flat_map(|usage| usage.basins_after(basin).take(BASINS_MAX)) {
                    self.cx.work.add(1);
                    *sums.entry(basin).or_default() += stored;
                }
                sums.into_iter().take(BASINS_MAX).collect()
            }
            UsageScope::Basin(basin) => vec![(basin, usages().map(|usage| usage.get(basin)).sum())],
            UsageScope::Stream(target) => match self.groups.require_stream(self.cx, &target) {
                Err(failure) => return self.fail(to, failure),
                Ok(stream_ref) => {
                    let stream = self.groups.stream(stream_ref);
                    let stored_bytes = self.groups[stream_ref.slot].applied.streams.stored_bytes(stream.applied);
                    let stored = vec![(stream.applied.basin, stored_bytes)];
                    // The stream's creation may not be durable yet.
                    return self.reply_after(self.groups.apply_point(stream_ref), to, Reply::StorageUsage(stored));
                }
            },
        };
        self.effects.reply(to, Reply::StorageUsage(stored));
    }
}

/// The maximum number of basins in one reply.
const BASINS_MAX: usize = 512;
