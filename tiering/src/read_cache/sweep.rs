//! Read-ahead for a consumer that sweeps a chunk, stream after stream (docs/contributors/design/tier.md#sweeps).
//!
//! The frames are divided into *stripes* of equal size. Once a sweep has used two adjacent units, one request fetches
//! the units up to the end of the next stripe. A consumer of a few streams among many thus gets no read-ahead.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::GroupId;
use quick_cache::sync::GuardResult;

use super::metadata::part_of;
use super::{ReadCache, unit_key};
use crate::chunk::Chunk;
use crate::lookup::{FrameLocation, chunk_name};
use crate::pages::PAGE_BYTES;
use crate::units::Unit;

impl ReadCache {
    /// Starts fetching the units after `run`, if the unit before it is cached.
    pub(super) fn prefetch_neighbours(self: &Arc<Self>, group: GroupId, run: &FrameLocation) {
        let FrameLocation { open, directory, range, .. } = run;
        let chunk = *open.chunk();
        let is_cached = |unit: &Unit| self.pages.contains_key(&unit_key(group, &chunk, unit));
        let previous =
            directory.unit_at(range.start).and_then(|unit| directory.unit_at(unit.frames.start.checked_sub(1)?));
        if !directory.has_small_units() || !previous.as_ref().is_some_and(is_cached) {
            return;
        }
        let stripe_bytes = (self.pages.capacity() / STRIPES_IN_CACHE).clamp(1, PAGE_BYTES);
        let end = (range.end / stripe_bytes + 2) * stripe_bytes;
        let is_wanted = |unit: &Unit| unit.frames.start >= range.end && !is_cached(unit);
        let units: Vec<_> = directory.covering(range.end..end).skip_while(|unit| !is_wanted(unit)).collect();
        if !units.is_empty()
            && let Ok(permit) = Arc::clone(&self.prefetch_permits).try_acquire_owned()
        {
            let cache = Arc::clone(self);
            tokio::spawn(async move {
                cache.fetch_adjacent(group, &chunk, units).await;
                drop(permit);
            });
        }
    }

    /// Fetches the first of these units that are neither cached nor on their way. Reads of them wait for the result,
    /// and fetch their own if it fails.
    async fn fetch_adjacent(&self, group: GroupId, chunk: &Chunk, units: Vec<Unit>) {
        let mut claimed = Vec::new();
        for unit in units {
            match self.pages.get_value_or_guard(&unit_key(group, chunk, &unit), Some(Duration::ZERO)) {
                GuardResult::Guard(guard) => claimed.push((unit, guard)),
                GuardResult::Value(_) | GuardResult::Timeout if claimed.is_empty() => {}
                GuardResult::Value(_) | GuardResult::Timeout => break,
            }
        }
        let Some(((first, _), (last, _))) = claimed.first().zip(claimed.last()) else { return };
        let range = first.stored.start..last.stored.end;
        let name = chunk_name(group, chunk.id);
        let Ok(bytes) = self.with_stall_timeout(self.bucket.get_range(&name, range.clone())).await else { return };
        for (unit, guard) in claimed {
            // The slice of a raw unit would keep all others in memory.
            if let Ok(frames) = unit.decode(Bytes::copy_from_slice(&part_of(&bytes, &range, &unit.stored))) {
                let _ = guard.insert(frames);
            }
        }
    }
}

/// The cache has room for this many stripes. A consumer sweeps about 16 chunks at a time, and needs two in each.
const STRIPES_IN_CACHE: u64 = 128;
