//! Per-group state of the tier: the chunk list, the last entry in each segment, and the streams that write through.

use std::collections::BTreeMap;

use model::config::MeteredClass;
use model::{BasinId, BasinName, StreamId};
use tiering::{ChunkListUpdate, IndexedChunkList};

use crate::event::{Effect, Effects};
use crate::log::SegmentNo;
use crate::log::tier_job::TierJob;
use crate::shard::config::ShardConfig;
use crate::shard::context::Context;
use crate::shard::group_slot::{GroupSlot, PerGroup};
use crate::shard::groups::Groups;

/// The replicated state of a group's data in the tier.
#[derive(Debug, Default)]
pub(crate) struct TieredState {
    /// The records of entries up to this index are in chunks or have been trimmed.
    pub(crate) up_to: u64,
    pub(crate) chunks: IndexedChunkList,
}

/// The last entry of each group in each segment.
///
/// Invariant: the index never decreases from one segment to the next, except where it is [`UNKNOWN`]. If a segment's
/// value is missing or unknown, the next known value is an upper bound for it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SegmentEnds {
    /// The indexes before the first recorded segment. `None` if there is no tier, in which case nothing is recorded.
    base: Option<PerGroup<u64>>,
    segments: BTreeMap<SegmentNo, PerGroup<u64>>,
    /// Upper bounds for groups with a suspended snapshot install: segments before this one have no data after this
    /// entry. They need not have all data up to it.
    bounds: BTreeMap<GroupSlot, (SegmentNo, u64)>,
}

impl SegmentEnds {
    /// Creates the map for a log that has all entries up to the indexes in `base`.
    pub(super) const fn new(base: PerGroup<u64>, segments: BTreeMap<SegmentNo, PerGroup<u64>>) -> Self {
        Self { base: Some(base), segments, bounds: BTreeMap::new() }
    }

    /// Adds a group that has no entry in any segment yet.
    pub(super) fn add_group(&mut self, slot: GroupSlot) {
        for ends in self.base.iter_mut().chain(self.segments.values_mut()) {
            ends.insert(slot, 0);
        }
    }

    pub(super) fn remove_group(&mut self, slot: GroupSlot) {
        for ends in self.base.iter_mut().chain(self.segments.values_mut()) {
            ends.remove(slot);
        }
        self.bounds.remove(&slot);
    }

    /// Records that a group's entry in this segment was applied. `None` means that the group's data there cannot be
    /// attributed to an entry.
    pub(crate) fn record(&mut self, segment: SegmentNo, slot: GroupSlot, index: Option<u64>) {
        let Some(base) = &self.base else { return };
        if self.segments.last_key_value().is_none_or(|(last, _)| *last != segment)
            && !self.segments.contains_key(&segment)
        {
            let before = self.segments.range(..segment).next_back().map_or(base, |(_, ends)| ends);
            self.segments.insert(segment, before.clone());
        }
        for ends in self.segments.range_mut(segment..).map(|(_, ends)| ends) {
            ends[slot] = index.unwrap_or(UNKNOWN);
        }
    }

    /// Records that segments before this one have no data of a group after entry `index`. An earlier bound is kept
    /// until the tier reaches it, or the tier might never catch up.
    pub(crate) fn set_bound(&mut self, segment: SegmentNo, slot: GroupSlot, index: u64) {
        self.bounds.entry(slot).or_insert((segment, index));
    }

    /// Returns an upper bound on a group's last entry in a segment, or `None` if none is known yet.
    pub(crate) fn upper_bound(&self, segment: SegmentNo, slot: GroupSlot) -> Option<u64> {
        let bound = || self.bounds.get(&slot).filter(|(before, _)| segment < *before).map(|(_, index)| *index);
        self.segments.range(segment..).map(|(_, ends)| ends[slot]).find(|end| *end != UNKNOWN).or_else(bound)
    }

    /// Returns the entry up to which all of a group's data is in this segment or earlier ones, or `None` if that is
    /// unknown.
    pub(crate) fn exact_end(&self, segment: SegmentNo, slot: GroupSlot) -> Option<u64> {
        self.segments.get(&segment).map(|ends| ends[slot]).filter(|end| *end != UNKNOWN)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&SegmentNo, &PerGroup<u64>)> {
        self.segments.iter()
    }

    /// Forgets the segments that are completely in the tier.
    pub(crate) fn forget_through(&mut self, last: SegmentNo) {
        self.bounds.retain(|_, (before, _)| before.0 > last.0 + 1);
        self.segments = self.segments.split_off(&SegmentNo(last.0 + 1));
    }
}

/// A leader's record of the write-through streams of its group.
#[derive(Debug)]
pub(crate) struct WriteThroughStreams {
    /// The applied index when this node became the leader, or when `streams` was last reset.
    pub(crate) start_index: u64,
    /// The streams that this leader has described to the tier, each with its class and the entry up to which the tier
    /// must first have the log.
    pub(crate) streams: BTreeMap<StreamId, (MeteredClass, u64)>,
    pub(crate) basins: BTreeMap<BasinId, BasinName>,
}

impl WriteThroughStreams {
    pub(crate) const fn new(applied_index: u64) -> Self {
        Self { start_index: applied_index, streams: BTreeMap::new(), basins: BTreeMap::new() }
    }
}

impl Groups {
    /// Publishes the chunk lists of all groups to the tier's I/O threads.
    pub(crate) fn publish_all_chunks(&self, config: &ShardConfig, effects: &mut Effects) {
        self.slots().for_each(|slot| self.publish_chunks(config, slot, effects));
    }

    /// Publishes the chunk list of one group.
    pub(crate) fn publish_chunks(&self, config: &ShardConfig, slot: GroupSlot, effects: &mut Effects) {
        if config.has_tier {
            let (id, applied) = (self.groups[slot].id, &self.groups[slot].applied);
            effects.push(Effect::Tier(TierJob::UpdateChunks(
                id,
                ChunkListUpdate::Replace(applied.tiered.chunks.iter().copied().collect()),
            )));
        }
    }

    /// Returns true if a group still exists, this node still leads it in the given term, and is not draining.
    pub(crate) fn leads_in(&self, cx: &Context, slot: GroupSlot, term: u64) -> bool {
        self.get(slot).is_some_and(|group| group.leader_state.is_some() && group.replica.term() == term)
            && !cx.is_draining
    }
}

/// The marker for an unknown entry index. See [`SegmentEnds`].
const UNKNOWN: u64 = u64::MAX;
