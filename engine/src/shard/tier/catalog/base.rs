//! Chooses whether a group's next catalog is full, a new base catalog or a delta
//! (docs/contributors/design/tier.md#catalogs).
//!
//! A delta is cumulative, so it repeats rows that have long stopped changing. A new base catalog follows once those
//! repetitions have cost as much as it does. This is the ski rental rule, which at most doubles the lowest cost.

use model::planted_bugs::planted;
use model::{Feature, FeatureLevel, GroupId};
use tiering::catalogs::CatalogKind;

use crate::shard::checkpoint::delta::{ChunkChange, DeltaSource};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::{AppliedState, Group};
use crate::shard::groups::step::Step;
use crate::shard::tier::GroupTier;
use crate::shard::tier::catalog::renewal::OUTDATED_US_MAX;

/// The base catalog that a leader has written or is writing. While it exists, the group's tables record their changes.
#[derive(Debug)]
pub(in crate::shard::tier) struct BaseCatalog {
    pub(super) term: u64,
    pub(super) index: u64,
    started_us: u64,
    /// The size of one copy in bytes, or `None` unless both are known to be stored.
    pub(super) bytes: Option<u64>,
    /// The result of [`estimate_bytes`] at its start.
    estimated_bytes: u64,
    /// The changes to the chunk list since its start, and their number at the start of the latest delta.
    pub(super) chunk_changes: Vec<ChunkChange>,
    earlier_chunk_changes_count: usize,
    /// The percentage of the latest delta's rows that have not changed since the delta before it.
    repeated_percent: u64,
    /// The approximate bytes of such rows in all deltas.
    repeated_bytes: u64,
}

impl GroupTier {
    /// Returns the kind of a group's next catalog.
    pub(super) fn next_catalog_kind(&self, step: &Step<'_>, group: &Group) -> CatalogKind {
        let estimated_bytes = estimate_bytes(&group.applied);
        let is_enabled = group.feature_level(step.cx).enables(Feature::CatalogDeltas);
        // Group 0 has no streams, and its newest catalog marks the tier for every version.
        if planted!(!is_enabled, DeltasIgnoreLevel => false)
            || group.id == GroupId::METADATA
            || estimated_bytes < step.cx.config.base_catalog_bytes_min
        {
            return CatalogKind::Full;
        }
        let Some(base) = self.base_catalog.as_ref().filter(|_| has_recorded_all_changes(group)) else {
            return CatalogKind::Base;
        };
        let is_paid_off = base.bytes.is_none_or(|bytes| base.repeated_bytes >= COPIES_COUNT * bytes);
        // Most new streams soon become idle, and every later delta would repeat them.
        let growth_max = (base.estimated_bytes / GROWTH_DIVISOR).max(GROWTH_BYTES_MIN);
        let has_grown = estimated_bytes > base.estimated_bytes + growth_max;
        let must_go = step.now.mono_us >= base.started_us + OUTDATED_US_MAX
            && self.catalog_renewal.is_outdated((base.term, base.index), base.term);
        if is_paid_off
            || has_grown
            || self.catalog_changes.needs_rewrite
            || planted!(must_go, OutdatedBaseKept => false)
        {
            CatalogKind::Base
        } else {
            CatalogKind::Delta { base_index: base.index }
        }
    }

    /// Records that the leader starts a catalog of this kind.
    pub(super) fn on_catalog_started(&mut self, group: &mut Group, kind: CatalogKind, now_us: u64) {
        match kind {
            CatalogKind::Full => self.replace_base_catalog(group, None),
            CatalogKind::Base => {
                let base = BaseCatalog::new(group, now_us);
                self.replace_base_catalog(group, Some(base));
            }
            CatalogKind::Delta { .. } => {
                self.base_catalog.as_mut().expect("a delta has a base catalog").on_delta_started(&mut group.applied);
            }
        }
    }

    /// Gives up the base catalog if its term has ended, or if the recorded changes outweigh the group's rows. That
    /// bounds their memory during an outage of the bucket. No catalog of the group may be in progress.
    pub(super) fn drop_useless_base_catalog(&mut self, groups: &mut Groups, slot: GroupSlot) {
        let Some(base) = &self.base_catalog else { return };
        let group = &groups[slot];
        let leads = group.leader_state.is_some() && group.replica.term() == base.term;
        let changes_bytes = base.changes_count(&group.applied) as u64 * CHUNK_BYTES;
        if !leads || changes_bytes > estimate_bytes(&group.applied) + GROWTH_BYTES_MIN {
            self.replace_base_catalog(&mut groups[slot], None);
        }
    }

    fn replace_base_catalog(&mut self, group: &mut Group, base: Option<BaseCatalog>) {
        group.applied.streams.changed.restart(base.is_some());
        group.applied.keyed_rows.changed.restart(base.is_some());
        self.base_catalog = base;
    }
}

impl BaseCatalog {
    fn new(group: &Group, now_us: u64) -> Self {
        Self {
            term: group.replica.term(),
            index: group.applied_index,
            started_us: now_us,
            bytes: None,
            estimated_bytes: estimate_bytes(&group.applied),
            chunk_changes: Vec::new(),
            earlier_chunk_changes_count: 0,
            repeated_percent: 0,
            repeated_bytes: 0,
        }
    }

    pub(super) fn delta_source<'a>(&'a self, group: &'a Group, level: FeatureLevel) -> DeltaSource<'a> {
        DeltaSource { group, level, base_index: self.index, chunk_changes: &self.chunk_changes }
    }

    /// Records that this base catalog or one of its deltas is stored. Returns the rough bytes of a full catalog.
    pub(super) fn on_written(&mut self, kind: CatalogKind, bytes: u64) -> u64 {
        match kind {
            CatalogKind::Full | CatalogKind::Base => self.bytes = Some(bytes),
            CatalogKind::Delta { .. } => self.repeated_bytes += bytes * self.repeated_percent / 100,
        }
        bytes.max(self.bytes.unwrap_or(0))
    }

    fn on_delta_started(&mut self, applied: &mut AppliedState) {
        let new_chunk_changes_count = self.chunk_changes.len() - self.earlier_chunk_changes_count;
        self.earlier_chunk_changes_count = self.chunk_changes.len();
        let recent_count =
            applied.streams.changed.end_round() + applied.keyed_rows.changed.end_round() + new_chunk_changes_count;
        let count = self.changes_count(applied);
        self.repeated_percent = (100 * (count - recent_count) / count.max(1)) as u64;
    }

    fn changes_count(&self, applied: &AppliedState) -> usize {
        applied.streams.changed.len() + applied.keyed_rows.changed.len() + self.chunk_changes.len()
    }
}

/// Returns false while the rows of a dropped basin are being removed. Each counts as changed only once it is gone.
pub(super) fn has_recorded_all_changes(group: &Group) -> bool {
    !group.applied.streams.has_purging_basin() && !group.applied.keyed_rows.has_garbage()
}

/// Returns the rough size of a full catalog in bytes.
fn estimate_bytes(applied: &AppliedState) -> u64 {
    let streams_bytes = applied.streams.len() as u64 * STREAM_BYTES;
    // A keyed row takes about three times as much memory.
    streams_bytes + applied.keyed_rows.memory_bytes() as u64 / 3 + applied.tiered.chunks.len() as u64 * CHUNK_BYTES
}

/// The encoded size of a typical stream row, and of a chunk.
const STREAM_BYTES: u64 = 150;
const CHUNK_BYTES: u64 = 36;
/// The number of objects in which a base catalog is stored.
const COPIES_COUNT: u64 = 2;
/// A new base catalog follows once a group has grown by this fraction, and by at least this many bytes.
const GROWTH_DIVISOR: u64 = 32;
const GROWTH_BYTES_MIN: u64 = 64 << 10;
