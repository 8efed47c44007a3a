//! Catalog uploads: each leader periodically writes its group's applied state to the tier.
//!
//! A restore rebuilds a lost node or cluster from the catalogs and the chunks. A catalog is written in parts while
//! appends continue, so like a checkpoint its rows are current to different entries.
//!
//! A restore finds appended records in the chunks, whether or not a catalog lists them. A large catalog therefore waits
//! while only records are appended and expire, until it costs little compared with their upload
//! (docs/contributors/design/tier.md#catalogs).
//!
//! A large group uploads only its changes since a base catalog (see [`base`]). To everything else in the shard, such a
//! delta is a catalog like any other.
//!
//! A catalog describes what is in memory. Each pass of the scrubber therefore ends with a new full one for every group,
//! which supersedes any that is corrupt or missing.

mod base;
mod check;
mod renewal;
mod saved;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{FeatureLevel, GroupId};
use tiering::TierError;
use tiering::catalogs::{CatalogKind, CatalogObject};

pub(super) use self::base::BaseCatalog;
pub(super) use self::renewal::CatalogRenewal;
use self::renewal::removes_name;
pub(super) use self::saved::SavedObjects;
use crate::event::{CatalogPart, Effect, Now, TierJob};
use crate::format::catalog;
use crate::format::chunk_list::ChunkListEncoder;
use crate::format::peer::SnapshotCursor;
use crate::shard::checkpoint::Checkpointer;
use crate::shard::checkpoint::delta::{ChunkChange, DeltaCursor};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::step_budget::ENCODED_BYTES_PER_UNIT;
use crate::shard::tier::{GroupTier, Tier, is_behind};
use crate::stream::op::ControlOp;
use crate::stream::positions::ConsumerOp;

/// The state of catalog uploads. A shard writes one catalog at a time.
#[derive(Debug, Default)]
pub(super) struct CatalogUploads {
    upload: Option<CatalogUpload>,

    /// The time of the next check.
    at_us: u64,
}

/// The result of a group's last catalog upload.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LastCatalog {
    /// The entry at which the catalog started, or 0 if it was not completed.
    index: u64,
    /// The term in which it was written, and its size in bytes. That of a delta is at least that of its base catalog.
    term: u64,
    bytes: u64,
    /// The earliest time for the next catalog.
    next_us: u64,
    /// The time until which the next catalog may wait if only records have changed.
    overdue_us: u64,
    /// The level in its header.
    feature_level: FeatureLevel,
}

/// The changes that a group has applied since its latest catalog started.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CatalogChanges {
    /// The time of the first change of which a restore learns only from a catalog, in Unix milliseconds.
    urgent_since_ms: Option<u64>,
    /// The size of the new chunks in bytes. A restore may have to download them.
    pub(super) chunks_bytes: u64,
    /// True if a pass of the scrubber has ended, so that the next catalog must not depend on a stored one.
    needs_rewrite: bool,
}

impl GroupTier {
    /// Returns the last entry that the group's newest catalog fully reflects, or 0 if this node has written none.
    pub(super) fn catalog_index(&self) -> u64 {
        self.last_catalog.map_or(0, |last| last.index)
    }

    /// Returns true if the group's changes can wait for a later catalog.
    fn may_defer_catalog(&self, term: u64, now_us: u64) -> bool {
        let CatalogChanges { urgent_since_ms, chunks_bytes, .. } = self.catalog_changes;
        let is_current = |last: LastCatalog| last.index > 0 && last.term == term && now_us < last.overdue_us;
        urgent_since_ms.is_none() && self.last_catalog.is_some_and(|last| is_current(last) && chunks_bytes < last.bytes)
    }
}

#[derive(Debug)]
struct CatalogUpload {
    slot: GroupSlot,
    term: u64,
    index: u64,
    /// See [`CatalogPart::predecessor`].
    predecessor: Option<(u64, u64)>,
    kind: CatalogKind,
    /// The position of the next part, or `None` once the last part has been sent.
    next: Option<CatalogCursor>,
    /// The last entry whose records are in the chunks that the catalog lists.
    listed_index: u64,
    /// The level in the header. If the group reaches another, the upload starts again.
    feature_level: FeatureLevel,
    bytes: u64,
}

#[derive(Debug)]
enum CatalogCursor {
    /// The next rows, and the rest of the chunk list as of the catalog's start. That list follows the group's row.
    Full(SnapshotCursor, ChunkListEncoder),
    Delta(DeltaCursor),
}

impl CatalogUploads {
    pub(super) fn request_check(&mut self, now: Now) {
        self.at_us = self.at_us.min(now.mono_us);
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        (self.upload.is_none() && self.at_us > 0).then_some(self.at_us)
    }
}

impl Tier {
    /// Returns the last entry that a group's newest catalog fully reflects, or 0 if that is unknown.
    pub(crate) fn catalog_index(&self, slot: GroupSlot) -> u64 {
        self.per_group[slot].catalog_index()
    }

    /// Returns the last entry whose records are in the chunks that the next complete catalog of a group lists.
    ///
    /// A catalog that is being written may still get newer rows of streams, but its chunk list is already fixed.
    pub(crate) fn next_catalog_listed_index(&self, group: &Group) -> u64 {
        let unfinished = self.catalogs.upload.as_ref().filter(|upload| upload.slot == group.slot);
        unfinished.map_or(group.applied.tiered.up_to, |upload| upload.listed_index)
    }

    /// Returns true if the leader of a group has completed a catalog in its current term.
    pub(crate) fn has_catalog_of(&self, group: &Group) -> bool {
        self.per_group[group.slot].last_catalog.is_some_and(|last| last.index > 0 && last.term == group.replica.term())
    }

    /// Returns the group whose catalog is being written.
    pub(crate) fn cataloged_slot(&self) -> Option<GroupSlot> {
        self.catalogs.upload.as_ref().map(|upload| upload.slot)
    }

    /// Records that a group has applied a change that its next catalog must not defer.
    pub(crate) fn request_catalog(&mut self, slot: GroupSlot, now: Now) {
        let state = &mut self.per_group[slot];
        state.catalog_changes.urgent_since_ms.get_or_insert(now.wall_ms);
        state.unsaved.changes_since_ms.get_or_insert(now.wall_ms);
    }

    /// Makes each leader write a full catalog, even if its group is idle.
    pub(crate) fn rewrite_catalogs(&mut self, step: &Step<'_>) {
        for group in step.groups.iter().filter(|group| group.leader_state.is_some()) {
            self.per_group[group.slot].catalog_changes.needs_rewrite = planted!(true, CatalogsNotScrubbed => false);
        }
        if step.cx.config.has_tier {
            self.catalogs.request_check(step.now);
        }
    }

    /// Records what later catalogs must know of an applied operation.
    pub(crate) fn note_catalog_change(&mut self, group: &Group, op: &ControlOp) {
        let state = &mut self.per_group[group.slot];
        if removes_name(op) {
            state.catalog_renewal.removed_at = (group.applied_term, group.applied_index);
        }
        if let ControlOp::ChangeChunks { put, removed, .. } = op
            && group.leader_state.is_some()
        {
            state.saved_objects.on_chunks_changed(group.applied_index, put.map(|chunk| chunk.id), removed);
        }
        if let ControlOp::ChangeChunks { put, removed, .. } = op
            && let Some(base) = state.base_catalog.as_mut().filter(|_| put.is_some() || !removed.is_empty())
        {
            base.chunk_changes.push(ChunkChange { removed: removed.clone(), put: *put });
        }
    }

    /// Starts the next catalog upload if one is due. Returns an idle group that needs an entry for its next catalog.
    pub(crate) fn poll_catalogs(&mut self, step: &mut Step<'_>, checkpointer: &Checkpointer) -> Option<GroupSlot> {
        if self.catalogs.upload.is_some() || step.now.mono_us < self.catalogs.at_us {
            return None;
        }
        self.catalogs.at_us = step.now.mono_us + CHECK_INTERVAL_US;
        for slot in step.groups.slots() {
            self.per_group[slot].drop_useless_base_catalog(step.groups, slot);
        }
        let last_of = |group: &Group| self.per_group[group.slot].last_catalog;
        let idle = step.groups.iter().find(|group| self.needs_entry(step, group)).map(|group| group.slot);
        // The group that has waited longest goes first, so that busy groups cannot starve the others.
        let due = step.groups.iter().filter(|group| self.is_catalog_due(step, group));
        if let Some(slot) = due.min_by_key(|group| last_of(group).map(|last| last.next_us)).map(|group| group.slot) {
            self.start_catalog(step, checkpointer, slot);
        } else if step.groups.iter().any(|group| group.may_maintain_tier() && last_of(group).is_none()) {
            // A restore cannot distinguish a catalog that was never written from a lost one, so the first is urgent.
            self.catalogs.at_us = step.now.mono_us + FIRST_CHECK_INTERVAL_US;
        }
        planted!(idle, IdleCatalogsKept => None)
    }

    fn is_catalog_due(&self, step: &Step<'_>, group: &Group) -> bool {
        let state = &self.per_group[group.slot];
        let LastCatalog { index, next_us, feature_level, .. } = state.last_catalog.unwrap_or_default();
        let term = group.replica.term();
        let is_ready = group.may_maintain_tier() && group.applied_term == term && group.is_exact();
        // The group accepts no writes until then.
        let completes_rewind = group.applied.lineage.rewind.is_some() && !self.has_catalog_of(group);
        // During a backlog, records may expire before their upload. Only a catalog explains that gap to a restore.
        let has_backlog = is_behind(step.log, group.uploads.uploaded_through());
        let may_wait = !has_backlog
            && state.may_defer_catalog(term, step.now.mono_us)
            && !state.catalog_renewal.is_due(term, step.now.mono_us);
        // Earlier versions refuse the tier from this catalog on, and a finalization waits for it.
        let marks_tier = group.id == GroupId::METADATA && feature_level < group.feature_level(step.cx);
        let is_time = marks_tier || state.catalog_changes.needs_rewrite || (step.now.mono_us >= next_us && !may_wait);
        is_ready && (completes_rewind || (group.applied_index > index && is_time))
    }

    /// Returns true if a group must renew its catalogs, but has no entry after the start of the last one.
    fn needs_entry(&self, step: &Step<'_>, group: &Group) -> bool {
        let state = &self.per_group[group.slot];
        (state.catalog_changes.needs_rewrite || state.catalog_renewal.is_due(group.replica.term(), step.now.mono_us))
            && group.may_maintain_tier()
            && group.replica.last_index() == state.catalog_index()
            && !step.log.stage().has_part(group.slot)
    }

    fn start_catalog(&mut self, step: &mut Step<'_>, checkpointer: &Checkpointer, slot: GroupSlot) {
        let state = &mut self.per_group[slot];
        let kind = state.next_catalog_kind(step, &step.groups[slot]);
        let group = &mut step.groups[slot];
        state.on_catalog_started(group, kind, step.now.mono_us);
        state.catalog_changes = CatalogChanges::default();
        let term = group.replica.term();
        let index = group.applied_index;
        let listed_index = group.applied.tiered.up_to;
        let next = Some(match kind {
            CatalogKind::Full | CatalogKind::Base => {
                let mut chunks = ChunkListEncoder::default();
                chunks.push(group.id, listed_index, group.applied.tiered.chunks.snapshot());
                CatalogCursor::Full(SnapshotCursor::Start, chunks)
            }
            CatalogKind::Delta { .. } => CatalogCursor::Delta(DeltaCursor::start(checkpointer, group)),
        });
        let feature_level = group.feature_level(step.cx);
        let needs_check = group.needs_tier_check(&step.cx.config);
        let newest = &mut group.leader_state().lineage.newest_catalog;
        let predecessor = needs_check.then_some(*newest);
        *newest = (term, index).max(*newest);
        self.catalogs.upload =
            Some(CatalogUpload { slot, term, index, predecessor, kind, next, listed_index, feature_level, bytes: 0 });
        self.write_catalog(step, checkpointer);
    }

    fn write_catalog(&mut self, step: &mut Step<'_>, checkpointer: &Checkpointer) {
        let Some(mut upload) = self.catalogs.upload.take() else { return };
        let page = upload.next.take().and_then(|from| self.encode_page(step, checkpointer, &upload, from));
        let Some((pieces, next)) = page else { return };
        let group = step.groups[upload.slot].id;
        let is_first = upload.bytes == 0;
        let mut bytes = Vec::new();
        if is_first {
            bytes = catalog::begin(step.cx.config.deployment(upload.feature_level));
        }
        bytes.extend_from_slice(&pieces);
        if next.is_none() {
            bytes.extend_from_slice(&catalog::end(group, upload.index, step.cx.config.segment_bytes));
        }
        upload.bytes += bytes.len() as u64;
        step.effects.push(Effect::Tier(TierJob::Catalog(CatalogPart {
            group,
            index: upload.index,
            term: upload.term,
            kind: upload.kind,
            base_bytes: self.per_group[upload.slot].base_catalog.as_ref().and_then(|base| base.bytes),
            predecessor: upload.predecessor,
            bytes: Bytes::from(bytes),
            is_first,
            is_last: next.is_none(),
        })));
        self.catalogs.upload = Some(CatalogUpload { next, ..upload });
    }

    /// Encodes the next pieces of a catalog, and returns them with the next cursor.
    fn encode_page(
        &self,
        step: &mut Step<'_>,
        checkpointer: &Checkpointer,
        upload: &CatalogUpload,
        from: CatalogCursor,
    ) -> Option<(Bytes, Option<CatalogCursor>)> {
        match from {
            CatalogCursor::Full(from, mut chunks) => {
                let is_within_chunks = from != SnapshotCursor::Start && !chunks.is_done();
                let (rows, next) = if is_within_chunks {
                    (Bytes::new(), Some(from))
                } else {
                    checkpointer.encode_rows_from(step.cx, step.groups, upload.slot, &from)?
                };
                let (list, processed_bytes) = chunks.next_part();
                step.cx.work.add((processed_bytes / ENCODED_BYTES_PER_UNIT) as u64);
                Some(([&rows[..], &list[..]].concat().into(), next.map(|next| CatalogCursor::Full(next, chunks))))
            }
            CatalogCursor::Delta(from) => {
                let base = self.per_group[upload.slot].base_catalog.as_ref()?;
                let source = base.delta_source(&step.groups[upload.slot], upload.feature_level);
                let (pieces, next) = source.encode_page(&mut step.cx.work, from);
                Some((pieces, next.map(CatalogCursor::Delta)))
            }
        }
    }

    /// Handles the completion or failure of a catalog part.
    pub(crate) fn on_catalog_written(
        &mut self,
        step: &mut Step<'_>,
        checkpointer: &Checkpointer,
        result: Result<Option<CatalogObject>, TierError>,
    ) {
        let Some(upload) = &self.catalogs.upload else { return };
        let CatalogUpload { slot, term, kind, feature_level, bytes, .. } = *upload;
        let is_current =
            || step.groups.leads_in(step.cx, slot, term) && step.groups[slot].feature_level(step.cx) == feature_level;
        if result.is_ok() && upload.next.is_some() && is_current() {
            return self.write_catalog(step, checkpointer);
        }
        let now_us = step.now.mono_us;
        let mut pause_us = step.cx.config.tier_flush_us;
        if result.is_err() && feature_level > FeatureLevel::BASE && step.groups.slot(GroupId::METADATA) == Some(slot) {
            pause_us = pause_us.min(LEVEL_RETRY_US);
        }
        if let Some(state) = self.per_group.get_mut(slot) {
            // Rate-limit large uploads.
            let next_us = now_us + pause_us.max(bytes * 1_000_000 / BYTES_PER_S);
            let mut last = LastCatalog { index: 0, term, bytes, next_us, overdue_us: 0, feature_level };
            match &result {
                Ok(oldest) if upload.next.is_none() => {
                    last.index = upload.index;
                    state.saved_objects.on_catalog_written(term, upload.index, kind);
                    // A delta waits as long as a full catalog would, so it causes no further requests.
                    last.bytes = state.base_catalog.as_mut().map_or(bytes, |base| base.on_written(kind, bytes));
                    last.overdue_us = now_us + DEFERRED_US_MAX.min(last.bytes * 1_000_000 / DEFERRED_BYTES_PER_S);
                    state.catalog_renewal.on_listed(oldest.as_ref(), term, now_us);
                    state.unsaved.changes_since_ms = state.catalog_changes.urgent_since_ms;
                    self.unsaved_check_us = 0;
                }
                Err(TierError::Lost(_)) => state.base_catalog.iter_mut().for_each(|base| base.bytes = None),
                Ok(_) | Err(TierError::Unavailable(_)) => {}
            }
            state.last_catalog = Some(last);
        }
        self.catalogs.upload = None;
        // Another group may have changed too.
        self.catalogs.at_us = now_us + if result.is_ok() { GROUP_PAUSE_US } else { FAILURE_PAUSE_US };
    }
}

/// Returns true if the next catalog must not defer an applied operation. `is_requested` is true if a client waits for
/// it, and `is_uploaded` if the tier certainly has all records that it removes.
pub(crate) fn needs_prompt_catalog(op: &ControlOp, is_requested: bool, is_uploaded: bool) -> bool {
    if let ControlOp::ChangeChunks { put, removed, .. } = op {
        // The object of a dead chunk is deleted only after the next catalog.
        put.is_none() && !removed.is_empty()
    } else if let ControlOp::TrimStream { .. } = op {
        // Expired records expire again after a restore, but those that were never uploaded leave a gap.
        is_requested || !is_uploaded
    } else if let ControlOp::ChangeConsumer(consumer, change) = op {
        // Retention can raise the count of an abandoned consumer all the time.
        let is_count = !is_requested && matches!(change, ConsumerOp::Update(Some(it)) if it.trimmed_records > 0);
        // A restore that loses a commit only delivers records again, and it ends every unnamed subscription.
        !consumer.id.is_temporary() && !is_count && !matches!(change, ConsumerOp::Commit(_) | ConsumerOp::Rewind(_))
    } else if let ControlOp::Repeat(_) | ControlOp::ChangeKeys(_) = op {
        // A restore forgets writers and idempotency keys.
        false
    } else {
        !matches!(op, ControlOp::Origin { .. } | ControlOp::Reconfigure(_) | ControlOp::ChangeLineage(_))
    }
}

/// The interval between checks for changed groups.
const CHECK_INTERVAL_US: u64 = 1_000_000;
/// The polling interval while a group that is led here has no catalog from this process.
const FIRST_CHECK_INTERVAL_US: u64 = 50_000;
/// The pause between the catalogs of two groups.
const GROUP_PAUSE_US: u64 = 10_000;
/// The pause after a failure. A rewinding group retries without any other delay.
const FAILURE_PAUSE_US: u64 = 250_000;
/// The longest pause after a failed catalog of group 0, without which the tier may lack the feature level.
const LEVEL_RETRY_US: u64 = 5_000_000;
/// The maximum catalog upload rate per group.
const BYTES_PER_S: u64 = 1 << 20;
/// The catalog upload rate of a group in which only a few records change, and the longest pause that it may cause.
const DEFERRED_BYTES_PER_S: u64 = 4 << 10;
const DEFERRED_US_MAX: u64 = 3_600_000_000;
