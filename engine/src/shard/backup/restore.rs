//! Restore from a backup: builds a shard's log, with all records, from the catalogs and chunks of its groups.
//!
//! A backup is complete or it is not used.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use model::lineage::RESTORE_TERM_STEP;
use model::{FeatureLevel, GroupId, Position, StreamId};
use replication::HardState;
use replication::membership::MemberState;

use crate::consumers::Installations;
use crate::format::checkpoint::{CheckpointEnd, CheckpointHeader, GroupRow, MemberRow, PieceKind, PieceWriter};
use crate::format::frame::FrameHeader;
use crate::format::lineage::Lineage;
use crate::log::Lsn;
use crate::shard::backup::log_writer::{RecordWriter, RestoreIo, WrittenLog};
use crate::shard::backup::objects::BackupGroup;
use crate::shard::backup::reader::{GroupContents, RecordReader, RestoreError};
use crate::shard::config::ShardConfig;
use crate::shard::recovery::restore::final_frames::FinalFrames;
use crate::shard::recovery::restore::{
    BASIN_IDS_SKIPPED, GENERATIONS_SKIPPED, RestoredLog, RowEncoder, Skip, copy_unchanged_pieces, restore_positions,
};
use crate::stream::base::NewBase;
use crate::stream::index::StreamIndex;
use crate::stream::op::basins_payload;
use crate::stream::state::Stream;
use crate::stream::table::{slot_of, stream_id};

/// Writes the records of `groups`, which must be all groups of the shard in order, and returns the remaining files of
/// the log. Each stream continues `skip.count` sequence numbers after its tail.
///
/// Unless the node is an initial member, the checkpoint records that it is the only voter of these groups.
///
/// # Errors
///
/// See [`RestoreError`].
pub fn restore_backup(
    config: &ShardConfig,
    groups: &[BackupGroup],
    skip: Skip,
    io: &mut dyn RestoreIo,
) -> Result<RestoredLog, RestoreError> {
    let mut writer = RecordWriter::new(config);
    let mut pieces = PieceWriter::continue_checkpoint(config.feature_level);
    let mut restored = Vec::new();
    let member = (!config.membership.is_initial_member())
        .then(|| MemberRow { created_at: Lsn(0), state: MemberState::of_restored(config.membership.node()) });
    for group in groups {
        let mut restoring = RestoringGroup::open(&mut |name| io.read(name), group, &mut pieces)?;
        copy_records(io, &mut writer, &mut restoring)?;
        let RestoringGroup { row, streams, .. } = restoring;
        let final_frames = encode_streams(&row, streams, skip, config.feature_level, &mut pieces);
        restored.push((GroupRow { member: member.clone(), ..row }, final_frames));
    }
    let WrittenLog { mut log, cold, tables } = writer.finish(io)?;
    let mut head = PieceWriter::begin_checkpoint(config.feature_level);
    let replay = log.end();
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

/// Reads an object of the backup.
pub(super) type Read<'a> = &'a mut dyn FnMut(&str) -> io::Result<Bytes>;

/// A group whose records are being copied.
pub(super) struct RestoringGroup {
    /// The row with which the group continues.
    pub(super) row: GroupRow,
    pub(super) streams: Streams,
    records: RecordReader,
}

/// A stream whose records are being copied.
pub(super) struct Restoring {
    pub(super) row: Stream,
    /// The latest arrival time of the copied records, in Unix seconds.
    arrived_s: u32,
}

/// The streams and bases of a group, by the IDs that their frames have in the backup.
pub(super) type Streams = BTreeMap<StreamId, Restoring>;

impl RestoringGroup {
    /// Reads the group's rows. Copies its basins, tokens and keyed rows to `checkpoint`.
    pub(super) fn open(
        read: Read<'_>,
        group: &BackupGroup,
        checkpoint: &mut PieceWriter,
    ) -> Result<Self, RestoreError> {
        let contents = GroupContents::load(group, read)?;
        let records = contents.records(group, |_| true);
        let GroupContents { mut streams, row, last_basin_id, pieces, keyed_rows, .. } = contents;
        let consumers = Installations::from_rows(&keyed_rows);
        for stream in &mut streams {
            let row_tail = stream.tail.seq_num;
            restore_positions(stream, &consumers, row_tail);
        }
        pieces.iter().for_each(|pieces| copy_unchanged_pieces(pieces, checkpoint));
        let index = row.applied_index;
        if group.id == GroupId::METADATA {
            checkpoint.push(PieceKind::Basins, basins_payload(index, last_basin_id + BASIN_IDS_SKIPPED, [].iter()));
        }
        // Clients may have seen later terms and IDs than the backup has, so those are skipped.
        let hard_state = HardState { term: row.hard_state.term + RESTORE_TERM_STEP, vote: 0, commit: index };
        let applied_term = row.applied_term;
        let generation = row.generation.saturating_add(GENERATIONS_SKIPPED);
        let empty = GroupRow { lineage: Lineage::restored(hard_state.term), ..GroupRow::new(group.id) };
        let row = GroupRow { applied_index: index, applied_term, hard_state, generation, end_index: index, ..empty };
        let (row, streams) = add_bases(row, streams);
        Ok(Self { row, streams, records })
    }

    /// Returns the frames of the next chunk under their restored IDs, or `None` once every stream is complete.
    pub(super) fn next_frames(&mut self, read: Read<'_>) -> Result<Option<Vec<(FrameHeader, Bytes)>>, RestoreError> {
        let Some(name) = self.records.next_chunk() else { return self.records.finish().map(|()| None) };
        let mut frames = self.records.decode(read_object(read, &name)?)?;
        for (frame, _) in &mut frames {
            let stream = self.streams.get_mut(&frame.stream).expect("the reader returns only the frames of these rows");
            frame.stream = stream.row.id;
            stream.arrived_s = stream.arrived_s.max(frame.arrived_s);
            if stream.row.is_base {
                stream.row.tail.timestamp = frame.last_timestamp;
            }
        }
        Ok(Some(frames))
    }
}

/// Creates the base of each compacted stream. Each part gets a new ID, because two that were copied at different
/// times may have had the same slot.
fn add_bases(mut group: GroupRow, rows: Vec<Stream>) -> (GroupRow, Streams) {
    let mut streams = Streams::new();
    let mut slot = rows.last().map_or(0, |last| slot_of(last.id));
    for mut row in rows {
        // The backup has the only version of each record.
        row.replaced_end = 0;
        let mut first_seq_num = row.first_seq_num();
        for part in row.base.iter_mut().flat_map(|link| &mut link.parts) {
            group.generation = group.generation.saturating_add(1);
            slot += 1;
            let id = stream_id(group.generation, slot);
            let new = NewBase { id, owner: row.id, basin: row.basin, first_seq_num, created_ms: row.created_ms };
            let base = Stream { tail: Position { seq_num: part.end_seq_num, timestamp: 0 }, ..Stream::new_base(&new) };
            streams.insert(std::mem::replace(&mut part.id, id), Restoring { row: base, arrived_s: 0 });
            first_seq_num = part.end_seq_num;
        }
        streams.insert(row.id, Restoring { row, arrived_s: 0 });
    }
    (group, streams)
}

/// Copies the records of a group to the log, and sets the indexes of its streams.
fn copy_records(
    io: &mut dyn RestoreIo,
    writer: &mut RecordWriter,
    group: &mut RestoringGroup,
) -> Result<(), RestoreError> {
    while let Some(frames) = group.next_frames(&mut |name| io.read(name))? {
        for (frame, payload) in frames {
            if !writer.can_hold(&frame, &payload) {
                return Err(RestoreError::Corrupt(format!("Raft group {} has an invalid frame", group.row.id.0)));
            }
            writer.put(io, frame, &payload)?;
        }
    }
    let mut summaries = writer.end_group(io)?;
    for stream in group.streams.values_mut() {
        let cold = summaries.remove(&stream.row.id);
        stream.row.index = StreamIndex::try_from_parts([], cold).expect("the first segment is not after the last");
    }
    Ok(())
}

/// Adds the rows of `streams` to `checkpoint`. Returns the frames that make them skip sequence numbers, and that
/// abort their open transactions.
fn encode_streams(
    group: &GroupRow,
    streams: Streams,
    skip: Skip,
    level: FeatureLevel,
    checkpoint: &mut PieceWriter,
) -> FinalFrames {
    let mut encoder = RowEncoder::new(group.id, group.applied_index, level);
    let mut final_frames = FinalFrames::new(group.id);
    for Restoring { mut row, arrived_s } in streams.into_values() {
        let next = row.tail.seq_num;
        row.forget_writers(next);
        row.remove_lease_token();
        if skip.count > 0 && !row.is_base {
            final_frames.skip_seq_nums(&mut row, next, skip);
        }
        final_frames.abort_transactions(&row, arrived_s);
        encoder.push(&row, checkpoint);
    }
    encoder.end(checkpoint);
    final_frames
}

impl GroupContents {
    /// Reads and decodes the state of a group.
    ///
    /// # Errors
    ///
    /// If an object is unreadable, missing or corrupt.
    pub fn load(group: &BackupGroup, read: Read<'_>) -> Result<Self, RestoreError> {
        let objects: Result<Vec<_>, _> = group.state_objects().iter().map(|name| read_object(read, name)).collect();
        Self::decode(group, &objects?)
    }
}

fn read_object(read: Read<'_>, name: &str) -> Result<Bytes, RestoreError> {
    read(name).map_err(|error| match error.kind() == io::ErrorKind::NotFound {
        true => RestoreError::Corrupt(format!("{name} is missing")),
        false => RestoreError::Read(name.to_owned(), error),
    })
}
