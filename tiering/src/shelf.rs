//! The read cache of the tier, with read-ahead for sequential readers.
//!
//! The cache holds the chunk list of each group, and recently used chunk tables and pages. Data is cached before it is
//! verified. If verification fails, the data is evicted and fetched once more, because it may have been corrupted in
//! transit. See ADR 0030.

use std::future::Future;
use std::hash::Hash;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use model::{GroupId, StreamId};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use tokio::sync::Semaphore;

use crate::bucket::Bucket;
use crate::chunk::{Chunk, ChunkId, OpenChunk};
use crate::chunk_index::{ChunkIndex, distance_s};
use crate::disk_cache::DiskCache;
use crate::failures::Operation;
use crate::find::{
    Change, Failure, Known, Located, Slice, Source, Wanted, frames, locate, locate_in, name, pages_of, streams_of,
    unpacked,
};
use crate::pages::PAGE_BYTES;
use crate::progress::{self, Progress};
use crate::readers::{More, RUN_BYTES, Reader, Readers, Run};

/// The tier's read cache, shared by all shards of a process.
#[derive(Debug)]
pub struct Shelf {
    bucket: Bucket,
    known: RwLock<Known>,
    /// The tables and page directories of recently used chunks.
    open: Cache<(GroupId, ChunkId), OpenChunk, OpenBytes>,
    /// Pages and raw ranges of chunks. Concurrent misses for one key share a single request.
    pages: Cache<Page, Bytes, PageBytes>,
    /// Optional disk cache for ranges that were fetched more than once.
    disk: Option<Arc<DiskCache>>,
    readers: Mutex<Readers>,
    /// Limits the pages being prefetched concurrently, over all readers.
    ahead: Arc<Semaphore>,
    progress: Progress,
}

/// Identifies an entry of the page cache.
type Page = (GroupId, ChunkId, Piece);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Piece {
    /// A decoded page of frames, by page number.
    Frames(u64),
    /// A raw range of [`RAW_RANGE_BYTES`], numbered from the end of the object.
    Part(u64),
}

#[derive(Debug, Clone)]
struct PageBytes;

impl Weighter<Page, Bytes> for PageBytes {
    fn weight(&self, _: &Page, bytes: &Bytes) -> u64 {
        bytes.len() as u64 + 128
    }
}

#[derive(Debug, Clone)]
struct OpenBytes;

impl Weighter<(GroupId, ChunkId), OpenChunk> for OpenBytes {
    fn weight(&self, _: &(GroupId, ChunkId), open: &OpenChunk) -> u64 {
        open.table.memory_bytes() as u64 + 128
    }
}

impl Shelf {
    /// Creates a cache for `bucket` that uses up to `bytes_max` bytes of memory and, optionally, a disk cache.
    #[must_use]
    pub fn new(bucket: Bucket, bytes_max: u64, disk: Option<DiskCache>) -> Self {
        let pages = usize::try_from(bytes_max / PAGE_BYTES).unwrap_or(usize::MAX).max(16);
        Self {
            bucket,
            known: RwLock::default(),
            open: cache_of(1024, bytes_max / TABLES_PART, OpenBytes),
            pages: cache_of(pages, bytes_max - bytes_max / TABLES_PART, PageBytes),
            disk: disk.map(Arc::new),
            readers: Mutex::new(Readers::new(Instant::now())),
            ahead: Arc::new(Semaphore::new(AHEAD_PAGES_MAX)),
            progress: Progress::default(),
        }
    }

    /// Returns the underlying bucket.
    #[must_use]
    pub const fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// Returns the combined progress of all downloads.
    #[must_use]
    pub const fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Applies an update to the chunk list of a group.
    pub fn apply(&self, group: GroupId, change: Change) {
        self.known.write().unwrap_or_else(PoisonError::into_inner).apply(group, change);
    }

    /// Lists the streams of a chunk. See [`list_streams`].
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable or the chunk is missing.
    pub async fn streams_of(
        &self,
        chunk: (GroupId, &Chunk),
        after: Option<StreamId>,
        streams_max: usize,
    ) -> Result<(Vec<Slice>, bool), Failure> {
        streams_of(self, chunk, after, streams_max).await.inspect_err(|_| self.forget_tables(chunk.0))
    }

    /// Reads frames of a stream and returns the output of `verify`, which returns `None` for corrupt frames. A
    /// sequential read also starts read-ahead.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable, or if the records are missing or corrupt.
    pub async fn read<T>(self: &Arc<Self>, wanted: Wanted, prove: impl Fn(&Bytes) -> Option<T>) -> Result<T, Failure> {
        match self.read_once(wanted, &prove).await {
            Err(Failure::Lost(_)) => {
                self.forget_tables(wanted.group);
                self.read_once(wanted, &prove).await
            }
            read @ (Ok(_) | Err(Failure::NotNow(_))) => read,
        }
    }

    async fn read_once<T>(self: &Arc<Self>, wanted: Wanted, prove: impl Fn(&Bytes) -> Option<T>) -> Result<T, Failure> {
        let known = self.readers().of(wanted);
        let last = known.as_ref().and_then(|reader| reader.ahead().chunk);
        let located = self.locate(last, wanted).await?;
        let Located { open, range, .. } = &located;
        self.fetch(wanted.group, open, pages_of(range).skip(1));
        self.note(wanted, &located, known);
        let damaged = || Failure::Lost(format!("{}: frames are corrupt", name(wanted.group, open.chunk().id)));
        let read = frames(self.as_ref(), wanted.group, open, range.clone()).await;
        let read = read.and_then(|frames| prove(&frames).ok_or_else(damaged));
        if let Err(Failure::Lost(_)) = read {
            self.forget_pages(wanted.group, open, pages_of(range));
        }
        read
    }

    /// Records a read, and starts read-ahead if it continues the last read of a known reader.
    fn note(self: &Arc<Self>, wanted: Wanted, located: &Located, known: Option<Reader>) {
        let (goes_on, reader, got) = (known.is_some(), known.unwrap_or_default(), run_of(located));
        let count = self.readers().has_read(Instant::now(), wanted, wanted.from_seq_num..got.end_seq_num, &reader);
        let bytes_max = AHEAD_BYTES_MAX.min(self.pages.capacity() / 3 / count.max(1) as u64);
        let mut ahead = reader.ahead();
        ahead.chunk = Some(got.chunk);
        ahead.consumed_bytes += got.bytes;
        if goes_on && let Some(more) = ahead.has_read(got, bytes_max) {
            tokio::spawn(Arc::clone(self).read_ahead(wanted, more, reader.clone()));
        }
    }

    fn readers(&self) -> MutexGuard<'_, Readers> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Evicts all raw ranges of a group. The error does not identify the corrupt chunk, and there are few such ranges.
    fn forget_tables(&self, group: GroupId) {
        self.pages.retain(|(of, _, piece), _| *of != group || matches!(piece, Piece::Frames(_)));
    }

    fn forget_pages(&self, group: GroupId, open: &OpenChunk, numbers: Range<u64>) {
        let id = open.chunk().id;
        for (number, place) in numbers.map_while(|number| Some((number, open.page(number)?))) {
            self.pages.remove(&(group, id, Piece::Frames(number)));
            self.disk.iter().for_each(|disk| disk.forget((group, id, place.start)));
        }
    }

    /// Locates records for a reader whose previous read came from the chunk `last`.
    async fn locate(&self, last: Option<ChunkId>, wanted: Wanted) -> Result<Located, Failure> {
        let chunks = self.chunks(wanted.group);
        let next = last.and_then(|last| chunks.starting_at(last).nth(1));
        let includes_next = next.is_some_and(|next| distance_s(next.arrived_s, wanted.arrived_s) == 0);
        if let Some(last) = last
            && let Some(located) = self.locate_from(last, 1 + usize::from(includes_next), wanted).await?
        {
            return Ok(located);
        }
        locate(self, &chunks, wanted).await
    }

    /// Searches `count` consecutive chunks, starting at `first`.
    async fn locate_from(&self, first: ChunkId, count: usize, wanted: Wanted) -> Result<Option<Located>, Failure> {
        let candidates: Vec<Chunk> = self.chunks(wanted.group).starting_at(first).take(count).copied().collect();
        for chunk in &candidates {
            match locate_in(self, chunk, wanted).await {
                // A corrupt chunk is not necessarily the one that has the records.
                Ok(None) | Err(Failure::Lost(_)) => {}
                found @ (Ok(Some(_)) | Err(Failure::NotNow(_))) => return found,
            }
        }
        Ok(None)
    }

    fn chunks(&self, group: GroupId) -> Arc<ChunkIndex> {
        self.known.read().unwrap_or_else(PoisonError::into_inner).of(group)
    }

    /// Runs a request to the bucket, and fails it when it stalls.
    fn unless_stalled<T>(
        &self,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        let request = self.progress.observe(progress::timeout(STALL_LIMIT, request));
        async move {
            request.await.unwrap_or_else(|| {
                let stalled = Failure::NotNow(format!("the read made no progress for {STALL_LIMIT:?}"));
                self.bucket.monitor().failed(Operation::Get, &stalled);
                Err(stalled)
            })
        }
    }

    /// Prefetches a range of a stream, continuing into later chunks if necessary.
    async fn read_ahead(self: Arc<Self>, wanted: Wanted, mut more: More, reader: Reader) {
        // Read-ahead is speculative: the stream may have no more records in the tier. Opening a chunk downloads
        // `RAW_RANGE_BYTES`, so a search may cost as much as this reader has consumed so far.
        let affordable = usize::try_from(reader.ahead().consumed_bytes / PART_BYTES).unwrap_or(usize::MAX);
        let chunks_max = 1 + affordable.min(AHEAD_CHUNKS_MAX);
        while more.bytes > 0 {
            let bytes_max = u32::try_from(more.bytes.min(RUN_BYTES)).expect("a run is short");
            let wanted = Wanted { from_seq_num: more.from_seq_num, bytes_max, records_max: u32::MAX, ..wanted };
            // Stop at the end of the stream's tiered records.
            let Ok(Some(located)) = self.locate_from(more.after, chunks_max, wanted).await else { break };
            if !self.fetch(wanted.group, &located.open, pages_of(&located.range)) {
                break;
            }
            let run = run_of(&located);
            reader.ahead().push(run);
            more =
                More { from_seq_num: run.end_seq_num, after: run.chunk, bytes: more.bytes.saturating_sub(run.bytes) };
        }
        reader.ahead().end();
    }

    /// Starts fetching pages in the background.
    ///
    /// Returns false if the concurrency limit is reached, in which case the remaining pages are read on demand. Without
    /// the limit, a client that seeks often could start an unbounded number of downloads.
    fn fetch(self: &Arc<Self>, group: GroupId, open: &OpenChunk, numbers: impl Iterator<Item = u64>) -> bool {
        let id = open.chunk().id;
        for number in numbers.filter(|number| !self.pages.contains_key(&(group, id, Piece::Frames(*number)))) {
            let Ok(turn) = Arc::clone(&self.ahead).try_acquire_owned() else { return false };
            let (shelf, open) = (Arc::clone(self), open.clone());
            tokio::spawn(async move {
                let _ = shelf.page(group, &open, number).await;
                drop(turn);
            });
        }
        true
    }

    /// Reads the stored, possibly compressed, bytes of a page.
    async fn stored(&self, group: GroupId, chunk: &Chunk, place: Range<u64>) -> Result<Bytes, Failure> {
        if place.start < chunk.bytes.saturating_sub(PART_BYTES) {
            let part = (group, chunk.id, place.start);
            if let Some(disk) = &self.disk
                && let Some(kept) = disk.get(part).await
            {
                return Ok(kept);
            }
            let came = self.bucket.part(&name(group, chunk.id), place).await?;
            self.disk.iter().for_each(|disk| disk.came(part, &came));
            return Ok(came);
        }
        // The page lies in the raw range that was fetched to open the chunk. Copy it, because the page stays cached
        // longer than that range.
        Ok(Bytes::copy_from_slice(&self.bytes(group, chunk, place).await?))
    }

    /// Reads a raw range, numbered from the end of the object. The chunk's metadata is at the end, so one or two ranges
    /// usually cover it.
    async fn part(&self, group: GroupId, chunk: &Chunk, number: u64) -> Result<Bytes, Failure> {
        let place = |parts: u64| chunk.bytes.saturating_sub(parts * PART_BYTES);
        let name = name(group, chunk.id);
        let fetch = self.bucket.part(&name, place(number + 1)..place(number));
        self.pages.get_or_insert_async(&(group, chunk.id, Piece::Part(number)), self.unless_stalled(fetch)).await
    }
}

const fn run_of(Located { open, range, end_seq_num }: &Located) -> Run {
    Run { chunk: open.chunk().id, end_seq_num: *end_seq_num, bytes: range.end - range.start }
}

/// Creates a cache that reserves half of its capacity for new entries.
///
/// Prefetched pages are new and are used only once or twice. The library's default of 3% would evict them before they
/// are read.
fn cache_of<K: Eq + Hash, V: Clone, W: Weighter<K, V> + Clone>(
    count: usize,
    bytes_max: u64,
    weight: W,
) -> Cache<K, V, W> {
    let mut options = OptionsBuilder::new();
    options.shards(2).hot_allocation(0.5).estimated_items_capacity(count).weight_capacity(bytes_max);
    let options = options.build().expect("all required cache options are set");
    Cache::with_options(options, weight, DefaultHashBuilder::default(), DefaultLifecycle::default())
}

impl Source for Shelf {
    async fn open(&self, group: GroupId, chunk: &Chunk) -> Result<OpenChunk, Failure> {
        let open = async {
            let tail = self.bytes(group, chunk, chunk.tail()).await?;
            chunk.open(&tail).map_err(|what| Failure::Lost(format!("{}: {what}", name(group, chunk.id))))
        };
        self.open.get_or_insert_async(&(group, chunk.id), open).await
    }

    async fn bytes(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, Failure> {
        let from_end = |at: u64| chunk.bytes.saturating_sub(at);
        let (first, last) = (from_end(range.start).div_ceil(PART_BYTES), from_end(range.end) / PART_BYTES);
        let mut bytes = BytesMut::new();
        for number in (last..first).rev() {
            let part = self.part(group, chunk, number).await?;
            let start = chunk.bytes.saturating_sub((number + 1) * PART_BYTES);
            let within =
                |at: u64| usize::try_from(at.saturating_sub(start)).map_or(part.len(), |at| at.min(part.len()));
            let wanted = within(range.start)..within(range.end);
            if last + 1 == first {
                return Ok(part.slice(wanted));
            }
            bytes.extend_from_slice(&part[wanted]);
        }
        Ok(bytes.freeze())
    }

    async fn page(&self, group: GroupId, open: &OpenChunk, number: u64) -> Result<Bytes, Failure> {
        let (id, chunk) = (open.chunk().id, open.chunk());
        let fetch = unpacked(group, open, number, |place| self.stored(group, chunk, place));
        self.pages.get_or_insert_async(&(group, id, Piece::Frames(number)), self.unless_stalled(fetch)).await
    }
}

/// Size of one read of chunk metadata.
const PART_BYTES: u64 = 256 << 10;
/// Open chunks get 1/`TABLES_SHARE_DIVISOR` of the memory.
const TABLES_PART: u64 = 8;
/// Maximum pages being prefetched concurrently, over all readers.
const AHEAD_PAGES_MAX: usize = 64;
/// The most later chunks that read-ahead searches for the continuation of a stream.
const AHEAD_CHUNKS_MAX: usize = 32;
/// A download that makes no progress for this long fails.
const STALL_LIMIT: Duration = Duration::from_secs(10);
/// Maximum read-ahead window of one reader.
const AHEAD_BYTES_MAX: u64 = 32 << 20;
