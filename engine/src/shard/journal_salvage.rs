//! The part of `millrace tier rebuild` that adds what remains of a storage class's log to its objects in the tier.
//!
//! The log may lack any extents, so it is not continued. Its contents instead take the forms that a restore reads:
//!
//! ```text
//! the state before the first missing extent                -> a catalog, if that is newer than the tier's
//! later creations, reconfigurations, epochs and deletions  -> a note
//! all intact frames with live records that no chunk has    -> chunks
//! the holes between those frames                           -> a chunk of `LOST` frames
//! ```
//!
//! A class shard has one voter and stores its extents in order, so every frame in its log is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::lineage::restores_between;
use model::{GroupId, StreamId};
use table::Row;
use tiering::inventory::TieredGroup;
use tiering::{Chunk, ChunkId, ChunkOptions};

use crate::format::catalog;
use crate::format::checkpoint::PieceWriter;
use crate::format::entry::EntryPayload;
use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::format::peer::SnapshotCursor;
use crate::log::recovery::LogImage;
use crate::log::{BLOCK_BYTES, Geometry};
use crate::shard::Shard;
use crate::shard::backup::build_chunk;
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::checkpoint::rows::put_tiered;
use crate::shard::config::ShardConfig;
use crate::shard::read::search::Hole;
use crate::shard::recovery::restore::{RowEncoder, tiered_streams};
use crate::shard::repair::merged;
use crate::stream::op::ControlOp;
use crate::stream::state::{Lifecycle, Stream};

/// The records that only a journal has.
#[derive(Debug, Default)]
pub struct SalvagedRecords {
    /// The chunks with the intact ones. The caller must store them, and add them to the group.
    pub chunks: Vec<(Chunk, Vec<u8>)>,
    /// The stream name and the sequence numbers of each corrupt frame.
    pub corrupt: Vec<(String, Range<u64>)>,
}

/// The records that no chunk has, although one has later records of their streams.
#[derive(Debug, Default)]
pub struct JournalHoles {
    /// The stream name and the sequence numbers of each hole.
    pub ranges: Vec<(String, Range<u64>)>,
    /// A chunk with a `LOST` frame for each hole, from which a verification learns of them.
    pub chunk: Option<(Chunk, Vec<u8>)>,
}

/// A frame with an intact header.
struct FoundFrame<'a> {
    header: FrameHeader,
    /// The payload, unless it is corrupt.
    payload: Option<&'a [u8]>,
    /// The index of the frame's entry, or a lower one if that entry is corrupt.
    index: u64,
}

/// The position of a catalog in the log.
#[derive(Clone, Copy, Default)]
struct CatalogPosition {
    term: u64,
    /// The index at which the catalog was started.
    index: u64,
    /// The index of its newest row.
    last_index: u64,
}

type Streams = BTreeMap<StreamId, Box<Stream>>;

/// Adds the state in `image` to `group`, and returns the records that its chunks lack. It ignores a log that belongs to
/// another history than those objects.
///
/// # Errors
///
/// Fails if a catalog or a note is corrupt.
pub fn salvage_journal(
    config: &ShardConfig,
    image: &dyn LogImage,
    group: &mut TieredGroup,
) -> Result<SalvagedRecords, String> {
    let (frames, entry_term) = find_frames(image, Geometry { segment_bytes: config.segment_bytes }, group.id);
    let replayed = replay_prefix(config, image, group.id);
    let position_in = |catalog: Option<&Bytes>| catalog.and_then(|catalog| CatalogPosition::of(catalog, group.id));
    let stored = position_in(group.catalog.as_ref());
    let reached = position_in(replayed.as_ref()).unwrap_or_default();
    let term = entry_term.max(reached.term);
    // The inventory omits the chunks of a rebuild that has no catalog yet.
    if term < group.term_max || stored.is_some_and(|stored| restores_between(stored.term, term) > 0) {
        return Ok(SalvagedRecords::default());
    }
    group.term_max = term;
    let mut position = stored.unwrap_or_default();
    if reached.index > position.last_index {
        position = reached;
        group.catalog = replayed;
    }
    let mut streams: Streams = tiered_streams(group)?.map(|stream| (stream.id, stream)).collect();
    let later = frames.iter().filter(|frame| frame.index > position.index && frame.header.kind == FrameKind::Control);
    let ops = later.filter_map(|frame| ControlOp::decode(frame.payload?).ok());
    let changed: BTreeSet<_> = ops.flat_map(|op| apply(&mut streams, op)).collect();
    if !changed.is_empty() {
        let index = frames.iter().map(|frame| frame.index).fold(position.last_index, u64::max) + 1;
        let mut pieces = PieceWriter::default();
        let mut rows = RowEncoder::new(group.id, index, config.feature_level);
        changed.iter().for_each(|id| rows.push(&streams[id], &mut pieces));
        rows.end(&mut pieces);
        group.notes.push(catalog::wrap(&pieces.finish(), config.deployment(config.feature_level), group.id, index));
    }
    pack_records(group, &streams, &frames)
}

/// Returns the holes that lost objects have left in the streams of `group`, which must have the salvaged chunks.
///
/// # Errors
///
/// Fails if a catalog or a note is corrupt.
pub fn find_journal_holes(group: &TieredGroup) -> Result<JournalHoles, String> {
    let mut rows = BTreeMap::<StreamId, Vec<&Row>>::new();
    for row in group.chunks.iter().flat_map(|(_, rows)| rows) {
        rows.entry(row.key.stream).or_default().push(row);
    }
    let mut ranges = Vec::new();
    let mut frames = Vec::new();
    for stream in tiered_streams(group)?.filter(|stream| stream.lifecycle == Lifecycle::Active && !stream.is_base) {
        for hole in holes_between(&stream, rows.remove(&stream.id).unwrap_or_default()) {
            frames.push((hole.frame(group.id, stream.id), Bytes::new()));
            ranges.push((stream.name.to_string(), hole.seq_nums));
        }
    }
    if frames.is_empty() {
        return Ok(JournalHoles::default());
    }
    let id = ChunkId { term: group.term_max, number: last_chunk_number(group) + 1 };
    let built = build_chunk(group.id, id, ChunkOptions::default().compression, frames);
    Ok(JournalHoles { ranges, chunk: built.map_err(|error| error.to_string())? })
}

/// Returns the live records before the last of `rows` that none of them has. Skipped numbers are not records.
fn holes_between(stream: &Stream, mut rows: Vec<&Row>) -> Vec<Hole> {
    // A restore does not adopt the rows of an abandoned history.
    rows.retain(|row| row.records_count == 0 || stream.skipped.records_in(row.key.first_seq_num..row.end_seq_num) > 0);
    rows.sort_unstable_by_key(|row| row.key);
    let mut holes = Vec::new();
    let mut next = stream.trim_point;
    for row in rows {
        while next < row.key.first_seq_num {
            let unskipped = stream.skipped.next_unskipped(next);
            if unskipped > next {
                next = unskipped;
                continue;
            }
            let frame_end = row.key.first_seq_num.min(next.saturating_add(u32::MAX.into()));
            let end = stream.skipped.next_skip(next).map_or(frame_end, |skip| skip.min(frame_end));
            holes.push(Hole::new(next..end, row.first_timestamp, row.arrived_s));
            next = end;
        }
        next = next.max(row.end_seq_num);
    }
    holes
}

/// Returns the frames of a group in log order, and the highest term of its entries.
fn find_frames(image: &dyn LogImage, geometry: Geometry, group: GroupId) -> (Vec<FoundFrame<'_>>, u64) {
    let mut found = Vec::new();
    let mut term = 0;
    let mut index = 0;
    for segment in image.segments().into_iter().collect::<BTreeSet<_>>() {
        let mut lsn = geometry.start(segment);
        while lsn < geometry.end(segment) {
            let offset = geometry.offset(lsn);
            let read = |bytes: usize| image.range_bytes(segment, offset..offset + bytes as u64);
            let Some((extent, _)) = ExtentHeader::decode(read(BLOCK_BYTES)).filter(|(it, _)| it.lsn == lsn) else {
                lsn = lsn.plus(BLOCK_BYTES as u64);
                continue;
            };
            let bytes = read(EXTENT_HEADER_BYTES + extent.frames_bytes as usize);
            let frames: Vec<_> = frames_in(&bytes[EXTENT_HEADER_BYTES..]).filter(|(it, _)| it.group == group).collect();
            let entries = frames.iter().filter(|(header, _)| header.kind == FrameKind::Entry);
            let entry = entries.filter_map(|(_, payload)| EntryPayload::decode((*payload)?).ok()).next_back();
            term = entry.as_ref().map_or(term, |entry| entry.term.max(term));
            index = entry.map_or(index, |entry| entry.index);
            found.extend(frames.into_iter().map(|(header, payload)| FoundFrame { header, payload, index }));
            lsn = extent.end();
        }
    }
    (found, term)
}

/// Returns the frames up to the first corrupt header, each with its payload unless that is corrupt.
fn frames_in(mut bytes: &[u8]) -> impl Iterator<Item = (FrameHeader, Option<&[u8]>)> {
    std::iter::from_fn(move || {
        let header = FrameHeader::decode(bytes).ok()?;
        let payload = &bytes.split_off(..header.frame_bytes())?[FRAME_HEADER_BYTES..];
        Some((header, Some(payload).filter(|payload| crc32c::crc32c(payload) == header.payload_crc)))
    })
}

/// Returns a catalog of the state before the first missing extent, unless the checkpoint or the table list is lost.
fn replay_prefix(config: &ShardConfig, image: &dyn LogImage, id: GroupId) -> Option<Bytes> {
    let (mut shard, _) = Shard::recover(ShardConfig { accept_data_loss: true, ..config.clone() }, image).ok()?;
    let slot = shard.groups.slot(id)?;
    let mut pieces = Vec::new();
    let mut next = Some(SnapshotCursor::Start);
    while let Some(cursor) = next {
        let page;
        (page, next) = shard.dispatcher.checkpointer.encode_rows_from(&mut shard.cx, &shard.groups, slot, &cursor)?;
        pieces.extend_from_slice(&page);
    }
    let group = &shard.groups[slot];
    let chunks: Vec<_> = group.applied.tiered.chunks.iter().copied().collect();
    let mut list = PieceWriter::default();
    put_tiered(&mut list, id, group.applied.tiered.up_to, &chunks);
    pieces.extend_from_slice(&list.finish());
    Some(catalog::wrap(&pieces, config.deployment(config.feature_level), id, group.applied_index))
}

impl CatalogPosition {
    fn of(catalog: &[u8], id: GroupId) -> Option<Self> {
        let page = SnapshotPage::decode(catalog::open(catalog).ok()?.1, id).ok()?;
        let row = page.group?;
        let last_index = page.rows.iter().map(|(as_of, _)| *as_of).fold(row.applied_index, u64::max);
        Some(Self { term: row.hard_state.term, index: row.applied_index, last_index })
    }
}

/// Applies an operation whose result does not depend on earlier ones, which may be lost. Returns the changed streams.
fn apply(streams: &mut Streams, op: ControlOp) -> Vec<StreamId> {
    let delete = |stream: &mut Stream, at_ms: u64| {
        stream.lifecycle = Lifecycle::Deleting;
        stream.deleted_ms = at_ms.max(1);
        stream.id
    };
    if let ControlOp::CreateStream { id, basin, name, config, cipher, created_ms, request_key, holder } = op {
        let created = Stream { cipher, request_key, holder, ..Stream::new(id, basin, name, config, created_ms) };
        streams.entry(id).or_insert_with(|| Box::new(created));
        vec![id]
    } else if let ControlOp::ConfigureStream { id, config } = &op
        && let Some(stream) = streams.get_mut(id)
    {
        stream.config = Arc::clone(config);
        vec![*id]
    } else if let ControlOp::SetEpoch { id, epoch } = op
        && let Some(stream) = streams.get_mut(&id)
    {
        stream.set_epoch(epoch);
        vec![id]
    } else if let ControlOp::DeleteStream { id, at_ms } = op {
        streams.get_mut(&id).map(|stream| delete(stream, at_ms)).into_iter().collect()
    } else if let ControlOp::DropBasin { basin } = op {
        streams.values_mut().filter(|stream| stream.basin == basin).map(|stream| delete(stream, 0)).collect()
    } else {
        Vec::new()
    }
}

/// Builds chunks from the frames with live records that the group's chunks lack.
fn pack_records(group: &TieredGroup, streams: &Streams, frames: &[FoundFrame<'_>]) -> Result<SalvagedRecords, String> {
    let uploaded = uploaded_ranges(group);
    let mut salvaged = SalvagedRecords::default();
    let mut intact = BTreeMap::new();
    for FoundFrame { header, payload, .. } in frames.iter().filter(|frame| frame.header.kind == FrameKind::Batch) {
        let numbers = header.first_seq_num..header.end_seq_num();
        let ranges = uploaded.get(&header.stream).map_or(&[][..], Vec::as_slice);
        let next = ranges.get(ranges.partition_point(|range| range.end <= numbers.start));
        let is_uploaded = next.is_some_and(|range| range.start < numbers.end);
        let stream = streams.get(&header.stream).filter(|stream| stream.lifecycle == Lifecycle::Active);
        let Some(stream) = stream.filter(|stream| numbers.end > stream.trim_point && !is_uploaded) else { continue };
        match payload {
            Some(payload) => drop(intact.insert((header.stream, numbers.start), (*header, *payload))),
            None => salvaged.corrupt.push((stream.name.to_string(), numbers)),
        }
    }
    let mut number = last_chunk_number(group);
    let ChunkOptions { chunk_bytes, compression } = ChunkOptions::default();
    let mut intact = intact.into_values().peekable();
    while intact.peek().is_some() {
        let mut frames = Vec::new();
        let mut bytes = 0;
        while let Some((header, payload)) = intact.next_if(|_| bytes < chunk_bytes) {
            bytes += header.frame_bytes();
            frames.push((header, Bytes::copy_from_slice(payload)));
        }
        number += 1;
        let built = build_chunk(group.id, ChunkId { term: group.term_max, number }, compression, frames);
        salvaged.chunks.extend(built.map_err(|error| error.to_string())?);
    }
    Ok(salvaged)
}

/// Returns the number after which a rebuild continues the chunks of the group's last term.
fn last_chunk_number(group: &TieredGroup) -> u32 {
    let ids = group.chunks.iter().map(|(chunk, _)| chunk).chain(&group.missing).map(|chunk| chunk.id);
    ids.filter(|id| id.term == group.term_max).map(|id| id.number).fold(NUMBER_MIN, u32::max)
}

/// Returns the sequence numbers that the intact chunks have of each stream, in order.
fn uploaded_ranges(group: &TieredGroup) -> BTreeMap<StreamId, Vec<Range<u64>>> {
    let mut uploaded = BTreeMap::<_, Vec<_>>::new();
    for row in group.chunks.iter().flat_map(|(_, rows)| rows) {
        uploaded.entry(row.key.stream).or_default().push(row.key.first_seq_num..row.end_seq_num);
    }
    for ranges in uploaded.values_mut() {
        ranges.sort_unstable_by_key(|range| range.start);
        *ranges = merged(std::mem::take(ranges));
    }
    uploaded
}

/// The chunks have higher numbers than this, which no upload of the last owner has reached.
const NUMBER_MIN: u32 = 1 << 29;
