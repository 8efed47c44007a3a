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
use model::mutation::{Mutation, planted};
use model::{BasinId, BasinName, GroupId, ShardId, TokenId};
use replication::HardState;
use tiering::Chunk;

use crate::event::{BasinInfo, CheckpointPart, Effect, Effects, Now, TokenChange};
use crate::format::checkpoint::{
    ColdSegments, End, GroupRow, Head, PieceKind, Pieces, TieredSegments, next_piece, open,
};
use crate::format::chunk::{get_chunks, put_chunks};
use crate::format::chunk_list::ChunkListEncoder;
use crate::format::codec::{Malformed, Reader, Writer};
use crate::log::writer::LogEnd;
use crate::log::{Lsn, SegmentNo};
use crate::metadata::Basin;
use crate::shard::Shard;
use crate::shard::control::METADATA;
use crate::shard::copy::CopyState;
use crate::shard::group::Group;
use crate::shard::tier::Tiered;
use crate::shard::work::{BYTES, ROW, StepKind};
use crate::stream::op::{get_basin, put_basin};
use crate::stream::row::{Entries, get_row, put_row};
use crate::stream::state::Stream;
use crate::stream::token_codec::{get_token, put_token};

/// The progress of the checkpoint that is being written.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    /// No checkpoint is in progress.
    Idle,
    /// The file has been created.
    Begun,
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
pub(crate) struct Checkpoint {
    stage: Stage,
    /// The chunk lists as they were when the groups' rows were written.
    chunks: ChunkListEncoder,
    /// The replay start of the checkpoint in progress.
    replay: LogEnd,
    /// The replay start of the active checkpoint: the oldest extent that was in flight when that checkpoint started.
    in_force: Lsn,
    /// The last entry of the metadata group when the first basins were written.
    basins_index: u64,
    /// The end of the log when the latest checkpoint started, and when the one before it started.
    last_begun: (Lsn, Lsn),
    /// The earliest time for another attempt after a failure, or 0 if the last attempt succeeded.
    retry_at_us: u64,
    /// True if the last attempt failed for lack of file descriptors or memory.
    pub(crate) is_short_of_means: bool,
    /// The deadline for the final checkpoint of a draining shard, which keeps the next replay short.
    owed_until_us: Option<u64>,
    /// True if the latest checkpoint may list segments that exist only in the tier. Such a checkpoint cannot be loaded
    /// without a tier.
    may_need_tier: bool,
    pub(crate) damage: Damage,
}

/// The state of log corruption that recovery has skipped. Every restart must skip it again until a checkpoint that
/// starts after it is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Damage {
    /// No corruption was skipped.
    None,
    /// The active checkpoint starts before the corruption.
    Replayed,
    /// A checkpoint that starts after the corruption is in progress.
    LeftBehind,
}

impl Checkpoint {
    pub(crate) fn new(last_begun: Lsn, damage: Damage) -> Self {
        Self {
            stage: Stage::Idle,
            chunks: ChunkListEncoder::default(),
            replay: LogEnd { end: Lsn(0), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 },
            in_force: last_begun,
            basins_index: 0,
            last_begun: (last_begun, last_begun),
            retry_at_us: 0,
            is_short_of_means: false,
            owed_until_us: None,
            may_need_tier: true,
            damage,
        }
    }

    /// Returns true if a checkpoint is in progress.
    pub(crate) fn is_being_made(&self) -> bool {
        self.stage != Stage::Idle
    }

    /// Returns the replay start of the active checkpoint.
    pub(crate) const fn in_force(&self) -> Lsn {
        self.in_force
    }

    /// Returns true if the last attempt failed.
    pub(crate) const fn has_failed(&self) -> bool {
        self.retry_at_us > 0
    }

    /// Returns true if a final checkpoint is still due.
    pub(crate) const fn is_owed(&self) -> bool {
        self.owed_until_us.is_some()
    }

    /// Returns the time at which the final checkpoint is abandoned.
    pub(crate) const fn owed_until_us(&self) -> Option<u64> {
        self.owed_until_us
    }
}

impl Shard {
    /// Starts a checkpoint if enough log has been written since the last one, if it would free as much space or
    /// urgently needed segments, or if another component is waiting for one.
    pub(crate) fn consider_checkpoint(&mut self, now: Now, effects: &mut Effects) {
        if self.checkpoint.stage != Stage::Idle || now.mono_us < self.checkpoint.retry_at_us {
            return;
        }
        let last_begun = self.checkpoint.last_begun.0;
        let written = self.writer.end().0.saturating_sub(last_begun.0);
        // Nothing is written to a full log, but that is when freeing segments matters most.
        let moves_replay = written > 0 || (self.space.waits_for_checkpoint() && self.can_replay_less());
        let frees = self.space.frees_by_checkpoint(moves_replay) * self.geometry.segment_bytes;
        let bytes_min = self.config.checkpoint_log_bytes;
        let is_wanted =
            self.peers.copies.wants_checkpoint() || self.table_waits_for_checkpoint() || self.can_leave_damage();
        if written >= bytes_min || frees >= bytes_min || (frees > 0 && self.is_tight()) || is_wanted {
            self.begin_checkpoint(effects);
        }
    }

    /// Returns true if a new checkpoint may start after the skipped corruption. That requires every group to have
    /// received the lost entries again from a leader of a later term. Whatever earlier leaders wrote after the
    /// corruption is then obsolete.
    fn can_leave_damage(&self) -> bool {
        let has_all =
            |group: &Group| !group.is_partial && !group.replica.is_mute() && group.applied_term == group.replica.term();
        self.checkpoint.damage == Damage::Replayed && self.state.groups.iter().all(has_all)
    }

    /// Starts draining for shutdown: the shard rejects new requests and ends with a checkpoint.
    pub(crate) fn drain(&mut self, now: Now) {
        self.is_draining = true;
        if !Mutation::StopWithoutCheckpoint.is_on() {
            self.checkpoint.owed_until_us = Some(now.mono_us + FAREWELL_US_MAX);
        }
    }

    /// Starts the final checkpoint of a draining shard once no requests are pending. Skips the checkpoint if it is
    /// unnecessary or its deadline has passed.
    pub(crate) fn say_farewell(&mut self, now: Now, effects: &mut Effects) {
        let Some(until_us) = self.checkpoint.owed_until_us else { return };
        if now.mono_us >= until_us {
            self.checkpoint.owed_until_us = None;
        } else if self.checkpoint.stage == Stage::Idle && self.is_quiet() {
            let frees_of_tier =
                self.config.has_tier && self.checkpoint.may_need_tier && self.space.elsewhere().is_empty();
            if self.writer.end().0.saturating_sub(self.checkpoint.in_force.0) < FAREWELL_BYTES && !frees_of_tier {
                self.checkpoint.owed_until_us = None;
            } else {
                self.begin_checkpoint(effects);
            }
        }
    }

    pub(super) fn begin_checkpoint(&mut self, effects: &mut Effects) {
        self.checkpoint.stage = Stage::Begun;
        if self.can_leave_damage() {
            self.checkpoint.damage = Damage::LeftBehind;
        }
        self.peers.copies.turn(CopyState::Complete, CopyState::Checkpoint);
        self.peers.copies.begin_saving();
        self.checkpoint.last_begun = (self.writer.end(), self.checkpoint.last_begun.0);
        effects.push(Effect::Checkpoint(CheckpointPart::Begin));
    }

    /// Writes the next piece of the checkpoint, or commits it.
    pub(crate) fn checkpoint_written(&mut self, now: Now, effects: &mut Effects) {
        let part = match std::mem::replace(&mut self.checkpoint.stage, Stage::Idle) {
            Stage::Idle => unreachable!("a checkpoint part was written while no checkpoint is in progress"),
            Stage::Begun => {
                self.checkpoint.replay = self.replay_place();
                if Mutation::ReplayFromTooSoon.is_on() {
                    self.replay_from_checkpoint();
                }
                CheckpointPart::Bytes(self.head())
            }
            Stage::Chunks => CheckpointPart::Bytes(self.chunk_lists().into()),
            Stage::Basins(after) => CheckpointPart::Bytes(self.basins(after.as_ref())),
            Stage::Tokens(after) => CheckpointPart::Bytes(self.tokens(after.as_ref())),
            Stage::Rows(group, place) => CheckpointPart::Bytes(self.rows(group, place)),
            Stage::Ended => {
                self.checkpoint.stage = Stage::Committing;
                CheckpointPart::Commit
            }
            Stage::Committing => {
                // Segments become free, so deferred requests can proceed.
                self.work.turns_into(StepKind::Segment);
                self.checkpoint.is_short_of_means = false;
                self.checkpoint.retry_at_us = 0;
                self.checkpoint.in_force = self.checkpoint.replay.end;
                if self.checkpoint.damage == Damage::LeftBehind {
                    self.checkpoint.damage = Damage::None;
                }
                self.copies_saved();
                self.stats.checkpoints_total += 1;
                self.peers.copies.turn(CopyState::Checkpoint, CopyState::InForce);
                self.replay_from_checkpoint();
                return self.go_on(now, effects);
            }
        };
        effects.push(Effect::Checkpoint(part));
    }

    /// Records that segments entirely before the new replay start are no longer needed for recovery.
    fn replay_from_checkpoint(&mut self) {
        self.space.listed(self.geometry.segment(self.checkpoint.replay.end).max(SegmentNo(1)));
    }

    /// Abandons the checkpoint in progress and schedules a retry. The active checkpoint remains valid.
    pub(crate) fn checkpoint_failed(&mut self, now: Now, is_shortage: bool) {
        // A draining shard stops without a final checkpoint.
        self.checkpoint.owed_until_us = None;
        self.checkpoint.may_need_tier = true;
        self.checkpoint.stage = Stage::Idle;
        self.checkpoint.chunks = ChunkListEncoder::default();
        self.checkpoint.last_begun.0 = self.checkpoint.last_begun.1;
        if self.checkpoint.damage == Damage::LeftBehind {
            self.checkpoint.damage = Damage::Replayed;
        }
        self.checkpoint.retry_at_us = now.mono_us + RETRY_US;
        self.checkpoint.is_short_of_means = is_shortage;
        self.peers.copies.turn(CopyState::Checkpoint, CopyState::Complete);
    }

    fn head(&mut self) -> Bytes {
        let mut file = Pieces::begin();
        let whose = (self.config.directory_id, self.config.shard, self.config.segment_bytes);
        file.push(PieceKind::Head, Head { whose, replay: self.checkpoint.replay }.encode());
        let cold = ColdSegments { left: self.tables.left(), rows: self.space.list_rows().collect() };
        file.push(PieceKind::Cold, cold.encode());
        for group in &self.state.groups {
            file.push(PieceKind::Group, self.group_row(group).encode());
            self.checkpoint.chunks.push(group.id, group.agreed.tiered.up_to, group.agreed.tiered.chunks.snapshot());
        }
        self.checkpoint.may_need_tier = !self.space.elsewhere().is_empty();
        if self.config.has_tier || self.checkpoint.may_need_tier {
            let ends = self.state.ends.iter().map(|(segment, ends)| (*segment, ends.into())).collect();
            let (through, elsewhere) = (self.tier.through().0, self.space.elsewhere().clone());
            file.push(PieceKind::TieredSegments, TieredSegments { through, elsewhere, ends }.encode());
        }
        if let Some(metadata) = self.state.group(GroupId::METADATA) {
            self.checkpoint.basins_index = self.state.groups[metadata].basins_age();
        }
        [&self.done(file)[..], &self.chunk_lists()].concat().into()
    }

    /// Encodes the next page of the chunk lists.
    fn chunk_lists(&mut self) -> Vec<u8> {
        let (part, processed_bytes) = self.checkpoint.chunks.next_part();
        self.work.add((processed_bytes / BYTES) as u64);
        self.checkpoint.stage = if !self.checkpoint.chunks.is_done() {
            Stage::Chunks
        } else if self.state.group(GroupId::METADATA).is_some() {
            Stage::Basins(None)
        } else {
            Stage::Rows(0, 0)
        };
        part
    }

    pub(crate) fn group_row(&self, group: &Group) -> GroupRow {
        // Record only the applied index as committed: later committed entries may not be in the log yet, which may
        // still hold conflicting ones.
        let HardState { term, vote, .. } = group.replica.hard_state();
        let term = planted!(term, HardStateNotInCheckpoint => 0);
        let is_without = Mutation::GenerationNotInCheckpoint.is_on();
        let mut dropped: BTreeSet<BasinId> = group.agreed.catalog.dropped().collect();
        if group.id != GroupId::METADATA {
            dropped.extend(self.state.gone.last());
        }
        GroupRow {
            id: group.id,
            applied_index: group.applied_index,
            applied_term: group.applied_term,
            hard_state: HardState { term, vote, commit: group.applied_index },
            generation: if is_without { 0 } else { group.agreed.catalog.generation() },
            dropped: dropped.into_iter().collect(),
            end_index: group.applied_index,
            is_partial: group.is_partial,
            begins: if group.begins > self.checkpoint.replay.end { group.begins } else { Lsn(0) },
        }
    }

    /// Encodes the next page of basins. Pages reflect different log positions, so recovery reapplies every entry newer
    /// than the first page to all basins.
    fn basins(&mut self, after: Option<&BasinName>) -> Bytes {
        let mut file = Pieces::default();
        let next = self.put_basins(&mut file, self.checkpoint.basins_index, after);
        self.checkpoint.stage = next.map_or(Stage::Tokens(None), |next| Stage::Basins(Some(next)));
        self.done(file)
    }

    /// Adds a piece with the basins that follow `after`, marked as current to entry `index`. Returns the last name
    /// written, or `None` if no basins remain.
    pub(crate) fn put_basins(&mut self, file: &mut Pieces, index: u64, after: Option<&BasinName>) -> Option<BasinName> {
        let (mut rows, mut count, mut next) = (Writer::new(), 0u32, None);
        let basins = &self.state.groups[METADATA].agreed.metadata;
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
        self.work.add(u64::from(count) * ROW);
        next
    }

    /// Encodes the next page of access tokens, which recovery treats like basins.
    fn tokens(&mut self, after: Option<&TokenId>) -> Bytes {
        let mut file = Pieces::default();
        let next = self.put_tokens(&mut file, after);
        self.checkpoint.stage = next.map_or(Stage::Rows(0, 0), |next| Stage::Tokens(Some(next)));
        self.done(file)
    }

    /// Adds a piece with the access tokens that follow `after`, if any. Returns the last ID written, or `None` if no
    /// tokens remain.
    pub(crate) fn put_tokens(&mut self, file: &mut Pieces, after: Option<&TokenId>) -> Option<TokenId> {
        let (mut rows, mut count, mut next) = (Writer::new(), 0u32, None);
        let tokens = self.state.groups[METADATA].agreed.tokens.after(after);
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
        self.work.add(u64::from(count) * ROW);
        next
    }

    /// Returns the encoded pieces and charges their size to the step.
    fn done(&mut self, file: Pieces) -> Bytes {
        let bytes = file.finish();
        self.work.add((bytes.len() / BYTES) as u64);
        bytes
    }

    /// Encodes the next rows of a group, or the end piece after the last group.
    fn rows(&mut self, group_at: usize, place: usize) -> Bytes {
        let mut file = Pieces::default();
        if group_at >= self.state.groups.len() {
            let ahead = Mutation::CheckpointDurableAhead.is_on();
            let durable_lsn = if ahead { self.writer.end() } else { self.writer.durable_lsn() };
            let applied =
                self.state.groups.iter().map(|group| (group.id, group.rows_to.max(group.applied_index))).collect();
            file.push(PieceKind::End, End { durable_lsn, applied }.encode());
            self.checkpoint.stage = Stage::Ended;
            return self.done(file);
        }
        let next = self.put_rows(&mut file, group_at, place..place + PIECE_PLACES, put_row);
        self.checkpoint.stage = next.map_or(Stage::Rows(group_at + 1, 0), |next| Stage::Rows(group_at, next));
        self.done(file)
    }

    /// Adds pieces with the streams in these catalog slots of a group, up to the size limit of a piece. Returns the
    /// next slot, or `None` at the end of the catalog.
    pub(crate) fn put_rows(
        &mut self,
        file: &mut Pieces,
        group_at: usize,
        places: Range<usize>,
        put: impl Fn(&mut Writer, &Stream),
    ) -> Option<usize> {
        let group = &self.state.groups[group_at];
        let is_last = places.end >= group.agreed.catalog.places();
        let mut next = (!is_last).then_some(places.end);
        // All rows of a piece are current to the same entry.
        let (mut rows, mut count, mut age) = (Writer::new(), 0, group.applied_index);
        let (mut bytes, mut all_count) = (0, 0);
        let mut push = |rows: Writer, count: u32, age: u64| {
            let mut w = Writer::new();
            w.u32(group.id.0).u64(age).u32(count).raw(&rows.finish());
            file.push(PieceKind::Rows, w);
        };
        for (at, stream) in group.agreed.catalog.at_places(places) {
            if planted!(bytes + rows.len() >= PIECE_BYTES, CheckpointInOnePiece => false) {
                next = Some(at + usize::from(Mutation::RowLostBetweenPieces.is_on()));
                break;
            }
            // The stream's basin is deleted; the stream just has not been removed yet.
            if group.agreed.catalog.is_leaving(stream.basin) {
                continue;
            }
            if group.age_of(stream) != age {
                bytes += rows.len();
                push(std::mem::replace(&mut rows, Writer::new()), std::mem::take(&mut count), age);
                age = group.age_of(stream);
            }
            put(&mut rows, stream);
            count += 1;
            all_count += 1;
        }
        push(rows, count, age);
        self.work.add(all_count * ROW);
        next
    }
}

/// A decoded checkpoint.
#[derive(Debug)]
pub(crate) struct Loaded {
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
    pub(crate) tiered: Vec<(GroupId, Tiered)>,
    pub(crate) tiered_segments: TieredSegments,
}

/// Decodes a checkpoint. `expected` is the directory ID, shard and segment size that it must belong to.
pub(crate) fn load(bytes: &[u8], expected: (u128, ShardId, u64)) -> Result<Loaded, String> {
    let damaged = |_: Malformed| "the checkpoint is corrupt".to_string();
    let mut r = open(bytes).ok_or("the checkpoint is corrupt or has an unsupported format version")?;
    let mut loaded = Loaded {
        replay: LogEnd { end: Lsn(0), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 },
        durable_lsn: Lsn(0),
        cold: ColdSegments { left: SegmentNo(0), rows: BTreeMap::new() },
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
        let (kind, payload) = next_piece(&mut r).map_err(damaged)?;
        let mut p = Reader::new(payload);
        match kind {
            1 => {
                let head = Head::decode(payload).map_err(damaged)?;
                if head.whose != expected {
                    return Err("the checkpoint belongs to another data directory or shard".into());
                }
                loaded.replay = head.replay;
            }
            2 => loaded.groups.push(GroupRow::decode(payload).map_err(damaged)?),
            3 => get_rows(&mut p, &mut loaded.streams, Entries::Placed).map_err(damaged)?,
            4 => get_basins(&mut p, &mut loaded).map_err(damaged)?,
            5 => {
                take_end(End::decode(payload).map_err(damaged)?, &mut loaded).map_err(damaged)?;
                has_ended = true;
            }
            7 => get_rows(&mut p, &mut loaded.streams, Entries::Metered).map_err(damaged)?,
            9 => get_rows(&mut p, &mut loaded.streams, Entries::Counted).map_err(damaged)?,
            8 => loaded.cold = ColdSegments::decode(payload).map_err(damaged)?,
            6 => get_tokens(&mut p, &mut loaded.tokens).map_err(damaged)?,
            10 => {
                let (group, up_to, chunks) = get_tiered(&mut p).map_err(damaged)?;
                loaded.tiered.push((group, Tiered { up_to, chunks: chunks.into_iter().collect() }));
            }
            11 => loaded.tiered_segments = TieredSegments::decode(payload).map_err(damaged)?,
            _ => return Err("the checkpoint was written by a newer version of Millrace".into()),
        }
    }
    if has_ended { Ok(loaded) } else { Err("the checkpoint is truncated".into()) }
}

/// Returns the replay start of the checkpoint that begins with `head`. Of two checkpoints, the newer has the later
/// start. A missing or corrupt checkpoint yields `None`, which sorts first.
pub(crate) fn replay_end(head: &[u8]) -> Option<Lsn> {
    let (kind, payload) = next_piece(&mut open(head)?).ok()?;
    if kind != PieceKind::Head as u8 {
        return None;
    }
    Head::decode(payload).ok().map(|head| head.replay.end)
}

/// Adds a piece with these chunks of a group, whose records are in the tier up to the entry `up_to`. A group that has
/// never used the tier gets no piece.
pub(crate) fn put_tiered(file: &mut Pieces, group: GroupId, up_to: u64, chunks: &[Chunk]) {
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
    entries: Entries,
) -> Result<(), Malformed> {
    let (group, applied_index) = (GroupId(p.u32()?), p.u64()?);
    for _ in 0..p.u32()? {
        streams.push((group, applied_index, Box::new(get_row(p, entries)?)));
    }
    Ok(())
}

fn get_basins(p: &mut Reader<'_>, loaded: &mut Loaded) -> Result<(), Malformed> {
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

fn take_end(end: End, loaded: &mut Loaded) -> Result<(), Malformed> {
    loaded.durable_lsn = end.durable_lsn;
    for (id, index) in end.applied {
        let group = loaded.groups.iter_mut().find(|g| g.id == id).ok_or(Malformed)?;
        group.end_index = index;
    }
    Ok(())
}

/// The maximum time that shutdown waits for the final checkpoint.
const FAREWELL_US_MAX: u64 = 5_000_000;
/// Shutdown skips the final checkpoint if less log than this follows the last one. That much replays in a few
/// milliseconds.
const FAREWELL_BYTES: u64 = 1 << 20;
/// The delay before retrying a failed checkpoint.
const RETRY_US: u64 = 1_000_000;
/// The target size of a piece, which takes well under a millisecond to encode.
const PIECE_BYTES: usize = 64 << 10;
/// The maximum number of catalog slots scanned for one piece. Most of them may be empty.
const PIECE_PLACES: usize = 16 << 10;
