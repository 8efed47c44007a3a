//! Lookup of a stream's frames in the chunks of its group.
//!
//! All I/O goes through a [`Source`]. With an in-memory source, the futures complete without suspending.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use model::{GroupId, StreamId};
use table::{Block, BlockAt, Goal, Key, Lookup, Row, Seek, Step, Union};

use crate::chunk::{Chunk, ChunkId, OpenChunk};
use crate::chunk_index::ChunkIndex;
use crate::pages::PAGE_BYTES;

/// Read access to chunk objects.
pub trait Source {
    /// Loads the table and page directory of a chunk.
    fn open(&self, group: GroupId, chunk: &Chunk) -> impl Future<Output = Result<OpenChunk, Failure>> + Send;
    /// Reads a byte range of a chunk's object.
    fn bytes(
        &self,
        group: GroupId,
        chunk: &Chunk,
        range: Range<u64>,
    ) -> impl Future<Output = Result<Bytes, Failure>> + Send;
    /// Reads and decodes one page of a chunk's frames.
    fn page(&self, group: GroupId, open: &OpenChunk, number: u64) -> impl Future<Output = Result<Bytes, Failure>> + Send
    where
        Self: Sync,
    {
        unpacked(group, open, number, move |place| self.bytes(group, open.chunk(), place))
    }
}

/// Fetches a page with `stored`, which reads a range of the object, and decodes the page.
pub(crate) async fn unpacked<F: Future<Output = Result<Bytes, Failure>> + Send>(
    group: GroupId,
    open: &OpenChunk,
    number: u64,
    stored: impl FnOnce(Range<u64>) -> F + Send,
) -> Result<Bytes, Failure> {
    let place = open.page(number).ok_or_else(|| lacks_frames(group, open))?;
    let stored = stored(place).await?;
    open.unpack(number, stored).map_err(|what| Failure::Lost(format!("{}: {what}", name(group, open.chunk().id))))
}

fn lacks_frames(group: GroupId, open: &OpenChunk) -> Failure {
    Failure::Lost(format!("{}: chunk table points past the end of the frames", name(group, open.chunk().id)))
}

/// Reads a byte range of a chunk's uncompressed frames.
///
/// # Errors
///
/// Fails if a page cannot be read or the range is out of bounds.
pub async fn frames<S: Source + Sync>(
    source: &S,
    group: GroupId,
    open: &OpenChunk,
    range: Range<u64>,
) -> Result<Bytes, Failure> {
    let mut all = BytesMut::new();
    for number in pages_of(&range) {
        let page = source.page(group, open, number).await?;
        let within = |at: u64| {
            usize::try_from(at.saturating_sub(number * PAGE_BYTES)).map_or(page.len(), |at| at.min(page.len()))
        };
        let part = within(range.start)..within(range.end);
        if part.len() as u64 == range.end - range.start {
            return Ok(page.slice(part));
        }
        // The range comes from an untrusted table, so cap the allocation at the size of the chunk.
        let bytes = (range.end - range.start).min(open.chunk().frames_bytes.into());
        all.reserve(usize::try_from(bytes).unwrap_or(0).saturating_sub(all.len()));
        all.extend_from_slice(&page[part]);
    }
    if all.len() as u64 == range.end - range.start { Ok(all.freeze()) } else { Err(lacks_frames(group, open)) }
}

/// Returns the numbers of the pages that cover a byte range of frames.
pub(crate) const fn pages_of(frames: &Range<u64>) -> Range<u64> {
    frames.start / PAGE_BYTES..frames.end.div_ceil(PAGE_BYTES)
}

/// A request to read records from the tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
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
}

impl Wanted {
    /// Creates the smallest possible request for one record whose arrival time is unknown.
    #[must_use]
    pub const fn one(group: GroupId, stream: StreamId, seq_num: u64) -> Self {
        Self { group, stream, from_seq_num: seq_num, arrived_s: 0, bytes_max: 0, records_max: 1 }
    }
}

/// The result of a tier read: frames of one stream, the first of which contains the requested record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The encoded frames.
    pub frames: Bytes,
    /// The sequence number after the last record.
    pub end_seq_num: u64,
}

/// The range of a stream's records that one chunk contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slice {
    /// The stream.
    pub stream: StreamId,
    /// Sequence number of the first record.
    pub first_seq_num: u64,
    /// The sequence number after the last record.
    pub end_seq_num: u64,
    /// Size of the frames in bytes.
    pub bytes: u64,
}

/// The location of the frames that satisfy a [`TierQuery`].
#[derive(Debug, Clone)]
pub struct Located {
    /// The chunk that contains the frames.
    pub open: OpenChunk,
    /// Byte range within the chunk's uncompressed frames.
    pub range: Range<u64>,
    /// The sequence number after the last record.
    pub end_seq_num: u64,
}

/// This process's view of the chunk list of each group.
#[derive(Debug, Clone, Default)]
pub struct Known(BTreeMap<GroupId, Arc<ChunkIndex>>);

/// An update to the chunk list of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Replaces the whole list.
    All(Vec<Chunk>),
    /// Adds a chunk.
    Put(Chunk),
    /// Removes chunks.
    Dropped(Vec<ChunkId>),
}

impl Known {
    /// Applies an update to the chunk list of a group.
    pub fn apply(&mut self, group: GroupId, change: Change) {
        let chunks = Arc::make_mut(self.0.entry(group).or_default());
        match change {
            Change::All(all) => {
                *chunks = ChunkIndex::default();
                all.into_iter().for_each(|chunk| chunks.push(chunk));
            }
            Change::Put(chunk) => chunks.push(chunk),
            Change::Dropped(dropped) => chunks.remove(&dropped.into_iter().collect()),
        }
    }

    /// Returns the chunk list of a group, which is empty if the group is unknown.
    #[must_use]
    pub fn of(&self, group: GroupId) -> Arc<ChunkIndex> {
        self.0.get(&group).cloned().unwrap_or_default()
    }
}

/// The error of a tier operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// A transient failure, such as an unreachable bucket. A retry may succeed.
    NotNow(String),
    /// A permanent failure: an object is missing or does not have the expected contents.
    Lost(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotNow(what) | Self::Lost(what) => f.write_str(what),
        }
    }
}

impl Error for Failure {}

/// Reads records from the chunks of their group.
///
/// # Errors
///
/// Fails if a chunk cannot be read or no chunk contains the first record.
pub async fn find<S: Source + Sync>(source: &S, chunks: &ChunkIndex, wanted: Wanted) -> Result<Found, Failure> {
    let Located { open, range, end_seq_num } = locate(source, chunks, wanted).await?;
    let frames = frames(source, wanted.group, &open, range).await?;
    Ok(Found { frames, end_seq_num })
}

/// Locates records in the chunks of their group.
///
/// Chunks are searched by distance from the arrival time. Ties go to the oldest chunk, which a sequential reader has
/// already opened.
///
/// # Errors
///
/// Fails if a chunk cannot be read or no chunk contains the first record.
pub async fn locate<S: Source + Sync>(source: &S, chunks: &ChunkIndex, wanted: Wanted) -> Result<Located, Failure> {
    let (mut damaged, mut distant_count) = (None, 0);
    for (distance_s, chunk) in chunks.nearest(wanted.arrived_s) {
        if distance_s > 0 && damaged.is_some() {
            break;
        }
        distant_count += usize::from(distance_s > 0);
        if distant_count > DISTANT_CHUNKS_MAX {
            return Err(Failure::NotNow(format!("{} (searched only the {DISTANT_CHUNKS_MAX} chunks nearest in time)", lost(wanted))));
        }
        match locate_in(source, chunk, wanted).await {
            Ok(Some(located)) => return Ok(located),
            Ok(None) => {}
            // Another chunk that covers the same time may contain the records.
            Err(failure @ Failure::Lost(_)) => drop(damaged.get_or_insert(failure)),
            Err(failure @ Failure::NotNow(_)) => return Err(failure),
        }
    }
    Err(damaged.unwrap_or_else(|| lost(wanted)))
}

fn lost(Wanted { group, stream, from_seq_num, .. }: Wanted) -> Failure {
    Failure::Lost(format!("no chunk of group {} has record {from_seq_num} of stream {}", group.0, stream.0))
}

/// Reads all rows of a chunk's table, in key order.
///
/// # Errors
///
/// Fails if the chunk cannot be read.
pub async fn rows_of<S: Source + Sync>(source: &S, (group, chunk): (GroupId, &Chunk)) -> Result<Vec<Row>, Failure> {
    let open = source.open(group, chunk).await?;
    let mut all = Union::new([open.table.clone()]);
    let (mut fetched, mut rows) = (None, Vec::new());
    loop {
        let has = |at| held(&fetched, at);
        match all.step(has, |_| true, &mut u32::MAX.clone()) {
            Step::Need(at) => fetched = Some((at, block_of(source, (group, chunk), &open, at).await?)),
            Step::Found(row) => rows.push(row),
            Step::Paused | Step::Nothing => return Ok(rows),
        }
    }
}

/// Lists up to `streams_max` streams of a chunk, starting after the stream `after`. The flag is true if more streams
/// follow.
///
/// # Errors
///
/// Fails if the chunk cannot be read.
pub async fn streams_of<S: Source + Sync>(
    source: &S,
    (group, chunk): (GroupId, &Chunk),
    after: Option<StreamId>,
    streams_max: usize,
) -> Result<(Vec<Slice>, bool), Failure> {
    let open = source.open(group, chunk).await?;
    let begin =
        Key { group, stream: after.unwrap_or(StreamId(0)), first_seq_num: if after.is_some() { u64::MAX } else { 0 } };
    let mut rows = Union::from([open.table.clone()], &begin);
    let (mut fetched, mut streams) = (None, Vec::<Slice>::new());
    loop {
        let has = |at| held(&fetched, at);
        match rows.step(has, |row| after.is_none_or(|after| row.key.stream > after), &mut u32::MAX.clone()) {
            Step::Need(at) => fetched = Some((at, block_of(source, (group, chunk), &open, at).await?)),
            Step::Found(row) => {
                let bytes = u64::from(row.span_bytes);
                let Row { key, end_seq_num, .. } = row;
                if let Some(last) = streams.last_mut().filter(|last| last.stream == key.stream) {
                    (last.end_seq_num, last.bytes) = (end_seq_num, last.bytes + bytes);
                    continue;
                }
                if streams.len() == streams_max {
                    return Ok((streams, true));
                }
                streams.push(Slice { stream: key.stream, first_seq_num: key.first_seq_num, end_seq_num, bytes });
            }
            Step::Paused | Step::Nothing => return Ok((streams, false)),
        }
    }
}

/// Returns the most recently fetched block if it is the block at `at`.
fn held(fetched: &Option<(BlockAt, Block)>, at: BlockAt) -> Option<Block> {
    fetched.as_ref().filter(|(here, _)| *here == at).map(|(_, block)| block.clone())
}

async fn block_of<S: Source + Sync>(
    source: &S,
    (group, chunk): (GroupId, &Chunk),
    open: &OpenChunk,
    at: BlockAt,
) -> Result<Block, Failure> {
    let bytes = source.bytes(group, chunk, open.block(at.block)).await?;
    open.table.block(at.block, &bytes).map_err(|what| Failure::Lost(format!("{}: {what}", name(group, chunk.id))))
}

/// Locates records in one chunk. Returns `None` if the chunk does not contain the first record.
pub(crate) async fn locate_in<S: Source + Sync>(
    source: &S,
    chunk: &Chunk,
    wanted: Wanted,
) -> Result<Option<Located>, Failure> {
    let Wanted { group, stream, from_seq_num, .. } = wanted;
    let open = source.open(group, chunk).await?;
    let mut lookup = Lookup::new(Seek { group, stream, from_seq_num, goal: Goal::Any }, [open.table.clone()]);
    let (mut fetched, mut run) = (None, None::<Run>);
    loop {
        let mut looks_left = u32::MAX;
        let has = |at| held(&fetched, at);
        match lookup.step(has, |_| true, &mut looks_left) {
            Step::Need(at) => fetched = Some((at, block_of(source, (group, chunk), &open, at).await?)),
            Step::Found(row) => {
                let is_wanted = match &mut run {
                    None => row.covers(from_seq_num),
                    Some(run) => run.takes(&row, wanted),
                };
                if !is_wanted {
                    break;
                }
                run.get_or_insert(Run::of(&row));
            }
            Step::Paused | Step::Nothing => break,
        }
    }
    Ok(run.map(|Run { range, end_seq_num }| Located { open, range, end_seq_num }))
}

/// A run of contiguous rows.
struct Run {
    range: Range<u64>,
    end_seq_num: u64,
}

impl Run {
    const fn of(row: &Row) -> Self {
        let start = row.place.offset;
        Self { range: start..start + row.span_bytes as u64, end_seq_num: row.end_seq_num }
    }

    fn takes(&mut self, row: &Row, wanted: Wanted) -> bool {
        let end = row.place.offset + u64::from(row.span_bytes);
        let goes_on = row.place.offset == self.range.end
            && row.key.first_seq_num == self.end_seq_num
            && end - self.range.start <= u64::from(wanted.bytes_max)
            && self.end_seq_num - wanted.from_seq_num < u64::from(wanted.records_max);
        if goes_on {
            (self.range.end, self.end_seq_num) = (end, row.end_seq_num);
        }
        goes_on
    }
}

/// Parses a chunk ID from the file name of an object.
#[must_use]
pub fn chunk_of(object: &str) -> Option<ChunkId> {
    let (term, number) = object.strip_suffix(".chunk")?.split_once('-')?;
    Some(ChunkId { term: u64::from_str_radix(term, 16).ok()?, number: u32::from_str_radix(number, 16).ok()? })
}

/// Returns the object name of a chunk, which messages also use.
#[must_use]
pub fn name(group: GroupId, ChunkId { term, number }: ChunkId) -> String {
    format!("{:08x}/{term:016x}-{number:08x}.chunk", group.0)
}

/// Returns the object name of the note that accompanies a chunk. `index` is the group's last log index when the note
/// was created.
#[must_use]
pub fn note_name(group: GroupId, index: u64, ChunkId { term, number }: ChunkId) -> String {
    format!("{CATALOGS}/{:08x}/{index:016x}-{term:016x}-{number:08x}", group.0)
}

/// The most chunks that one read searches beyond those that cover the record's arrival time. The read then fails as
/// retryable, because an incomplete search does not establish that the record is lost.
const DISTANT_CHUNKS_MAX: usize = 512;
/// The folder of catalogs and notes.
pub(crate) const CATALOGS: &str = "catalog";
