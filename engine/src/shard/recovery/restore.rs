//! Disaster recovery: rebuilds a shard's log from the tier.
//!
//! Catalogs list the streams and chunks hold their records. No records are copied. The result is a checkpoint whose
//! records are all in the tier, and a log that continues after it.
//!
//! A chunk contains only records of applied entries, regardless of which node uploaded it and whether its group
//! recorded the upload. Every intact chunk is therefore used, up to the first gap in each stream (see `adopt`).
//! See docs/contributors/design/tier.md and docs/contributors/design/recovery.md#restore-from-the-tier.

mod adopt;
mod basins;
pub(crate) mod final_frames;
pub(crate) mod log_builder;
pub(crate) mod producers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::lineage::{RESTORE_TERM_STEP, restores_between};
use model::planted_bugs::planted;
use model::{BasinInfo, Feature, FeatureLevel, GroupId, Position, StreamId, StreamName};
use replication::HardState;
use table::{FileId, FileOffset, Manifest, ManifestEdit, Row, TableBuilder, TableId};
use tiering::{Chunk, ChunkId};

use crate::consumers::Installations;
use crate::format::catalog;
use crate::format::checkpoint::{
    CheckpointEnd, CheckpointHeader, ColdSegments, GroupRow, PieceKind, PieceWriter, TieredSegments, next_piece,
};
use crate::format::codec::{Reader, Writer};
use crate::format::keyed_rows::put_row_changes;
use crate::format::lineage::Lineage;
use crate::format::map_rows::MAP_PREFIX;
use crate::log::writer::LogEnd;
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use crate::shard::checkpoint::keyed_rows::get_keyed_rows;
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::checkpoint::rows::put_tiered;
use crate::shard::config::ShardConfig;
use crate::shard::recovery::restore::adopt::{AdoptedRows, Candidate, Losses, adopt};
pub use crate::shard::recovery::restore::basins::noted_basins;
use crate::shard::recovery::restore::final_frames::FinalFrames;
pub use crate::shard::recovery::restore::final_frames::Skip;
use crate::shard::recovery::restore::log_builder::LogBuilder;
use crate::shard::recovery::restore::producers::RecentBatches;
pub use crate::shard::recovery::restore::producers::load_recent_batches;
use crate::stream::checkpoint_row::put_row;
use crate::stream::op::basins_payload;
use crate::stream::state::{Lifecycle, Stream};
use crate::stream::table::{generation_of, slot_of};
pub use tiering::inventory::TieredGroup;

/// The files of a shard's log.
#[derive(Debug)]
pub struct RestoredLog {
    /// The contents of both checkpoint copies.
    pub checkpoint: Bytes,
    /// The index table that locates the records, or `None` if there are no records.
    pub table: Option<(TableId, Vec<u8>)>,
    /// The encoded table list.
    pub tables: Vec<u8>,
    /// The segments in which the log continues, each with the initial bytes of its file. The rest of each file is
    /// zeros.
    pub segments: Vec<(SegmentNo, Bytes)>,
}

/// The report on a restored stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredStream {
    /// The stream's name.
    pub name: String,
    /// The end of the restored records.
    pub tail: Position,
    /// The tail recorded in the catalog.
    pub catalog_tail: u64,
    /// The number of records between `tail` and `catalog_tail`, which were not in the tier. Like the other counts, it
    /// excludes the numbers that an earlier restore has skipped.
    pub missing_at_end: u64,
    /// The number of records before the tail whose chunk is missing or corrupt. They keep their sequence numbers, and
    /// reading them fails.
    pub lost: u64,
    /// The number of records that the stream may have had, if the tier has none of them because they had expired or
    /// were never uploaded.
    pub absent: u64,
    /// The end of the records that are in the tier but follow an unfinished upload, and are therefore not restored.
    pub abandoned_end: Option<u64>,
    /// The arrival time of the newest restored record in Unix seconds, or 0 if there is none.
    pub arrived_s: u32,
}

/// Encodes stream rows into checkpoint pieces of bounded size.
pub(crate) struct RowEncoder {
    group: GroupId,
    index: u64,
    level: FeatureLevel,
    count: u32,
    rows: Writer,
}

impl RowEncoder {
    pub(crate) const fn new(group: GroupId, index: u64, level: FeatureLevel) -> Self {
        Self { group, index, level, count: 0, rows: Writer::new() }
    }

    pub(crate) fn push(&mut self, stream: &Stream, to: &mut PieceWriter) {
        put_row(&mut self.rows, stream, self.level);
        self.count += 1;
        if self.rows.len() >= PIECE_BYTES {
            self.end(to);
        }
    }

    pub(crate) fn end(&mut self, to: &mut PieceWriter) {
        let mut w = Writer::new();
        let rows = std::mem::take(&mut self.rows).finish();
        w.u32(self.group.0).u64(self.index).u32(std::mem::take(&mut self.count)).raw(&rows);
        to.push(PieceKind::Rows, w);
    }
}

/// Returns the level of a deployment that is restored from `groups`: the highest of their catalogs and notes.
#[must_use]
pub fn restored_level(groups: &[TieredGroup]) -> FeatureLevel {
    let objects = groups.iter().flat_map(|group| group.catalog.iter().chain(&group.notes).chain(&group.earlier_notes));
    objects.map(|object| catalog::feature_level(object)).max().unwrap_or_default()
}

/// Returns the streams of a group that a restore keeps, as its catalog and its notes describe them.
///
/// # Errors
/// Fails if the catalog or a note is corrupt.
pub fn tiered_streams(group: &TieredGroup) -> Result<impl Iterator<Item = Box<Stream>>, String> {
    let page = group.catalog.as_ref().map(|catalog| decode_catalog(group.id, catalog)).transpose()?.unwrap_or_default();
    let mut rows = page.rows;
    add_noted_rows(&mut rows, group.id, &group.notes, page.group.map_or(0, |row| row.applied_index))?;
    keep_newest(&mut rows);
    Ok(rows.into_iter().map(|(_, stream)| stream))
}

/// Builds the log of a shard from all of its groups, and reports on the restored streams.
///
/// `noted` lists the basins from the notes of all groups. Each stream continues `skip.count` sequence numbers after
/// the last one that it is known to have used. `config` must have the [`restored_level`] of all groups.
///
/// # Errors
/// Fails if a catalog is corrupt.
pub fn restore(
    config: &ShardConfig,
    groups: Vec<TieredGroup>,
    noted: &[BasinInfo],
    skip: Skip,
) -> Result<(RestoredLog, Vec<RestoredStream>), String> {
    let geometry = Geometry { segment_bytes: config.segment_bytes };
    // Each chunk is represented as an evicted segment, numbered in time order.
    let mut chunks: Vec<_> =
        groups.iter().flat_map(|group| all_chunks(group).map(|c| (c.arrived_s, group.id, c.id))).collect();
    chunks.sort_unstable();
    let numbers: BTreeMap<_, u64> = chunks.iter().map(|(_, group, id)| (*group, *id)).zip(1..).collect();
    let last = SegmentNo(numbers.len() as u64);
    let next = SegmentNo(last.0 + 1);
    let replay = LogEnd { end: geometry.start(next), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 };
    let mut file = PieceWriter::begin_checkpoint(config.feature_level);
    file.push(
        PieceKind::Header,
        CheckpointHeader { identity: (config.directory_id, config.shard, config.segment_bytes), replay }.encode(),
    );
    file.push(PieceKind::Cold, ColdSegments { last, rows: BTreeMap::new() }.encode());
    let mut table = TableBuilder::new(TableId(1), 0);
    let mut evicted = BTreeMap::<SegmentNo, u64>::new();
    let mut rest = PieceWriter::continue_checkpoint(config.feature_level);
    let mut applied = Vec::new();
    let mut restored = Vec::new();
    let mut log = LogBuilder::new(config, replay);
    let mut groups = groups;
    groups.sort_unstable_by_key(|group| group.id);
    for group in groups {
        let mut all: Vec<_> = all_chunks(&group).collect();
        let TieredGroup { id, catalog, notes, chunks, missing, corrupt, term_max, batch_heads, .. } = group;
        let page =
            catalog.as_ref().map_or_else(|| Ok(SnapshotPage::default()), |catalog| decode_catalog(id, catalog))?;
        let row = match page.group {
            Some(row) => row,
            None if catalog.is_none() => GroupRow::new(id),
            None => return Err(format!("the catalog of Raft group {} belongs to a different group", id.0)),
        };
        let mut rows = page.rows;
        let consumers = Installations::from_rows(&page.keyed_rows);
        add_noted_rows(&mut rows, id, &notes, row.applied_index)?;
        // Rows are current to different entries, so the group continues after the latest.
        let index = rows.iter().map(|(as_of, _)| *as_of).chain([row.applied_index]).max().unwrap_or(0);
        // Chunks may hold records of streams that are in no catalog. New streams must not reuse their IDs.
        let with_records = chunks.iter().flat_map(|(_, rows)| rows).map(|row| row.key.stream);
        let generations = rows.iter().map(|(_, stream)| stream.id).chain(with_records).map(generation_of);
        let generation = generations.chain([row.generation]).max().unwrap_or(0).saturating_add(GENERATIONS_SKIPPED);
        let catalog_term = row.hard_state.term;
        let term = term_max.max(catalog_term) + RESTORE_TERM_STEP;
        let hard_state = HardState { term, vote: 0, commit: index };
        // The journal of a storage class records the skip itself.
        let lineage = if id.is_class_group() { Lineage::NEW } else { Lineage::restored(term) };
        // The catalog's `valid_from` is a position in the lost log.
        let valid_from = Lsn(0);
        let group =
            GroupRow { applied_index: index, hard_state, end_index: index, generation, valid_from, lineage, ..row };
        file.push(PieceKind::Group, group.encode());
        applied.push((id, index));
        copy_unchanged_pieces(
            catalog.as_deref().and_then(|catalog| catalog::open(catalog).ok()).map_or(&[], |(_, pieces)| pieces),
            &mut rest,
        );
        if id == GroupId::METADATA {
            // Add the basins that appear only in notes, with default settings. A basin that reuses the name of a
            // deleted one is written after it and so replaces it, and so does a deletion.
            let is_new = |info: &&BasinInfo| basins::is_newer_than(&page.basins, page.known_basin_id, info);
            // Groups may hold streams of unknown basins. New basins must not reuse their IDs.
            let last_id = noted.iter().map(|info| info.id.0).chain([page.last_basin_id]).max().unwrap_or(0);
            let basins = basins_payload(index, last_id + BASIN_IDS_SKIPPED, noted.iter().filter(is_new));
            rest.push(PieceKind::Basins, basins);
        }
        let listed = catalog.as_deref().and_then(|catalog| catalog::chunks(catalog).ok()).unwrap_or_default();
        let location_of = |chunk: ChunkId| chunk_location(numbers[&(id, chunk)]);
        let mut found = rows_by_stream(chunks, &listed, catalog_term, location_of);
        let mut recent = RecentBatches::new(&batch_heads, location_of);
        let losses = Losses {
            chunks: missing.iter().map(|chunk| (chunk.arrived_s, location_of(chunk.id))).collect(),
            has_lost_catalog: catalog.is_none() || !corrupt.is_empty(),
        };
        keep_newest(&mut rows);
        let owners: BTreeMap<_, _> =
            rows.iter().flat_map(|(_, stream)| stream.base_parts().map(|id| (id, stream.name.clone()))).collect();
        let mut streams = Vec::with_capacity(rows.len());
        let mut with_duplicates = BTreeSet::new();
        for (_, mut stream) in rows {
            let first = stream.trim_point;
            let catalog_tail = stream.tail.seq_num;
            let catalog_skipped = stream.skipped.clone();
            let candidates = found.remove(&stream.id).unwrap_or_default();
            let AdoptedRows { rows: kept, lost_count: lost, abandoned, duplicates } =
                adopt(id, &mut stream, candidates, &losses);
            with_duplicates.extend(duplicates.iter().map(|place| SegmentNo(place.file.0)));
            recent.restore_skips(&mut stream, &kept);
            if config.feature_level.enables(Feature::Epochs) {
                recent.restore_epoch(&mut stream, catalog_tail, &kept);
            }
            stream.lost.truncate(stream.tail.seq_num);
            // The new log has no copies of replaced records, and may assign their sequence numbers again.
            stream.replaced_end = 0;
            stream.forget_writers(catalog_tail);
            stream.remove_lease_token();
            restore_positions(&mut stream, &consumers, catalog_tail);
            planted!(recent.rebuild(&mut stream, (first, catalog_tail), &kept), ProducersNotRebuilt => ());
            for row in &kept {
                table.push(row).map_err(|error| error.to_string())?;
                *evicted.entry(SegmentNo(row.location.file.0)).or_default() += 1;
            }
            let report = RestoredStream {
                name: stream.name.to_string(),
                tail: stream.tail,
                catalog_tail,
                missing_at_end: catalog_skipped.records_in(stream.tail.seq_num..catalog_tail),
                lost,
                absent: if kept.is_empty() { catalog_skipped.records_in(first..catalog_tail) } else { 0 },
                abandoned_end: abandoned.iter().map(|row| row.end_seq_num).max(),
                arrived_s: kept.iter().filter(|row| row.records_count > 0).map(|row| row.arrived_s).max().unwrap_or(0),
            };
            let has_lost_all_frames = kept.is_empty() && first < catalog_tail;
            streams.push((stream, report, abandoned, has_lost_all_frames));
        }
        let mut pieces = RowEncoder::new(id, index, config.feature_level);
        let mut final_frames = FinalFrames::new(id);
        for (mut stream, report, abandoned, has_lost_all_frames) in streams {
            // A chunk that is adopted for another stream still contains the abandoned rows. Reads and compaction
            // could confuse them with new records, so their sequence numbers are not reissued.
            let shares_chunk = abandoned.iter().any(|row| evicted.contains_key(&SegmentNo(row.location.file.0)));
            // The stream of a claim continues from the journal of its class, and loses nothing.
            let is_claim = stream.config.claimed_by().is_some();
            let takes_appends = stream.lifecycle == Lifecycle::Active && !stream.is_base && !is_claim;
            if (skip.count > 0 || shares_chunk || has_lost_all_frames) && takes_appends {
                let known_tail = report.catalog_tail.max(report.abandoned_end.unwrap_or(0));
                final_frames.skip_seq_nums(&mut stream, known_tail, skip);
            }
            final_frames.abort_transactions(&stream, report.arrived_s);
            pieces.push(&stream, &mut rest);
            restored.extend(if stream.is_base { base_report(report, owners.get(&stream.id)) } else { Some(report) });
        }
        pieces.end(&mut rest);
        log.put_final_frames(term, index, &final_frames);
        // Drop the chunks whose records are all in other chunks, unless the catalog lists both copies.
        let is_needed = |segment| evicted.contains_key(&segment) || with_duplicates.contains(&segment);
        all.retain(|chunk| is_needed(SegmentNo(numbers[&(id, chunk.id)])));
        all.sort_unstable_by_key(|chunk| (chunk.arrived_s, chunk.id));
        put_tiered(&mut file, id, index, &all);
    }
    file.push(PieceKind::TieredSegments, TieredSegments { through: last.0, evicted }.encode());
    let mut end = PieceWriter::continue_checkpoint(config.feature_level);
    end.push(PieceKind::End, CheckpointEnd { durable_lsn: replay.end, applied }.encode());
    let checkpoint = [file.finish(), rest.finish(), end.finish()].concat().into();
    let blocks = table.take();
    let table = table.finish();
    let add = table.iter().map(|table| table.info).collect();
    let manifest = Manifest::default().with_edit(&ManifestEdit { add, remove: Vec::new() });
    let tables = manifest
        .map_err(|_| "cannot build the table list: the restored index table is inconsistent".to_owned())?
        .encode();
    let table = table.map(|table| (table.info.id, [blocks, table.bytes].concat()));
    Ok((RestoredLog { checkpoint, table, tables, segments: log.finish() }, restored))
}

/// Adjusts the positions of a restored stream whose row had the tail `row_tail`. Later records are new to every
/// consumer.
///
/// The row may be newer than `consumers`, and have positions of others. Nothing would ever remove those.
pub(crate) fn restore_positions(stream: &mut Stream, consumers: &Installations, row_tail: u64) {
    let matching: Vec<_> = consumers.matching(stream.basin, &stream.name).collect();
    let marks = planted!(stream.lifecycle == Lifecycle::Active, RestoreAddsRecordsWithoutPosition => false);
    let since_s = stream.retained_since_s();
    stream.change_positions(|positions| {
        positions.retain(|consumer| matching.contains(&consumer));
        matching.iter().filter(|_| marks).for_each(|consumer| positions.lower(*consumer, row_tail, since_s));
    });
}

/// Returns the report on a base, under the name of its owner, if the owner has lost records with it.
fn base_report(report: RestoredStream, owner: Option<&StreamName>) -> Option<RestoredStream> {
    let has_losses = report.lost > 0 || report.absent > 0 || report.missing_at_end > 0;
    owner.filter(|_| has_losses).map(|owner| RestoredStream { name: format!("{owner} (compacted records)"), ..report })
}

/// Returns the level of a catalog or a note, unless it is too high for this version.
pub(super) fn check_catalog_level(id: GroupId, catalog: &[u8]) -> Result<FeatureLevel, String> {
    let level = catalog::feature_level(catalog);
    let checked = FeatureLevel::LATEST.check_supports(level);
    checked.map(|()| level).map_err(|error| format!("cannot use the catalog of Raft group {}: {error}", id.0))
}

pub(super) fn decode_catalog(id: GroupId, catalog: &[u8]) -> Result<SnapshotPage, String> {
    check_catalog_level(id, catalog)?;
    let corrupt =
        |_| format!("the catalog of Raft group {} is corrupt or was written by a newer version of Millrace", id.0);
    let (_, pieces) = catalog::open(catalog).map_err(corrupt)?;
    SnapshotPage::decode(pieces, id).map_err(corrupt)
}

/// Adds the rows of `notes` to those of the catalog that was started at `catalog_index`.
fn add_noted_rows(
    rows: &mut Vec<(u64, Box<Stream>)>,
    id: GroupId,
    notes: &[Bytes],
    catalog_index: u64,
) -> Result<(), String> {
    for note in notes {
        // A stream that was noted before the catalog started, but is not in the catalog, has been deleted.
        rows.extend(decode_catalog(id, note)?.rows.into_iter().filter(|(as_of, _)| *as_of > catalog_index));
    }
    Ok(())
}

/// Keeps the newest row of each stream, and the latest of the streams that shared a slot or a name.
pub(super) fn keep_newest(rows: &mut Vec<(u64, Box<Stream>)>) {
    rows.sort_unstable_by_key(|(as_of, stream)| Reverse((generation_of(stream.id), *as_of)));
    let mut slots = BTreeSet::new();
    let mut names = BTreeSet::new();
    rows.retain(|(_, stream)| slots.insert(slot_of(stream.id)) && names.insert((stream.basin, stream.name.clone())));
    rows.sort_unstable_by_key(|(_, stream)| stream.id);
}

/// Copies the pieces with basins, access tokens and keyed rows. The rows of the cluster map describe the lost cluster,
/// and are dropped.
pub(crate) fn copy_unchanged_pieces(pieces: &[u8], to: &mut PieceWriter) {
    let mut r = Reader::new(pieces);
    while let Ok((kind, payload)) = next_piece(&mut r) {
        let kinds = [PieceKind::Basins, PieceKind::Tokens, PieceKind::KeyedRows];
        let Some(kind) = kinds.into_iter().find(|wanted| *wanted as u8 == kind) else { continue };
        let mut w = Writer::new();
        if kind == PieceKind::KeyedRows
            && let Ok((group, mut rows)) = get_keyed_rows(&mut Reader::new(payload))
        {
            rows.retain(|(key, _)| !key.starts_with(&MAP_PREFIX));
            put_row_changes(w.u32(group.0), &rows);
        } else {
            w.raw(payload);
        }
        to.push(kind, w);
    }
}

/// Returns the nominal location of a row in the chunk with this number. The offset is never read, and is fixed because
/// a chunk may be larger than a segment.
const fn chunk_location(number: u64) -> FileOffset {
    FileOffset { file: FileId(number), offset: BLOCK_BYTES as u64 }
}

/// Returns the intact and the missing chunks of a group.
fn all_chunks(group: &TieredGroup) -> impl Iterator<Item = Chunk> {
    group.chunks.iter().map(|(chunk, _)| *chunk).chain(group.missing.iter().copied())
}

/// Groups the rows of all chunks by stream. Each row gets the place that represents its chunk in the restored log.
fn rows_by_stream(
    chunks: Vec<(Chunk, Vec<Row>)>,
    listed: &[Chunk],
    catalog_term: u64,
    location_of: impl Fn(ChunkId) -> FileOffset,
) -> BTreeMap<StreamId, Vec<Candidate>> {
    let listed: BTreeSet<_> = listed.iter().map(|chunk| chunk.id).collect();
    let mut found = BTreeMap::<StreamId, Vec<Candidate>>::new();
    for (Chunk { id, .. }, rows) in chunks {
        let place = location_of(id);
        let is_listed = listed.contains(&id);
        let restores_count = restores_between(catalog_term, id.term);
        for row in rows {
            let candidate = Candidate { row: Row { location: place, ..row }, is_listed, restores_count };
            found.entry(row.key.stream).or_default().push(candidate);
        }
    }
    found
}

/// Returns the stream generation from which a group continues after `rewinds_count` rewinds. The lost histories have
/// created streams too, and clients and chunks may have their IDs.
pub(crate) const fn generation_after_rewinds(generation: u32, rewinds_count: u32) -> u32 {
    generation.saturating_add(GENERATIONS_SKIPPED * rewinds_count)
}

/// The number of stream generations skipped. It exceeds the streams that a group can have created since its last
/// catalog.
pub(crate) const GENERATIONS_SKIPPED: u32 = 1 << 21;
/// The number of basin IDs skipped. It exceeds the basins that can have been created since the last catalog.
pub(crate) const BASIN_IDS_SKIPPED: u64 = 1 << 32;
const PIECE_BYTES: usize = 64 << 10;
