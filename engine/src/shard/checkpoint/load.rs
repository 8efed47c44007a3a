//! Decodes a checkpoint file and its pieces.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use model::{GroupId, ShardId};
use tiering::Chunk;

use crate::event::{BasinInfo, TokenChange};
use crate::format::checkpoint::{
    CheckpointEnd, CheckpointHeader, ColdSegments, DeletionTimes, GroupRow, PendingUploads, Piece, PieceChecksum,
    PieceKind, TieredSegments, Tombstones, UploadRow, decode_tombstones, has_later_version, next_piece, open,
};
use crate::format::chunk::get_chunks;
use crate::format::codec::{Malformed, Reader};
use crate::idempotency::page::KeyPage;
use crate::idempotency::table::KeyTable;
use crate::keyed_rows::KeyedRows;
use crate::log::writer::LogEnd;
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::shard::checkpoint::keyed_rows::get_keyed_rows;
use crate::shard::checkpoint::order::PieceOrder;
use crate::shard::groups::tiered::TieredState;
use crate::stream::checkpoint_row::get_row;
use crate::stream::op::get_basin;
use crate::stream::state::Stream;
use crate::stream::token_codec::get_token;

/// A decoded checkpoint.
#[derive(Debug)]
pub(crate) struct LoadedCheckpoint {
    pub(crate) replay: LogEnd,
    pub(crate) durable_lsn: Lsn,
    pub(crate) groups: Vec<GroupRow>,
    pub(crate) tombstones: Tombstones,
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
    /// Absent before feature level 4, without a tier, and after a restore.
    pub(crate) pending_uploads: Option<PendingUploads>,
    /// Absent before feature level 4, for a storage class, and after a restore.
    pub(crate) deletion_times: Option<DeletionTimes>,
    /// True if those times were stored before feature level 5, which the form of their checksum shows.
    pub(crate) has_unfinalized_times: bool,
    pub(crate) keyed_rows: BTreeMap<GroupId, KeyedRows>,
    pub(crate) keys: BTreeMap<GroupId, KeyTable>,
}

impl LoadedCheckpoint {
    /// Returns the upload progress of each group, and the position of its first record that the tier may lack.
    pub(crate) fn upload_rows(&self, geometry: Geometry) -> Vec<(GroupId, UploadRow, Option<Lsn>)> {
        let row_of = |group: &GroupRow| group.uploads.clone().unwrap_or_else(|| self.infer_upload_row(group, geometry));
        self.groups.iter().map(|group| (group.id, row_of(group), self.pending_from(group.id))).collect()
    }

    fn pending_from(&self, group: GroupId) -> Option<Lsn> {
        let Some(PendingUploads(positions)) = &self.pending_uploads else { return Some(Lsn(0)) };
        // A corrupt log may be truncated anywhere after the start of replay, and then has other records there.
        positions.get(&group).map(|lsn| self.replay.end.min(*lsn))
    }

    /// Returns the progress of a group in a checkpoint of a restore, or of a shard without a tier.
    /// Any segment that existed at the time may have records of the group.
    fn infer_upload_row(&self, group: &GroupRow, geometry: Geometry) -> UploadRow {
        let through = self.tiered_segments.through;
        let last_segment = geometry.segment(self.durable_lsn.max(self.replay.end));
        let mut last_entries = BTreeMap::new();
        if !group.is_partial {
            last_entries.insert(last_segment, group.applied_index);
        }
        let tracked_from = SegmentNo(last_segment.0 + 1);
        UploadRow { uploaded_through: SegmentNo(through), tracked_from, last_entries, with_records: BTreeSet::new() }
    }

    fn add_piece(&mut self, kind: PieceKind, payload: &[u8]) -> Result<(), Malformed> {
        match kind {
            PieceKind::Header => self.replay = CheckpointHeader::decode(payload)?.replay,
            PieceKind::Group => self.groups.push(GroupRow::decode(payload)?),
            PieceKind::Basins => decode_whole(payload, |p| get_basins(p, self))?,
            PieceKind::End => apply_end_piece(CheckpointEnd::decode(payload)?, self)?,
            PieceKind::Rows => decode_whole(payload, |p| get_rows(p, &mut self.streams))?,
            PieceKind::Cold => self.cold = ColdSegments::decode(payload)?,
            PieceKind::Tokens => decode_whole(payload, |p| get_tokens(p, &mut self.tokens))?,
            PieceKind::Tiered => self.add_tiered(payload)?,
            PieceKind::TieredSegments => self.tiered_segments = TieredSegments::decode(payload)?,
            PieceKind::KeyedRows => {
                let (group, rows) = decode_whole(payload, get_keyed_rows)?;
                self.keyed_rows.entry(group).or_default().apply(&rows);
            }
            PieceKind::IdempotencyKeys => {
                let page = decode_whole(payload, KeyPage::decode)?;
                self.keys.entry(page.group).or_default().install(page);
            }
            PieceKind::Tombstones => self.tombstones = decode_tombstones(payload)?,
            PieceKind::PendingUploads => self.pending_uploads = Some(PendingUploads::decode(payload)?),
            PieceKind::DeletionTimes => self.deletion_times = Some(DeletionTimes::decode(payload)?),
            PieceKind::FeatureLevel | PieceKind::Delta | PieceKind::ChunkChanges | PieceKind::VacantSlots => {
                return Err(Malformed);
            }
        }
        Ok(())
    }

    /// Adds the chunk list of a group. Only a group that has used the tier has one, which follows its group piece.
    fn add_tiered(&mut self, payload: &[u8]) -> Result<(), Malformed> {
        let (group, up_to, chunks) = decode_whole(payload, get_tiered)?;
        let is_expected = self.groups.iter().any(|row| row.id == group) && self.tiered.iter().all(|it| it.0 != group);
        if !is_expected || (up_to == 0 && chunks.is_empty()) {
            return Err(Malformed);
        }
        self.tiered.push((group, TieredState { up_to, chunks: chunks.into_iter().collect() }));
        Ok(())
    }
}

/// The reason why a checkpoint cannot be loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoadError {
    /// The file fails its checksums or is incomplete.
    Damaged(&'static str),
    /// The file is intact, but another version or another shard has written it.
    Foreign(&'static str),
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Damaged(problem) | Self::Foreign(problem)) = self;
        f.write_str(problem)
    }
}

/// Decodes a checkpoint. `expected` is the directory ID, shard and segment size that it must belong to.
pub(crate) fn load(bytes: &[u8], expected: (u128, ShardId, u64)) -> Result<LoadedCheckpoint, LoadError> {
    let corrupt = |_: Malformed| LoadError::Damaged("the checkpoint is corrupt");
    let newer = LoadError::Foreign("the checkpoint was written by a newer version of Millrace");
    if has_later_version(bytes) {
        return Err(newer);
    }
    let mut r = open(bytes).ok_or(Malformed).map_err(corrupt)?;
    let mut loaded = LoadedCheckpoint {
        replay: LogEnd { end: Lsn(0), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 },
        durable_lsn: Lsn(0),
        cold: ColdSegments { last: SegmentNo(0), rows: BTreeMap::new() },
        groups: Vec::new(),
        tombstones: Tombstones::new(),
        streams: Vec::new(),
        basins: Vec::new(),
        basins_index: 0,
        last_basin_id: 0,
        tokens: Vec::new(),
        tiered: Vec::new(),
        tiered_segments: TieredSegments::default(),
        pending_uploads: None,
        deletion_times: None,
        has_unfinalized_times: false,
        keyed_rows: BTreeMap::new(),
        keys: BTreeMap::new(),
    };
    let mut order = PieceOrder::default();
    while !r.is_empty() {
        let Piece { kind, payload, checksum } = Piece::read(&mut r).map_err(corrupt)?;
        let kind = PieceKind::from_code(kind).ok_or(newer)?;
        order.accept(kind).map_err(corrupt)?;
        if kind == PieceKind::Header && CheckpointHeader::decode(payload).map_err(corrupt)?.identity != expected {
            return Err(LoadError::Foreign("the checkpoint belongs to another data directory or shard"));
        }
        loaded.add_piece(kind, payload).map_err(corrupt)?;
        loaded.has_unfinalized_times |= kind == PieceKind::DeletionTimes && checksum == PieceChecksum::Payload;
    }
    if order.has_ended() { Ok(loaded) } else { Err(LoadError::Damaged("the checkpoint is truncated")) }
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

/// Fails unless `get` reads the whole payload. Below feature level 5, no checksum covers the kind of a piece, and the
/// start of a payload can be valid for another kind.
fn decode_whole<T>(payload: &[u8], get: impl FnOnce(&mut Reader<'_>) -> Result<T, Malformed>) -> Result<T, Malformed> {
    let mut p = Reader::new(payload);
    let value = get(&mut p)?;
    if p.is_empty() { Ok(value) } else { Err(Malformed) }
}

/// Reads the payload that [`put_tiered`] wrote.
pub(super) fn get_tiered(p: &mut Reader<'_>) -> Result<(GroupId, u64, Vec<Chunk>), Malformed> {
    Ok((GroupId(p.u32()?), p.u64()?, get_chunks(p)?))
}

pub(crate) fn get_rows(p: &mut Reader<'_>, streams: &mut Vec<(GroupId, u64, Box<Stream>)>) -> Result<(), Malformed> {
    let group = GroupId(p.u32()?);
    let applied_index = p.u64()?;
    for _ in 0..p.u32()? {
        streams.push((group, applied_index, Box::new(get_row(p)?)));
    }
    Ok(())
}

fn get_basins(p: &mut Reader<'_>, loaded: &mut LoadedCheckpoint) -> Result<(), Malformed> {
    loaded.basins_index = p.u64()?;
    loaded.last_basin_id = p.u64()?;
    loaded.basins.extend(get_basin_rows(p)?);
    Ok(())
}

pub(super) fn get_basin_rows(p: &mut Reader<'_>) -> Result<Vec<(BasinInfo, Option<u64>)>, Malformed> {
    (0..p.u32()?).map(|_| Ok((get_basin(p)?, p.option_u64()?))).collect()
}

pub(super) fn get_tokens(p: &mut Reader<'_>, tokens: &mut Vec<TokenChange>) -> Result<(), Malformed> {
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
