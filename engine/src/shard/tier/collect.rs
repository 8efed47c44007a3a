//! Tier garbage collection: deletes chunks without live records, and orphans, which are objects in no group's chunk
//! list.
//!
//! ```text
//! each chunk: a stream has live records in it -> remember that stream, and recheck once it has none
//!             no stream has live records      -> ChangeChunks entry -> the object is deleted
//!             some records are deleted        -> compaction rewrites the live records (see PurgeSchedule)
//! each group: old objects in no chunk list    -> an empty ChangeChunks entry confirms leadership and an up-to-date list
//!                                             -> the objects that are still unlisted are deleted
//! ```
//!
//! An object is deleted only after a later catalog has been written. An older catalog shows streams starting with
//! records in that object, so a restore from it would find a gap and drop everything after it.
//!
//! An object counts as old if its uploader recorded it in the group long ago, or never will because it lost leadership
//! or its process ended.

use std::collections::{BTreeMap, BTreeSet};

use model::mutation::planted;
use model::{GroupId, StreamId};
use tiering::lineage::{awaits_confirmation, restores_between};
use tiering::{Change, Chunk, ChunkId, Slice};

use crate::event::{Effect, Effects, Listing, Looked, Now, TierJob};
use crate::shard::group::Group;
use crate::shard::tier::purge::{PurgeSchedule, Usage};
use crate::shard::{CONTROL_BYTES_MAX, Shard};
use crate::stream::op::ControlOp;

/// The progress of garbage collection.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    /// For each chunk, by group index and ID, a stream known to have live records in it.
    keepers: BTreeMap<(usize, ChunkId), Keeper>,
    /// The next chunk to check, as group index and position in the chunk list.
    next: (usize, usize),
    asked: Option<Asked>,
    /// Unlisted objects that await deletion, each batch with its group index and the last entry that involved it.
    dropped: Vec<(usize, u64, Vec<ChunkId>)>,
    /// The time of the next step, or 0 before the first poll.
    at_us: u64,
    rounds: u32,
}

/// A stream with live records in a chunk.
#[derive(Debug, Clone, Copy)]
struct Keeper {
    stream: StreamId,
    /// The end sequence number of the stream's records in the chunk.
    end: u64,
    /// When the chunk is next checked for deleted records.
    purge: PurgeSchedule,
}

/// The check in progress, with the group index and the term in which this node started it as leader.
#[derive(Debug)]
struct Asked {
    at: usize,
    term: u64,
    what: What,
}

#[derive(Debug)]
enum What {
    /// Searching this chunk's index for a stream with live records.
    Chunk(Chunk),
    /// Measuring the live part of this chunk, with the usage found so far.
    Needed(Chunk, Usage),
    /// Listing the group's objects.
    Objects,
    /// Checking a listing for orphans. Holds the unchecked objects and the orphans found so far.
    Listing(Vec<ChunkId>, Vec<ChunkId>),
    /// Waiting for this entry to be applied before deleting these orphans.
    Strays(Vec<ChunkId>, u64),
}

impl Garbage {
    /// Schedules objects for deletion once the group's catalog reflects entry `index`.
    pub(super) fn drop_objects(&mut self, group: usize, index: u64, objects: Vec<ChunkId>) {
        self.dropped.push((group, index, objects));
    }

    /// Records that chunk `old` of a group was rewritten as `new`, without its deleted records.
    pub(super) fn note_rewrite(&mut self, now: Now, group: usize, old: ChunkId, new: ChunkId) {
        if let Some(keeper) = self.keepers.get(&(group, old)).copied() {
            self.keepers.insert((group, new), Keeper { purge: keeper.purge.after_rewrite(now), ..keeper });
        }
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        let waits_for_timer = matches!(self.asked, None | Some(Asked { what: What::Listing(..), .. }));
        (waits_for_timer && self.at_us > 0).then_some(self.at_us)
    }
}

impl Shard {
    /// Advances garbage collection if its next step is due.
    pub(super) fn collect_garbage(&mut self, now: Now, effects: &mut Effects) {
        self.delete_dropped(effects);
        if let Some(Asked { what: What::Strays(..), .. }) = self.tier.garbage.asked {
            return self.drop_strays(now);
        }
        if let Some(Asked { what: What::Listing(..), .. }) = self.tier.garbage.asked
            && now.mono_us >= self.tier.garbage.at_us
            && let Some(Asked { at, term, what: What::Listing(unchecked, strays) }) = self.asked_of_garbage(now)
        {
            return self.check_listing(now, (at, term), (unchecked, strays), effects);
        }
        if self.tier.garbage.at_us == 0 {
            self.tier.garbage.at_us = now.mono_us + FIRST_US;
        }
        if self.tier.garbage.asked.is_some() || now.mono_us < self.tier.garbage.at_us {
            return;
        }
        for _ in 0..LOOKS {
            let (at, position) = self.tier.garbage.next;
            let Some(group) = self.state.groups.get(at) else {
                let garbage = &mut self.tier.garbage;
                (garbage.next, garbage.rounds) = ((0, 0), garbage.rounds + 1);
                garbage.at_us = now.mono_us + ROUND_US;
                return;
            };
            let term = group.replica.term();
            let chunk = group.agreed.tiered.chunks.get(position).filter(|_| group.lead.is_some()).copied();
            let Some(chunk) = chunk else {
                self.tier.garbage.next = (at + 1, 0);
                if group.lead.is_some() && self.tier.garbage.rounds.is_multiple_of(LIST_ROUNDS) {
                    effects.push(Effect::Tier(TierJob::List(group.id)));
                    self.tier.garbage.asked = Some(Asked { at, term, what: What::Objects });
                    return;
                }
                continue;
            };
            self.tier.garbage.next = (at, position + 1);
            let keeper = self.tier.garbage.keepers.get(&(at, chunk.id)).copied();
            let what = match keeper.filter(|keeper| self.needed_from(at, keeper.stream, keeper.end).is_some()) {
                Some(keeper) if !keeper.purge.is_due(now) => continue,
                Some(_) if self.tier.merging.is_rewriting() => {
                    // Chunks are rewritten one at a time. This one is next.
                    self.tier.garbage.next = (at, position);
                    break;
                }
                Some(_) => What::Needed(chunk, Usage::default()),
                None => What::Chunk(chunk),
            };
            effects.push(Effect::Tier(TierJob::Look(group.id, chunk, None)));
            self.tier.garbage.asked = Some(Asked { at, term, what });
            return;
        }
        self.tier.garbage.at_us = now.mono_us + PAUSE_US;
    }

    /// Returns the first sequence number of a stream that is live or in its trim grace period, if that is below `end`.
    fn needed_from(&self, at: usize, stream: StreamId, end: u64) -> Option<u64> {
        let Group { id, agreed, .. } = &self.state.groups[at];
        let floor = self.trimmed.floor((*id, stream), agreed.catalog.get(stream)?.trim_point);
        (floor < end).then_some(floor)
    }

    /// Takes the check in progress. Returns `None` if this node no longer leads the group in the same term.
    fn asked_of_garbage(&mut self, now: Now) -> Option<Asked> {
        self.tier.garbage.at_us = now.mono_us + PAUSE_US;
        let asked = self.tier.garbage.asked.take()?;
        self.leads_in(asked.at, asked.term).then_some(asked)
    }

    /// Handles a page of the streams that have records in the chunk being checked.
    pub(super) fn looked(&mut self, now: Now, result: Result<Looked, String>, effects: &mut Effects) {
        let Some(Asked { at, term, what }) = self.asked_of_garbage(now) else { return };
        let (chunk, needed) = match what {
            What::Chunk(chunk) => (chunk, None),
            What::Needed(chunk, usage) => (chunk, Some(usage)),
            What::Objects | What::Listing(..) | What::Strays(..) => return,
        };
        let Ok(Looked { streams, has_more }) = result else { return };
        if !self.state.groups[at].agreed.tiered.chunks.contains(chunk.id) {
            return;
        }
        self.work.add(streams.len() as u64);
        if let Some(needed) = needed {
            return self.looked_whole(now, (at, term, chunk), needed, (&streams, has_more), effects);
        }
        // Remember the newest stream, which is likely to be deleted last.
        let keeper = streams.iter().rfind(|slice| self.needed_from(at, slice.stream, slice.end_seq_num).is_some());
        if let Some(Slice { stream, end_seq_num: end, .. }) = keeper {
            let first = Keeper { stream: *stream, end: *end, purge: PurgeSchedule::new(now) };
            let keeper = self.tier.garbage.keepers.entry((at, chunk.id)).or_insert(first);
            (keeper.stream, keeper.end) = (*stream, *end);
            return;
        }
        let group = self.state.groups[at].id;
        if let Some(last) = streams.last().filter(|_| has_more) {
            effects.push(Effect::Tier(TierJob::Look(group, chunk, Some(last.stream))));
            self.tier.garbage.asked = Some(Asked { at, term, what: What::Chunk(chunk) });
        } else if self.make_room(now, CONTROL_BYTES_MAX, effects) {
            self.stage_control(at, ControlOp::ChangeChunks { put: None, up_to: 0, gone: vec![chunk.id] }, None);
            // The next chunk moves to this position in the list.
            let next = &mut self.tier.garbage.next;
            next.1 = next.1.saturating_sub(1);
        }
    }

    /// Adds a page of a chunk's index to its usage. After the last page, has the chunk rewritten if that is due.
    fn looked_whole(
        &mut self,
        now: Now,
        (at, term, chunk): (usize, u64, Chunk),
        mut usage: Usage,
        (streams, has_more): (&[Slice], bool),
        effects: &mut Effects,
    ) {
        for slice in streams {
            usage.add(slice, self.needed_from(at, slice.stream, slice.end_seq_num));
        }
        if let Some(last) = streams.last().filter(|_| has_more) {
            effects.push(Effect::Tier(TierJob::Look(self.state.groups[at].id, chunk, Some(last.stream))));
            self.tier.garbage.asked = Some(Asked { at, term, what: What::Needed(chunk, usage) });
            return;
        }
        let keeper = self.tier.garbage.keepers.get_mut(&(at, chunk.id));
        if keeper.is_some_and(|keeper| keeper.purge.decide_rewrite(now, &chunk, &usage)) {
            self.tier.merging.sift(at, chunk, usage.into_floors());
        }
    }

    /// Handles the listing of a group's objects in the bucket.
    pub(super) fn listed(&mut self, now: Now, result: Result<Listing, String>, effects: &mut Effects) {
        let Some(Asked { at, term, what: What::Objects }) = self.asked_of_garbage(now) else { return };
        let Ok(Listing { chunks: mut strays, confirmed_term }) = result else { return };
        // A restore may have missed objects. They are the only way to repeat it, so an operator must release them.
        let is_held = |id: &ChunkId| awaits_confirmation(id.term, term, confirmed_term);
        strays.retain(|id| planted!(!is_held(id), UnadoptedChunksDeleted => true));
        // An earlier leader's write-through objects may hold acknowledged records that are in no chunk yet.
        let Group { lead, agreed, .. } = &self.state.groups[at];
        let has_all = lead.as_ref().is_some_and(|lead| lead.seen.from() <= agreed.tiered.up_to);
        let is_hot = self.space.current().is_some_and(|current| self.tables.has_hot(current));
        if !has_all && (is_hot || self.tier.through < self.tables.left()) {
            return;
        }
        self.check_listing(now, (at, term), (strays, Vec::new()), effects);
    }

    /// Checks one page of a listing against the chunk list. After the last page, proposes the entry that confirms
    /// leadership before the orphans are deleted.
    fn check_listing(
        &mut self,
        now: Now,
        (at, term): (usize, u64),
        (mut unchecked, mut strays): (Vec<ChunkId>, Vec<ChunkId>),
        effects: &mut Effects,
    ) {
        let mut page = unchecked.split_off(unchecked.len().saturating_sub(LISTING_PAGE));
        self.keep_strays(at, &mut page);
        strays.append(&mut page);
        if !unchecked.is_empty() && strays.len() < STRAYS_MAX {
            self.tier.garbage.asked = Some(Asked { at, term, what: What::Listing(unchecked, strays) });
            return;
        }
        if strays.is_empty() || !self.make_room(now, CONTROL_BYTES_MAX, effects) {
            return;
        }
        // Another node may have become the leader and uploaded some of these objects.
        let index = self.state.groups[at].next_index();
        self.stage_control(at, ControlOp::ChangeChunks { put: None, up_to: 0, gone: Vec::new() }, None);
        self.tier.garbage.asked = Some(Asked { at, term, what: What::Strays(strays, index) });
    }

    /// Retains only the objects that are neither in the chunk list nor otherwise in use.
    fn keep_strays(&self, at: usize, objects: &mut Vec<ChunkId>) {
        let chunks = &self.state.groups[at].agreed.tiered.chunks;
        let overlooked = planted!(None, StaleListTrusted => chunks.iter().next_back().map(|chunk| chunk.id));
        let is_listed = |id: ChunkId| chunks.contains(id) && Some(id) != overlooked;
        let under_way = self.tier.chunks_under_way(at).chain(self.tier.merging.under_way(at));
        let dropped = self.tier.garbage.dropped.iter().flat_map(|(_, _, chunks)| chunks).copied();
        let known = under_way.chain(self.tier.answers.objects(at)).chain(dropped);
        let known: BTreeSet<_> = known.collect();
        objects.retain(|id| !is_listed(*id) && !known.contains(id));
    }

    /// Schedules the orphans for deletion once the confirming entry is applied. That shows that this node leads and has
    /// an up-to-date chunk list.
    fn drop_strays(&mut self, now: Now) {
        if let Some(Asked { at, term, what: What::Strays(_, index) }) = &self.tier.garbage.asked
            && self.leads_in(*at, *term)
            && self.state.groups[*at].applied_index < *index
        {
            return;
        }
        let Some(Asked { at, what: What::Strays(mut strays, index), .. }) = self.asked_of_garbage(now) else { return };
        self.keep_strays(at, &mut strays);
        strays.truncate(STRAYS_MAX);
        self.tier.garbage.drop_objects(at, index, strays);
    }

    /// Deletes the objects that were dropped before the start of a completed catalog.
    fn delete_dropped(&mut self, effects: &mut Effects) {
        let Self { tier, state, stats, .. } = self;
        let catalogs = &tier.catalogs;
        for (at, _, chunks) in tier.garbage.dropped.extract_if(.., |(at, index, _)| catalogs.index(*at) >= *index) {
            // Otherwise the current leader finds them as orphans.
            if state.groups[at].lead.is_some() && !chunks.is_empty() {
                stats.tier_deleted_total += chunks.len() as u64;
                effects.push(Effect::Tier(TierJob::Delete(state.groups[at].id, chunks)));
            }
        }
    }

    /// Handles the removal of chunks from a group's list. The leader deletes the objects; any that it misses are later
    /// found as orphans.
    pub(crate) fn chunks_dropped(&mut self, group: GroupId, chunks: &[ChunkId], effects: &mut Effects) {
        if !self.config.has_tier || chunks.is_empty() {
            return;
        }
        effects.push(Effect::Tier(TierJob::Know(group, Change::Dropped(chunks.to_vec()))));
        let at = self.state.group(group).expect("applied entries belong to a group of this shard");
        for chunk in chunks {
            self.tier.garbage.keepers.remove(&(at, *chunk));
        }
        if self.state.groups[at].lead.is_some() {
            let (index, term) = (self.state.groups[at].applied_index, self.state.groups[at].replica.term());
            // A chunk from before a restore may also hold records that the restore missed. It is left as an orphan,
            // which is deleted only after an operator has confirmed the restore.
            let written_since = chunks.iter().copied().filter(|id| restores_between(id.term, term) == 0);
            self.tier.garbage.drop_objects(at, index, written_since.collect());
        }
    }
}

/// The delay of the first round after startup, when the shard is busy with other work.
const FIRST_US: u64 = 10_000_000;
/// The pause between two rounds over all chunks.
const ROUND_US: u64 = 60_000_000;
/// The bucket is listed once in this many rounds, because listing is costly and rarely finds anything.
const LIST_ROUNDS: u32 = 60;
/// The number of chunks checked in one step. `PAUSE_US` is the pause between steps.
const LOOKS: u32 = 256;
const PAUSE_US: u64 = 20_000;
/// Objects of a listing that are checked in one step.
const LISTING_PAGE: usize = 4096;
/// The maximum number of orphans deleted at once.
const STRAYS_MAX: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::ShardConfig;
    use crate::shard::rig::{Disk, Rig, config};

    #[test]
    fn a_long_listing_is_checked_in_pages_and_only_its_orphans_are_deleted() {
        let config = ShardConfig { has_tier: true, ..config() };
        let mut rig = Rig::recover_with(config, Disk::default()).expect("an empty log").0;
        let (at, group) = (1, GroupId(1));
        let listing: Vec<_> = (0..20_000).map(|number| ChunkId { term: 0, number }).collect();
        listing.iter().for_each(|id| rig.disk.tier.put(group, *id, Vec::new()));
        let is_orphan = |id: &ChunkId| id.number.is_multiple_of(3000);
        let chunk =
            |id: &ChunkId| Chunk { id: *id, bytes: 0, frames_bytes: u32::MAX, tail_bytes: 0, arrived_s: (0, 0) };
        rig.shard.state.groups[at].agreed.tiered.chunks.extend(listing.iter().filter(|id| !is_orphan(id)).map(chunk));
        // The synthetic chunks cannot be opened, so the round skips them.
        rig.shard.tier.garbage.next = (usize::MAX, 0);
        rig.shard.tier.garbage.at_us = rig.now.mono_us;
        let term = rig.shard.state.groups[at].replica.term();
        rig.shard.check_listing(rig.now, (at, term), (listing.clone(), Vec::new()), &mut Effects::default());
        assert!(matches!(rig.shard.tier.garbage.asked, Some(Asked { what: What::Listing(..), .. })));
        rig.settle();
        rig.pass(8_000);
        assert!(rig.disk.tier.names_of(group).eq(listing.into_iter().filter(|id| !is_orphan(id))));
    }
}
