//! Fuzzy checkpoints: the state of a shard, saved to a file so that recovery replays only a short part of the log.
//!
//! A checkpoint is written in pieces while appends continue, so its rows reflect different points in the log. Each
//! piece records the entry of its group that it is current to. Recovery replays the log from where the checkpoint
//! started, and applies an entry to a row only if the entry is newer than the row.
//!
//! A checkpoint also lists which replicas the shard has. They change only just before it starts.
//!
//! The file layout is described in `docs/contributors/formats.md`.

pub(crate) mod delta;
pub(crate) mod keyed_rows;
mod keys;
pub(crate) mod load;
mod order;
pub(crate) mod page;
pub(crate) mod rows;

use std::ops::Range;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::{BasinName, Feature, GroupId, TokenId};
use replication::HardState;

use crate::event::{CheckpointPart, Effect, Effects, Now};
use crate::format::checkpoint::{
    CheckpointEnd, CheckpointHeader, ColdSegments, GroupRow, PendingUploads, PieceChecksum, PieceKind, PieceWriter,
    TieredSegments, encode_tombstones,
};
use crate::format::chunk_list::ChunkListEncoder;
use crate::log::writer::LogEnd;
use crate::log::{Lsn, SegmentNo};
use crate::shard::checkpoint::keyed_rows::put_keyed_rows;
use crate::shard::checkpoint::keys::put_keys;
use crate::shard::checkpoint::rows::{put_basins, put_rows, put_tokens};
use crate::shard::config::ShardConfig;
use crate::shard::context::Context;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::log::Log;
use crate::shard::step_budget::{ENCODED_BYTES_PER_UNIT, StepKind};
use crate::stream::checkpoint_row::put_row;

/// The state of checkpoint writing.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    phase: CheckpointPhase,
    /// The chunk lists as they were when the groups' rows were written.
    chunks: ChunkListEncoder,
    /// The numbers of the idempotency keys that the groups had at that time, as far as they are not written yet.
    keys: Vec<(GroupSlot, Range<u64>)>,
    /// The replay start of the checkpoint in progress.
    replay: LogEnd,
    /// The replay start of the active checkpoint: the oldest extent that was in flight when that checkpoint started.
    active_replay_start: Lsn,
    /// The last entry of the metadata group when the first basins were written.
    basins_index: u64,
    /// The end of the log when the latest checkpoint started, and when the one before it started.
    last_started: (Lsn, Lsn),
    /// The bytes that the checkpoint in progress has so far.
    written_bytes: u64,
    /// The size in bytes of the last checkpoint that this process committed, and the time of its commit.
    last_bytes: u64,
    committed_us: u64,
    /// The time at which a checkpoint is due however little has been written. `None` while nothing has changed.
    periodic_at_us: Option<u64>,
    /// The earliest time for another attempt after a failure, or 0 if the last attempt succeeded.
    retry_at_us: u64,
    /// True if the last attempt failed for lack of file descriptors or memory.
    is_resource_exhausted: bool,
    /// The deadline for the final checkpoint of a draining shard, which keeps the next replay short.
    final_deadline_us: Option<u64>,
    /// True if the latest checkpoint may list segments that exist only in the tier. Such a checkpoint cannot be loaded
    /// without a tier.
    may_need_tier: bool,
}

/// The progress of the checkpoint that is being written.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CheckpointPhase {
    /// No checkpoint is in progress.
    Idle,
    /// The file has been created.
    Started,
    /// The next page of the groups' chunk lists is next.
    Chunks,
    /// The basins after this name are next.
    Basins(Option<BasinName>),
    /// The access tokens after this ID are next.
    Tokens(Option<TokenId>),
    /// The rows of this group, starting at this stream table slot, are next.
    Rows(GroupSlot, usize),
    /// The keyed rows of this group after this key are next.
    KeyedRows(GroupSlot, Option<Bytes>),
    /// The remaining idempotency keys are next, and then the end piece.
    End,
    /// The end piece has been written.
    Ended,
    /// The file is being committed.
    Committing,
}

impl CheckpointPhase {
    /// Returns the phase that starts with the rows of the first group from `id` on, or ends the file if there is none.
    fn rows_from(groups: &Groups, id: GroupId) -> Self {
        let mut slots = std::iter::successors(groups.first_from(id), |slot| groups.first_from(groups[*slot].next_id()));
        slots.find(|slot| !groups.is_removed(&groups[*slot])).map_or(Self::End, |slot| Self::Rows(slot, 0))
    }
}

impl Checkpointer {
    pub(crate) fn new(last_started: Lsn) -> Self {
        Self {
            phase: CheckpointPhase::Idle,
            chunks: ChunkListEncoder::default(),
            keys: Vec::new(),
            replay: LogEnd { end: Lsn(0), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 },
            active_replay_start: last_started,
            basins_index: 0,
            last_started: (last_started, last_started),
            written_bytes: 0,
            last_bytes: 0,
            committed_us: 0,
            periodic_at_us: None,
            retry_at_us: 0,
            is_resource_exhausted: false,
            final_deadline_us: None,
            may_need_tier: true,
        }
    }

    /// Returns true if a checkpoint is in progress.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.phase != CheckpointPhase::Idle
    }

    /// Returns the replay start of the active checkpoint.
    pub(crate) const fn active_replay_start(&self) -> Lsn {
        self.active_replay_start
    }

    /// Returns true if the last attempt failed.
    pub(crate) const fn has_failed(&self) -> bool {
        self.retry_at_us > 0
    }

    /// Returns the end of the pause after a failed attempt, while it lasts.
    pub(crate) fn retry_at_us(&self, now: Now) -> Option<u64> {
        (now.mono_us < self.retry_at_us).then_some(self.retry_at_us)
    }

    /// Returns true if a final checkpoint is still due.
    pub(crate) const fn is_final_due(&self) -> bool {
        self.final_deadline_us.is_some()
    }

    /// Returns the time at which the final checkpoint is abandoned.
    pub(crate) const fn final_deadline_us(&self) -> Option<u64> {
        self.final_deadline_us
    }

    pub(crate) const fn is_resource_exhausted(&self) -> bool {
        self.is_resource_exhausted
    }

    /// Returns the bytes of log between two checkpoints.
    ///
    /// The interval grows with the size of a checkpoint, so that checkpoints take a bounded share of the disk's
    /// writes (Ongaro's dissertation, section 5.1.2). It stops at an eighth of the log, which waits to be recycled.
    pub(crate) fn interval_bytes(&self, config: &ShardConfig, log: &Log) -> u64 {
        (EXPANSION_FACTOR * self.last_bytes).min(log.half_capacity_bytes(config) / 4).max(config.checkpoint_log_bytes)
    }

    /// Schedules a periodic checkpoint if one would shorten the replay.
    ///
    /// Recovery cannot apply the log after a corrupt extent, so records should not depend on a replay for long. In a
    /// cluster, replay starts where the previous checkpoint started, so a shard that becomes idle writes two.
    pub(crate) fn schedule_periodic(&mut self, step: &Step<'_>) {
        // The checkpoint of a storage class is in a bucket, where each one costs requests.
        if self.periodic_at_us.is_some() || self.is_in_progress() || step.cx.config.class_group().is_some() {
            return;
        }
        let (latest, previous) = self.last_started;
        let shortens_replay = step.log.writer().end() > latest || self.active_replay_start.max(previous) < latest;
        // A silent replica may have skipped a corrupt extent. A checkpoint would free the intact records after that.
        if shortens_replay && !step.groups.iter().any(|group| group.replica.is_silent()) {
            let period_us = PERIOD_US_MIN.max(self.last_bytes / PERIODIC_BYTES_PER_SEC_MAX * 1_000_000);
            self.periodic_at_us = Some(step.now.mono_us + period_us);
        }
    }

    /// Makes the next periodic checkpoint due now, even if nothing has changed. See [`Self::schedule_periodic`].
    pub(crate) fn request_periodic(&mut self, step: &Step<'_>) {
        if !step.groups.iter().any(|group| group.replica.is_silent()) {
            self.periodic_at_us = Some(step.now.mono_us + 1);
        }
    }

    /// Returns the time of the next periodic checkpoint, unless that has passed.
    pub(crate) fn periodic_at_us(&self, now: Now) -> Option<u64> {
        self.periodic_at_us.filter(|at_us| now.mono_us < *at_us)
    }

    /// Returns true if a checkpoint should start. `is_wanted` is true if a snapshot install or a change of a replica
    /// waits for one, and `is_unwanted` if an install waits for a moment without one. `can_replay_less` reports whether
    /// a checkpoint would move the start of replay to a later segment.
    pub(crate) fn is_checkpoint_due(
        &self,
        step: &Step<'_>,
        indexer: &Indexer,
        is_wanted: bool,
        is_unwanted: bool,
        can_replay_less: impl FnOnce() -> bool,
    ) -> bool {
        if self.phase != CheckpointPhase::Idle || step.now.mono_us < self.retry_at_us {
            return false;
        }
        let last_started = self.last_started.0;
        let written = step.log.writer().end().0.saturating_sub(last_started.0);
        // Nothing is written to a full log, but that is when freeing segments matters most.
        let moves_replay = written > 0 || (step.log.segments().waits_for_checkpoint() && can_replay_less());
        let freed_bytes = step.log.segments().freeable_by_checkpoint(moves_replay) * step.log.geometry().segment_bytes;
        let yields = is_unwanted && step.now.mono_us < self.committed_us + YIELD_US;
        let is_routine = !yields
            && (written.max(freed_bytes) >= self.interval_bytes(&step.cx.config, step.log)
                || indexer.tables().bytes_awaiting_checkpoint() > self.last_bytes
                || self.periodic_at_us.is_some_and(|at_us| at_us <= step.now.mono_us));
        let is_wanted = is_wanted || indexer.table_waits_for_checkpoint(&step.cx.config, step.log, step.groups);
        is_routine || (freed_bytes > 0 && step.log.is_space_low()) || is_wanted
    }

    /// Requests a checkpoint before shutdown.
    pub(crate) fn request_final_checkpoint(&mut self, now: Now) {
        self.final_deadline_us = planted!(Some(now.mono_us + FINAL_CHECKPOINT_US_MAX), StopWithoutCheckpoint => None);
    }

    /// Returns true if the final checkpoint should start now. Abandons it if it is late or unnecessary.
    pub(crate) fn poll_final_checkpoint(&mut self, step: &Step<'_>, is_shard_idle: bool) -> bool {
        let Some(until_us) = self.final_deadline_us else { return false };
        if step.now.mono_us >= until_us {
            self.final_deadline_us = None;
        } else if self.phase == CheckpointPhase::Idle && is_shard_idle {
            let removes_tier_dependency =
                step.cx.config.has_tier && self.may_need_tier && step.log.segments().evicted().is_empty();
            if step.log.writer().end().0.saturating_sub(self.active_replay_start.0) < FINAL_CHECKPOINT_BYTES_MIN
                && !removes_tier_dependency
            {
                self.final_deadline_us = None;
            } else {
                return true;
            }
        }
        false
    }

    /// Starts a new checkpoint file.
    pub(crate) fn start_checkpoint(&mut self, log: &Log, effects: &mut Effects) {
        self.phase = CheckpointPhase::Started;
        self.written_bytes = 0;
        self.last_started = (log.writer().end(), self.last_started.0);
        effects.push(Effect::Checkpoint(CheckpointPart::Begin));
    }

    /// If the next part is the commit, returns a group that it would deprive of an unapplied entry. Recovery would not
    /// replay that entry, and its segment could be recycled.
    pub(crate) fn find_truncated_group(&self, groups: &Groups) -> Option<GroupId> {
        if self.phase != CheckpointPhase::Ended {
            return None;
        }
        let is_truncated = |group: &&Group| group.log.first_lsn().is_some_and(|first| first < self.replay.end);
        groups.iter().find(is_truncated).map(|group| group.id)
    }

    pub(crate) fn is_committing(&self) -> bool {
        self.phase == CheckpointPhase::Committing
    }

    /// Returns true if the next part is the first, which records where replay starts.
    pub(crate) fn needs_replay_start(&self) -> bool {
        self.phase == CheckpointPhase::Started
    }

    pub(crate) fn set_replay_start(&mut self, replay: LogEnd) {
        self.replay = replay;
    }

    /// Encodes the next part of the checkpoint, or commits it. `uploaded_through` is the last segment in the tier.
    pub(crate) fn write_next_part(&mut self, step: &mut Step<'_>, indexer: &Indexer, uploaded_through: SegmentNo) {
        let part = match std::mem::replace(&mut self.phase, CheckpointPhase::Idle) {
            CheckpointPhase::Idle => unreachable!("a checkpoint part was written while no checkpoint is in progress"),
            CheckpointPhase::Started => CheckpointPart::Bytes(self.encode_checkpoint_head(
                step.cx,
                step.log,
                step.groups,
                indexer,
                uploaded_through,
            )),
            CheckpointPhase::Chunks => CheckpointPart::Bytes(self.encode_chunk_page(step.cx, step.groups).into()),
            CheckpointPhase::Basins(after) => {
                CheckpointPart::Bytes(self.encode_basin_page(step.cx, step.groups, after.as_ref()))
            }
            CheckpointPhase::Tokens(after) => {
                CheckpointPart::Bytes(self.encode_token_page(step.cx, step.groups, after.as_ref()))
            }
            CheckpointPhase::Rows(slot, from) => {
                CheckpointPart::Bytes(self.encode_row_page(step.cx, step.groups, slot, from))
            }
            CheckpointPhase::KeyedRows(slot, after) => {
                CheckpointPart::Bytes(self.encode_keyed_page(step.cx, step.groups, slot, after.as_deref()))
            }
            CheckpointPhase::End => CheckpointPart::Bytes(match self.keys.pop() {
                Some((slot, wanted)) => self.encode_key_page(step.cx, &step.groups[slot], wanted),
                None => self.encode_end(step.cx, step.log, step.groups),
            }),
            CheckpointPhase::Ended => {
                self.phase = CheckpointPhase::Committing;
                CheckpointPart::Commit
            }
            CheckpointPhase::Committing => unreachable!("a committed checkpoint has no further parts"),
        };
        if let CheckpointPart::Bytes(bytes) = &part {
            self.written_bytes += bytes.len() as u64;
        }
        step.effects.push(Effect::Checkpoint(part));
    }

    /// Records that the checkpoint is durable.
    pub(crate) fn finish_checkpoint(&mut self, cx: &mut Context, now: Now) {
        self.phase = CheckpointPhase::Idle;
        self.last_bytes = self.written_bytes;
        self.committed_us = now.mono_us;
        self.periodic_at_us = None;
        // Segments become free, so deferred requests can proceed.
        cx.work.reclassify(StepKind::Segment);
        self.is_resource_exhausted = false;
        self.retry_at_us = 0;
        self.active_replay_start = self.replay.end;
    }

    /// Records that segments entirely before the new replay start are no longer needed for recovery.
    pub(crate) fn advance_replay_start(&self, log: &mut Log) {
        log.on_checkpoint_committed(log.geometry().segment(self.replay.end).max(SegmentNo(1)));
    }

    /// Abandons the checkpoint in progress and delays the next attempt.
    pub(crate) fn abort_checkpoint(&mut self, now: Now, is_resource_error: bool) {
        self.final_deadline_us = None;
        self.may_need_tier = true;
        self.phase = CheckpointPhase::Idle;
        self.chunks = ChunkListEncoder::default();
        self.last_started.0 = self.last_started.1;
        self.retry_at_us = now.mono_us + RETRY_US;
        self.is_resource_exhausted = is_resource_error;
    }

    fn encode_checkpoint_head(
        &mut self,
        cx: &mut Context,
        log: &mut Log,
        groups: &Groups,
        indexer: &Indexer,
        uploaded_through: SegmentNo,
    ) -> Bytes {
        let mut file = PieceWriter::begin_checkpoint(cx.feature_level);
        self.chunks = ChunkListEncoder::new(PieceChecksum::of_checkpoint(cx.feature_level));
        let identity = (cx.config.directory_id, cx.config.shard, cx.config.segment_bytes);
        file.push(PieceKind::Header, CheckpointHeader { identity, replay: self.replay }.encode());
        let cold =
            ColdSegments { last: indexer.tables().indexed_through(), rows: log.begin_checkpoint_rows().collect() };
        file.push(PieceKind::Cold, cold.encode());
        if !groups.tombstones.is_empty() {
            file.push(PieceKind::Tombstones, encode_tombstones(&groups.tombstones));
        }
        self.keys.clear();
        for group in groups.iter().filter(|group| !groups.is_removed(group)) {
            // A group without live keys still needs the number of its next one. A snapshot starts again without any.
            let numbers = group.applied.keys.numbers();
            if numbers.end > 0 && !group.is_partial {
                self.keys.push((group.slot, numbers));
            }
            let uploads = cx.config.has_tier.then(|| group.uploads.row().clone());
            let member = planted!(group.member_row(&cx.config.membership), ConfigurationNotInCheckpoint => None);
            file.push(PieceKind::Group, GroupRow { uploads, member, ..self.full_group_row(group) }.encode());
            self.chunks.push(group.id, group.applied.tiered.up_to, group.applied.tiered.chunks.snapshot());
        }
        self.may_need_tier = !log.segments().evicted().is_empty();
        if cx.config.has_tier || self.may_need_tier {
            let through = uploaded_through.0;
            let evicted = log.segments().evicted().clone();
            file.push(PieceKind::TieredSegments, TieredSegments { through, evicted }.encode());
        }
        if cx.config.has_tier && cx.feature_level.enables(Feature::UploadPositions) {
            let positions = groups.iter().filter_map(|group| Some((group.id, group.uploads.pending.oldest()?.start)));
            let positions = planted!(positions.collect(), PendingRecordsNotInCheckpoint => [].into());
            file.push(PieceKind::PendingUploads, PendingUploads(positions).encode());
        }
        if let Some(times) = log.deletion_times() {
            file.push(PieceKind::DeletionTimes, times.encode());
        }
        if let Some(metadata) = groups.slot(GroupId::METADATA) {
            self.basins_index = groups[metadata].metadata_as_of();
        }
        [&finish_pieces(cx, file)[..], &self.encode_chunk_page(cx, groups)].concat().into()
    }

    /// Encodes the next page of the chunk lists.
    fn encode_chunk_page(&mut self, cx: &mut Context, groups: &Groups) -> Vec<u8> {
        let (part, processed_bytes) = self.chunks.next_part();
        cx.work.add((processed_bytes / ENCODED_BYTES_PER_UNIT) as u64);
        self.phase = if !self.chunks.is_done() {
            CheckpointPhase::Chunks
        } else if groups.slot(GroupId::METADATA).is_some() {
            CheckpointPhase::Basins(None)
        } else {
            CheckpointPhase::rows_from(groups, GroupId::METADATA)
        };
        part
    }

    /// Returns the row of a group together with its ranges of dropped basins.
    pub(crate) fn full_group_row(&self, group: &Group) -> GroupRow {
        GroupRow { dropped_ranges: group.applied.streams.dropped_ranges(), ..self.group_row(group) }
    }

    pub(crate) fn group_row(&self, group: &Group) -> GroupRow {
        // Record only the applied index as committed: later committed entries may not be in the log yet, which may
        // still hold conflicting ones.
        let HardState { term, vote, .. } = group.replica.hard_state();
        GroupRow {
            applied_index: group.applied_index,
            applied_term: group.applied_term,
            hard_state: planted!(
                HardState { term, vote, commit: group.applied_index },
                HardStateNotInCheckpoint => HardState { term: 0, vote, commit: group.applied_index }
            ),
            generation: planted!(group.applied.streams.generation(), GenerationNotInCheckpoint => 0),
            dropped: group.applied.streams.recently_dropped(),
            end_index: group.applied_index,
            is_partial: group.is_partial,
            valid_from: if group.log_start > self.replay.end { group.log_start } else { Lsn(0) },
            lineage: group.applied.lineage.clone(),
            ..GroupRow::new(group.id)
        }
    }

    /// Encodes the next page of basins. Pages reflect different log positions, so recovery reapplies every entry newer
    /// than the first page to all basins.
    fn encode_basin_page(&mut self, cx: &mut Context, groups: &Groups, after: Option<&BasinName>) -> Bytes {
        let mut file = PieceWriter::continue_checkpoint(cx.feature_level);
        let next = put_basins(cx, groups, &mut file, self.basins_index, after);
        self.phase = next.map_or(CheckpointPhase::Tokens(None), |next| CheckpointPhase::Basins(Some(next)));
        finish_pieces(cx, file)
    }

    /// Encodes the next page of access tokens, which recovery treats like basins.
    fn encode_token_page(&mut self, cx: &mut Context, groups: &Groups, after: Option<&TokenId>) -> Bytes {
        let mut file = PieceWriter::continue_checkpoint(cx.feature_level);
        let next = put_tokens(cx, groups, &mut file, after);
        self.phase = next
            .map_or(CheckpointPhase::rows_from(groups, GroupId::METADATA), |next| CheckpointPhase::Tokens(Some(next)));
        finish_pieces(cx, file)
    }

    /// Encodes the end piece.
    fn encode_end(&mut self, cx: &mut Context, log: &Log, groups: &Groups) -> Bytes {
        let mut file = PieceWriter::continue_checkpoint(cx.feature_level);
        let durable_lsn = planted!(log.writer().durable_lsn(), CheckpointDurableAhead => log.writer().end());
        let saved = groups.iter().filter(|group| !groups.is_removed(group));
        let applied = saved.map(|group| (group.id, group.rows_as_of.max(group.applied_index))).collect();
        file.push(PieceKind::End, CheckpointEnd { durable_lsn, applied }.encode());
        self.phase = CheckpointPhase::Ended;
        finish_pieces(cx, file)
    }

    /// Encodes the next rows of a group.
    fn encode_row_page(&mut self, cx: &mut Context, groups: &Groups, slot: GroupSlot, from: usize) -> Bytes {
        let mut file = PieceWriter::continue_checkpoint(cx.feature_level);
        let next = put_rows(cx, &groups[slot], &mut file, from..from + PIECE_SLOTS, put_row);
        self.phase = match next {
            Some(next) => CheckpointPhase::Rows(slot, next),
            None if planted!(groups[slot].applied.keyed_rows.is_empty(), KeyedRowsNotInCheckpoint => true) => {
                CheckpointPhase::rows_from(groups, groups[slot].next_id())
            }
            None => CheckpointPhase::KeyedRows(slot, None),
        };
        finish_pieces(cx, file)
    }

    /// Encodes the next page of a group's keyed rows.
    fn encode_keyed_page(&mut self, cx: &mut Context, groups: &Groups, slot: GroupSlot, after: Option<&[u8]>) -> Bytes {
        let mut file = PieceWriter::continue_checkpoint(cx.feature_level);
        self.phase = match put_keyed_rows(cx, &groups[slot], &mut file, after) {
            Some(last) => CheckpointPhase::KeyedRows(slot, Some(last)),
            None => CheckpointPhase::rows_from(groups, groups[slot].next_id()),
        };
        file.finish()
    }

    /// Encodes the first page of the `wanted` idempotency keys of a group.
    fn encode_key_page(&mut self, cx: &mut Context, group: &Group, wanted: Range<u64>) -> Bytes {
        let mut file = PieceWriter::continue_checkpoint(cx.feature_level);
        let rest = put_keys(&mut cx.work, group, &mut file, wanted).expect("no snapshot starts during a checkpoint");
        if !rest.is_empty() {
            self.keys.push((group.slot, rest));
        }
        self.phase = CheckpointPhase::End;
        file.finish()
    }

    /// Panics if an invariant that holds between steps is violated.
    pub(crate) fn check_invariants(&self, log: &Log) {
        let end = log.writer().end();
        let (last, previous) = self.last_started;
        assert!(self.active_replay_start <= end, "replay must start within the log");
        assert!(previous <= last && last <= end, "checkpoints must start within the log, in order");
        assert!(
            self.phase != CheckpointPhase::Chunks || !self.chunks.is_done(),
            "the chunk phase must have chunks left"
        );
    }
}

/// Returns the encoded pieces and charges their size to the step.
fn finish_pieces(cx: &mut Context, file: PieceWriter) -> Bytes {
    let bytes = file.finish();
    cx.work.add((bytes.len() / ENCODED_BYTES_PER_UNIT) as u64);
    bytes
}

/// The maximum time that shutdown waits for the final checkpoint.
const FINAL_CHECKPOINT_US_MAX: u64 = 5_000_000;
/// Shutdown skips the final checkpoint if less log than this follows the last one. That much replays in a few
/// milliseconds.
const FINAL_CHECKPOINT_BYTES_MIN: u64 = 1 << 20;
/// The log between two checkpoints, as a multiple of a checkpoint's size. Each checkpoint is written twice.
const EXPANSION_FACTOR: u64 = 8;
/// The time from a change to a periodic checkpoint. Two of them, and the time to write them, fit into ten minutes.
const PERIOD_US_MIN: u64 = 4 * 60 * 1_000_000;
/// The average rate of periodic checkpoints. It lengthens the period for checkpoints above 60 MiB.
const PERIODIC_BYTES_PER_SEC_MAX: u64 = 256 << 10;
/// The pause between checkpoints in which a snapshot install can start. It suffices for one request to each replica.
const YIELD_US: u64 = 3_000_000;
/// The delay before retrying a failed checkpoint.
const RETRY_US: u64 = 1_000_000;
/// The maximum number of stream table slots scanned for one piece. Most of them may be empty.
const PIECE_SLOTS: usize = 16 << 10;
