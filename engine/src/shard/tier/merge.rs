//! Merges small chunks of similar size, so that a group's chunk list grows with its data and not with time.
//!
//! ```text
//! eight recent chunks of similar size -> Merge -> uploaded -> a ChangeChunks entry replaces them
//!   -> old objects deleted
//! ```
//!
//! Each record is rewritten once per size class, and large chunks are never merged. If sizes fluctuate, there may never
//! be eight similar chunks in a row. Once there are many small chunks, the cheapest run of eight is merged instead.

use std::collections::VecDeque;
use std::ops::Range;

use model::Backoff;
use tiering::{Chunk, ChunkId};

use crate::event::{ChunkMergeJob, Effect, Effects, TierJob};
use crate::log::tier_job::{ChunkPatch, Purge};
use crate::shard::context::Context;
use crate::shard::deadline::earliest;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::repair::chunk_reports::{ChunkKey, repairing_term};
use crate::shard::tier::Tier;
use crate::stream::op::{ControlOp, MERGE_CHUNKS_MAX};

/// The state of chunk merging. A shard runs one merge at a time.
#[derive(Debug, Default)]
pub(super) struct ChunkMerger {
    current: Option<MergeInProgress>,
    /// True if there may be chunks to merge.
    is_due: bool,
    /// A chunk that is waiting to be rewritten without its deleted records.
    pending_rewrite: Option<ChunkRewrite>,
    /// The repairs that wait to be written, each with the term in which its frames were collected. There is at most
    /// one for each concurrent pass, and one for records that no chunk names.
    pending_patches: VecDeque<(GroupSlot, Option<u64>, ChunkPatch)>,
    /// The time at which the earliest backoff ends.
    retry_at_us: Option<u64>,
}

/// The pause after a group's merge has failed, which lets other groups proceed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MergeBackoff {
    until_us: u64,
    length_us: Backoff<RETRY_US, RETRY_US_MAX>,
}

/// A chunk of a group, and the records to keep.
#[derive(Debug)]
struct ChunkRewrite {
    slot: GroupSlot,
    chunk: Chunk,
    kept: Purge,
}

/// A merge in progress for a group that this node leads.
#[derive(Debug)]
struct MergeInProgress {
    slot: GroupSlot,
    merge: ChunkMergeJob,
    /// The index of the entry that records the result, once the merged chunk is uploaded.
    entry_index: Option<u64>,
}

impl ChunkMerger {
    /// Requests a check, because a group has a new chunk or this node has become its leader.
    pub(super) const fn request_check(&mut self) {
        self.is_due = true;
    }

    /// Queues a chunk to be rewritten with only the `kept` records.
    pub(super) fn queue_rewrite(&mut self, slot: GroupSlot, chunk: Chunk, kept: Purge) {
        self.pending_rewrite = Some(ChunkRewrite { slot, chunk, kept });
        self.is_due = true;
    }

    /// Returns true while a chunk is waiting to be rewritten or is being rewritten.
    pub(super) fn is_rewriting(&self) -> bool {
        self.pending_rewrite.is_some() || self.current.as_ref().is_some_and(|current| current.merge.purge.is_some())
    }

    fn start(
        &mut self,
        effects: &mut Effects,
        group: &mut Group,
        chunks: Vec<Chunk>,
        purge: Option<Purge>,
        patch: Option<ChunkPatch>,
    ) {
        let id = group.allocate_chunk_id().expect("this node leads the group");
        let merge = ChunkMergeJob { group: group.id, id, applied_index: group.applied_index, chunks, purge, patch };
        effects.push(Effect::Tier(TierJob::Merge(merge.clone())));
        self.current = Some(MergeInProgress { slot: group.slot, merge, entry_index: None });
    }

    /// Starts no further merges.
    pub(super) const fn stop(&mut self) {
        self.is_due = false;
        self.retry_at_us = None;
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        self.retry_at_us.filter(|_| self.current.is_none())
    }

    /// Returns the ID of the chunk that is being built for a group.
    pub(super) fn in_flight_chunk(&self, slot: GroupSlot) -> Option<ChunkId> {
        self.current.as_ref().filter(|current| current.slot == slot).map(|current| current.merge.id)
    }
}

impl Tier {
    /// Queues the result of a chunk's repair. The patch may be dropped, so the caller must check the tier later.
    pub(crate) fn queue_patch(&mut self, slot: GroupSlot, term: Option<u64>, patch: ChunkPatch) {
        self.merger.pending_patches.push_back((slot, term, patch));
        self.merger.is_due = true;
    }

    /// Returns true until the queued patches have failed, or are in the chunk lists.
    pub(crate) fn is_patching(&self) -> bool {
        !self.merger.pending_patches.is_empty()
            || self.merger.current.as_ref().is_some_and(|it| it.merge.patch.is_some())
    }

    /// Returns the inputs of the merge in progress.
    pub(crate) fn merged_chunks(&self) -> Vec<ChunkKey> {
        let merges = self.merger.current.iter().map(|current| &current.merge);
        merges.flat_map(|merge| merge.chunks.iter().map(|chunk| (merge.group, chunk.id))).collect()
    }

    /// Starts a merge if a group that this node leads has enough small chunks, or a chunk to rewrite. The chunks that
    /// `is_corrupt` accepts are not merged with others.
    pub(crate) fn merge_chunks(&mut self, step: &mut Step<'_>, is_corrupt: impl Fn(ChunkKey) -> bool) {
        if let Some(MergeInProgress { slot, merge, entry_index: Some(index) }) = &self.merger.current
            && (!step.groups.leads_in(step.cx, *slot, merge.id.term) || step.groups[*slot].applied_index >= *index)
        {
            // A restore needs the corrupt chunk until a catalog lists its successor.
            if merge.patch.is_some() && step.groups.leads_in(step.cx, *slot, merge.id.term) {
                self.request_catalog(*slot, step.now);
            }
            self.merger.current = None;
        }
        let merger = &mut self.merger;
        if merger.current.is_some()
            || !(merger.is_due || merger.retry_at_us.is_some_and(|at_us| at_us <= step.now.mono_us))
        {
            return;
        }
        merger.is_due = true;
        merger.retry_at_us = None;
        if self.merger.pending_patches.is_empty() && self.is_upload_urgent(&step.cx.config, step.log) {
            // Uploads have priority. Merging resumes when they have caught up.
            return;
        }
        let merger = &mut self.merger;
        merger.is_due = false;
        while let Some((slot, term, patch)) = merger.pending_patches.pop_front() {
            let may_patch = |group: &Group| {
                repairing_term(group) == term && patch.source.is_none_or(|id| group.applied.tiered.chunks.contains(id))
            };
            if step.groups.get(slot).is_some_and(may_patch) {
                return merger.start(step.effects, &mut step.groups[slot], Vec::new(), None, Some(patch));
            }
        }
        let mut pending_rewrite = merger.pending_rewrite.take();
        for group in step.groups.iter_mut() {
            let slot = group.slot;
            if !group.may_maintain_tier() {
                continue;
            }
            let chunks = &group.applied.tiered.chunks;
            let of_group = pending_rewrite.take_if(|rewrite| rewrite.slot == slot && chunks.contains(rewrite.chunk.id));
            let youngest: Vec<_> = chunks.iter_from(chunks.len().saturating_sub(CANDIDATES_MAX)).copied().collect();
            let (chunks, kept) = match (of_group, mergeable(&youngest, |chunk| is_corrupt((group.id, chunk.id)))) {
                (Some(rewrite), _) => (vec![rewrite.chunk], Some(rewrite.kept)),
                (None, Some(eight)) => (youngest[eight].to_vec(), None),
                (None, None) => continue,
            };
            // A purge has its own retry schedule, and must not wait for merges that keep failing.
            if let Some(MergeBackoff { until_us, .. }) = self.per_group[slot].merge_backoff
                && step.now.mono_us < until_us
                && kept.is_none()
            {
                merger.retry_at_us = earliest(&[merger.retry_at_us, Some(until_us)]);
                continue;
            }
            // The term must be durable before it is used in chunk IDs. See `Tier::next_upload`.
            if group.applied_term != group.replica.term() {
                merger.is_due = true;
                continue;
            }
            merger.start(step.effects, group, chunks, kept, None);
            merger.pending_rewrite = pending_rewrite;
            return;
        }
    }

    /// Handles the result of a merge.
    ///
    /// `chunk` is `None` if the merge failed or cannot be recorded. Otherwise the open extent must have space.
    pub(crate) fn on_merge_done(&mut self, step: &mut Step<'_>, chunk: Option<Chunk>) {
        let MergeInProgress { slot, merge, .. } = self.merger.current.take().expect("a merge is in progress");
        self.merger.is_due = true;
        // A merged object that is not recorded becomes an orphan.
        let Some(state) = self.per_group.get_mut(slot) else { return };
        let Some(chunk) = chunk else {
            let backoff = state.merge_backoff.get_or_insert_default();
            backoff.until_us = step.now.mono_us + backoff.length_us.increase();
            return;
        };
        state.merge_backoff = None;
        step.cx.stats.tier_merged_total += merge.chunks.len() as u64;
        let replaced = merge.replaced();
        let index = step.groups[slot].next_index();
        step.stage_control(slot, ControlOp::ChangeChunks { put: Some(chunk), up_to: 0, removed: replaced }, None);
        self.merger.current = Some(MergeInProgress { slot, merge, entry_index: Some(index) });
    }

    /// Returns true if this node still leads the group of the merge in progress, in the same term.
    pub(crate) fn leads_merge(&self, cx: &Context, groups: &Groups) -> bool {
        self.merger.current.as_ref().is_some_and(|current| groups.leads_in(cx, current.slot, current.merge.id.term))
    }
}

/// Returns a run of consecutive small chunks to merge.
fn mergeable(chunks: &[Chunk], is_corrupt: impl Fn(&Chunk) -> bool) -> Option<Range<usize>> {
    let size = |chunk: &Chunk| SIZES.iter().position(|max| chunk.frames_bytes < *max).filter(|_| !is_corrupt(chunk));
    let first = chunks.len().saturating_sub(CANDIDATES_MAX);
    let young = &chunks[first..];
    let runs = || {
        young.windows(MERGE_CHUNKS_MAX).enumerate().filter(|(_, eight)| eight.iter().all(|chunk| size(chunk).is_some()))
    };
    let is_alike = |(_, eight): &(usize, &[Chunk])| eight.iter().all(|chunk| size(chunk) == size(&eight[0]));
    let cost = |(_, eight): &(usize, &[Chunk])| eight.iter().map(|chunk| u64::from(chunk.frames_bytes)).sum::<u64>();
    let has_many = || young.iter().filter(|chunk| size(chunk).is_some()).count() > SMALL_MAX;
    let (at, _) = runs().rfind(is_alike).or_else(|| runs().min_by_key(cost).filter(|_| has_many()))?;
    Some(first + at..first + at + MERGE_CHUNKS_MAX)
}

/// The upper bounds of the size classes. Merging eight chunks of the last class yields the largest chunk size.
const SIZES: [u32; 3] = [64 << 10, 512 << 10, 4 << 20];
/// The number of most recent chunks that are considered for merging.
const CANDIDATES_MAX: usize = 1024;
/// With more small chunks than this, chunks of different size classes are merged too.
const SMALL_MAX: usize = 64;
/// The initial backoff after a failed merge. It doubles with each failure, because an object may be permanently
/// missing.
const RETRY_US: u64 = 10_000_000;
const RETRY_US_MAX: u64 = 600_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_similar_chunks_are_merged_or_else_the_cheapest_run() {
        let chunks = |sizes: &[u32]| -> Vec<Chunk> {
            let id = ChunkId { term: 1, number: 1 };
            sizes
                .iter()
                .map(|kib| Chunk { id, bytes: 0, frames_bytes: kib << 10, tail_bytes: 0, arrived_s: (0, 0) })
                .collect()
        };
        let mergeable = |chunks: &[Chunk]| mergeable(chunks, |_| false);
        assert_eq!(mergeable(&chunks(&[1; 7])), None);
        assert_eq!(mergeable(&chunks(&[1; 20])), Some(12..20));
        assert_eq!(mergeable(&chunks(&[&[100; 8][..], &[1; 7]].concat())), Some(0..8));
        assert_eq!(
            mergeable(&chunks(&[&[1; 8][..], &[5000], &[1; 7]].concat())),
            Some(0..8),
            "a run before a large chunk is merged too"
        );
        assert_eq!(
            mergeable(&chunks(&[&[1; 7][..], &[5000], &[1; 7]].concat())),
            None,
            "a run never includes a large chunk"
        );
        assert_eq!(mergeable(&chunks(&[1, 100].repeat(32))), None);
        let many = [&[1, 100].repeat(20)[..], &[2, 1, 1, 100, 1, 1, 1, 1], &[1, 100].repeat(20)].concat();
        assert_eq!(mergeable(&chunks(&many)), Some(41..49));
    }
}
