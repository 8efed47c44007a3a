//! Finds a stream's frames in the chunks of its group. Waits only for its [`Source`]; over one that has all at once, nothing waits.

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

/// Who has the bytes of a group's chunks.
pub trait Source {
    /// What is in a chunk.
    fn open(&self, group: GroupId, chunk: &Chunk) -> impl Future<Output = Result<OpenChunk, Failure>> + Send;
    /// A part of its object.
    fn bytes(
        &self,
        group: GroupId,
        chunk: &Chunk,
        range: Range<u64>,
    ) -> impl Future<Output = Result<Bytes, Failure>> + Send;
    /// A page of its frames.
    fn page(&self, group: GroupId, open: &OpenChunk, number: u64) -> impl Future<Output = Result<Bytes, Failure>> + Send
    where
        Self: Sync,
    {
        unpacked(group, open, number, move |place| self.bytes(group, open.chunk(), place))
    }
}

/// A page of frames, of what `stored` brings from the object.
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
    Failure::Lost(format!("{}: it has fewer frames than its table says", name(group, open.chunk().id)))
}

/// Frames of a chunk, from one to another byte of them.
///
/// # Errors
/// When they cannot be read.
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
        // A table may say anything: no more is set aside than the chunk has.
        let bytes = (range.end - range.start).min(open.chunk().frames_bytes.into());
        all.reserve(usize::try_from(bytes).unwrap_or(0).saturating_sub(all.len()));
        all.extend_from_slice(&page[part]);
    }
    if all.len() as u64 == range.end - range.start { Ok(all.freeze()) } else { Err(lacks_frames(group, open)) }
}

/// The pages that have a range of frames.
pub(crate) const fn pages_of(frames: &Range<u64>) -> Range<u64> {
    frames.start / PAGE_BYTES..frames.end.div_ceil(PAGE_BYTES)
}

/// Records that are wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// The stream's group.
    pub group: GroupId,
    /// The stream.
    pub stream: StreamId,
    /// The first of them.
    pub from_seq_num: u64,
    /// About when it arrived, in seconds since the Unix epoch: there it is looked for first.
    pub arrived_s: u32,
    /// Frames of so many bytes will do; one that is larger comes whole.
    pub bytes_max: u32,
    /// And those that have so many records.
    pub records_max: u32,
}

impl Wanted {
    /// A record of which nobody knows when it arrived, and as little else as can be.
    #[must_use]
    pub const fn one(group: GroupId, stream: StreamId, seq_num: u64) -> Self {
        Self { group, stream, from_seq_num: seq_num, arrived_s: 0, bytes_max: 0, records_max: 1 }
    }
}

/// Frames of one stream, the first of which has the record that was wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// They themselves.
    pub frames: Bytes,
    /// The number behind the last record.
    pub end_seq_num: u64,
}

/// What a stream has in a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slice {
    /// The stream.
    pub stream: StreamId,
    /// The number of its first record there.
    pub first_seq_num: u64,
    /// The number behind the last one.
    pub end_seq_num: u64,
    /// Bytes of them.
    pub bytes: u64,
}

/// Where such frames are.
#[derive(Debug, Clone)]
pub struct Located {
    /// The chunk that has them.
    pub open: OpenChunk,
    /// Where among its frames.
    pub range: Range<u64>,
    /// The number behind the last record.
    pub end_seq_num: u64,
}

/// The chunks of each group, as a process has heard of them.
#[derive(Debug, Clone, Default)]
pub struct Known(BTreeMap<GroupId, Arc<ChunkIndex>>);

/// What becomes of the chunks of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// It has these, and no others.
    All(Vec<Chunk>),
    /// One more.
    Put(Chunk),
    /// These are gone.
    Dropped(Vec<ChunkId>),
}

impl Known {
    /// Something becomes of the chunks of a group.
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

    /// Those of a group.
    #[must_use]
    pub fn of(&self, group: GroupId) -> Arc<ChunkIndex> {
        self.0.get(&group).cloned().unwrap_or_default()
    }
}

/// Why there are no frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The bucket does not answer as it should: the same may succeed later.
    NotNow(String),
    /// It has something else than what was put there, or not any more.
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

/// Reads records out of the chunks of their group.
///
/// # Errors
/// When a chunk cannot be read, or none has them.
pub async fn find<S: Source + Sync>(source: &S, chunks: &ChunkIndex, wanted: Wanted) -> Result<Found, Failure> {
    let Located { open, range, end_seq_num } = locate(source, chunks, wanted).await?;
    let frames = frames(source, wanted.group, &open, range).await?;
    Ok(Found { frames, end_seq_num })
}

/// Looks for records in the chunks of their group, nearest in time first, and of those the oldest: whoever reads on has seen it.
///
/// # Errors
/// When a chunk cannot be read, or none has them.
pub async fn locate<S: Source + Sync>(source: &S, chunks: &ChunkIndex, wanted: Wanted) -> Result<Located, Failure> {
    let (mut damaged, mut distant_count) = (None, 0);
    for (distance_s, chunk) in chunks.nearest(wanted.arrived_s) {
        if distance_s > 0 && damaged.is_some() {
            break;
        }
        distant_count += usize::from(distance_s > 0);
        if distant_count > DISTANT_CHUNKS_MAX {
            return Err(Failure::Lost(format!("{} among the {DISTANT_CHUNKS_MAX} nearest in time", lost(wanted))));
        }
        match locate_in(source, chunk, wanted).await {
            Ok(Some(located)) => return Ok(located),
            Ok(None) => {}
            // Another one of the same time may have them.
            Err(failure @ Failure::Lost(_)) => drop(damaged.get_or_insert(failure)),
            Err(failure @ Failure::NotNow(_)) => return Err(failure),
        }
    }
    Err(damaged.unwrap_or_else(|| lost(wanted)))
}

fn lost(Wanted { group, stream, from_seq_num, .. }: Wanted) -> Failure {
    Failure::Lost(format!("no chunk of group {} has record {from_seq_num} of stream {}", group.0, stream.0))
}

/// All rows of a chunk, in order.
///
/// # Errors
/// When the chunk cannot be read.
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

/// What streams have in a chunk, behind one of them: `streams_max` of them, and whether there are more.
///
/// # Errors
/// When the chunk cannot be read.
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

/// The block that was fetched last, if it is this one.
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

/// The same in one chunk; `None` when it has none of them.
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

/// Rows that lie one behind the other.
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

/// The chunk that an object of a group is, by the end of its name.
#[must_use]
pub fn chunk_of(object: &str) -> Option<ChunkId> {
    let (term, number) = object.strip_suffix(".chunk")?.split_once('-')?;
    Some(ChunkId { term: u64::from_str_radix(term, 16).ok()?, number: u32::from_str_radix(number, 16).ok()? })
}

/// What a chunk is called in messages, and in a bucket.
#[must_use]
pub fn name(group: GroupId, ChunkId { term, number }: ChunkId) -> String {
    format!("{:08x}/{term:016x}-{number:08x}.chunk", group.0)
}

/// What the note of a group is called that goes with a chunk, and was made when this entry was the last one.
#[must_use]
pub fn note_name(group: GroupId, index: u64, ChunkId { term, number }: ChunkId) -> String {
    format!("{CATALOGS}/{:08x}/{index:016x}-{term:016x}-{number:08x}", group.0)
}

/// The most chunks that one read searches beyond those that cover the record's arrival time. The read then fails
/// permanently, because a retry would search the same chunks.
const DISTANT_CHUNKS_MAX: usize = 512;
/// The folder of catalogs and notes.
pub(crate) const CATALOGS: &str = "catalog";
