//! A log made anew from what the tier has: catalogs say which streams there are, chunks have their records. Nothing is copied: what is made is a
//! checkpoint whose records are all in the tier, and the log goes on behind it.
//!
//! A chunk has records of entries that were applied, whoever stored it and whether its group heard of it or not. So all that are whole count,
//! up to the first gap of a stream (see `adopt`).

mod adopt;
mod gaps;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::{BasinInfo, GroupId, Position, StreamId};
use replication::HardState;
use table::{Builder, Edit, FileId, Manifest, Place, Row, TableId};
pub use tiering::inventory::TieredGroup;
use tiering::lineage::{RESTORE_TERM_STEP, restores_between};
use tiering::{Chunk, ChunkId};

use crate::format::catalog;
use crate::format::checkpoint::{ColdSegments, End, GroupRow, Head, PieceKind, Pieces, TieredSegments, next_piece};
use crate::format::codec::{Reader, Writer};
use crate::log::writer::LogEnd;
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use crate::shard::ShardConfig;
use crate::shard::checkpoint::put_tiered;
use crate::shard::copy::Came;
use crate::shard::restore::adopt::{Adopted, Candidate, Losses, adopt};
use crate::shard::restore::gaps::Gaps;
use crate::stream::catalog::{generation_of, place_of};
use crate::stream::op::basins_payload;
use crate::stream::row::put_row;
use crate::stream::state::{Life, Stream};

/// The files of a shard's log.
#[derive(Debug)]
pub struct RestoredLog {
    /// Both copies of the checkpoint.
    pub checkpoint: Bytes,
    /// The table of where records are, unless there are none.
    pub table: Option<(TableId, Vec<u8>)>,
    /// The list of tables.
    pub tables: Vec<u8>,
    /// The segments in which the log goes on, and how the file of each begins. The rest of it is zeros.
    pub segments: Vec<(SegmentNo, Bytes)>,
}

/// A stream that was made again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredStream {
    /// Its name.
    pub name: String,
    /// Where it ends now.
    pub tail: Position,
    /// Where it ended when the catalog was written: what lies between was not in the tier.
    pub was: u64,
    /// Records before that end whose chunk is missing or damaged. They keep their numbers, and reading them fails.
    pub lost: u64,
    /// Records that it may have had, and of which the tier has none: they had expired, or had not come there.
    pub absent: u64,
    /// The end of the records that are in the tier but follow an unfinished upload, and are therefore not restored.
    pub abandoned_end: Option<u64>,
    /// The arrival time of the newest restored record in Unix seconds, or 0 if there is none.
    pub arrived_s: u32,
}

/// The basins of streams that were noted: their own catalog may be older. Of those that had the same name the last one.
///
/// # Errors
/// When a note is damaged.
pub fn noted_basins(groups: &[TieredGroup]) -> Result<Vec<BasinInfo>, String> {
    let mut basins = BTreeMap::new();
    for group in groups {
        for note in &group.notes {
            let came = came_of(group.id, note)?;
            basins.extend(came.basins.into_iter().map(|(info, _)| (info.id, info)));
        }
    }
    let by_name: BTreeMap<_, _> = basins.into_values().map(|info| (info.name.clone(), info)).collect();
    Ok(by_name.into_values().collect())
}

/// Makes the log of a shard that has these groups, all of its own. `noted` are the basins of streams in any group. Each stream goes on so many numbers
/// behind the last that it is known to have had. Returns its streams as well.
///
/// # Errors
/// When a catalog is damaged.
pub fn restore(
    config: &ShardConfig,
    groups: Vec<TieredGroup>,
    noted: &[BasinInfo],
    skipped: u32,
) -> Result<(RestoredLog, Vec<RestoredStream>), String> {
    let geometry = Geometry { segment_bytes: config.segment_bytes };
    // Chunks stand for the segments that the log has let go of, in the order of time.
    let mut chunks: Vec<_> =
        groups.iter().flat_map(|group| all_chunks(group).map(|c| (c.arrived_s, group.id, c.id))).collect();
    chunks.sort_unstable();
    let numbers: BTreeMap<_, u64> = chunks.iter().map(|(_, group, id)| (*group, *id)).zip(1..).collect();
    let last = SegmentNo(numbers.len() as u64);
    let next = SegmentNo(last.0 + 1);
    let replay = LogEnd { end: geometry.start(next), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 };
    let mut file = Pieces::begin();
    file.push(
        PieceKind::Head,
        Head { whose: (config.directory_id, config.shard, config.segment_bytes), replay }.encode(),
    );
    file.push(PieceKind::Cold, ColdSegments { left: last, rows: BTreeMap::new() }.encode());
    let (mut table, mut elsewhere) = (Builder::new(TableId(1), 0), BTreeMap::<SegmentNo, u64>::new());
    let (mut rest, mut applied, mut restored) = (Pieces::default(), Vec::new(), Vec::new());
    let mut gaps = Gaps::new(config, replay);
    let mut groups = groups;
    groups.sort_unstable_by_key(|group| group.id);
    for group in groups {
        let mut all: Vec<_> = all_chunks(&group).collect();
        let TieredGroup { id, catalog, notes, chunks, missing, corrupt, term_max, .. } = group;
        let came = catalog.as_ref().map_or_else(|| Ok(Came::default()), |catalog| came_of(id, catalog))?;
        let row = match came.group {
            Some(row) => row,
            None if catalog.is_none() => GroupRow::new(id),
            None => return Err(format!("the catalog of group {} is another one's", id.0)),
        };
        let mut rows = came.rows;
        for note in &notes {
            // What the catalog does not have, and was noted before it was begun, is gone.
            rows.extend(came_of(id, note)?.rows.into_iter().filter(|(age, _)| *age > row.applied_index));
        }
        // Rows are of different ages: the group goes on behind the last of them.
        let index = rows.iter().map(|(age, _)| *age).chain([row.applied_index]).max().unwrap_or(0);
        // Streams that no catalog has may have records in chunks: no new one may be taken for them.
        let with_records = chunks.iter().flat_map(|(_, rows)| rows).map(|row| row.key.stream);
        let generations = rows.iter().map(|(_, stream)| stream.id).chain(with_records).map(generation_of);
        let generation = generations.chain([row.generation]).max().unwrap_or(0).saturating_add(GENERATIONS_BEHIND);
        let catalog_term = row.hard_state.term;
        let term = term_max.max(catalog_term) + RESTORE_TERM_STEP;
        let hard_state = HardState { term, vote: 0, commit: index };
        let group = GroupRow { applied_index: index, hard_state, end_index: index, generation, ..row };
        file.push(PieceKind::Group, group.encode());
        applied.push((id, index));
        if id == GroupId::METADATA {
            pass_on(
                catalog.as_deref().and_then(|catalog| catalog::open(catalog).ok()).map_or(&[], |(_, pieces)| pieces),
                &mut rest,
            );
            // Basins that only notes have; their own settings are those of any. One that was made after another of its name had gone takes its place: it
            // comes behind that.
            let known = came.known_basin_id.unwrap_or(0);
            let is_new = |info: &&BasinInfo| {
                let is_older = |there: &BasinInfo| there.id < info.id || there.name != info.name;
                info.id.0 > known && came.basins.iter().all(|(there, _)| is_older(there))
            };
            // Groups may have streams of basins that nobody knows any more: no new one may be taken for them.
            let last_id = noted.iter().map(|info| info.id.0).chain([came.last_basin_id]).max().unwrap_or(0);
            let basins = basins_payload((index, last_id + BASINS_BEHIND), noted.iter().filter(is_new));
            rest.push(PieceKind::Basins, basins);
        }
        let listed = catalog.as_deref().and_then(|catalog| catalog::chunks(catalog).ok()).unwrap_or_default();
        let place_of_chunk = |chunk: ChunkId| place_in(numbers[&(id, chunk)]);
        let mut found = rows_by_stream(chunks, &listed, catalog_term, place_of_chunk);
        let losses = Losses {
            chunks: missing.iter().map(|chunk| (chunk.arrived_s, place_of_chunk(chunk.id))).collect(),
            has_lost_catalog: catalog.is_none() || !corrupt.is_empty(),
        };
        keep_newest(&mut rows);
        let mut streams = Vec::with_capacity(rows.len());
        for (_, mut stream) in rows {
            let (first, was) = (stream.trim_point, stream.tail.seq_num);
            let candidates = found.remove(&stream.id).unwrap_or_default();
            let Adopted { rows: kept, lost_count: lost, abandoned } = adopt(id, &mut stream, candidates, &losses);
            for row in &kept {
                table.push(row).map_err(|error| error.to_string())?;
                *elsewhere.entry(SegmentNo(row.place.file.0)).or_default() += 1;
            }
            let report = RestoredStream {
                name: stream.name.to_string(),
                tail: stream.tail,
                was,
                lost,
                absent: if kept.is_empty() { stream.trim_point - first } else { 0 },
                abandoned_end: abandoned.iter().map(|row| row.end_seq_num).max(),
                arrived_s: kept.iter().filter(|row| row.records_count > 0).map(|row| row.arrived_s).max().unwrap_or(0),
            };
            streams.push((stream, report, abandoned));
        }
        let (mut pieces, mut skips) = (Rows::new(id, index), Vec::new());
        for (mut stream, report, abandoned) in streams {
            // A chunk that is adopted for another stream still contains the abandoned rows. Reads and compaction
            // could confuse them with new records, so their sequence numbers are not reissued.
            let shares_chunk = abandoned.iter().any(|row| elsewhere.contains_key(&SegmentNo(row.place.file.0)));
            if (skipped > 0 || shares_chunk || report.absent > 0) && stream.life == Life::Active {
                skips.extend(skip(&mut stream, report.was.max(report.abandoned_end.unwrap_or(0)), skipped));
            }
            pieces.push(&stream, &mut rest);
            restored.push(report);
        }
        pieces.end(&mut rest);
        gaps.put(id, (term, index), &skips);
        // What another one has as well is not needed.
        all.retain(|chunk| elsewhere.contains_key(&SegmentNo(numbers[&(id, chunk.id)])));
        all.sort_unstable_by_key(|chunk| (chunk.arrived_s, chunk.id));
        put_tiered(&mut file, id, index, &all);
    }
    file.push(PieceKind::TieredSegments, TieredSegments { through: last.0, elsewhere, ends: BTreeMap::new() }.encode());
    let mut end = Pieces::default();
    end.push(PieceKind::End, End { durable_lsn: replay.end, applied }.encode());
    let checkpoint = [file.finish(), rest.finish(), end.finish()].concat().into();
    let blocks = table.take();
    let table = table.finish();
    let add = table.iter().map(|table| table.info).collect();
    let manifest = Manifest::default().with(&Edit { add, remove: Vec::new() });
    let tables = manifest.map_err(|_| "the table of all records contradicts itself".to_owned())?.encode();
    let table = table.map(|table| (table.info.id, [blocks, table.bytes].concat()));
    Ok((RestoredLog { checkpoint, table, tables, segments: gaps.finish() }, restored))
}

fn came_of(id: GroupId, catalog: &[u8]) -> Result<Came, String> {
    let damaged = |_| format!("the catalog of group {} is damaged, or of a newer version", id.0);
    let (_, pieces) = catalog::open(catalog).map_err(damaged)?;
    Came::of(pieces, id).map_err(damaged)
}

/// Of rows of different ages the newest of each stream, and of streams that had the same place or name the last one.
fn keep_newest(rows: &mut Vec<(u64, Box<Stream>)>) {
    rows.sort_unstable_by_key(|(age, stream)| Reverse((generation_of(stream.id), *age)));
    let (mut places, mut names) = (BTreeSet::new(), BTreeSet::new());
    rows.retain(|(_, stream)| places.insert(place_of(stream.id)) && names.insert((stream.basin, stream.name.clone())));
    rows.sort_unstable_by_key(|(_, stream)| stream.id);
}

/// Basins and access tokens go on as they are.
fn pass_on(pieces: &[u8], to: &mut Pieces) {
    let mut r = Reader::new(pieces);
    while let Ok((kind, payload)) = next_piece(&mut r) {
        for wanted in [PieceKind::Basins, PieceKind::Tokens].into_iter().filter(|wanted| *wanted as u8 == kind) {
            let mut w = Writer::new();
            w.raw(payload);
            to.push(wanted, w);
        }
    }
}

/// Where a row is whose chunk has this number. Nobody looks there, and a chunk may be larger than a segment.
const fn place_in(number: u64) -> Place {
    Place { file: FileId(number), offset: BLOCK_BYTES as u64 }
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
    place_of_chunk: impl Fn(ChunkId) -> Place,
) -> BTreeMap<StreamId, Vec<Candidate>> {
    let listed: BTreeSet<_> = listed.iter().map(|chunk| chunk.id).collect();
    let mut found = BTreeMap::<StreamId, Vec<Candidate>>::new();
    for (Chunk { id, .. }, rows) in chunks {
        let (place, is_listed) = (place_of_chunk(id), listed.contains(&id));
        let restores_count = restores_between(catalog_term, id.term);
        for row in rows {
            let candidate = Candidate { row: Row { place, ..row }, is_listed, restores_count };
            found.entry(row.key.stream).or_default().push(candidate);
        }
    }
    found
}

/// Lets a stream go on so many numbers behind those that it had, or is known to have had. Returns what it leaves out behind its records, if it has any.
fn skip(stream: &mut Stream, was: u64, skipped: u32) -> Option<(StreamId, Position, Position)> {
    let first = stream.tail;
    let end = was.max(first.seq_num).saturating_add(skipped.into());
    let end = end.min(first.seq_num.saturating_add(SKIPPED_MAX.into()));
    if stream.trim_point < first.seq_num {
        return Some((stream.id, first, Position { seq_num: end, ..first }));
    }
    (stream.trim_point, stream.tail.seq_num) = (end, end);
    None
}

/// Rows of streams, some in each piece.
struct Rows {
    group: GroupId,
    index: u64,
    count: u32,
    rows: Writer,
}

impl Rows {
    const fn new(group: GroupId, index: u64) -> Self {
        Self { group, index, count: 0, rows: Writer::new() }
    }

    fn push(&mut self, stream: &Stream, to: &mut Pieces) {
        put_row(&mut self.rows, stream);
        self.count += 1;
        if self.rows.len() >= PIECE_BYTES {
            self.end(to);
        }
    }

    fn end(&mut self, to: &mut Pieces) {
        let mut w = Writer::new();
        let rows = std::mem::take(&mut self.rows).finish();
        w.u32(self.group.0).u64(self.index).u32(std::mem::take(&mut self.count)).raw(&rows);
        to.push(PieceKind::Rows, w);
    }
}

/// Numbers that a stream may leave out at once: with records behind them in one row they are no more than a frame can have.
pub const SKIPPED_MAX: u32 = 1 << 31;
/// More streams than a group can have got since its last catalog.
const GENERATIONS_BEHIND: u32 = 1 << 21;
/// More basins than can have been made since.
const BASINS_BEHIND: u64 = 1 << 32;
const PIECE_BYTES: usize = 64 << 10;
