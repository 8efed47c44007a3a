//! The read cache of the tier, with read-ahead for sequential readers.
//!
//! The cache holds the chunk list of each group, and recently used chunk tables and units. Data is cached before it is
//! verified. If verification fails, the data is evicted and fetched once more, because it may have been corrupted in
//! transit. See docs/contributors/design/tier.md#reads.

mod metadata;
mod sweep;

use std::collections::BTreeMap;
use std::future::Future;
use std::hash::Hash;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use model::{GroupId, ShardId, StreamId};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use table::Row;
use tokio::sync::Semaphore;

use self::metadata::MetadataSource;
use crate::bucket::Bucket;
use crate::chunk::{Chunk, ChunkId, OpenChunk};
use crate::chunk_index::{ChunkIndex, distance_s};
use crate::disk_cache::DiskCache;
use crate::failures::Operation;
use crate::fetch_pool::FetchPool;
use crate::lookup::{
    ChunkListUpdate, ChunkRegistry, FrameLocation, StreamRange, TierError, TierQuery, chunk_name, list_streams, locate,
    locate_in_chunk, lost, read_duplicate, read_frames, read_rows,
};
use crate::progress::{self, Progress};
use crate::readahead::{PrefetchRequest, PrefetchRun, RUN_BYTES, ReaderHandle, ReaderTracker};
use crate::scatter::{ReadPattern, TierRead, gather, locate_runs};
use crate::survey::{Coverage, survey};
use crate::units::Unit;

/// The tier's read cache, shared by all shards of a process.
#[derive(Debug)]
pub struct ReadCache {
    bucket: Bucket,
    /// The chunk lists of each shard. Two shards can briefly have replicas of one group, with different lists.
    registries: RwLock<BTreeMap<ShardId, ChunkRegistry>>,
    /// The tables and page directories of recently used chunks.
    open_chunks: Cache<(GroupId, ChunkId), OpenChunk, OpenChunkWeighter>,
    /// Units and raw ranges of chunks. Concurrent misses for one key share a single request.
    pages: Cache<PageKey, Bytes, PageWeighter>,
    /// Optional disk cache for ranges that were fetched more than once.
    disk: Option<Arc<DiskCache>>,
    readers: Mutex<ReaderTracker>,
    /// Limits the concurrent requests of read-ahead, over all readers.
    prefetch_permits: Arc<Semaphore>,
    fetch_pool: FetchPool,
    progress: Progress,
}

/// Identifies an entry of the page cache.
type PageKey = (GroupId, ChunkId, PageKind);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum PageKind {
    /// A decoded unit, by its offset in the frames.
    Frames(u64),
    /// A byte range of the object that holds metadata.
    Raw(Range<u64>),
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
        let pages = usize::try_from(bytes_max / ENTRY_BYTES_TYPICAL).unwrap_or(usize::MAX).max(16);
        Self {
            bucket,
            registries: RwLock::default(),
            open_chunks: new_cache(1024, bytes_max / TABLES_SHARE_DIVISOR, OpenChunkWeighter),
            pages: new_cache(pages, bytes_max - bytes_max / TABLES_SHARE_DIVISOR, PageWeighter),
            disk: disk.map(Arc::new),
            readers: Mutex::new(ReaderTracker::new(Instant::now())),
            prefetch_permits: Arc::new(Semaphore::new(PREFETCH_PAGES_MAX)),
            fetch_pool: FetchPool::default(),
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
        let source = MetadataSource::for_scans(self);
        let listing = list_streams(&source, group, chunk, after, streams_max).await;
        // Only a misplaced object has no streams. The operator may replace it, or a corrupt one.
        if listing.as_ref().map_or(true, |(streams, _)| streams.is_empty() && after.is_none()) {
            self.evict_tables(group);
            self.open_chunks.remove(&(group, chunk.id));
        }
        listing
    }

    /// Reads all rows of a chunk's table.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable, or the table is missing or corrupt.
    pub async fn read_rows(&self, group: GroupId, chunk: &Chunk) -> Result<Vec<Row>, TierError> {
        read_rows(&MetadataSource::for_scans(self), group, chunk).await
    }

    /// Searches the chunks of `shard` for the row with a record, or else for the next row of its stream. Beyond those
    /// that cover the record's arrival time, it searches `distant_max` chunks.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn survey(&self, shard: ShardId, query: TierQuery, distant_max: usize) -> Result<Coverage, TierError> {
        survey(&MetadataSource::for_lookups(self), &self.chunks(shard, query.group), query, distant_max).await
    }

    /// Reads frames of a stream for `shard`. Returns the output of `verify` for each run of them, in order. `verify`
    /// returns `None` for corrupt frames. A sequential read also starts read-ahead.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable, or if the first records are missing or corrupt.
    pub async fn read<T>(
        self: &Arc<Self>,
        shard: ShardId,
        read: &TierRead,
        verify: impl Fn(&Bytes) -> Option<T>,
    ) -> Result<Vec<T>, TierError> {
        match self.read_once(shard, read, &verify).await {
            Err(TierError::Lost(_)) => {
                let group = read.query.group;
                self.evict_tables(group);
                let error = match self.read_once(shard, read, &verify).await {
                    Err(error @ TierError::Lost(_)) => error,
                    result @ (Ok(_) | Err(TierError::Unavailable(_))) => return result,
                };
                let verify = &verify;
                let read_run = |run: FrameLocation| async move { self.read_run(group, &run, verify).await };
                let source = MetadataSource::for_lookups(self);
                read_duplicate(&source, &self.chunks(shard, group), read.query, error, read_run).await
            }
            result @ (Ok(_) | Err(TierError::Unavailable(_))) => result,
        }
    }

    async fn read_once<T>(
        self: &Arc<Self>,
        shard: ShardId,
        read: &TierRead,
        verify: &impl Fn(&Bytes) -> Option<T>,
    ) -> Result<Vec<T>, TierError> {
        let group = read.query.group;
        let known_reader = self.readers().find_reader(read.query);
        let last = known_reader.as_ref().and_then(|reader| reader.state().chunk);
        let mut runs = self.locate_runs(shard, last, read).await?;
        let mut reservation = self.fetch_pool.reserve(read.holder);
        let units_bytes = |run: &FrameLocation| run.units().iter().map(Unit::frames_bytes).sum();
        let later_count = runs[1..].iter().take_while(|run| reservation.try_add(units_bytes(run))).count();
        runs.truncate(1 + later_count);
        for run in &runs {
            self.prefetch_units(group, run.open.chunk(), run.units().into_iter().skip(1));
        }
        if read.pattern == ReadPattern::Sweep {
            self.prefetch_neighbours(group, &runs[0]);
        }
        self.track_reader(shard, read.query, &runs, known_reader);
        let downloads = runs.iter().map(|run| self.read_run(group, run, verify)).collect();
        gather(downloads, later_runs_grace()).await
    }

    /// Locates the runs of a read, in as many chunks as the pool allows. See [`Self::locate`] for `last`.
    async fn locate_runs(
        &self,
        shard: ShardId,
        last: Option<ChunkId>,
        read: &TierRead,
    ) -> Result<Vec<FrameLocation>, TierError> {
        let mut candidates = read.candidates(&self.chunks(shard, read.query.group));
        let mut reservation = self.fetch_pool.reserve(read.holder);
        let count = candidates.iter().take_while(|chunk| reservation.try_add(chunk.tail_bytes.into())).count();
        candidates.truncate(count);
        let first = self.locate(shard, last, read.query);
        locate_runs(&MetadataSource::for_lookups(self), read, first, &candidates, later_runs_grace()).await
    }

    async fn read_run<T>(
        &self,
        group: GroupId,
        run: &FrameLocation,
        verify: &impl Fn(&Bytes) -> Option<T>,
    ) -> Result<T, TierError> {
        let chunk = run.open.chunk();
        let read = read_frames(group, run, |unit| self.read_unit(group, chunk, unit)).await;
        let read = read.and_then(|frames| verify(&frames).ok_or_else(|| lost(group, chunk, "frames are corrupt")));
        if let Err(TierError::Lost(_)) = read {
            for unit in run.units() {
                self.pages.remove(&unit_key(group, chunk, &unit));
                self.disk.iter().for_each(|disk| disk.invalidate((group, chunk.id, unit.stored.start)));
            }
        }
        read
    }

    /// Records a read, and starts read-ahead if it continues the last read of a known reader.
    fn track_reader(
        self: &Arc<Self>,
        shard: ShardId,
        query: TierQuery,
        runs: &[FrameLocation],
        known_reader: Option<ReaderHandle>,
    ) {
        let is_sequential = known_reader.is_some();
        let reader = known_reader.unwrap_or_default();
        let returned = prefetch_run(runs.last().expect("a read has a run"));
        let count =
            self.readers().record_read(Instant::now(), query, query.from_seq_num..returned.end_seq_num, &reader);
        let bytes_max = WINDOW_BYTES_MAX.min(self.pages.capacity() / 3 / count.max(1) as u64);
        let mut state = reader.state();
        state.chunk = Some(returned.chunk);
        state.consumed_bytes += runs.iter().map(FrameLocation::bytes).sum::<u64>();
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
        locate(&MetadataSource::for_lookups(self), &chunks, query).await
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
            match locate_in_chunk(&MetadataSource::for_lookups(self), chunk, query).await {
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
        // Read-ahead is speculative: the stream may have no more records in the tier. A search may therefore cost only
        // a fraction of what this reader has consumed so far.
        let affordable = usize::try_from(reader.state().consumed_bytes / SEARCH_PRICE_BYTES).unwrap_or(usize::MAX);
        let chunks_max = 1 + affordable.min(PREFETCH_CHUNKS_MAX);
        while prefetch.bytes > 0 {
            let bytes_max = u32::try_from(prefetch.bytes.min(RUN_BYTES)).expect("a run is short");
            let records_max = u32::MAX;
            let frames_max = u32::MAX;
            let query = TierQuery { from_seq_num: prefetch.from_seq_num, bytes_max, records_max, frames_max, ..query };
            // Stop at the end of the stream's tiered records.
            let Ok(Some(located)) = self.locate_from(shard, prefetch.after, chunks_max, query).await else { break };
            if !self.prefetch_units(query.group, located.open.chunk(), located.units().into_iter()) {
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

    /// Starts fetching units in the background.
    ///
    /// Returns false if the concurrency limit is reached, in which case the remaining units are read on demand. Without
    /// the limit, a client that seeks often could start an unbounded number of downloads.
    fn prefetch_units(self: &Arc<Self>, group: GroupId, chunk: &Chunk, units: impl Iterator<Item = Unit>) -> bool {
        let chunk = *chunk;
        for unit in units.filter(|unit| !self.pages.contains_key(&unit_key(group, &chunk, unit))) {
            let Ok(permit) = Arc::clone(&self.prefetch_permits).try_acquire_owned() else { return false };
            let cache = Arc::clone(self);
            tokio::spawn(async move {
                let _ = cache.read_unit(group, &chunk, unit).await;
                drop(permit);
            });
        }
        true
    }

    /// Returns the frames of a unit.
    async fn read_unit(&self, group: GroupId, chunk: &Chunk, unit: Unit) -> Result<Bytes, TierError> {
        let fetch = async {
            let stored = self.read_stored(group, chunk, unit.stored.clone()).await?;
            unit.decode(stored).map_err(|reason| lost(group, chunk, reason))
        };
        self.pages.get_or_insert_async(&unit_key(group, chunk, &unit), self.with_stall_timeout(fetch)).await
    }

    /// Reads the stored, possibly compressed, bytes of a unit.
    async fn read_stored(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, TierError> {
        if let Some(cached) = MetadataSource::cached_with_trailer(self, group, chunk, &range) {
            return Ok(cached);
        }
        let key = (group, chunk.id, range.start);
        if let Some(disk) = &self.disk
            && let Some(cached) = disk.get(key).await
        {
            return Ok(cached);
        }
        let fetched = self.bucket.get_range(&chunk_name(group, chunk.id), range).await?;
        self.disk.iter().for_each(|disk| disk.on_fetched(key, &fetched));
        Ok(fetched)
    }
}

/// Ends a second after its first poll. A chunk that hangs must not withhold the records before it.
async fn later_runs_grace() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

const fn unit_key(group: GroupId, chunk: &Chunk, unit: &Unit) -> PageKey {
    (group, chunk.id, PageKind::Frames(unit.frames.start))
}

const fn prefetch_run(run: &FrameLocation) -> PrefetchRun {
    PrefetchRun { chunk: run.open.chunk().id, end_seq_num: run.numbers.end, bytes: run.bytes() }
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

/// The size from which the number of entries in the page cache is estimated.
const ENTRY_BYTES_TYPICAL: u64 = 256 << 10;
/// Read-ahead searches one further chunk for this many bytes that its reader has consumed.
const SEARCH_PRICE_BYTES: u64 = 256 << 10;
/// Open chunks get 1/`TABLES_SHARE_DIVISOR` of the memory.
const TABLES_SHARE_DIVISOR: u64 = 8;
/// Maximum concurrent requests of read-ahead, over all readers. Each is for about one page at most.
const PREFETCH_PAGES_MAX: usize = 64;
/// The most later chunks that read-ahead searches for the continuation of a stream.
const PREFETCH_CHUNKS_MAX: usize = 32;
/// A download that makes no progress for this long fails.
const STALL_LIMIT: Duration = Duration::from_secs(10);
/// Maximum read-ahead window of one reader.
const WINDOW_BYTES_MAX: u64 = 32 << 20;
