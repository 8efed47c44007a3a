//! Storage usage of streams and basins, for the usage metrics. See `docs/reference/s2-compatibility.md`.

use std::collections::BTreeMap;

use model::BasinId;

use crate::event::{Effects, Reply, ReplyTo, StorageOf};
use crate::shard::Shard;

impl Shard {
    /// Replies with the stored metered bytes. Only applied records count.
    pub(crate) fn meter_storage(&mut self, to: ReplyTo, of: StorageOf, effects: &mut Effects) {
        let groups = self.state.groups.iter();
        let stored = match of {
            StorageOf::BasinsAfter(basin) => {
                let mut sums = BTreeMap::<BasinId, u64>::new();
                // A basin on the merged page is also on the first page of every group that has it.
                for (basin, stored) in groups.flat_map(|g| g.agreed.catalog.stored.basins_after(basin).take(BASINS_MAX))
                {
                    self.work.add(1);
                    *sums.entry(basin).or_default() += stored;
                }
                sums.into_iter().take(BASINS_MAX).collect()
            }
            StorageOf::Basin(basin) => vec![(basin, groups.map(|group| group.agreed.catalog.stored.of(basin)).sum())],
            StorageOf::Stream(target) => match self.existing_place(&target) {
                Err(refusal) => return self.fail(to, refusal, effects),
                Ok(place) => {
                    let stream = self.stream(place);
                    let stored = vec![(stream.agreed.basin, stream.agreed.index.metered_bytes())];
                    // The stream's creation may not be durable yet.
                    return self.reply_after(self.ticket(place), to, Reply::Stored(stored), effects);
                }
            },
        };
        effects.reply(to, Reply::Stored(stored));
    }
}

/// The maximum number of basins in one reply.
const BASINS_MAX: usize = 512;
