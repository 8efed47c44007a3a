//! Lookup of a stream's frames in the chunks of its group.
//!
//! All I/O goes through a [`Source`]. With an in-memory source, the futures complete without suspending.

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::join;
use model::{GroupId, StreamId};
use table::{AddRowError, Block, BlockId, CursorStep, Key, Lookup, MergingCursor, Row, Seek, SeekGoal};

use crate::chunk::{Chunk, ChunkId, OpenChunk};
use crate::chunk_index::ChunkIndex;
use crate::units::{Unit, UnitDirectory};

/// Read access to chunk objects.
pub trait ChunkSource {
    /// Loads the table and page directory of a chunk.
    fn open(&self, group: GroupId, chunk: &Chunk) -> impl Future<Output = Result<OpenChunk, TierError>> + Send;
    /// Reads a byte range of a chunk's object.
    fn read_range(
        &self,
        group: GroupId,
        chunk: &Chunk,
        range: Range<u64>,
    ) -> impl Future<Output = Result<Bytes, TierError>> + Send;
}

/// Reads the frames of a location. `read_unit` fetches and decodes one unit.
pub(crate) async fn read_frames<F: Future<Output = Result<Bytes, TierError>>>(
    group: GroupId,
    location: &FrameLocation,
    read_unit: impl Fn(Unit) -> F,
) -> Result<Bytes, TierError> {
    let FrameLocation { open, range, .. } = location;
    let mut buffer = BytesMut::new();
    for unit in location.units() {
        let start = unit.frames.start;
        let frames = read_unit(unit).await?;
        let to_unit_offset =
            |at: u64| usize::try_from(at.saturating_sub(start)).map_or(frames.len(), |at| at.min(frames.len()));
        let part = to_unit_offset(range.start)..to_unit_offset(range.end);
        // A small slice would keep its whole unit in memory.
        if part.len() as u64 == location.bytes() && part.len() >= frames.len() / 4 {
            return Ok(frames.slice(part));
        }
        // The range comes from an untrusted table, so cap the allocation at the size of the chunk.
        let bytes = location.bytes().min(open.chunk().frames_bytes.into());
        buffer.reserve(usize::try_from(bytes).unwrap_or(0).saturating_sub(buffer.len()));
        buffer.extend_from_slice(&frames[part]);
    }
    if buffer.len() as u64 == location.bytes() {
        Ok(buffer.freeze())
    } else {
        Err(lost(group, open.chunk(), "the object is corrupt: its index points past the end of its records"))
    }
}

/// Returns the error for a chunk that lacks the expected contents.
pub(crate) fn lost(group: GroupId, chunk: &Chunk, reason: impl std::fmt::Display) -> TierError {
    TierError::Lost(format!("{}: {reason}", chunk_name(group, chunk.id)))
}

/// A request to read records from the tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TierQuery {
    /// The stream's group.
    pub group: GroupId,
    /// The stream.
    pub stream: StreamId,
    /// Sequence number of the first record to read.
    pub from_seq_num: u64,
    /// Approximate arrival time of that record, in seconds since the Unix epoch. The search starts with the chunks
    /// nearest to this time.
    pub arrived_s: u32,
    /// Soft limit on the size of the result in bytes. A larger frame is returned whole.
    pub bytes_max: u32,
    /// Soft limit on the number of records in the result.
    pub records_max: u32,
    /// Soft limit on the number of frames in the result.
    pub frames_max: u32,
}

impl TierQuery {
    /// Creates the smallest possible request for one record whose arrival time is unknown.
    #[must_use]
    pub const fn single_record(group: GroupId, stream: StreamId, seq_num: u64) -> Self {
        Self { group, stream, from_seq_num: seq_num, arrived_s: 0, bytes_max: 0, records_max: 1, frames_max: 1 }
    }
}

/// The range of a stream's records that one chunk contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamRange {
    /// The stream.
    pub stream: StreamId,
    /// Sequence number of the first record.
    pub first_seq_num: u64,
    /// The sequence number after the last record.
    pub end_seq_num: u64,
    /// Size of the frames in bytes.
    pub bytes: u64,
}

/// The location of a *run*: contiguous frames of one stream in one chunk.
#[derive(Debug, Clone)]
pub(crate) struct FrameLocation {
    /// The chunk that contains the frames.
    pub(crate) open: OpenChunk,
    pub(crate) directory: UnitDirectory,
    /// Byte range within the chunk's uncompressed frames.
    pub(crate) range: Range<u64>,
    /// The sequence numbers that the frames cover.
    pub(crate) numbers: Range<u64>,
    pub(crate) frames_count: u64,
    /// True if the stream continues in this chunk, beyond the limits of the query.
    pub(crate) is_cut: bool,
    /// True if the first row has no records, as if it stood for a gap or for records that an upload has left out.
    pub(crate) starts_empty: bool,
}

impl FrameLocation {
    /// Returns the location of all frames of a chunk, which is read page by page.
    pub(crate) fn whole_chunk(open: OpenChunk) -> Self {
        let directory = UnitDirectory::of_whole_pages(open.pages().clone());
        let range = 0..open.chunk().frames_bytes.into();
        Self { open, directory, range, numbers: 0..0, frames_count: 0, is_cut: false, starts_empty: false }
    }

    /// Returns the size of the frames in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns the units that hold the frames.
    pub(crate) fn units(&self) -> Vec<Unit> {
        self.directory.covering(self.range.clone()).collect()
    }
}

/// This process's view of the chunk list of each group.
#[derive(Debug, Clone, Default)]
pub struct ChunkRegistry(BTreeMap<GroupId, Arc<ChunkIndex>>);

/// An update to the chunk list of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChunkListUpdate {
    /// Replaces the whole list.
    Replace(Vec<Chunk>),
    /// Adds a chunk.
    Add(Chunk),
    /// Removes chunks.
    Remove(Vec<ChunkId>),
}

impl ChunkRegistry {
    /// Applies an update to the chunk list of a group.
    pub fn apply(&mut self, group: GroupId, change: ChunkListUpdate) {
        let chunks = Arc::make_mut(self.0.entry(group).or_default());
        match change {
            ChunkListUpdate::Replace(chunks_list) => {
                *chunks = ChunkIndex::default();
                chunks_list.into_iter().for_each(|chunk| chunks.push(chunk));
            }
            ChunkListUpdate::Add(chunk) => chunks.push(chunk),
            ChunkListUpdate::Remove(dropped) => chunks.remove(&dropped.into_iter().collect()),
        }
    }

    /// Returns the chunk list of a group, which is empty if the group is unknown.
    #[must_use]
    pub fn chunks(&self, group: GroupId) -> Arc<ChunkIndex> {
        self.0.get(&group).cloned().unwrap_or_default()
    }
}

/// The error of a tier operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TierError {
    /// A transient failure, such as an unreachable bucket. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// A permanent failure: an object is missing or does not have the expected contents.
    #[error("{0}")]
    Lost(String),
}

impl TierError {
    /// Converts the result of reading an object that need not exist.
    ///
    /// # Errors
    ///
    /// Fails if the bucket was unavailable.
    pub fn unless_lost<T>(result: Result<T, Self>) -> Result<Option<T>, Self> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(Self::Lost(_)) => Ok(None),
            Err(error @ Self::Unavailable(_)) => Err(error),
        }
    }
}

impl From<AddRowError> for TierError {
    /// Frames that do not form a valid chunk fail in the same way on every attempt.
    fn from(error: AddRowError) -> Self {
        Self::Lost(error.to_string())
    }
}

/// Locates records in the chunks of their group.
///
/// Chunks are searched by distance from the arrival time. Ties go to the oldest chunk, which a sequential reader has
/// already opened.
///
/// # Errors
///
/// Fails if a chunk cannot be read or no chunk contains the first record.
pub(crate) async fn locate<S: ChunkSource + Sync>(
    source: &S,
    chunks: &ChunkIndex,
    query: TierQuery,
) -> Result<FrameLocation, TierError> {
    let mut first_corruption = None;
    let mut empty = None;
    let mut distant_count = 0;
    for (distance_s, chunk) in chunks.nearest(query.arrived_s) {
        distant_count += usize::from(distance_s > 0);
        if distant_count > 0 && empty.is_some() {
            break;
        }
        if distant_count > DISTANT_CHUNKS_AFTER_CORRUPTION_MAX && first_corruption.is_some() {
            break;
        }
        if distant_count > DISTANT_CHUNKS_MAX {
            return Err(TierError::Lost(format!(
                "{} (searched only the {DISTANT_CHUNKS_MAX} chunks nearest in time)",
                record_not_found(query)
            )));
        }
        match locate_in_chunk(source, chunk, query).await {
            // A later leader may have uploaded the records that an earlier one had to leave out.
            Ok(Some(located)) if located.starts_empty => drop(empty.get_or_insert(located)),
            Ok(Some(located)) => return Ok(located),
            Ok(None) => {}
            // Another chunk that covers the same time may contain the records.
            Err(failure @ TierError::Lost(_)) => drop(first_corruption.get_or_insert(failure)),
            Err(failure @ TierError::Unavailable(_)) => return Err(failure),
        }
    }
    empty.ok_or_else(|| first_corruption.unwrap_or_else(|| record_not_found(query)))
}

/// Continues a read of one row that has failed with `error`, with each nearby chunk that has its first record. The
/// repair of a chunk with holes uploads the other records of its corrupt rows in a further chunk.
pub(crate) async fn read_duplicate<S: ChunkSource + Sync, T, F: Future<Output = Result<T, TierError>>>(
    source: &S,
    chunks: &ChunkIndex,
    query: TierQuery,
    error: TierError,
    read_run: impl Fn(FrameLocation) -> F,
) -> Result<Vec<T>, TierError> {
    let mut distant_count = 0;
    for (distance_s, chunk) in chunks.nearest(query.arrived_s) {
        distant_count += usize::from(distance_s > 0);
        if query.bytes_max > 0 || distant_count > DISTANT_CHUNKS_AFTER_CORRUPTION_MAX {
            break;
        }
        let located = TierError::unless_lost(locate_in_chunk(source, chunk, query).await)?.flatten();
        if let Some(run) = located.filter(|run| !run.starts_empty)
            && let Some(frames) = TierError::unless_lost(read_run(run).await)?
        {
            return Ok(vec![frames]);
        }
    }
    Err(error)
}

fn record_not_found(TierQuery { group, stream, from_seq_num, .. }: TierQuery) -> TierError {
    TierError::Lost(format!("no chunk of Raft group {} has record {from_seq_num} of stream {}", group.0, stream.0))
}

/// Reads all rows of a chunk's table, in key order.
///
/// # Errors
///
/// Fails if the chunk cannot be read.
pub async fn read_rows<S: ChunkSource + Sync>(
    source: &S,
    group: GroupId,
    chunk: &Chunk,
) -> Result<Vec<Row>, TierError> {
    let open = source.open(group, chunk).await?;
    let mut reader = RowReader::new(source, group, &open, RowCursor::All(MergingCursor::new([open.table.clone()])));
    let mut rows = Vec::new();
    while let Some(row) = reader.next().await? {
        rows.push(row);
    }
    Ok(rows)
}

/// Lists up to `streams_max` streams of a chunk, starting after the stream `after`. The flag is true if more streams
/// follow.
///
/// # Errors
///
/// Fails if the chunk cannot be read.
pub async fn list_streams<S: ChunkSource + Sync>(
    source: &S,
    group: GroupId,
    chunk: &Chunk,
    after: Option<StreamId>,
    streams_max: usize,
) -> Result<(Vec<StreamRange>, bool), TierError> {
    let open = source.open(group, chunk).await?;
    let start_key =
        Key { group, stream: after.unwrap_or(StreamId(0)), first_seq_num: if after.is_some() { u64::MAX } else { 0 } };
    let cursor = MergingCursor::starting_at([open.table.clone()], &start_key);
    let mut reader = RowReader::new(source, group, &open, RowCursor::All(cursor));
    let mut streams = Vec::<StreamRange>::new();
    while let Some(Row { key, end_seq_num, span_bytes, .. }) = reader.next().await? {
        // Stream IDs are unique only within a group, and a misplaced object has the rows of another.
        if key.group != group || Some(key.stream) <= after {
            continue;
        }
        let bytes = u64::from(span_bytes);
        if let Some(last) = streams.last_mut().filter(|last| last.stream == key.stream) {
            last.end_seq_num = end_seq_num;
            last.bytes += bytes;
        } else if streams.len() == streams_max {
            return Ok((streams, true));
        } else {
            streams.push(StreamRange { stream: key.stream, first_seq_num: key.first_seq_num, end_seq_num, bytes });
        }
    }
    Ok((streams, false))
}

/// Reads rows of a chunk's table in key order, and downloads its blocks as they are needed.
pub(crate) struct RowReader<'a, S> {
    source: &'a S,
    group: GroupId,
    open: &'a OpenChunk,
    cursor: RowCursor,
    /// The block that was downloaded last.
    fetched: Option<(BlockId, Block)>,
}

enum RowCursor {
    All(MergingCursor),
    OneStream(Lookup),
}

impl<'a, S: ChunkSource + Sync> RowReader<'a, S> {
    const fn new(source: &'a S, group: GroupId, open: &'a OpenChunk, cursor: RowCursor) -> Self {
        Self { source, group, open, cursor, fetched: None }
    }

    /// Returns a reader of the rows of the query's stream that end after its first record.
    pub(crate) fn for_query(source: &'a S, open: &'a OpenChunk, query: TierQuery) -> Self {
        let TierQuery { group, stream, from_seq_num, .. } = query;
        let lookup = Lookup::new(Seek { group, stream, from_seq_num, goal: SeekGoal::Any }, [open.table.clone()]);
        Self::new(source, group, open, RowCursor::OneStream(lookup))
    }

    /// Returns the next row, or `None` after the last one.
    pub(crate) async fn next(&mut self) -> Result<Option<Row>, TierError> {
        loop {
            match self.step() {
                CursorStep::NeedBlock(at) => self.fetch(at).await?,
                CursorStep::Found(row) => return Ok(Some(row)),
                CursorStep::Paused | CursorStep::Done => return Ok(None),
            }
        }
    }

    fn step(&mut self) -> CursorStep {
        let blocks = |at| self.fetched.as_ref().filter(|(position, _)| *position == at).map(|(_, block)| block.clone());
        let mut budget = u32::MAX;
        match &mut self.cursor {
            RowCursor::All(cursor) => cursor.step(blocks, |_| true, &mut budget),
            RowCursor::OneStream(lookup) => lookup.step(blocks, |_| true, &mut budget),
        }
    }

    async fn fetch(&mut self, at: BlockId) -> Result<(), TierError> {
        let Self { source, group, open, .. } = *self;
        let bytes = source.read_range(group, open.chunk(), open.block(at.block)).await?;
        let block = open.table.block(at.block, &bytes).map_err(|reason| lost(group, open.chunk(), reason))?;
        self.fetched = Some((at, block));
        Ok(())
    }
}

pub(crate) async fn read_unit_directory<S: ChunkSource + Sync>(
    source: &S,
    group: GroupId,
    open: &OpenChunk,
) -> Result<UnitDirectory, TierError> {
    let pages = open.pages().clone();
    let Some(range) = open.unit_directory() else { return Ok(UnitDirectory::of_whole_pages(pages)) };
    let encoded = source.read_range(group, open.chunk(), range).await?;
    UnitDirectory::parse(pages, &encoded).map_err(|reason| lost(group, open.chunk(), reason))
}

/// Locates records in one chunk. Returns `None` if the chunk does not contain the first record.
pub(crate) async fn locate_in_chunk<S: ChunkSource + Sync>(
    source: &S,
    chunk: &Chunk,
    query: TierQuery,
) -> Result<Option<FrameLocation>, TierError> {
    find_run(source, chunk, query, |row| row.covers(query.from_seq_num)).await
}

/// Locates the first run of a chunk that has records of the query. Returns `None` if there is none, or if `may_start`
/// rejects its first row.
pub(crate) async fn find_run<S: ChunkSource + Sync>(
    source: &S,
    chunk: &Chunk,
    query: TierQuery,
    may_start: impl Fn(&Row) -> bool,
) -> Result<Option<FrameLocation>, TierError> {
    let open = source.open(query.group, chunk).await?;
    let info = open.table.info();
    if !(info.first_key.stream..=info.last_key.stream).contains(&query.stream) {
        return Ok(None);
    }
    let rows = find_rows(source, &open, query, may_start);
    let (run, directory) = join(rows, read_unit_directory(source, query.group, &open)).await;
    let Some(RowRun { range, numbers, frames_count, is_cut, starts_empty, .. }) = run? else { return Ok(None) };
    Ok(Some(FrameLocation { open, directory: directory?, range, numbers, frames_count, is_cut, starts_empty }))
}

async fn find_rows<S: ChunkSource + Sync>(
    source: &S,
    open: &OpenChunk,
    query: TierQuery,
    may_start: impl Fn(&Row) -> bool,
) -> Result<Option<RowRun>, TierError> {
    let mut reader = RowReader::for_query(source, open, query);
    let Some(first) = reader.next().await?.filter(may_start) else { return Ok(None) };
    let mut run = RowRun::from_row(&first, query.from_seq_num);
    while let Some(row) = reader.next().await? {
        if !run.try_extend(&row, query) {
            break;
        }
    }
    Ok(Some(run))
}

/// A run of contiguous rows.
struct RowRun {
    range: Range<u64>,
    numbers: Range<u64>,
    /// Upper bounds on the records and the frames from the requested sequence number on.
    records_count: u64,
    frames_count: u64,
    is_cut: bool,
    starts_empty: bool,
}

impl RowRun {
    fn from_row(row: &Row, from_seq_num: u64) -> Self {
        let start = row.location.offset;
        let numbers_count = row.end_seq_num - from_seq_num;
        Self {
            range: start..start + u64::from(row.span_bytes),
            numbers: row.key.first_seq_num..row.end_seq_num,
            records_count: numbers_count.min(row.records_count.into()),
            frames_count: numbers_count.min(row.frames_count.into()),
            is_cut: false,
            starts_empty: row.records_count == 0,
        }
    }

    fn try_extend(&mut self, row: &Row, query: TierQuery) -> bool {
        if row.location.offset != self.range.end || row.key.first_seq_num != self.numbers.end {
            return false;
        }
        let end = row.location.offset + u64::from(row.span_bytes);
        self.is_cut = end - self.range.start > u64::from(query.bytes_max)
            || self.records_count >= u64::from(query.records_max)
            || self.frames_count >= u64::from(query.frames_max);
        if !self.is_cut {
            self.range.end = end;
            self.numbers.end = row.end_seq_num;
            self.records_count += u64::from(row.records_count);
            self.frames_count += u64::from(row.frames_count);
        }
        !self.is_cut
    }
}

/// Parses a chunk ID from the file name of an object.
#[must_use]
pub fn parse_chunk_name(object: &str) -> Option<ChunkId> {
    let (term, number) = object.strip_suffix(".chunk")?.split_once('-')?;
    Some(ChunkId { term: u64::from_str_radix(term, 16).ok()?, number: u32::from_str_radix(number, 16).ok()? })
}

/// Returns the object name of a chunk, which messages also use.
#[must_use]
pub fn chunk_name(group: GroupId, ChunkId { term, number }: ChunkId) -> String {
    format!("{:08x}/{term:016x}-{number:08x}.chunk", group.0)
}

/// Returns the object name of a catalog that the leader of `term` started at the applied index `index`.
#[must_use]
pub fn catalog_name(group: GroupId, index: u64, term: u64) -> String {
    format!("{CATALOGS}/{:08x}/{index:016x}-{term:016x}", group.0)
}

/// Returns the object name of a note. `index` is the group's last log index when the note
/// was created.
#[must_use]
pub fn note_name(group: GroupId, index: u64, ChunkId { term, number }: ChunkId) -> String {
    format!("{CATALOGS}/{:08x}/{index:016x}-{term:016x}-{number:08x}", group.0)
}

/// The most chunks that one read searches beyond those that cover the record's arrival time. The read then fails
/// permanently, because a retry would search the same chunks.
pub const DISTANT_CHUNKS_MAX: usize = 512;
/// The same after a chunk with a corrupt index, which probably had the record.
const DISTANT_CHUNKS_AFTER_CORRUPTION_MAX: usize = 32;
/// The folder of catalogs and notes.
pub const CATALOGS: &str = "catalog";
