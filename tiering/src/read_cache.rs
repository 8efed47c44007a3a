//! The read cache of the tier, with read-ahead for sequential readers.
//!
//! The cache holds the chunk list of each group, and recently used chunk tables and pages. Data is cached before it is
//! verified. If verification fails, the data is evicted and fetched once more, because it may have been corrupted in
//! transit. See ADR 0030.

use std::collections::BTreeMap;
use std::future::Future;
use std::hash::Hash;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use model::{GroupId, ShardId, StreamId};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use tokio::sync::Semaphore;

use crate::bucket::Bucket;
use crate::chunk::{Chunk, ChunkId, OpenChunk};
use crate::chunk_index::{ChunkIndex, distance_s};
use crate::disk_cache::DiskCache;
use crate::failures::Operation;
use crate::lookup::{
    ChunkListUpdate, ChunkRegistry, ChunkSource, FrameLocation, StreamRange, TierError, TierQuery, chunk_name,
    fetch_and_decode_page, list_streams, locate, locate_in_chunk, page_range, read_frames,
};
use crate::pages::PAGE_BYTES;
use crate::progress::{self, Progress};
use crate::readahead::{PrefetchRequest, PrefetchRun, RUN_BYTES, ReaderHandle, ReaderTracker};

/// The tier's read cache, shared by all shards of a process.
#[derive(Debug)]
pub struct ReadCache {
    bucket: Bucket,
    /// The chunk lists of each shard. Two shards can briefly have replicas of one group, with different lists.
    registries: RwLock<BTreeMap<ShardId, ChunkRegistry>>,
    /// The tables and page directories of recently used chunks.
    open_chunks: Cache<(GroupId, ChunkId), OpenChunk, OpenChunkWeighter>,
    /// Pages and raw ranges of chunks. Concurrent misses for one key share a single request.
    pages: Cache<PageKey, Bytes, PageWeighter>,
    /// Optional disk cache for ranges that were fetched more than once.
    disk: Option<Arc<DiskCache>>,
    readers: Mutex<ReaderTracker>,
    /// Limits the pages being prefetched concurrently, over all readers.
    prefetch_permits: Arc<Semaphore>,
    progress: Progress,
}

/// Identifies an entry of the page cache.
type PageKey = (GroupId, ChunkId, PageKind);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum PageKind {
    /// A decoded page of frames, by page number.
    Frames(u64),
    /// A raw range of [`RAW_RANGE_BYTES`], numbered from the end of the object.
    Raw(u64),
}

#[derive(Debug, Clone)]
struct PageWeighter;

impl Weighter<PageKey, Bytes> for PageWeighter {
    fn weight(&self, _: &PageKey, bytes: &Bytes) -> u64 {
        bytes.len() as u64 + 128
    }
}

#[derive(Debug, Clone)]
struct OpenChunkWeighter;

impl Weighter<(GroupId, ChunkId), OpenChunk> for OpenChunkWeighter {
    fn weight(&self, _: &(GroupId, ChunkId), open: &OpenChunk) -> u64 {
        open.table.memory_bytes() as u64 + 128
    }
}

impl ReadCache {
    /// Creates a cache for `bucket` that uses up to `bytes_max` bytes of memory and, optionally, a disk cache.
    #[must_use]
    pub fn new(bucket: Bucket, bytes_max: u64, disk: Option<DiskCache>) -> Self {
        let pages = usize::try_from(bytes_max / PAGE_BYTES).unwrap_or(usize::MAX).max(16);
        Self {
            bucket,
            registries: RwLock::default(),
            open_chunks: new_cache(1024, bytes_max / TABLES_SHARE_DIVISOR, OpenChunkWeighter),
            pages: new_cache(pages, bytes_max - bytes_max / TABLES_SHARE_DIVISOR, PageWeighter),
            disk: disk.map(Arc::new),
            readers: Mutex::new(ReaderTracker::new(Instant::now())),
            prefetch_permits: Arc::new(Semaphore::new(PREFETCH_PAGES_MAX)),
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

    /// Applies an update to the chunk list of a shard's replica of a group.
    pub fn apply(&self, shard: ShardId, group: GroupId, change: ChunkListUpdate) {
        self.registries.write().unwrap_or_else(PoisonError::into_inner).entry(shard).or_default().apply(group, change);
    }

    /// Lists the streams of a chunk. See [`list_streams`].
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable or the chunk is missing.
    pub async fn list_streams(
        &self,
        group: GroupId,
        chunk: &Chunk,
        after: Option<StreamId>,
        streams_max: usize,
    ) -> Result<(Vec<StreamRange>, bool), TierError> {
        list_streams(self, group, chunk, after, streams_max).await.inspect_err(|_| self.evict_tables(group))
    }

    /// Reads frames of a stream for `shard`, and returns the output of `verify`, which returns `None` for corrupt
    /// frames. A sequential read also starts read-ahead.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable, or if the records are missing or corrupt.
    pub async fn read<T>(
        self: &Arc<Self>,
        shard: ShardId,
        query: TierQuery,
        verify: impl Fn(&Bytes) -> Option<T>,
    ) -> Result<T, TierError> {
        match self.read_once(shard, query, &verify).await {
            Err(TierError::Lost(_)) => {
                self.evict_tables(query.group);
                self.read_once(shard, query, &verify).await
            }
            read @ (Ok(_) | Err(TierError::Unavailable(_))) => read,
        }
    }

    async fn read_once<T>(
        self: &Arc<Self>,
        shard: ShardId,
        query: TierQuery,
        verify: impl Fn(&Bytes) -> Option<T>,
    ) -> Result<T, TierError> {
        let known_reader = self.readers().find_reader(query);
        let last = known_reader.as_ref().and_then(|reader| reader.state().chunk);
        let located = self.locate(shard, last, query).await?;
        let FrameLocation { open, range, .. } = &located;
        self.prefetch_pages(query.group, open, page_range(range).skip(1));
        self.track_reader(shard, query, &located, known_reader);
        let corrupt = || TierError::Lost(format!("{}: frames are corrupt", chunk_name(query.group, open.chunk().id)));
        let read = read_frames(self.as_ref(), query.group, open, range.clone()).await;
        let read = read.and_then(|frames| verify(&frames).ok_or_else(corrupt));
        if let Err(TierError::Lost(_)) = read {
            self.evict_pages(query.group, open, page_range(range));
        }
        read
    }

    /// Records a read, and starts read-ahead if it continues the last read of a known reader.
    fn track_reader(
        self: &Arc<Self>,
        shard: ShardId,
        query: TierQuery,
        located: &FrameLocation,
        known_reader: Option<ReaderHandle>,
    ) {
        let is_sequential = known_reader.is_some();
        let reader = known_reader.unwrap_or_default();
        let returned = prefetch_run(located);
        let count =
            self.readers().record_read(Instant::now(), query, query.from_seq_num..returned.end_seq_num, &reader);
        let bytes_max = WINDOW_BYTES_MAX.min(self.pages.capacity() / 3 / count.max(1) as u64);
        let mut state = reader.state();
        state.chunk = Some(returned.chunk);
        state.consumed_bytes += returned.bytes;
        if is_sequential && let Some(prefetch) = state.record_read(returned, bytes_max) {
            tokio::spawn(Arc::clone(self).read_ahead(shard, query, prefetch, reader.clone()));
        }
    }

    fn readers(&self) -> MutexGuard<'_, ReaderTracker> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Evicts all raw ranges of a group. The error does not identify the corrupt chunk, and there are few such ranges.
    fn evict_tables(&self, group: GroupId) {
        self.pages.retain(|(entry_group, _, kind), _| *entry_group != group || matches!(kind, PageKind::Frames(_)));
    }

    fn evict_pages(&self, group: GroupId, open: &OpenChunk, numbers: Range<u64>) {
        let id = open.chunk().id;
        for (number, range) in numbers.map_while(|number| Some((number, open.page(number)?))) {
            self.pages.remove(&(group, id, PageKind::Frames(number)));
            self.disk.iter().for_each(|disk| disk.invalidate((group, id, range.start)));
        }
    }

    /// Locates records for a reader whose previous read came from the chunk `last`.
    async fn locate(
        &self,
        shard: ShardId,
        last: Option<ChunkId>,
        query: TierQuery,
    ) -> Result<FrameLocation, TierError> {
        let chunks = self.chunks(shard, query.group);
        let next = last.and_then(|last| chunks.starting_at(last).nth(1));
        let includes_next = next.is_some_and(|next| distance_s(next.arrived_s, query.arrived_s) == 0);
        if let Some(last) = last
            && let Some(located) = self.locate_from(shard, last, 1 + usize::from(includes_next), query).await?
        {
            return Ok(located);
        }
        locate(self, &chunks, query).await
    }

    /// Searches `count` consecutive chunks, starting at `first`.
    async fn locate_from(
        &self,
        shard: ShardId,
        first: ChunkId,
        count: usize,
        query: TierQuery,
    ) -> Result<Option<FrameLocation>, TierError> {
        let candidates: Vec<Chunk> = self.chunks(shard, query.group).starting_at(first).take(count).copied().collect();
        for chunk in &candidates {
            match locate_in_chunk(self, chunk, query).await {
                // A corrupt chunk is not necessarily the one that has the records.
                Ok(None) | Err(TierError::Lost(_)) => {}
                found @ (Ok(Some(_)) | Err(TierError::Unavailable(_))) => return found,
            }
        }
        Ok(None)
    }

    fn chunks(&self, shard: ShardId, group: GroupId) -> Arc<ChunkIndex> {
        let registries = self.registries.read().unwrap_or_else(PoisonError::into_inner);
        registries.get(&shard).map(|registry| registry.chunks(group)).unwrap_or_default()
    }

    /// Runs a request to the bucket, and fails it when it stalls.
    fn with_stall_timeout<T>(
        &self,
        request: impl Future<Output = Result<T, TierError>>,
    ) -> impl Future<Output = Result<T, TierError>> {
        let request = self.progress.observe(progress::timeout(STALL_LIMIT, request));
        async move {
            request.await.unwrap_or_else(|| {
                let stalled = TierError::Unavailable(format!("the read made no progress for {STALL_LIMIT:?}"));
                self.bucket.monitor().failed(Operation::Get, &stalled);
                Err(stalled)
            })
        }
    }

    /// Prefetches a range of a stream, continuing into later chunks if necessary.
    async fn read_ahead(
        self: Arc<Self>,
        shard: ShardId,
        query: TierQuery,
        mut prefetch: PrefetchRequest,
        reader: ReaderHandle,
    ) {
        // Read-ahead is speculative: the stream may have no more records in the tier. Opening a chunk downloads
        // `RAW_RANGE_BYTES`, so a search may cost as much as this reader has consumed so far.
        let affordable = usize::try_from(reader.state().consumed_bytes / RAW_RANGE_BYTES).unwrap_or(usize::MAX);
        let chunks_max = 1 + affordable.min(PREFETCH_CHUNKS_MAX);
        while prefetch.bytes > 0 {
            let bytes_max = u32::try_from(prefetch.bytes.min(RUN_BYTES)).expect("a run is short");
            let records_max = u32::MAX;
            let frames_max = u32::MAX;
            let query = TierQuery { from_seq_num: prefetch.from_seq_num, bytes_max, records_max, frames_max, ..query };
            // Stop at the end of the stream's tiered records.
            let Ok(Some(located)) = self.locate_from(shard, prefetch.after, chunks_max, query).await else { break };
            if !self.prefetch_pages(query.group, &located.open, page_range(&located.range)) {
                break;
            }
            let run = prefetch_run(&located);
            reader.state().push(run);
            prefetch = PrefetchRequest {
                from_seq_num: run.end_seq_num,
                after: run.chunk,
                bytes: prefetch.bytes.saturating_sub(run.bytes),
            };
        }
        reader.state().finish();
    }

    /// Starts fetching pages in the background.
    ///
    /// Returns false if the concurrency limit is reached, in which case the remaining pages are read on demand. Without
    /// the limit, a client that seeks often could start an unbounded number of downloads.
    fn prefetch_pages(self: &Arc<Self>, group: GroupId, open: &OpenChunk, numbers: impl Iterator<Item = u64>) -> bool {
        let id = open.chunk().id;
        for number in numbers.filter(|number| !self.pages.contains_key(&(group, id, PageKind::Frames(*number)))) {
            let Ok(permit) = Arc::clone(&self.prefetch_permits).try_acquire_owned() else { return false };
            let cache = Arc::clone(self);
            let open = open.clone();
            tokio::spawn(async move {
                let _ = cache.read_page(group, &open, number).await;
                drop(permit);
            });
        }
        true
    }

    /// Reads the stored, possibly compressed, bytes of a page.
    async fn read_stored_page(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, TierError> {
        if range.start < chunk.bytes.saturating_sub(RAW_RANGE_BYTES) {
            let key = (group, chunk.id, range.start);
            if let Some(disk) = &self.disk
                && let Some(cached) = disk.get(key).await
            {
                return Ok(cached);
            }
            let fetched = self.bucket.get_range(&chunk_name(group, chunk.id), range).await?;
            self.disk.iter().for_each(|disk| disk.on_fetched(key, &fetched));
            return Ok(fetched);
        }
        // The page lies in the raw range that was fetched to open the chunk. Copy it, because the page stays cached
        // longer than that range.
        Ok(Bytes::copy_from_slice(&self.read_range(group, chunk, range).await?))
    }

    /// Reads a raw range, numbered from the end of the object. The chunk's metadata is at the end, so one or two ranges
    /// usually cover it.
    async fn read_raw_range(&self, group: GroupId, chunk: &Chunk, number: u64) -> Result<Bytes, TierError> {
        let offset_from_end = |parts: u64| chunk.bytes.saturating_sub(parts * RAW_RANGE_BYTES);
        let name = chunk_name(group, chunk.id);
        let fetch = self.bucket.get_range(&name, offset_from_end(number + 1)..offset_from_end(number));
        self.pages.get_or_insert_async(&(group, chunk.id, PageKind::Raw(number)), self.with_stall_timeout(fetch)).await
    }
}

const fn prefetch_run(FrameLocation { open, range, end_seq_num }: &FrameLocation) -> PrefetchRun {
    PrefetchRun { chunk: open.chunk().id, end_seq_num: *end_seq_num, bytes: range.end - range.start }
}

/// Creates a cache that reserves half of its capacity for new entries.
///
/// Prefetched pages are new and are used only once or twice. The library's default of 3% would evict them before they
/// are read.
fn new_cache<K: Eq + Hash, V: Clone, W: Weighter<K, V> + Clone>(
    count: usize,
    bytes_max: u64,
    weight: W,
) -> Cache<K, V, W> {
    let mut options = OptionsBuilder::new();
    options.shards(2).hot_allocation(0.5).estimated_items_capacity(count).weight_capacity(bytes_max);
    let options = options.build().expect("all required cache options are set");
    Cache::with_options(options, weight, DefaultHashBuilder::default(), DefaultLifecycle::default())
}

impl ChunkSource for ReadCache {
    async fn open(&self, group: GroupId, chunk: &Chunk) -> Result<OpenChunk, TierError> {
        let open = async {
            let tail = self.read_range(group, chunk, chunk.trailer_range()).await?;
            chunk.open(&tail).map_err(|reason| TierError::Lost(format!("{}: {reason}", chunk_name(group, chunk.id))))
        };
        self.open_chunks.get_or_insert_async(&(group, chunk.id), open).await
    }

    async fn read_range(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, TierError> {
        let from_end = |at: u64| chunk.bytes.saturating_sub(at);
        let first = from_end(range.start).div_ceil(RAW_RANGE_BYTES);
        let last = from_end(range.end) / RAW_RANGE_BYTES;
        let mut bytes = BytesMut::new();
        for number in (last..first).rev() {
            let part = self.read_raw_range(group, chunk, number).await?;
            let start = chunk.bytes.saturating_sub((number + 1) * RAW_RANGE_BYTES);
            let to_part_offset =
                |at: u64| usize::try_from(at.saturating_sub(start)).map_or(part.len(), |at| at.min(part.len()));
            let slice = to_part_offset(range.start)..to_part_offset(range.end);
            if last + 1 == first {
                return Ok(part.slice(slice));
            }
            bytes.extend_from_slice(&part[slice]);
        }
        Ok(bytes.freeze())
    }

    async fn read_page(&self, group: GroupId, open: &OpenChunk, number: u64) -> Result<Bytes, TierError> {
        let id = open.chunk().id;
        let chunk = open.chunk();
        let fetch = fetch_and_decode_page(group, open, number, |range| self.read_stored_page(group, chunk, range));
        self.pages.get_or_insert_async(&(group, id, PageKind::Frames(number)), self.with_stall_timeout(fetch)).await
    }
}

/// Size of one read of chunk metadata.
const RAW_RANGE_BYTES: u64 = 256 << 10;
/// Open chunks get 1/`TABLES_SHARE_DIVISOR` of the memory.
const TABLES_SHARE_DIVISOR: u64 = 8;
/// Maximum pages being prefetched concurrently, over all readers.
const PREFETCH_PAGES_MAX: usize = 64;
/// The most later chunks that read-ahead searches for the continuation of a stream.
const PREFETCH_CHUNKS_MAX: usize = 32;
/// A download that makes no progress for this long fails.
const STALL_LIMIT: Duration = Duration::from_secs(10);
/// Maximum read-ahead window of one reader.
const WINDOW_BYTES_MAX: u64 = 32 << 20;
