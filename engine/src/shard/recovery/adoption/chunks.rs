//! Replaces the chunks that the lost history has dropped from a group's list.
//!
//! A lost chunk is not an error, because it must not keep all streams of its group unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use model::StreamId;
use table::Row;
use tiering::inventory::InventoryStore;
use tiering::{Chunk, ChunkId, Compression, TierError};

use super::copy::{FrameCopy, copy_chunk};
use crate::log::tier_job::{AdoptedChange, AdoptionJob, SurvivingStream};
use crate::shard::checkpoint::page::SnapshotPage;
use crate::stream::holes::{Holes, seq_nums_of};
use crate::stream::state::{Lifecycle, Stream};

/// The state of one search.
pub(super) struct ChunkAdoption<'a, S, U> {
    job: &'a AdoptionJob,
    store: &'a S,
    compression: Compression,
    upload: U,
    /// The ID of the next copy of a chunk, and of the next copy of a base.
    next_id: ChunkId,
    next_base_id: ChunkId,
    /// The records that no chunk in `listed` has.
    holes: Holes,
    /// The chunks that the group will list, apart from the copies of bases.
    listed: Vec<Chunk>,
}

/// Records that are taken from a newer base although a chunk may have them, because that base fills a later hole.
///
/// The base may lack the tombstone or the value that supersedes one of them. The hole may also have held the marker
/// that lists which of them are aborted.
struct ReplacedRange {
    /// The compacted stream.
    owner: StreamId,
    /// The stream that stores the records: the owner, or a part of its base.
    id: StreamId,
    seq_nums: Range<u64>,
    /// True if the records may be aborted, so that they must be dropped even if the base is unreadable.
    is_required: bool,
    /// True if the base has all records that the owner needs from it.
    is_complete: bool,
}

/// The streams of the newest catalog.
type CatalogStreams<'a> = BTreeMap<StreamId, &'a Stream>;

impl<'a, S, U, F> ChunkAdoption<'a, S, U>
where
    S: InventoryStore,
    U: FnMut(ChunkId, Vec<u8>) -> F,
    F: Future<Output = Result<(), TierError>>,
{
    pub(super) fn new(job: &'a AdoptionJob, store: &'a S, compression: Compression, upload: U) -> Self {
        let next_id = ChunkId { term: job.rewind.term, number: 1 };
        let next_base_id = ChunkId { number: BASE_NUMBER_MIN, ..next_id };
        Self { job, store, compression, upload, next_id, next_base_id, holes: Holes::default(), listed: Vec::new() }
    }

    /// Returns the changes in an order that lets a later leader continue after any of them.
    pub(super) async fn run(mut self, catalog: &SnapshotPage) -> Result<Vec<AdoptedChange>, TierError> {
        let own = ids_of(self.job.chunks.iter());
        let current = ids_of(&catalog.chunks);
        let is_safe = |chunk: &Chunk| current.contains(&chunk.id) || chunk.id.term >= self.job.rewind.term;
        // An earlier leader may have listed only some copies of a base. They would fill the hole that shows which
        // records the base replaces, so they are made again.
        let is_base = |chunk: &Chunk| chunk.id.term == self.job.rewind.term && chunk.id.number >= BASE_NUMBER_MIN;
        let others = self.job.chunks.iter().copied().filter(|chunk| !is_base(chunk));
        let (safe, dropped): (Vec<Chunk>, Vec<Chunk>) = others.partition(is_safe);
        if dropped.is_empty() {
            return Ok(Vec::new());
        }
        self.skip_used_ids().await?;
        self.find_holes(&safe).await?;
        if self.job.rewind.kept.is_none() {
            // Both histories have continued, so the other one can have different records with the same numbers.
            self.keep_needed(&dropped).await?;
        }
        let unknown: Vec<_> = catalog.chunks.iter().copied().filter(|chunk| !own.contains(&chunk.id)).collect();
        let has_found_all = self.take_replacements(&unknown).await?;
        self.keep_needed(&dropped).await?;
        let streams: CatalogStreams<'_> = catalog.rows.iter().map(|(_, stream)| (stream.id, &**stream)).collect();
        let (bases, replaced) = self.take_bases(&streams, &catalog.chunks).await?;
        if !has_found_all {
            // If a replacement is missing, the dropped chunks stay listed, so that `millrace tier verify` reports them.
            let listed = ids_of(&self.listed);
            self.listed.extend(dropped.iter().filter(|chunk| !listed.contains(&chunk.id)));
        }
        self.drop_records(&replaced).await?;

        let listed = ids_of(&self.listed);
        let added = self.listed.iter().filter(|chunk| !own.contains(&chunk.id));
        let removal = |chunk: &Chunk| (!listed.contains(&chunk.id)).then_some(AdoptedChange::RemoveChunk(chunk.id));
        let mut changes: Vec<_> = added.copied().map(AdoptedChange::AddChunk).collect();
        changes.extend(safe.iter().filter_map(removal));
        // The trims precede the bases, because a later leader finds them only while the holes remain.
        changes.extend(self.job.streams.iter().filter_map(|stream| self.trim_of(stream, &streams)));
        changes.extend(bases.into_iter().map(AdoptedChange::AddChunk));
        // After an abandonment, the local records are those of the history that the operator has chosen.
        if self.job.rewind.kept.is_some() {
            let complete = replaced.iter().filter(|range| range.is_complete);
            changes.extend(complete.map(|it| AdoptedChange::PreferTier { stream: it.id, up_to: it.seq_nums.end }));
        }
        // The dropped chunks go last, because a later leader searches only while one of them is listed.
        changes.extend(dropped.iter().filter_map(removal));
        Ok(changes)
    }

    /// Continues after the chunk IDs that earlier attempts have used.
    async fn skip_used_ids(&mut self) -> Result<(), TierError> {
        let objects = self.store.list_chunks(self.job.leader.group).await?;
        let term = self.job.rewind.term;
        objects.iter().filter(|(id, _)| id.term == term).for_each(|(id, _)| self.mark_used(*id));
        Ok(())
    }

    fn mark_used(&mut self, id: ChunkId) {
        let next = if id.number < BASE_NUMBER_MIN { &mut self.next_id } else { &mut self.next_base_id };
        next.number = next.number.max(id.number + 1);
    }

    /// Finds the records that are in none of the `safe` chunks.
    async fn find_holes(&mut self, safe: &[Chunk]) -> Result<(), TierError> {
        for (id, seq_nums) in self.job.streams.iter().flat_map(stored_ranges) {
            self.holes.push(id, seq_nums);
        }
        for batch in safe.chunks(INDEXES_MAX) {
            self.read_indexes(batch).await?.iter().for_each(|(_, rows)| self.holes.fill_rows(rows));
        }
        self.listed.extend(safe);
        Ok(())
    }

    /// Lists or copies the chunks of the lost history that fill holes. Returns false if one of them is unreadable.
    async fn take_replacements(&mut self, unknown: &[Chunk]) -> Result<bool, TierError> {
        let starts: BTreeMap<_, _> =
            self.job.streams.iter().flat_map(stored_ranges).map(|(id, seq_nums)| (id, seq_nums.start)).collect();
        let mut has_found_all = true;
        for batch in unknown.chunks(INDEXES_MAX) {
            let found = self.read_indexes(batch).await?;
            has_found_all &= found.len() == batch.len();
            for (chunk, rows) in found {
                if !rows.iter().any(|row| self.holes.needs(row)) {
                    continue;
                }
                if rows.iter().all(|row| starts.get(&row.key.stream).is_some_and(|start| self.fits(row, *start))) {
                    self.listed.push(chunk);
                } else {
                    let frames = self.store.read_frames(self.job.leader.group, chunk).await;
                    let select = |stream, seq_nums| FrameCopy::into_holes(&self.holes, stream, seq_nums);
                    let copy = |frames: Bytes| {
                        copy_chunk(self.job.leader.group, self.next_id, self.compression, &frames, select)
                    };
                    let Some(copy) = TierError::unless_lost(frames.and_then(copy))? else {
                        has_found_all = false;
                        continue;
                    };
                    let copy = self.store_copy(copy).await?;
                    self.listed.extend(copy);
                }
                self.holes.fill_rows(&rows);
            }
        }
        Ok(has_found_all)
    }

    /// Returns true if every record of a row is either trimmed, that is below `start`, or in a hole.
    fn fits(&self, row: &Row, start: u64) -> bool {
        let live = row.key.first_seq_num.max(start)..row.end_seq_num;
        live.is_empty() || self.holes.within(row.key.stream, live.clone()).next() == Some(live)
    }

    /// Keeps the dropped chunks that still exist, and whose records are nowhere else.
    async fn keep_needed(&mut self, dropped: &[Chunk]) -> Result<(), TierError> {
        for batch in dropped.chunks(INDEXES_MAX) {
            for (chunk, rows) in self.read_indexes(batch).await? {
                if rows.iter().any(|row| self.holes.needs(row)) {
                    self.holes.fill_rows(&rows);
                    self.listed.push(chunk);
                }
            }
        }
        Ok(())
    }

    /// Fills the remaining holes from the bases in `chunks`. Returns the copies, and the records that they replace.
    async fn take_bases(
        &mut self,
        streams: &CatalogStreams<'_>,
        chunks: &[Chunk],
    ) -> Result<(Vec<Chunk>, Vec<ReplacedRange>), TierError> {
        let holes = self.holes.clone();
        let mut replaced: Vec<_> = self.job.streams.iter().flat_map(|it| self.replaced_ranges(it, streams)).collect();
        loop {
            replaced.iter().for_each(|range| self.holes.widen(range.id, range.seq_nums.clone()));
            let copies = self.copy_bases(streams, chunks).await?;
            let is_incomplete = |range: &&ReplacedRange| {
                let untrimmed = streams[&range.owner].first_seq_num()..range.seq_nums.end;
                self.holes.within(range.id, untrimmed).next().is_some()
            };
            let incomplete: BTreeSet<_> = replaced.iter().filter(is_incomplete).map(|range| range.owner).collect();
            // A stream whose newer base is partly unreadable keeps the records that it has.
            let ranges_count = replaced.len();
            replaced.iter_mut().for_each(|range| range.is_complete &= !incomplete.contains(&range.owner));
            replaced.retain(|range| range.is_required || range.is_complete);
            if replaced.len() == ranges_count {
                return Ok((copies, replaced));
            }
            self.holes = holes.clone();
        }
    }

    /// Returns the records of a stream up to the end of the last hole that a newer base fills.
    fn replaced_ranges(&self, stream: &SurvivingStream, streams: &CatalogStreams<'_>) -> Vec<ReplacedRange> {
        let Some(link) = streams.get(&stream.id).and_then(|newer| newer.base.as_deref()) else { return Vec::new() };
        // The newer base can share parts with the stream's own, and replaces only what it has trimmed from those.
        let below = |end: u64| {
            stored_ranges(stream).map(move |(id, seq_nums)| {
                let shared_start = link.range_of(id).map_or(u64::MAX, |shared| shared.start);
                (id, seq_nums.start..seq_nums.end.min(shared_start).min(end))
            })
        };
        let holes = below(link.end_seq_num()).flat_map(|(id, seq_nums)| self.holes.within(id, seq_nums));
        let end = holes.map(|hole| hole.end).filter(|end| *end > link.first_seq_num).max().unwrap_or(0);
        let ranges = below(end).filter(|(_, seq_nums)| !seq_nums.is_empty()).map(|(id, seq_nums)| ReplacedRange {
            owner: stream.id,
            id,
            seq_nums,
            is_required: id == stream.id && stream.has_aborted_pages,
            is_complete: true,
        });
        ranges.collect()
    }

    /// Copies the compacted records of the holes from the bases in `chunks`, and returns the copies.
    async fn copy_bases(&mut self, streams: &CatalogStreams<'_>, chunks: &[Chunk]) -> Result<Vec<Chunk>, TierError> {
        let mut targets = BTreeMap::<StreamId, Vec<StreamId>>::new();
        for stream in self.job.streams.iter() {
            for (part, compacted) in base_ranges(streams, stream.id) {
                let has_holes = |id: &StreamId| self.holes.within(*id, compacted.clone()).next().is_some();
                let ids = stored_ranges(stream).map(|(id, _)| id).filter(|id| *id != part).filter(has_holes);
                ids.for_each(|id| targets.entry(part).or_default().push(id));
            }
        }
        let targets_of = |part| targets.get(&part).into_iter().flatten().copied();
        let mut copies = Vec::new();
        for batch in chunks.chunks(INDEXES_MAX).filter(|_| !targets.is_empty()) {
            for (chunk, mut rows) in self.read_indexes(batch).await? {
                rows.retain(|row| targets.contains_key(&row.key.stream));
                if rows.is_empty() {
                    continue;
                }
                let frames = self.store.read_frames(self.job.leader.group, chunk).await;
                let select = |part, seq_nums: Range<u64>| {
                    let copies =
                        targets_of(part).filter_map(|id| FrameCopy::into_holes(&self.holes, id, seq_nums.clone()));
                    copies.collect::<Vec<_>>()
                };
                let copy = |frames: Bytes| {
                    copy_chunk(self.job.leader.group, self.next_base_id, self.compression, &frames, select)
                };
                let Some(copy) = TierError::unless_lost(frames.and_then(copy))? else { continue };
                copies.extend(self.store_copy(copy).await?);
                for row in &rows {
                    targets_of(row.key.stream).for_each(|id| self.holes.fill(id, &seq_nums_of(row)));
                }
            }
        }
        // A read searches the chunks near the original arrival of its records, and a base has the time of its pass.
        let oldest_s = self.job.chunks.iter().map(|chunk| chunk.arrived_s.0).min().unwrap_or(u32::MAX);
        Ok(copies.into_iter().map(|copy| arrived_by(copy, oldest_s)).collect())
    }

    /// Rewrites the listed chunks that have `replaced` records without them.
    ///
    /// A corrupt chunk stays listed, unless it has records that must be dropped.
    async fn drop_records(&mut self, replaced: &[ReplacedRange]) -> Result<(), TierError> {
        let mut obsolete = Holes::default();
        replaced.iter().for_each(|range| obsolete.push(range.id, range.seq_nums.clone()));
        let required: BTreeSet<_> = replaced.iter().filter(|range| range.is_required).map(|range| range.id).collect();
        let group = self.job.leader.group;
        let mut rewritten = BTreeSet::new();
        for batch in self.listed.clone().chunks(INDEXES_MAX).filter(|_| !replaced.is_empty()) {
            for (chunk, mut rows) in self.read_indexes(batch).await? {
                rows.retain(|row| obsolete.needs(row));
                if rows.is_empty() {
                    continue;
                }
                let select = |stream, seq_nums| FrameCopy::outside_holes(&obsolete, stream, seq_nums);
                let copy = |frames: Bytes| copy_chunk(group, self.next_id, self.compression, &frames, select);
                let copy = match self.store.read_frames(group, chunk).await.and_then(copy) {
                    Err(TierError::Lost(_)) if !rows.iter().any(|row| required.contains(&row.key.stream)) => continue,
                    result => self.store_copy(result?).await?,
                };
                // The original may be the copy of a base, which is listed with an earlier time than its frames have.
                let original = batch.iter().find(|listed| listed.id == chunk.id).unwrap_or(&chunk);
                self.listed.extend(copy.map(|copy| arrived_by(copy, original.arrived_s.0)));
                rewritten.insert(chunk.id);
            }
        }
        self.listed.retain(|chunk| !rewritten.contains(&chunk.id));
        Ok(())
    }

    /// Returns the trim that removes the holes of a stream, as far as the lost history has removed those records.
    fn trim_of(&self, stream: &SurvivingStream, streams: &CatalogStreams<'_>) -> Option<AdoptedChange> {
        let newer = streams.get(&stream.id).filter(|newer| newer.lifecycle == Lifecycle::Active);
        let removed_end = newer.map_or(u64::MAX, |newer| newer.first_seq_num());
        let holes = stored_ranges(stream).flat_map(|(id, _)| self.holes.within(id, 0..removed_end));
        let up_to = holes.map(|hole| hole.end).max()?;
        Some(AdoptedChange::Trim { stream: stream.id, name: stream.name.clone(), up_to })
    }

    /// Reads the rows of chunks, and omits those that are missing or corrupt.
    async fn read_indexes(&self, chunks: &[Chunk]) -> Result<Vec<(Chunk, Vec<Row>)>, TierError> {
        let wanted = chunks.iter().map(|chunk| (chunk.id, chunk.bytes)).collect();
        let mut found = self.store.read_indexes(self.job.leader.group, wanted).await?;
        // The order of the responses must not change the result.
        found.sort_unstable_by_key(|(chunk, _)| chunk.id);
        Ok(found)
    }

    async fn store_copy(&mut self, copy: Option<(Chunk, Vec<u8>)>) -> Result<Option<Chunk>, TierError> {
        let Some((chunk, object)) = copy else { return Ok(None) };
        (self.upload)(chunk.id, object).await?;
        self.mark_used(chunk.id);
        Ok(Some(chunk))
    }
}

/// Extends the arrival times of a chunk back to `oldest_s` (Unix seconds).
fn arrived_by(chunk: Chunk, oldest_s: u32) -> Chunk {
    Chunk { arrived_s: (chunk.arrived_s.0.min(oldest_s), chunk.arrived_s.1), ..chunk }
}

fn ids_of<'a>(chunks: impl IntoIterator<Item = &'a Chunk>) -> BTreeSet<ChunkId> {
    chunks.into_iter().map(|chunk| chunk.id).collect()
}

/// Returns the parts of a stream's base and the stream itself, each with the records that it stores.
fn stored_ranges(stream: &SurvivingStream) -> impl Iterator<Item = (StreamId, Range<u64>)> {
    stream.parts.iter().cloned().chain([(stream.id, stream.stored.clone())])
}

/// Returns the parts of a stream's base in the lost history, each with its sequence numbers.
fn base_ranges(streams: &CatalogStreams<'_>, id: StreamId) -> impl Iterator<Item = (StreamId, Range<u64>)> {
    streams.get(&id).and_then(|stream| stream.base.as_deref()).into_iter().flat_map(|link| link.ranges())
}

/// The number of chunks whose indexes are in memory at once.
const INDEXES_MAX: usize = 32;
/// The chunks of an adoption with this or a higher number are copies of bases.
const BASE_NUMBER_MIN: u32 = 1 << 30;
