//! Size-tiered compaction of small chunks, so that a group's chunk list grows with its data and not with time.
//!
//! ```text
//! eight recent chunks of similar size -> Merge -> uploaded -> a ChangeChunks entry replaces them -> old objects deleted
//! ```
//!
//! Each record is rewritten once per size class, and large chunks are never merged. If sizes fluctuate, there may never
//! be eight similar chunks in a row. Once there are many small chunks, the cheapest run of eight is merged instead.

use std::collections::BTreeMap;
use std::ops::Range;

use model::StreamId;
use model::mutation::Mutation;
use tiering::{Chunk, ChunkId};

use crate::event::{Effect, Effects, Merge, Now, TierJob};
use crate::shard::timer::earliest;
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::{ControlOp, MERGED};

/// The state of chunk compaction. A shard runs one merge at a time.
#[derive(Debug, Default)]
pub(super) struct Merging {
    asked: Option<Asked>,
    /// True if there may be chunks to merge.
    is_due: bool,
    /// A chunk that is waiting to be rewritten without its deleted records.
    sifted: Option<Sifted>,
    /// The groups whose last merge failed, each with the end and the length of its backoff.
    resting: BTreeMap<usize, (u64, u64)>,
    /// The time at which the earliest backoff ends.
    retry_at_us: Option<u64>,
}

/// A group index, a chunk, and the first live sequence number of each stream to keep.
type Sifted = (usize, Chunk, Vec<(StreamId, u64)>);

/// A merge in progress for a group that this node leads.
#[derive(Debug)]
struct Asked {
    /// The index of the group.
    at: usize,
    merge: Merge,
    /// The index of the entry that records the result, once the merged chunk is uploaded.
    told: Option<u64>,
}

impl Merging {
    /// Requests a check, because a group has a new chunk or this node has become its leader.
    pub(super) const fn look(&mut self) {
        self.is_due = true;
    }

    /// Queues a chunk to be rewritten with only the `kept` records.
    pub(super) fn sift(&mut self, group: usize, chunk: Chunk, kept: Vec<(StreamId, u64)>) {
        (self.sifted, self.is_due) = (Some((group, chunk, kept)), true);
    }

    /// Returns true while a chunk is waiting to be rewritten or is being rewritten.
    pub(super) fn is_rewriting(&self) -> bool {
        self.sifted.is_some() || self.asked.as_ref().is_some_and(|asked| asked.merge.kept.is_some())
    }

    /// Starts no further merges.
    pub(super) const fn rest(&mut self) {
        (self.is_due, self.retry_at_us) = (false, None);
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        self.retry_at_us.filter(|_| self.asked.is_none())
    }

    /// Backs off a group whose merge failed, so that other groups can proceed.
    fn rest_for(&mut self, now: Now, at: usize) {
        let pause_us = self.resting.get(&at).map_or(RETRY_US, |(_, pause_us)| (2 * pause_us).min(RETRY_US_MAX));
        self.resting.insert(at, (now.mono_us + pause_us, pause_us));
    }

    /// Returns the ID of the chunk that is being built for a group.
    pub(super) fn under_way(&self, group: usize) -> Option<ChunkId> {
        self.asked.as_ref().filter(|asked| asked.at == group).map(|asked| asked.merge.id)
    }
}

impl Shard {
    /// Starts a merge if a group that this node leads has enough small chunks, or a chunk to rewrite.
    pub(super) fn merge_chunks(&mut self, now: Now, effects: &mut Effects) {
        if let Some(Asked { at, merge, told: Some(index) }) = &self.tier.merging.asked
            && (self.state.groups[*at].applied_index >= *index || !self.leads_in(*at, merge.id.term))
        {
            self.tier.merging.asked = None;
        }
        let merging = &mut self.tier.merging;
        if merging.asked.is_some() || !(merging.is_due || merging.retry_at_us.is_some_and(|at| at <= now.mono_us)) {
            return;
        }
        (merging.is_due, merging.retry_at_us) = (true, None);
        if self.must_hurry() {
            // Uploads have priority. Compaction resumes when they have caught up.
            return;
        }
        let merging = &mut self.tier.merging;
        merging.is_due = false;
        let mut sifted = merging.sifted.take();
        for (at, group) in self.state.groups.iter_mut().enumerate() {
            if group.lead.is_none() {
                continue;
            }
            let chunks = &group.agreed.tiered.chunks;
            let of_group = sifted.take_if(|(of, chunk, _)| *of == at && chunks.contains(chunk.id));
            let youngest: Vec<_> = chunks.iter_from(chunks.len().saturating_sub(LOOKED_MAX)).copied().collect();
            let (chunks, kept) = match (of_group, mergeable(&youngest)) {
                (Some((_, chunk, kept)), _) => (vec![chunk], Some(kept.into())),
                (None, Some(eight)) => (youngest[eight].to_vec(), None),
                (None, None) => continue,
            };
            // A purge has its own retry schedule, and must not wait for merges that keep failing.
            if let Some((until_us, _)) = merging.resting.get(&at).filter(|(until_us, _)| now.mono_us < *until_us)
                && kept.is_none()
            {
                merging.retry_at_us = earliest(&[merging.retry_at_us, Some(*until_us)]);
                continue;
            }
            // The term must be durable before it is used in chunk IDs. See `next_upload`.
            if group.applied_term != group.replica.term() {
                merging.is_due = true;
                continue;
            }
            let id = group.name_chunk().expect("this node leads the group");
            let merge = Merge { group: group.id, id, chunks, kept };
            let mut job = merge.clone();
            if Mutation::MergeDropsLast.is_on() {
                job.chunks.truncate(MERGED - 1);
            }
            effects.push(Effect::Tier(TierJob::Merge(job)));
            merging.asked = Some(Asked { at, merge, told: None });
            merging.sifted = sifted;
            return;
        }
    }

    /// Handles the result of a merge.
    pub(super) fn merged(&mut self, now: Now, result: Result<Chunk, String>, effects: &mut Effects) {
        let Asked { at, merge, .. } = self.tier.merging.asked.take().expect("a merge is in progress");
        self.tier.merging.is_due = true;
        let Ok(chunk) = result else {
            return self.tier.merging.rest_for(now, at);
        };
        // Otherwise the new object is an orphan.
        if self.leads_in(at, merge.id.term) && self.make_room(now, CONTROL_BYTES_MAX, effects) {
            self.stats.tier_merged_total += merge.chunks.len() as u64;
            if merge.kept.is_some() {
                self.tier.garbage.note_rewrite(now, at, merge.chunks[0].id, chunk.id);
            }
            let gone = merge.chunks.iter().map(|chunk| chunk.id).collect();
            let index = self.state.groups[at].next_index();
            self.stage_control(at, ControlOp::ChangeChunks { put: Some(chunk), up_to: 0, gone }, None);
            self.tier.merging.asked = Some(Asked { at, merge, told: Some(index) });
            self.tier.merging.resting.remove(&at);
        } else {
            self.tier.merging.rest_for(now, at);
        }
    }
}

/// Returns a run of consecutive small chunks to merge.
fn mergeable(chunks: &[Chunk]) -> Option<Range<usize>> {
    let size = |chunk: &Chunk| SIZES.iter().position(|max| chunk.frames_bytes < *max);
    let first = chunks.len().saturating_sub(LOOKED_MAX);
    let young = &chunks[first..];
    let runs =
        || young.windows(MERGED).enumerate().filter(|(_, eight)| eight.iter().all(|chunk| size(chunk).is_some()));
    let is_alike = |(_, eight): &(usize, &[Chunk])| eight.iter().all(|chunk| size(chunk) == size(&eight[0]));
    let cost = |(_, eight): &(usize, &[Chunk])| eight.iter().map(|chunk| u64::from(chunk.frames_bytes)).sum::<u64>();
    let has_many = || young.iter().filter(|chunk| size(chunk).is_some()).count() > SMALL_MAX;
    let (at, _) = runs().rfind(is_alike).or_else(|| runs().min_by_key(cost).filter(|_| has_many()))?;
    Some(first + at..first + at + MERGED)
}

/// The upper bounds of the size classes. Merging eight chunks of the last class yields the largest chunk size.
const SIZES: [u32; 3] = [64 << 10, 512 << 10, 4 << 20];
/// The number of most recent chunks that are considered for merging.
const LOOKED_MAX: usize = 1024;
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
    fn the_youngest_that_are_alike_are_merged_and_of_too_many_others_the_smallest() {
        let chunks = |sizes: &[u32]| -> Vec<Chunk> {
            let id = ChunkId { term: 1, number: 1 };
            sizes
                .iter()
                .map(|kib| Chunk { id, bytes: 0, frames_bytes: kib << 10, tail_bytes: 0, arrived_s: (0, 0) })
                .collect()
        };
        assert_eq!(mergeable(&chunks(&[1; 7])), None);
        assert_eq!(mergeable(&chunks(&[1; 20])), Some(12..20));
        assert_eq!(mergeable(&chunks(&[&[100; 8][..], &[1; 7]].concat())), Some(0..8));
        assert_eq!(
            mergeable(&chunks(&[&[1; 8][..], &[5000], &[1; 7]].concat())),
            Some(0..8),
            "a run before a large chunk is merged too"
        );
        assert_eq!(mergeable(&chunks(&[&[1; 7][..], &[5000], &[1; 7]].concat())), None, "a run never includes a large chunk");
        assert_eq!(mergeable(&chunks(&[1, 100].repeat(32))), None);
        let many = [&[1, 100].repeat(20)[..], &[2, 1, 1, 100, 1, 1, 1, 1], &[1, 100].repeat(20)].concat();
        assert_eq!(mergeable(&chunks(&many)), Some(41..49));
    }
}
