//! Fuzzy checkpoints: the state of a shard, saved to a file so that recovery replays only a short part of the log.
//!
//! A checkpoint is written in pieces while appends continue, so its rows reflect different points in the log. Each
//! piece records the entry of its group that it is current to. Recovery replays the log from where the checkpoint
//! started, and applies an entry to a row only if the entry is newer than the row.
//!
//! The file layout is described in `docs/reference/formats.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::planted_bugs::{Mutation, planted};
use model::{BasinId, BasinName, GroupId, ShardId, TokenId};
use replication::HardState;
use tiering::Chunk;

use crate::event::{BasinInfo, CheckpointPart, Effect, Effects, Now, TokenChange};
use crate::format::checkpoint::{
    CheckpointEnd, CheckpointHeader, ColdSegments, GroupRow, PieceKind, PieceWriter, TieredSegments, next_piece, open,
};
use crate::format::chunk::{get_chunks, put_chunks};
use crate::format::chunk_list::ChunkListEncoder;
use crate::format::codec::{Malformed, Reader, Writer};
use crate::log::writer::LogEnd;
use crate::log::{Lsn, SegmentNo};
use crate::metadata::Basin;
use crate::shard::Shard;
use crate::shard::control::METADATA;
use crate::shard::raft::snapshot::InstallPhase;
use crate::shard::state::group::Group;
use crate::shard::step_budget::{ENCODED_BYTES_PER_UNIT, ROW_COST, StepKind};
use crate::shard::tier::TieredState;
use crate::stream::checkpoint_row::{RowLayout, get_row, put_row};
use crate::stream::op::{get_basin, put_basin};
use crate::stream::state::Stream;
use crate::stream::token_codec::{get_token, put_token};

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
    /// The rows of this group, starting at this catalog slot, are next.
    Rows(usize, usize),
    /// The end piece has been written.
    Ended,
    /// The file is being committed.
    Committing,
}

/// The state of checkpoint writing.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    phase: CheckpointPhase,
    /// The chunk lists as they were when the groups' rows were written.
    chunks: ChunkListEncoder,
    /// The replay start of the checkpoint in progress.
    replay: LogEnd,
    /// The replay start of the active checkpoint: the oldest extent that was in flight when that checkpoint started.
    active_replay_start: Lsn,
    /// The last entry of the metadata group when the first basins were written.
    basins_index: u64,
    /// The end of the log when the latest checkpoint started, and when the one before it started.
    last_started: (Lsn, Lsn),
    /// The earliest time for another attempt after a failure, or 0 if the last attempt succeeded.
    retry_at_us: u64,
    /// True if the last attempt failed for lack of file descriptors or memory.
    pub(crate) is_resource_exhausted: bool,
    /// The deadline for the final checkpoint of a draining shard, which keeps the next replay short.
    final_deadline_us: Option<u64>,
    /// True if the latest checkpoint may list segments that exist only in the tier. Such a checkpoint cannot be loaded
    /// without a tier.
    may_need_tier: bool,
    pub(crate) corruption: SkippedCorruption,
}

/// The state of log corruption that recovery has skipped. Every restart must skip it again until a checkpoint that
/// starts after it is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SkippedCorruption {
    /// No corruption was skipped.
    None,
    /// The active checkpoint starts before the corruption.
    InReplayRange,
    /// A checkpoint that starts after the corruption is in progress.
    BeingExcluded,
}

impl Checkpointer {
    pub(crate) fn new(last_started: Lsn, corruption: SkippedCorruption) -> Self {
        Self {
            phase: CheckpointPhase::Idle,
            chunks: ChunkListEncoder::default(),
            replay: LogEnd { end: Lsn(0), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 },
            active_replay_start: last_started,
            basins_index: 0,
            last_started: (last_started, last_started),
            retry_at_us: 0,
            is_resource_exhausted: false,
            final_deadline_us: None,
            may_need_tier: true,
            corruption,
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

    /// Returns true if a final checkpoint is still due.
    pub(crate) const fn is_final_due(&self) -> bool {
        self.final_deadline_us.is_some()
    }

    /// Returns the time at which the final checkpoint is abandoned.
    pub(crate) const fn final_deadline_us(&self) -> Option<u64> {
        self.final_deadline_us
    }
}

impl Shard {
    /// Starts a checkpoint if enough log has been written since the last one, if it would free as much space or
    /// urgently needed segments, or if another component is waiting for one.
    pub(crate) fn consider_checkpoint(&mut self, now: Now, effects: &mut Effects) {
        if self.checkpoint.phase != CheckpointPhase::Idle || now.mono_us < self.checkpoint.retry_at_us {
            return;
        }
        let last_started = self.checkpoint.last_started.0;
        let written = self.writer.end().0.saturating_sub(last_started.0);
        // Nothing is written to a full log, but that is when freeing segments matters most.
        let moves_replay = written > 0 || (self.space.waits_for_checkpoint() && self.can_replay_less());
        let freed_bytes = self.space.freeable_by_checkpoint(moves_replay) * self.geometry.segment_bytes;
        let bytes_min = self.config.checkpoint_log_bytes;
        let is_wanted = self.peers.snapshots.wants_checkpoint()
            || self.table_waits_for_checkpoint()
            || self.can_checkpoint_past_corruption();
        if written >= bytes_min || freed_bytes >= bytes_min || (freed_bytes > 0 && self.is_space_low()) || is_wanted {
            self.begin_checkpoint(effects);
        }
    }

    /// Returns true if a new checkpoint may start after the skipped corruption. That requires every group to have
    /// received the lost entries again from a leader of a later term. Whatever earlier leaders wrote after the
    /// corruption is then obsolete.
    fn can_checkpoint_past_corruption(&self) -> bool {
        let has_recovered = |group: &Group| {
            !group.is_partial && !group.replica.is_non_voting() && group.applied_term == group.replica.term()
        };
        self.checkpoint.corruption == SkippedCorruption::InReplayRange && self.state.groups.iter().all(has_recovered)
    }

    /// Starts draining for shutdown: the shard rejects new requests and ends with a checkpoint.
    pub(crate) fn drain(&mut self, now: Now) {
        self.is_draining = true;
        if !Mutation::StopWithoutCheckpoint.is_on() {
            self.checkpoint.final_deadline_us = Some(now.mono_us + FINAL_CHECKPOINT_US_MAX);
        }
    }

    /// Starts the final checkpoint of a draining shard once no requests are pending. Skips the checkpoint if it is
    /// unnecessary or its deadline has passed.
    pub(crate) fn begin_final_checkpoint(&mut self, now: Now, effects: &mut Effects) {
        let Some(until_us) = self.checkpoint.final_deadline_us else { return };
        if now.mono_us >= until_us {
            self.checkpoint.final_deadline_us = None;
        } else if self.checkpoint.phase == CheckpointPhase::Idle && self.has_no_pending_requests() {
            let removes_tier_dependency =
                self.config.has_tier && self.checkpoint.may_need_tier && self.space.evicted().is_empty();
            if self.writer.end().0.saturating_sub(self.checkpoint.active_replay_start.0) < FINAL_CHECKPOINT_BYTES_MIN
                && !removes_tier_dependency
            {
                self.checkpoint.final_deadline_us = None;
            } else {
                self.begin_checkpoint(effects);
            }
        }
    }

    pub(crate) fn begin_checkpoint(&mut self, effects: &mut Effects) {
        self.checkpoint.phase = CheckpointPhase::Started;
        if self.can_checkpoint_past_corruption() {
            self.checkpoint.corruption = SkippedCorruption::BeingExcluded;
        }
        self.peers.snapshots.transition(InstallPhase::Complete, InstallPhase::Checkpointing);
        self.peers.snapshots.begin_saving();
        self.checkpoint.last_started = (self.writer.end(), self.checkpoint.last_started.0);
        effects.push(Effect::Checkpoint(CheckpointPart::Begin));
    }

    /// Writes the next piece of the checkpoint, or commits it.
    pub(crate) fn checkpoint_written(&mut self, now: Now, effects: &mut Effects) {
        let part = match std::mem::replace(&mut self.checkpoint.phase, CheckpointPhase::Idle) {
            CheckpointPhase::Idle => unreachable!("a checkpoint part was written while no checkpoint is in progress"),
            CheckpointPhase::Started => {
                self.checkpoint.replay = self.choose_replay_start();
                if Mutation::ReplayFromTooSoon.is_on() {
                    self.advance_replay_start();
                }
                CheckpointPart::Bytes(self.encode_checkpoint_head())
            }
            CheckpointPhase::Chunks => CheckpointPart::Bytes(self.encode_chunk_page().into()),
            CheckpointPhase::Basins(after) => CheckpointPart::Bytes(self.encode_basin_page(after.as_ref())),
            CheckpointPhase::Tokens(after) => CheckpointPart::Bytes(self.encode_token_page(after.as_ref())),
            CheckpointPhase::Rows(group, slot) => CheckpointPart::Bytes(self.encode_row_page(group, slot)),
            CheckpointPhase::Ended => {
                self.checkpoint.phase = CheckpointPhase::Committing;
                CheckpointPart::Commit
            }
            CheckpointPhase::Committing => {
                // Segments become free, so deferred requests can proceed.
                self.work.reclassify(StepKind::Segment);
                self.checkpoint.is_resource_exhausted = false;
                self.checkpoint.retry_at_us = 0;
                self.checkpoint.active_replay_start = self.checkpoint.replay.end;
                if self.checkpoint.corruption == SkippedCorruption::BeingExcluded {
                    self.checkpoint.corruption = SkippedCorruption::None;
                }
                self.on_snapshot_checkpointed();
                self.stats.checkpoints_total += 1;
                self.peers.snapshots.transition(InstallPhase::Checkpointing, InstallPhase::Durable);
                self.advance_replay_start();
                return self.retry_deferred(now, effects);
            }
        };
        effects.push(Effect::Checkpoint(part));
    }

    /// Records that segments entirely before the new replay start are no longer needed for recovery.
    fn advance_replay_start(&mut self) {
        self.space.on_checkpoint_committed(self.geometry.segment(self.checkpoint.replay.end).max(SegmentNo(1)));
    }

    /// Abandons the checkpoint in progress and schedules a retry. The active checkpoint remains valid.
    pub(crate) fn checkpoint_failed(&mut self, now: Now, is_resource_error: bool) {
        // A draining shard stops without a final checkpoint.
        self.checkpoint.final_deadline_us = None;
        self.checkpoint.may_need_tier = true;
        self.checkpoint.phase = CheckpointPhase::Idle;
        self.checkpoint.chunks = ChunkListEncoder::default();
        self.checkpoint.last_started.0 = self.checkpoint.last_started.1;
        if self.checkpoint.corruption == SkippedCorruption::BeingExcluded {
            self.checkpoint.corruption = SkippedCorruption::InReplayRange;
        }
        self.checkpoint.retry_at_us = now.mono_us + RETRY_US;
        self.checkpoint.is_resource_exhausted = is_resource_error;
        self.peers.snapshots.transition(InstallPhase::Checkpointing, InstallPhase::Complete);
    }

    fn encode_checkpoint_head(&mut self) -> Bytes {
        let mut file = PieceWriter::begin();
        let owner = (self.config.directory_id, self.config.shard, self.config.segment_bytes);
        file.push(PieceKind::Header, CheckpointHeader { identity: owner, replay: self.checkpoint.replay }.encode());
        let cold = ColdSegments { last: self.tables.indexed_through(), rows: self.space.begin_checkpoint().collect() };
        file.push(PieceKind::Cold, cold.encode());
        for group in &self.state.groups {
            file.push(PieceKind::Group, self.group_row(group).encode());
            self.checkpoint.chunks.push(group.id, group.applied.tiered.up_to, group.applied.tiered.chunks.snapshot());
        }
        self.checkpoint.may_need_tier = !self.space.evicted().is_empty();
        if self.config.has_tier || self.checkpoint.may_need_tier {
            let ends = self.state.segment_ends.iter().map(|(segment, ends)| (*segment, ends.into())).collect();
            let (through, elsewhere) = (self.tier.uploaded_through().0, self.space.evicted().clone());
            file.push(
                PieceKind::TieredSegments,
                TieredSegments { through, evicted: elsewhere, last_indexes: ends }.encode(),
            );
        }
        if let Some(metadata) = self.state.group_index(GroupId::METADATA) {
            self.checkpoint.basins_index = self.state.groups[metadata].metadata_as_of();
        }
        [&self.finish_pieces(file)[..], &self.encode_chunk_page()].concat().into()
    }

    /// Encodes the next page of the chunk lists.
    fn encode_chunk_page(&mut self) -> Vec<u8> {
        let (part, processed_bytes) = self.checkpoint.chunks.next_part();
        self.work.add((processed_bytes / ENCODED_BYTES_PER_UNIT) as u64);
        self.checkpoint.phase = if !self.checkpoint.chunks.is_done() {
            CheckpointPhase::Chunks
        } else if self.state.group_index(GroupId::METADATA).is_some() {
            CheckpointPhase::Basins(None)
        } else {
            CheckpointPhase::Rows(0, 0)
        };
        part
    }

    pub(crate) fn group_row(&self, group: &Group) -> GroupRow {
        // Record only the applied index as committed: later committed entries may not be in the log yet, which may
        // still hold conflicting ones.
        let HardState { term, vote, .. } = group.replica.hard_state();
        let term = planted!(term, HardStateNotInCheckpoint => 0);
        let omits_generation = Mutation::GenerationNotInCheckpoint.is_on();
        let mut dropped: BTreeSet<BasinId> = group.applied.catalog.dropped().collect();
        if group.id != GroupId::METADATA {
            dropped.extend(self.state.deleted_basins.recent());
        }
        GroupRow {
            id: group.id,
            applied_index: group.applied_index,
            applied_term: group.applied_term,
            hard_state: HardState { term, vote, commit: group.applied_index },
            generation: if omits_generation { 0 } else { group.applied.catalog.generation() },
            dropped: dropped.into_iter().collect(),
            end_index: group.applied_index,
            is_partial: group.is_partial,
            valid_from: if group.log_start > self.checkpoint.replay.end { group.log_start } else { Lsn(0) },
        }
    }

    /// Encodes the next page of basins. Pages reflect different log positions, so recovery reapplies every entry newer
    /// than the first page to all basins.
    fn encode_basin_page(&mut self, after: Option<&BasinName>) -> Bytes {
        let mut file = PieceWriter::default();
        let next = self.put_basins(&mut file, self.checkpoint.basins_index, after);
        self.checkpoint.phase = next.map_or(CheckpointPhase::Tokens(None), |next| CheckpointPhase::Basins(Some(next)));
        self.finish_pieces(file)
    }

    /// Adds a piece with the basins that follow `after`, marked as current to entry `index`. Returns the last name
    /// written, or `None` if no basins remain.
    pub(crate) fn put_basins(
        &mut self,
        file: &mut PieceWriter,
        index: u64,
        after: Option<&BasinName>,
    ) -> Option<BasinName> {
        let (mut rows, mut count, mut next) = (Writer::new(), 0u32, None);
        let basins = &self.state.groups[METADATA].applied.metadata;
        for Basin { info, request_key } in basins.after(after) {
            put_basin(&mut rows, info);
            rows.option_u64(*request_key);
            count += 1;
            if rows.len() >= PIECE_BYTES {
                next = Some(info.name.clone());
                break;
            }
        }
        let mut w = Writer::new();
        w.u64(index).u64(basins.last_id()).u32(count).raw(&rows.finish());
        file.push(PieceKind::Basins, w);
        self.work.add(u64::from(count) * ROW_COST);
        next
    }

    /// Encodes the next page of access tokens, which recovery treats like basins.
    fn encode_token_page(&mut self, after: Option<&TokenId>) -> Bytes {
        let mut file = PieceWriter::default();
        let next = self.put_tokens(&mut file, after);
        self.checkpoint.phase = next.map_or(CheckpointPhase::Rows(0, 0), |next| CheckpointPhase::Tokens(Some(next)));
        self.finish_pieces(file)
    }

    /// Adds a piece with the access tokens that follow `after`, if any. Returns the last ID written, or `None` if no
    /// tokens remain.
    pub(crate) fn put_tokens(&mut self, file: &mut PieceWriter, after: Option<&TokenId>) -> Option<TokenId> {
        let (mut rows, mut count, mut next) = (Writer::new(), 0u32, None);
        let tokens = self.state.groups[METADATA].applied.tokens.after(after);
        for token in tokens.filter(|_| !Mutation::TokenNotInCheckpoint.is_on()) {
            put_token(&mut rows, token);
            count += 1;
            if rows.len() >= PIECE_BYTES {
                next = Some(token.id.clone());
                break;
            }
        }
        // Omitting an empty piece keeps the file readable by older versions.
        if count > 0 {
            let mut w = Writer::new();
            w.u32(count).raw(&rows.finish());
            file.push(PieceKind::Tokens, w);
        }
        self.work.add(u64::from(count) * ROW_COST);
        next
    }

    /// Returns the encoded pieces and charges their size to the step.
    fn finish_pieces(&mut self, file: PieceWriter) -> Bytes {
        let bytes = file.finish();
        self.work.add((bytes.len() / ENCODED_BYTES_PER_UNIT) as u64);
        bytes
    }

    /// Encodes the next rows of a group, or the end piece after the last group.
    fn encode_row_page(&mut self, group_at: usize, slot: usize) -> Bytes {
        let mut file = PieceWriter::default();
        if group_at >= self.state.groups.len() {
            let overstates_durable = Mutation::CheckpointDurableAhead.is_on();
            let durable_lsn = if overstates_durable { self.writer.end() } else { self.writer.durable_lsn() };
            let applied =
                self.state.groups.iter().map(|group| (group.id, group.rows_as_of.max(group.applied_index))).collect();
            file.push(PieceKind::End, CheckpointEnd { durable_lsn, applied }.encode());
            self.checkpoint.phase = CheckpointPhase::Ended;
            return self.finish_pieces(file);
        }
        let next = self.put_rows(&mut file, group_at, slot..slot + PIECE_SLOTS, put_row);
        self.checkpoint.phase =
            next.map_or(CheckpointPhase::Rows(group_at + 1, 0), |next| CheckpointPhase::Rows(group_at, next));
        self.finish_pieces(file)
    }

    /// Adds pieces with the streams in these catalog slots of a group, up to the size limit of a piece. Returns the
    /// next slot, or `None` at the end of the catalog.
    pub(crate) fn put_rows(
        &mut self,
        file: &mut PieceWriter,
        group_at: usize,
        slots: Range<usize>,
        put: impl Fn(&mut Writer, &Stream),
    ) -> Option<usize> {
        let group = &self.state.groups[group_at];
        let is_last = slots.end >= group.applied.catalog.slots_count();
        let mut next = (!is_last).then_some(slots.end);
        // All rows of a piece are current to the same entry.
        let (mut rows, mut count, mut as_of) = (Writer::new(), 0, group.applied_index);
        let (mut bytes, mut all_count) = (0, 0);
        let mut push = |rows: Writer, count: u32, as_of: u64| {
            let mut w = Writer::new();
            w.u32(group.id.0).u64(as_of).u32(count).raw(&rows.finish());
            file.push(PieceKind::Rows, w);
        };
        for (at, stream) in group.applied.catalog.streams_in_slots(slots) {
            if planted!(bytes + rows.len() >= PIECE_BYTES, CheckpointInOnePiece => false) {
                next = Some(at + usize::from(Mutation::RowLostBetweenPieces.is_on()));
                break;
            }
            // The stream's basin is deleted; the stream just has not been removed yet.
            if group.applied.catalog.is_purging(stream.basin) {
                continue;
            }
            if group.row_as_of(stream) != as_of {
                bytes += rows.len();
                push(std::mem::replace(&mut rows, Writer::new()), std::mem::take(&mut count), as_of);
                as_of = group.row_as_of(stream);
            }
            put(&mut rows, stream);
            count += 1;
            all_count += 1;
        }
        push(rows, count, as_of);
        self.work.add(all_count * ROW_COST);
        next
    }
}

/// A decoded checkpoint.
#[derive(Debug)]
pub(crate) struct LoadedCheckpoint {
    pub(crate) replay: LogEnd,
    pub(crate) durable_lsn: Lsn,
    pub(crate) groups: Vec<GroupRow>,
    pub(crate) cold: ColdSegments,
    /// The streams, each with its group and the entry that it is current to. They are boxed individually, because
    /// zeroing one contiguous allocation for a million streams would dominate startup time.
    pub(crate) streams: Vec<(GroupId, u64, Box<Stream>)>,
    pub(crate) basins: Vec<(BasinInfo, Option<u64>)>,
    pub(crate) basins_index: u64,
    pub(crate) last_basin_id: u64,
    /// The access tokens, current to the same entry as the basins.
    pub(crate) tokens: Vec<TokenChange>,
    pub(crate) tiered: Vec<(GroupId, TieredState)>,
    pub(crate) tiered_segments: TieredSegments,
}

/// Decodes a checkpoint. `expected` is the directory ID, shard and segment size that it must belong to.
pub(crate) fn load(bytes: &[u8], expected: (u128, ShardId, u64)) -> Result<LoadedCheckpoint, String> {
    let corrupt = |_: Malformed| "the checkpoint is corrupt".to_string();
    let mut r = open(bytes).ok_or("the checkpoint is corrupt or has an unsupported format version")?;
    let mut loaded = LoadedCheckpoint {
        replay: LogEnd { end: Lsn(0), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 },
        durable_lsn: Lsn(0),
        cold: ColdSegments { last: SegmentNo(0), rows: BTreeMap::new() },
        groups: Vec::new(),
        streams: Vec::new(),
        basins: Vec::new(),
        basins_index: 0,
        last_basin_id: 0,
        tokens: Vec::new(),
        tiered: Vec::new(),
        tiered_segments: TieredSegments::default(),
    };
    let mut has_ended = false;
    while !r.is_empty() {
        let (kind, payload) = next_piece(&mut r).map_err(corrupt)?;
        let mut p = Reader::new(payload);
        match kind {
            1 => {
                let head = CheckpointHeader::decode(payload).map_err(corrupt)?;
                if head.identity != expected {
                    return Err("the checkpoint belongs to another data directory or shard".into());
                }
                loaded.replay = head.replay;
            }
            2 => loaded.groups.push(GroupRow::decode(payload).map_err(corrupt)?),
            3 => get_rows(&mut p, &mut loaded.streams, RowLayout::Basic).map_err(corrupt)?,
            4 => get_basins(&mut p, &mut loaded).map_err(corrupt)?,
            5 => {
                apply_end_piece(CheckpointEnd::decode(payload).map_err(corrupt)?, &mut loaded).map_err(corrupt)?;
                has_ended = true;
            }
            7 => get_rows(&mut p, &mut loaded.streams, RowLayout::WithMeteredBytes).map_err(corrupt)?,
            9 => get_rows(&mut p, &mut loaded.streams, RowLayout::WithFrameCounts).map_err(corrupt)?,
            8 => loaded.cold = ColdSegments::decode(payload).map_err(corrupt)?,
            6 => get_tokens(&mut p, &mut loaded.tokens).map_err(corrupt)?,
            10 => {
                let (group, up_to, chunks) = get_tiered(&mut p).map_err(corrupt)?;
                loaded.tiered.push((group, TieredState { up_to, chunks: chunks.into_iter().collect() }));
            }
            11 => loaded.tiered_segments = TieredSegments::decode(payload).map_err(corrupt)?,
            _ => return Err("the checkpoint was written by a newer version of Millrace".into()),
        }
    }
    if has_ended { Ok(loaded) } else { Err("the checkpoint is truncated".into()) }
}

/// Returns the replay start of the checkpoint that begins with `head`. Of two checkpoints, the newer has the later
/// start. A missing or corrupt checkpoint yields `None`, which sorts first.
pub(crate) fn replay_end(head: &[u8]) -> Option<Lsn> {
    let (kind, payload) = next_piece(&mut open(head)?).ok()?;
    if kind != PieceKind::Header as u8 {
        return None;
    }
    CheckpointHeader::decode(payload).ok().map(|head| head.replay.end)
}

/// Adds a piece with these chunks of a group, whose records are in the tier up to the entry `up_to`. A group that has
/// never used the tier gets no piece.
pub(crate) fn put_tiered(file: &mut PieceWriter, group: GroupId, up_to: u64, chunks: &[Chunk]) {
    if up_to == 0 && chunks.is_empty() {
        return;
    }
    let mut w = Writer::new();
    w.u32(group.0).u64(up_to);
    put_chunks(&mut w, chunks);
    file.push(PieceKind::Tiered, w);
}

/// Reads the payload that [`put_tiered`] wrote.
pub(crate) fn get_tiered(p: &mut Reader<'_>) -> Result<(GroupId, u64, Vec<Chunk>), Malformed> {
    Ok((GroupId(p.u32()?), p.u64()?, get_chunks(p)?))
}

pub(crate) fn get_rows(
    p: &mut Reader<'_>,
    streams: &mut Vec<(GroupId, u64, Box<Stream>)>,
    entries: RowLayout,
) -> Result<(), Malformed> {
    let (group, applied_index) = (GroupId(p.u32()?), p.u64()?);
    for _ in 0..p.u32()? {
        streams.push((group, applied_index, Box::new(get_row(p, entries)?)));
    }
    Ok(())
}

fn get_basins(p: &mut Reader<'_>, loaded: &mut LoadedCheckpoint) -> Result<(), Malformed> {
    (loaded.basins_index, loaded.last_basin_id) = (p.u64()?, p.u64()?);
    loaded.basins.extend(get_basin_rows(p)?);
    Ok(())
}

pub(crate) fn get_basin_rows(p: &mut Reader<'_>) -> Result<Vec<(BasinInfo, Option<u64>)>, Malformed> {
    (0..p.u32()?).map(|_| Ok((get_basin(p)?, p.option_u64()?))).collect()
}

pub(crate) fn get_tokens(p: &mut Reader<'_>, tokens: &mut Vec<TokenChange>) -> Result<(), Malformed> {
    for _ in 0..p.u32()? {
        tokens.push(TokenChange::Put(Arc::new(get_token(p)?)));
    }
    Ok(())
}

fn apply_end_piece(end: CheckpointEnd, loaded: &mut LoadedCheckpoint) -> Result<(), Malformed> {
    loaded.durable_lsn = end.durable_lsn;
    for (id, index) in end.applied {
        let group = loaded.groups.iter_mut().find(|g| g.id == id).ok_or(Malformed)?;
        group.end_index = index;
    }
    Ok(())
}

/// The maximum time that shutdown waits for the final checkpoint.
const FINAL_CHECKPOINT_US_MAX: u64 = 5_000_000;
/// Shutdown skips the final checkpoint if less log than this follows the last one. That much replays in a few
/// milliseconds.
const FINAL_CHECKPOINT_BYTES_MIN: u64 = 1 << 20;
/// The delay before retrying a failed checkpoint.
const RETRY_US: u64 = 1_000_000;
/// The target size of a piece, which takes well under a millisecond to encode.
const PIECE_BYTES: usize = 64 << 10;
/// The maximum number of catalog slots scanned for one piece. Most of them may be empty.
const PIECE_SLOTS: usize = 16 << 10;
