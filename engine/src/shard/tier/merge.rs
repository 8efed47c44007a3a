//! Small chunks are made one, so that the list of a group grows with its records and not with time.
//!
//! ```text
//! eight of the youngest chunks, alike in size -> Merge -> stored -> ChangeChunks: it takes their place, an entry of the group -> their objects go
//! ```
//! Each record is written again once for each size that there is, and a large chunk is left alone. Where sizes go up and down there may never be eight
//! alike: then, once there are many, the eight that cost least.

use std::collections::BTreeMap;
use std::ops::Range;

use model::StreamId;
use model::mutation::Mutation;
use tiering::{Chunk, ChunkId};

use crate::event::{Effect, Effects, Merge, Now, TierJob};
use crate::shard::timer::earliest;
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::{ControlOp, MERGED};

/// The merging of chunks. One at a time.
#[derive(Debug, Default)]
pub(super) struct Merging {
    asked: Option<Asked>,
    /// There may be some.
    is_due: bool,
    /// A chunk of which little is needed.
    sifted: Option<Sifted>,
    /// Groups of which some could not be merged: they rest until then, and how long that is.
    resting: BTreeMap<usize, (u64, u64)>,
    /// When the first of them has its turn again.
    retry_at_us: Option<u64>,
}

/// The position of a group, its chunk, and what is needed of that: of these streams, from these numbers on.
type Sifted = (usize, Chunk, Vec<(StreamId, u64)>);

/// What is made one, for a group that is led here.
#[derive(Debug)]
struct Asked {
    /// The position of the group.
    at: usize,
    merge: Merge,
    /// It is, and the group is told by this entry.
    told: Option<u64>,
}

impl Merging {
    /// A group has a chunk more, or is led here by now.
    pub(super) const fn look(&mut self) {
        self.is_due = true;
    }

    /// Of this chunk little is needed.
    pub(super) fn sift(&mut self, group: usize, chunk: Chunk, kept: Vec<(StreamId, u64)>) {
        (self.sifted, self.is_due) = (Some((group, chunk, kept)), true);
    }

    /// Returns true while a chunk is waiting to be rewritten or is being rewritten.
    pub(super) fn is_rewriting(&self) -> bool {
        self.sifted.is_some() || self.asked.as_ref().is_some_and(|asked| asked.merge.kept.is_some())
    }

    /// Begins nothing more.
    pub(super) const fn rest(&mut self) {
        (self.is_due, self.retry_at_us) = (false, None);
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        self.retry_at_us.filter(|_| self.asked.is_none())
    }

    /// Those of a group could not be merged. Others have their turn.
    fn rest_for(&mut self, now: Now, at: usize) {
        let pause_us = self.resting.get(&at).map_or(RETRY_US, |(_, pause_us)| (2 * pause_us).min(RETRY_US_MAX));
        self.resting.insert(at, (now.mono_us + pause_us, pause_us));
    }

    /// What is made of a group's chunks now.
    pub(super) fn under_way(&self, group: usize) -> Option<ChunkId> {
        self.asked.as_ref().filter(|asked| asked.at == group).map(|asked| asked.merge.id)
    }
}

impl Shard {
    /// Begins to merge chunks of a group that is led here, when it has many.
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
            // It has its turn when the tier keeps up again.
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
            // See `next_to_store`.
            if group.applied_term != group.replica.term() {
                merging.is_due = true;
                continue;
            }
            let id = group.name_chunk().expect("it leads");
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

    /// They are one object, or could not be made one.
    pub(super) fn merged(&mut self, now: Now, result: Result<Chunk, String>, effects: &mut Effects) {
        let Asked { at, merge, .. } = self.tier.merging.asked.take().expect("what is merged was asked for");
        self.tier.merging.is_due = true;
        let Ok(chunk) = result else {
            return self.tier.merging.rest_for(now, at);
        };
        // Otherwise it is a stray.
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

/// Chunks that lie one behind the other, none of them large, and are to be one.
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

/// Chunks below the same of these are alike. Eight below the last one are as large as a chunk gets.
const SIZES: [u32; 3] = [64 << 10, 512 << 10, 4 << 20];
/// The youngest chunks, among which small ones are looked for.
const LOOKED_MAX: usize = 1024;
/// More that are small are merged though they are not alike.
const SMALL_MAX: usize = 64;
/// Pause after some could not be merged; each that follows is twice as long, since an object may be missing for good.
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
            "before a large one as well"
        );
        assert_eq!(mergeable(&chunks(&[&[1; 7][..], &[5000], &[1; 7]].concat())), None, "but not with it");
        assert_eq!(mergeable(&chunks(&[1, 100].repeat(32))), None);
        let many = [&[1, 100].repeat(20)[..], &[2, 1, 1, 100, 1, 1, 1, 1], &[1, 100].repeat(20)].concat();
        assert_eq!(mergeable(&chunks(&many)), Some(41..49));
    }
}
