//! Restore from a backup: builds a shard's log, with all records, from the catalogs and chunks of its groups.
//!
//! A backup is complete or it is not used. Every frame is verified, and every stream must get exactly the records that
//! its row describes. The chunks may also hold records that were trimmed, compacted or deleted during the backup.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use model::lineage::RESTORE_TERM_STEP;
use model::{GroupId, Position, StreamId};
use replication::HardState;
use replication::membership::MemberState;
use tiering::{MemoryChunkStore, OpenChunk, chunk_name};

use crate::format::catalog;
use crate::format::checkpoint::{CheckpointEnd, CheckpointHeader, GroupRow, MemberRow, PieceKind, PieceWriter};
use crate::format::extent::verify_frames_from;
use crate::format::frame::FrameHeader;
use crate::log::Lsn;
use crate::shard::backup::log_writer::{RecordWriter, RestoreIo, WrittenLog};
use crate::shard::backup::objects::{BackupGroup, catalog_name, chunk_id};
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::config::ShardConfig;
use crate::shard::recovery::restore::final_frames::FinalFrames;
use crate::shard::recovery::restore::{
    BASIN_IDS_SKIPPED, GENERATIONS_SKIPPED, RestoredLog, RowEncoder, copy_unchanged_pieces,
};
use crate::stream::base::NewBase;
use crate::stream::index::StreamIndex;
use crate::stream::op::basins_payload;
use crate::stream::state::Stream;
use crate::stream::table::{slot_of, stream_id};

/// The reason why a backup cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// An object is missing or corrupt, or the objects do not belong together.
    #[error("the backup is corrupt: {0}")]
    Corrupt(String),
    /// The object with this name cannot be read at the moment.
    #[error("cannot read {0} from the backup")]
    Read(String, #[source] io::Error),
    /// The log cannot be written.
    #[error("cannot write the restored log")]
    Write(#[from] io::Error),
}

/// Writes the records of `groups`, which must be all groups of the shard in order, and returns the remaining files of
/// the log. Each stream continues `skipped` sequence numbers after its tail.
///
/// Unless the node is an initial member, the checkpoint records that it is the only voter of these groups.
///
/// # Errors
///
/// See [`RestoreError`].
pub fn restore_backup(
    config: &ShardConfig,
    groups: &[BackupGroup],
    skipped: u32,
    io: &mut dyn RestoreIo,
) -> Result<RestoredLog, RestoreError> {
    let (mut writer, mut pieces, mut restored) = (RecordWriter::new(config), PieceWriter::default(), Vec::new());
    let member = (!config.membership.is_initial_member())
        .then(|| MemberRow { created_at: Lsn(0), state: MemberState::of_restored(config.membership.node()) });
    for group in groups {
        let (row, streams) = read_catalogs(io, group, &mut pieces)?;
        let (row, mut streams) = add_bases(row, streams);
        copy_records(io, &mut writer, group, &mut streams)?;
        let final_frames = encode_streams(&row, streams, skipped, &mut pieces);
        restored.push((GroupRow { member: member.clone(), ..row }, final_frames));
    }
    let WrittenLog { mut log, cold, tables } = writer.finish(io)?;
    let (mut head, replay) = (PieceWriter::begin(), log.end());
    let identity = (config.directory_id, config.shard, config.segment_bytes);
    head.push(PieceKind::Header, CheckpointHeader { identity, replay }.encode());
    head.push(PieceKind::Cold, cold.encode());
    for (row, final_frames) in &restored {
        head.push(PieceKind::Group, row.encode());
        log.put_final_frames(row.hard_state.term, row.applied_index, final_frames);
    }
    let applied = restored.iter().map(|(row, _)| (row.id, row.applied_index)).collect();
    pieces.push(PieceKind::End, CheckpointEnd { durable_lsn: replay.end, applied }.encode());
    let checkpoint = [head.finish(), pieces.finish()].concat().into();
    Ok(RestoredLog { checkpoint, table: None, tables: tables.encode(), segments: log.finish() })
}

/// A stream whose records are being copied.
struct Restoring {
    row: Stream,
    /// The sequence number after the last record that was copied.
    next: u64,
    /// The latest arrival time of the copied records, in Unix seconds.
    arrived_s: u32,
}

/// The streams and bases of a group, by the IDs that their frames have in the backup.
type Streams = BTreeMap<StreamId, Restoring>;

/// Returns the row of the restored group and its streams. Copies basins, tokens and keyed rows to `checkpoint`.
fn read_catalogs(
    io: &mut dyn RestoreIo,
    group: &BackupGroup,
    checkpoint: &mut PieceWriter,
) -> Result<(GroupRow, Vec<Stream>), RestoreError> {
    let (mut row, mut streams, mut index, mut last_basin_id) = (None, Vec::new(), 0, 0);
    for name in (0..group.catalogs_count).map(|number| catalog_name(group.id, number)) {
        let object = read(io, &name)?;
        let corrupt = |_| RestoreError::Corrupt(format!("{name} is corrupt, or a newer version of Millrace wrote it"));
        let (_, pieces) = catalog::open(&object).map_err(corrupt)?;
        let page = SnapshotPage::decode(pieces, group.id).map_err(corrupt)?;
        copy_unchanged_pieces(pieces, checkpoint);
        (row, last_basin_id) = (row.or(page.group), last_basin_id.max(page.last_basin_id));
        index = page.rows.iter().map(|(as_of, _)| *as_of).fold(index, u64::max);
        streams.extend(page.rows.into_iter().map(|(_, stream)| *stream));
    }
    let has_all_streams = streams.len() as u64 == group.streams_count
        && streams.is_sorted_by(|earlier, later| slot_of(earlier.id) < slot_of(later.id));
    let mismatch = || RestoreError::Corrupt(format!("the catalogs of group {} do not match the manifest", group.id.0));
    let row = row.filter(|_| has_all_streams).ok_or_else(mismatch)?;
    let index = index.max(row.applied_index);
    if group.id == GroupId::METADATA {
        checkpoint.push(PieceKind::Basins, basins_payload(index, last_basin_id + BASIN_IDS_SKIPPED, [].iter()));
    }
    // Clients may have seen later terms and IDs than the backup has, so those are skipped.
    let hard_state = HardState { term: row.hard_state.term + RESTORE_TERM_STEP, vote: 0, commit: index };
    let (applied_term, generation) = (row.applied_term, row.generation.saturating_add(GENERATIONS_SKIPPED));
    let empty = GroupRow::new(group.id);
    Ok((GroupRow { applied_index: index, applied_term, hard_state, generation, end_index: index, ..empty }, streams))
}

/// Creates the base of each compacted stream. Each part gets a new ID, because two that were copied at different
/// times may have had the same slot.
fn add_bases(mut group: GroupRow, rows: Vec<Stream>) -> (GroupRow, Streams) {
    let (mut streams, mut slot) = (Streams::new(), rows.last().map_or(0, |last| slot_of(last.id)));
    for mut row in rows {
        let mut first_seq_num = row.first_seq_num();
        for part in row.base.iter_mut().flat_map(|link| &mut link.parts) {
            (group.generation, slot) = (group.generation.saturating_add(1), slot + 1);
            let id = stream_id(group.generation, slot);
            let new = NewBase { id, owner: row.id, basin: row.basin, first_seq_num, created_ms: row.created_ms };
            let base = Stream { tail: Position { seq_num: part.end_seq_num, timestamp: 0 }, ..Stream::new_base(&new) };
            streams.insert(
                std::mem::replace(&mut part.id, id),
                Restoring { row: base, next: first_seq_num, arrived_s: 0 },
            );
            first_seq_num = part.end_seq_num;
        }
        streams.insert(row.id, Restoring { next: row.trim_point, arrived_s: 0, row });
    }
    (group, streams)
}

/// Copies the records of `streams` from the group's chunks to the log, and sets their indexes.
fn copy_records(
    io: &mut dyn RestoreIo,
    writer: &mut RecordWriter,
    group: &BackupGroup,
    streams: &mut Streams,
) -> Result<(), RestoreError> {
    for number in 0..group.chunks_count {
        let name = chunk_name(group.id, chunk_id(number));
        let corrupt = || RestoreError::Corrupt(format!("{name} is corrupt"));
        let bytes = chunk_frames(group.id, number, read(io, &name)?).ok_or_else(corrupt)?;
        for (frame, payload, _) in verify_frames_from(&bytes, 0).map_err(|_| corrupt())?.0 {
            let end = frame.first_seq_num.checked_add(frame.numbers_count.into());
            let end =
                end.filter(|_| frame.group == group.id && writer.can_hold(&frame, payload)).ok_or_else(corrupt)?;
            let Some(stream) = streams.get_mut(&frame.stream).filter(|stream| end > stream.row.trim_point) else {
                continue;
            };
            stream.advance(&frame)?;
            writer.put(io, FrameHeader { stream: stream.row.id, ..frame }, payload)?;
        }
    }
    let mut summaries = writer.end_group(io)?;
    for stream in streams.values_mut() {
        if stream.next != stream.row.tail.seq_num {
            return Err(stream.mismatch());
        }
        let cold = summaries.remove(&stream.row.id);
        stream.row.index = StreamIndex::try_from_parts([], cold).expect("the first segment is not after the last");
    }
    Ok(())
}

impl Restoring {
    /// Checks that `frame` continues the stream. Only the first frame may start before the trim point.
    fn advance(&mut self, frame: &FrameHeader) -> Result<(), RestoreError> {
        let is_first = self.next == self.row.trim_point;
        if frame.first_seq_num > self.next || (frame.first_seq_num < self.next && !is_first) {
            return Err(self.mismatch());
        }
        (self.next, self.arrived_s) = (frame.end_seq_num(), self.arrived_s.max(frame.arrived_s));
        if self.row.is_base {
            self.row.tail.timestamp = frame.last_timestamp;
        }
        Ok(())
    }

    fn mismatch(&self) -> RestoreError {
        let name =
            if self.row.is_base { "a compacted stream".to_owned() } else { format!("stream `{}`", self.row.name) };
        RestoreError::Corrupt(format!("the chunks do not match the catalog of {name} at sequence number {}", self.next))
    }
}

/// Adds the rows of `streams` to `checkpoint`. Returns the frames that make them skip `skipped` sequence numbers, and
/// that abort their open transactions.
fn encode_streams(group: &GroupRow, streams: Streams, skipped: u32, checkpoint: &mut PieceWriter) -> FinalFrames {
    let (mut encoder, mut final_frames) = (RowEncoder::new(group.id, group.applied_index), FinalFrames::new(group.id));
    for Restoring { mut row, next, arrived_s } in streams.into_values() {
        if skipped > 0 && !row.is_base {
            final_frames.skip_seq_nums(&mut row, next, skipped);
        }
        final_frames.abort_transactions(&row, arrived_s);
        encoder.push(&row, checkpoint);
    }
    encoder.end(checkpoint);
    final_frames
}

fn read(io: &mut dyn RestoreIo, name: &str) -> Result<Bytes, RestoreError> {
    io.read(name).map_err(|error| match error.kind() == io::ErrorKind::NotFound {
        true => RestoreError::Corrupt(format!("{name} is missing")),
        false => RestoreError::Read(name.to_owned(), error),
    })
}

/// Returns the uncompressed frames of a chunk, or `None` if it is corrupt.
fn chunk_frames(group: GroupId, number: u32, object: Bytes) -> Option<Bytes> {
    let chunk = *OpenChunk::from_suffix(chunk_id(number), object.len() as u64, &object).ok()??.chunk();
    let mut store = MemoryChunkStore::default();
    store.put(group, chunk.id, object);
    store.read_frames(group, &chunk).ok()
}
