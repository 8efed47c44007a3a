//! The checkpoint file format: a sequence of pieces, each with a kind and a CRC (docs/contributors/formats.md).
//!
//! This module encodes the pieces that describe the log and its groups. The codecs for streams, basins and access
//! tokens are next to their types.
//!
//! ```text
//! file   magic "MRCKPT01", piece*          piece  kind u8 | payload_bytes u32 | crc u32 | payload
//!                                          crc    of the payload; from level 5 on, of the payload and then the kind
//! 1 head    directory_id u128, shard u16, segment_bytes u64,
//!           replay: end u64, prev_lsn u64, prev_header_crc u32, epoch u32
//! 2 group   group u32, applied_index u64, applied_term u64, term u64, vote u64, commit u64, generation u32,
//!           dropped basins, [snapshot u8]: 1 during a snapshot install; 2 after one or after a relocation,
//!           followed by the LSN u64 from which the group's entries in the log are valid again; otherwise 0
//!           then sections, each with a tag u8:
//!           1 ranges of dropped basins: count u32, (first u64, last u64)*
//!           2 uploads: uploaded_through u64, tracked_from u64, count u32, (segment u64, last entry index u64)*,
//!             count u32, segments with records u64*
//!           4 lineage (see `lineage`); absent while it is that of a new group
//!           3 member: created_at u64, length u32, member state; absent while the replica has its initial state
//! 21 tombstones (group u32, member ID u64)*; present only if a replica has been removed
//! 9 rows    group u32, applied_index u64, count u32, streams
//! 8 cold    last u64, (segment u64, rows u64)*: segments up to `last` are indexed in tables; live rows per segment
//! 4 basins  applied_index u64 (of the first such piece), last_id u64, count u32, basins
//! 6 tokens  count u32, access tokens; as current as the basins
//! 10 tiered group u32, up_to u64, count u32, chunks; present only if the group has used the tier
//! 11 tiered segments
//!           through u64: all segments up to this one are in the tier;
//!           count u32, (segment u64, rows u64)*: segments evicted from the log;
//!           u32, written as 0. It and any further bytes are ignored
//! 22 pending uploads
//!           (group u32, lsn u64)*: where the records that the tier may lack start. Other groups have none. Level 4
//! 23 deletions
//!           due_through_s u32, prepared_through u64, then for written and for recycled segments each:
//!           count u32, (segment u64, first deletion in Unix seconds u64)*. Level 4
//! 20 keyed  group u32, changes that put rows (see `keyed_rows`); present only if the group has keyed rows
//! 5 end     durable_lsn u64, (group u32, applied_index u64)*
//! ```

mod piece;

use std::collections::{BTreeMap, BTreeSet};

use model::{BasinId, GroupId, ShardId};
use replication::HardState;
use replication::membership::{MemberId, MemberState};

pub use self::piece::{Piece, PieceChecksum, PieceKind, PieceWriter, has_later_version, next_piece, open};
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::lineage::Lineage;
use crate::format::lsn::{LogEnd, Lsn, SegmentNo};

/// The first piece of a checkpoint: the identity of the log, and the position at which replay starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointHeader {
    /// The data directory ID, the shard, and the segment size in bytes.
    pub identity: (u128, ShardId, u64),
    /// The log position at which replay starts.
    pub replay: LogEnd,
}

impl CheckpointHeader {
    /// Encodes the payload of the piece.
    #[must_use]
    pub fn encode(&self) -> Writer {
        let Self { identity: (directory_id, shard, segment_bytes), replay } = self;
        let mut w = Writer::new();
        w.u128(*directory_id).u16(shard.0).u64(*segment_bytes);
        w.u64(replay.end.0).u64(replay.prev_lsn.0).u32(replay.prev_header_crc).u32(replay.epoch);
        w
    }

    /// Decodes the payload of the piece.
    ///
    /// # Errors
    ///
    /// If the payload is truncated.
    pub fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut p = Reader::new(payload);
        let identity = (p.u128()?, ShardId(p.u16()?), p.u64()?);
        let end = Lsn(p.u64()?);
        let prev_lsn = Lsn(p.u64()?);
        Ok(Self { identity, replay: LogEnd { end, prev_lsn, prev_header_crc: p.u32()?, epoch: p.u32()? } })
    }
}

/// The state of a group in a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupRow {
    /// The group's ID.
    pub id: GroupId,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The term of the last applied entry.
    pub applied_term: u64,
    /// The group's Raft hard state.
    pub hard_state: HardState,
    /// The latest generation used for stream IDs.
    pub generation: u32,
    /// The basins that were dropped last, and those whose streams are still being removed.
    pub dropped: Vec<BasinId>,
    /// The first and last ID of each range of dropped basins. Present only in a checkpoint and at the start of a
    /// snapshot.
    pub dropped_ranges: Vec<(u64, u64)>,
    /// The applied index at the end of the checkpoint, stored in the end piece. Entries up to it may refer to streams
    /// that were deleted before their row was written.
    pub end_index: u64,
    /// True if a snapshot install was in progress, so that some streams are missing records.
    pub is_partial: bool,
    /// The group's entries before this LSN are void, because a snapshot or a relocation has replaced them. 0 if that
    /// position precedes the start of replay.
    pub valid_from: Lsn,
    /// Present only in the checkpoint of a shard with a tier.
    pub uploads: Option<UploadRow>,
    /// Present only in a checkpoint and at the start of a snapshot, and not for an initial member's replica while its
    /// group has the initial configuration.
    pub member: Option<MemberRow>,
    /// The relation of the group's log to the tier.
    pub lineage: Lineage,
}

/// The identity of a replica, and the members of its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRow {
    /// The group's frames before this position, and its index rows in earlier segments, are those of a removed replica.
    pub created_at: Lsn,
    /// The replica's ID, store, configuration and last discarded entry.
    pub state: MemberState,
}

impl GroupRow {
    /// Returns the row of a new, empty group.
    #[must_use]
    pub const fn new(id: GroupId) -> Self {
        Self {
            id,
            applied_index: 0,
            applied_term: 0,
            hard_state: HardState { term: 0, vote: 0, commit: 0 },
            generation: 0,
            dropped: Vec::new(),
            dropped_ranges: Vec::new(),
            end_index: 0,
            is_partial: false,
            valid_from: Lsn(0),
            uploads: None,
            member: None,
            lineage: Lineage::NEW,
        }
    }

    /// Encodes the payload of the piece.
    #[must_use]
    pub fn encode(&self) -> Writer {
        let HardState { term, vote, commit } = self.hard_state;
        let mut w = Writer::new();
        w.u32(self.id.0).u64(self.applied_index).u64(self.applied_term);
        w.u64(term).u64(vote).u64(commit).u32(self.generation);
        w.u32(u32::try_from(self.dropped.len()).expect("fewer than four billion basins"));
        for basin in &self.dropped {
            w.u64(basin.0);
        }
        let sections = self.encode_sections();
        if self.is_partial {
            w.u8(1);
        } else if self.valid_from > Lsn(0) {
            w.u8(2).u64(self.valid_from.0);
        } else if !sections.is_empty() {
            w.u8(0);
        }
        w.raw(&sections);
        w
    }

    fn encode_sections(&self) -> Vec<u8> {
        let mut w = Writer::new();
        if !self.dropped_ranges.is_empty() {
            put_pairs(w.u8(DROPPED_RANGES), self.dropped_ranges.iter().copied());
        }
        if let Some(uploads) = &self.uploads {
            uploads.put(w.u8(UPLOADS));
        }
        if self.lineage != Lineage::NEW {
            self.lineage.put(w.u8(LINEAGE));
        }
        if let Some(MemberRow { created_at, state }) = &self.member {
            w.u8(MEMBER).u64(created_at.0).bytes(&state.encode());
        }
        w.finish()
    }

    fn decode_sections(mut self, p: &mut Reader<'_>) -> Result<Self, Malformed> {
        while !p.is_empty() {
            match p.u8()? {
                DROPPED_RANGES => self.dropped_ranges = get_pairs(p)?,
                UPLOADS => self.uploads = Some(UploadRow::get(p)?),
                LINEAGE => self.lineage = Lineage::get(p)?,
                MEMBER => {
                    let created_at = Lsn(p.u64()?);
                    let state = MemberState::decode(p.bytes()?);
                    self.member = Some(MemberRow { created_at, state: state.map_err(|_| Malformed)? });
                }
                _ => return Err(Malformed),
            }
        }
        self.dropped_ranges.iter().all(|(first, last)| first <= last).then_some(self).ok_or(Malformed)
    }

    /// Decodes the payload of the piece.
    ///
    /// # Errors
    ///
    /// If the payload is truncated or invalid.
    pub fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut p = Reader::new(payload);
        let id = GroupId(p.u32()?);
        let applied_index = p.u64()?;
        let applied_term = p.u64()?;
        let hard_state = HardState { term: p.u64()?, vote: p.u64()?, commit: p.u64()? };
        let generation = p.u32()?;
        let dropped = (0..p.u32()?).map(|_| p.u64().map(BasinId)).collect::<Result<_, _>>()?;
        let (is_partial, valid_from) = match if p.is_empty() { 0 } else { p.u8()? } {
            0 => (false, Lsn(0)),
            1 => (true, Lsn(0)),
            2 => (false, Lsn(p.u64()?)),
            _ => return Err(Malformed),
        };
        let row = Self {
            applied_index,
            applied_term,
            hard_state,
            generation,
            dropped,
            end_index: applied_index,
            is_partial,
            valid_from,
            ..Self::new(id)
        };
        row.decode_sections(&mut p)
    }
}

/// The positions of a group's entries in the segments that the tier may still lack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadRow {
    /// The tier has all of the group's entries in the segments up to this one.
    pub uploaded_through: SegmentNo,
    /// Any segment before this one may have records of the group, whether or not `with_records` lists it.
    pub tracked_from: SegmentNo,
    /// The index of the group's last entry at the end of a segment, and of all segments up to the next one listed. It
    /// is [`Self::UNKNOWN`] before the first one, and where the group's data cannot be attributed to an entry.
    pub last_entries: BTreeMap<SegmentNo, u64>,
    /// The segments after `uploaded_through` that have records of the group.
    pub with_records: BTreeSet<SegmentNo>,
}

impl UploadRow {
    /// The marker for an unknown entry index.
    pub const UNKNOWN: u64 = u64::MAX;

    fn put(&self, w: &mut Writer) {
        w.u64(self.uploaded_through.0).u64(self.tracked_from.0);
        put_pairs(w, self.last_entries.iter().map(|(segment, index)| (segment.0, *index)));
        w.u32(u32::try_from(self.with_records.len()).expect("the number of segments fits in 32 bits"));
        for segment in &self.with_records {
            w.u64(segment.0);
        }
    }

    fn get(p: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            uploaded_through: SegmentNo(p.u64()?),
            tracked_from: SegmentNo(p.u64()?),
            last_entries: get_pairs(p)?.into_iter().map(|(segment, index)| (SegmentNo(segment), index)).collect(),
            with_records: (0..p.u32()?).map(|_| p.u64().map(SegmentNo)).collect::<Result<_, _>>()?,
        })
    }
}

/// The cold segments, whose index entries have moved from memory to tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColdSegments {
    /// The last cold segment.
    pub last: SegmentNo,
    /// The number of live table rows that point into each segment.
    pub rows: BTreeMap<SegmentNo, u64>,
}

impl ColdSegments {
    /// Encodes the payload of the piece.
    #[must_use]
    pub fn encode(&self) -> Writer {
        let mut w = Writer::new();
        w.u64(self.last.0);
        for (segment, rows_count) in &self.rows {
            w.u64(segment.0).u64(*rows_count);
        }
        w
    }

    /// Decodes the payload of the piece.
    ///
    /// # Errors
    ///
    /// If the payload ends within a field.
    pub fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut p = Reader::new(payload);
        let mut cold = Self { last: SegmentNo(p.u64()?), rows: BTreeMap::new() };
        while !p.is_empty() {
            cold.rows.insert(SegmentNo(p.u64()?), p.u64()?);
        }
        Ok(cold)
    }
}

/// The upload state of a log's segments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TieredSegments {
    /// All segments up to this number are in the tier.
    pub through: u64,
    /// The segments that have been evicted from the log, each with the number of rows that point into it.
    pub evicted: BTreeMap<SegmentNo, u64>,
}

impl TieredSegments {
    /// Encodes the payload of the piece.
    #[must_use]
    pub fn encode(&self) -> Writer {
        let mut w = Writer::new();
        w.u64(self.through).u32(u32::try_from(self.evicted.len()).expect("the number of segments fits in 32 bits"));
        for (segment, rows_count) in &self.evicted {
            w.u64(segment.0).u64(*rows_count);
        }
        // Without this count, version 0.5.0 would report the checkpoint as corrupt.
        w.u32(0);
        w
    }

    /// Decodes the payload of the piece.
    ///
    /// # Errors
    ///
    /// If the payload ends within a field, or is that of another kind.
    pub fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut p = Reader::new(payload);
        let mut segments = Self { through: p.u64()?, ..Self::default() };
        // A piece of stream rows has a Raft index in the upper half. No log has that many segments.
        if segments.through > u64::from(u32::MAX) {
            return Err(Malformed);
        }
        for _ in 0..p.u32()? {
            segments.evicted.insert(SegmentNo(p.u64()?), p.u64()?);
        }
        // Version 0.5.0 repeats the last entries of the group pieces here.
        Ok(segments)
    }
}

/// For each group with records that the tier may lack, the position of the first one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PendingUploads(pub BTreeMap<GroupId, Lsn>);

impl PendingUploads {
    /// Encodes the payload of the piece.
    #[must_use]
    pub fn encode(&self) -> Writer {
        let mut w = Writer::new();
        for (group, lsn) in &self.0 {
            w.u32(group.0).u64(lsn.0);
        }
        w
    }

    /// Decodes the payload of the piece.
    ///
    /// # Errors
    ///
    /// If the payload ends within a field.
    pub fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut p = Reader::new(payload);
        let mut pending = Self::default();
        while !p.is_empty() {
            pending.0.insert(GroupId(p.u32()?), Lsn(p.u64()?));
        }
        Ok(pending)
    }
}

/// The segments whose files may hold deleted data, each with the time of the first deletion in Unix seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletionTimes {
    /// The times for what has been written to the segments.
    pub written: BTreeMap<SegmentNo, u32>,
    /// The times for what recycled files still have of earlier segments.
    pub leftovers: BTreeMap<SegmentNo, u32>,
    /// The files with a deletion up to this time are zero-filled before they are recycled.
    pub due_through_s: u32,
    /// The last segment that had been prepared.
    pub prepared_through: SegmentNo,
}

impl DeletionTimes {
    /// The time for leftovers that no deletion concerns yet.
    pub const NEVER: u32 = u32::MAX;
    /// The times of a log that has neither deletions nor recycled files.
    pub const NONE: Self = Self {
        written: BTreeMap::new(),
        leftovers: BTreeMap::new(),
        due_through_s: 0,
        prepared_through: SegmentNo(u64::MAX),
    };

    /// Encodes the payload of the piece.
    #[must_use]
    pub fn encode(&self) -> Writer {
        let mut w = Writer::new();
        w.u32(self.due_through_s).u64(self.prepared_through.0);
        for times in [&self.written, &self.leftovers] {
            put_pairs(&mut w, times.iter().map(|(segment, at_s)| (segment.0, u64::from(*at_s))));
        }
        w
    }

    /// Decodes the payload of the piece.
    ///
    /// # Errors
    ///
    /// If the payload is truncated or invalid.
    pub fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut p = Reader::new(payload);
        let due_through_s = p.u32()?;
        let prepared_through = SegmentNo(p.u64()?);
        let time = |(segment, at_s)| Ok((SegmentNo(segment), u32::try_from(at_s).map_err(|_| Malformed)?));
        let written = get_pairs(&mut p)?.into_iter().map(time).collect::<Result<_, _>>()?;
        let leftovers = get_pairs(&mut p)?.into_iter().map(time).collect::<Result<_, _>>()?;
        p.is_empty().then_some(Self { written, leftovers, due_through_s, prepared_through }).ok_or(Malformed)
    }
}

/// The last piece of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointEnd {
    /// The log was durable up to this position when the checkpoint was written.
    pub durable_lsn: Lsn,
    /// The applied index of each group at that time.
    pub applied: Vec<(GroupId, u64)>,
}

impl CheckpointEnd {
    /// Encodes the payload of the piece.
    #[must_use]
    pub fn encode(&self) -> Writer {
        let mut w = Writer::new();
        w.u64(self.durable_lsn.0);
        for (group, index) in &self.applied {
            w.u32(group.0).u64(*index);
        }
        w
    }

    /// Decodes the payload of the piece.
    ///
    /// # Errors
    ///
    /// If the payload ends within a field.
    pub fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut p = Reader::new(payload);
        let mut end = Self { durable_lsn: Lsn(p.u64()?), applied: Vec::new() };
        while !p.is_empty() {
            end.applied.push((GroupId(p.u32()?), p.u64()?));
        }
        Ok(end)
    }
}

/// The ID of the latest removed replica of each group.
pub type Tombstones = BTreeMap<GroupId, MemberId>;

/// Encodes the payload of a [`PieceKind::Tombstones`].
#[must_use]
pub fn encode_tombstones(tombstones: &Tombstones) -> Writer {
    let mut w = Writer::new();
    for (group, id) in tombstones {
        w.u32(group.0).u64(id.0);
    }
    w
}

/// Decodes the payload of a [`PieceKind::Tombstones`].
///
/// # Errors
///
/// If the payload ends within a field.
pub fn decode_tombstones(payload: &[u8]) -> Result<Tombstones, Malformed> {
    let mut p = Reader::new(payload);
    let mut tombstones = Tombstones::new();
    while !p.is_empty() {
        tombstones.insert(GroupId(p.u32()?), MemberId(p.u64()?));
    }
    Ok(tombstones)
}

fn put_pairs(w: &mut Writer, pairs: impl ExactSizeIterator<Item = (u64, u64)>) {
    w.u32(u32::try_from(pairs.len()).expect("a piece is far below 4 GiB"));
    for (first, second) in pairs {
        w.u64(first).u64(second);
    }
}

fn get_pairs(p: &mut Reader<'_>) -> Result<Vec<(u64, u64)>, Malformed> {
    (0..p.u32()?).map(|_| Ok((p.u64()?, p.u64()?))).collect()
}

/// The tags of the sections of a [`GroupRow`].
const DROPPED_RANGES: u8 = 1;
const UPLOADS: u8 = 2;
const MEMBER: u8 = 3;
const LINEAGE: u8 = 4;
