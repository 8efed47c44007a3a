//! Local disk cache for ranges of tier objects.
//!
//! The cache avoids repeated bucket requests when many clients read the same records one after another. The file is a
//! ring buffer with FIFO eviction. A range is admitted only when it is fetched for the second time, so a single scan of
//! a stream evicts nothing. The contents do not survive a restart.
//!
//! The cache does not track which of its bytes have been deleted. To keep the erasure deadline, it deletes its file after
//! twelve hours and starts again.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use model::GroupId;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::bucket::{REQUESTS, increment};
use crate::chunk::ChunkId;
use crate::pages::PAGE_BYTES;

/// Identifies a cached range by group, chunk and start offset in the object.
pub(crate) type CacheKey = (GroupId, ChunkId, u64);

/// The disk cache. A process has one, backed by a single file.
pub struct DiskCache {
    bytes_max: u64,
    /// Creates an empty file without a name.
    open: Box<dyn Fn() -> io::Result<File> + Send + Sync>,
    /// The file in use, from the first admission until it expires.
    current: Mutex<Option<Arc<CacheFile>>>,
    /// Admission filter: the ranges that were recently fetched from the bucket.
    seen: Cache<CacheKey, ()>,
    /// Limits concurrent writes, to leave disk bandwidth for the log. A range that gets no permit is not cached.
    write_permits: Semaphore,
}

#[derive(Debug)]
struct CacheFile {
    /// Set by the first write, to `None` if the file cannot be created.
    file: OnceLock<Option<File>>,
    ring: Mutex<Ring>,
}

#[derive(Debug)]
struct Ring {
    bytes_max: u64,
    /// Maximum number of entries. Bounds memory use, which is the same for small and large entries.
    entries_max: usize,
    entries: BTreeMap<CacheKey, CacheEntry>,
    order: VecDeque<(u64, CacheKey)>,
    /// The next write position. It never decreases, and the file offset is this value modulo `bytes_max`.
    position: u64,
}

#[derive(Debug, Clone, Copy)]
struct CacheEntry {
    position: u64,
    /// Offset in the file.
    offset: u64,
    len: usize,
    crc: u32,
}

impl Ring {
    /// Allocates `len` bytes, evicting the oldest entries. Returns the ring position and the file offset, or `None` if
    /// `len` exceeds the capacity.
    fn allocate(&mut self, len: usize) -> Option<(u64, u64)> {
        let len = len as u64;
        let left = self.bytes_max - self.position % self.bytes_max;
        if len > self.bytes_max {
            return None;
        }
        // An entry never wraps around the end of the file.
        let position = if len <= left { self.position } else { self.position + left };
        self.position = position + len;
        while let Some((oldest, key)) = self.order.front().copied()
            && (oldest + self.bytes_max < self.position || self.order.len() >= self.entries_max)
        {
            self.order.pop_front();
            if self.entries.get(&key).is_some_and(|entry| entry.position == oldest) {
                self.entries.remove(&key);
            }
        }
        Some((position, position % self.bytes_max))
    }
}

impl DiskCache {
    /// Creates a cache of `bytes_max` bytes. `open` creates its file on first use.
    #[must_use]
    pub fn new(bytes_max: u64, open: impl Fn() -> io::Result<File> + Send + Sync + 'static) -> Self {
        Self {
            bytes_max,
            open: Box::new(open),
            current: Mutex::new(None),
            seen: Cache::new(SEEN_PER_PAGE * pages_count(bytes_max)),
            write_permits: Semaphore::new(CONCURRENT_WRITES_MAX),
        }
    }

    /// Returns the maximum memory that a cache of `bytes_max` bytes uses for its index and admission filter.
    #[must_use]
    pub const fn memory_bytes(bytes_max: u64) -> u64 {
        bytes_max / PAGE_BYTES * MEMORY_PER_PAGE
    }

    /// Returns the cached range, if present.
    pub(crate) async fn get(&self, key: CacheKey) -> Option<Bytes> {
        let cached = self.current().clone()?;
        let entry = cached.ring().entries.get(&key).copied()?;
        let read = spawn_blocking(move || cached.read(entry));
        // The entry may have been overwritten during the read.
        let bytes = read.await.ok()?.filter(|bytes| crc32c::crc32c(bytes) == entry.crc)?;
        increment(&REQUESTS.cache_hits);
        Some(bytes.into())
    }

    /// Records that a range was fetched from the bucket, and caches it if it was fetched before.
    pub(crate) fn on_fetched(self: &Arc<Self>, key: CacheKey, bytes: &Bytes) {
        if self.seen.get(&key).is_none() {
            return self.seen.insert(key, ());
        }
        let cache = Arc::clone(self);
        let bytes = bytes.clone();
        tokio::spawn(async move {
            let Ok(_permit) = cache.write_permits.try_acquire() else { return };
            let cached = Arc::clone(cache.current().get_or_insert_with(|| cache.start_file()));
            let opener = Arc::clone(&cache);
            let _ = spawn_blocking(move || cached.put(key, &bytes, &opener.open)).await;
        });
    }

    /// Removes a range whose contents turned out to be corrupt.
    pub(crate) fn invalidate(&self, key: CacheKey) {
        if let Some(cached) = &*self.current() {
            cached.ring().entries.remove(&key);
        }
        self.seen.remove(&key);
    }

    /// Returns an empty file, and schedules its expiry.
    fn start_file(self: &Arc<Self>) -> Arc<CacheFile> {
        let cache = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(FILE_LIFETIME).await;
            let expired = cache.upgrade().and_then(|cache| cache.current().take());
            // Closing a large file frees its blocks, which takes time.
            spawn_blocking(move || drop(expired));
        });
        Arc::new(CacheFile::new(self.bytes_max))
    }

    fn current(&self) -> MutexGuard<'_, Option<Arc<CacheFile>>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CacheFile {
    fn new(bytes_max: u64) -> Self {
        let ring = Ring {
            bytes_max: bytes_max.max(1),
            entries_max: ENTRIES_PER_PAGE * pages_count(bytes_max),
            entries: BTreeMap::new(),
            order: VecDeque::new(),
            position: 0,
        };
        Self { file: OnceLock::new(), ring: Mutex::new(ring) }
    }

    fn read(&self, entry: CacheEntry) -> Option<Vec<u8>> {
        let mut bytes = vec![0; entry.len];
        self.file.get()?.as_ref()?.read_exact_at(&mut bytes, entry.offset).ok()?;
        Some(bytes)
    }

    fn put(&self, key: CacheKey, bytes: &Bytes, open: impl Fn() -> io::Result<File>) {
        if self.ring().entries.contains_key(&key) {
            return;
        }
        let opened = self.file.get_or_init(|| {
            open().inspect_err(|error| tracing::warn!(%error, "cannot create tier disk cache; caching disabled")).ok()
        });
        let Some(file) = opened else { return };
        let Some((position, offset)) = self.ring().allocate(bytes.len()) else { return };
        if file.write_all_at(bytes, offset).is_ok() {
            let mut ring = self.ring();
            ring.entries.insert(key, CacheEntry { position, offset, len: bytes.len(), crc: crc32c::crc32c(bytes) });
            ring.order.push_back((position, key));
        }
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for DiskCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskCache").field("current", &self.current).finish_non_exhaustive()
    }
}

/// Returns the page count from which the entry limits of a cache of `bytes_max` bytes are derived.
fn pages_count(bytes_max: u64) -> usize {
    usize::try_from(bytes_max / PAGE_BYTES).unwrap_or(usize::MAX).max(PAGES_MIN)
}

/// The time after which a file is deleted. Well below the margin of the shortest erasure deadline, which is two days.
const FILE_LIFETIME: Duration = Duration::from_hours(12);
/// Maximum number of concurrent cache writes.
const CONCURRENT_WRITES_MAX: usize = 8;
/// Lower bound on the page count from which the entry limits are derived.
const PAGES_MIN: usize = 16;
/// Maximum entries per uncompressed page of capacity. Compressed pages are smaller, so several can fit.
const ENTRIES_PER_PAGE: usize = 4;
/// Admission filter entries per uncompressed page of capacity.
const SEEN_PER_PAGE: usize = 4;
/// Bytes of memory per page of capacity: 180 for each cache entry and 70 for each admission filter entry.
const MEMORY_PER_PAGE: u64 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> CacheKey {
        (GroupId(1), ChunkId { term: 1, number: 1 }, number)
    }

    #[tokio::test]
    async fn admits_on_second_fetch_and_evicts_the_oldest_entry() {
        let cache = Arc::new(DiskCache::new(1000, tempfile::tempfile));
        let bytes = |number: u64| Bytes::from(vec![number.to_le_bytes()[0]; 300]);
        for number in 0..40 {
            for attempt in 0..2 {
                assert_eq!(cache.get(key(number)).await, None, "{attempt}");
                cache.on_fetched(key(number), &bytes(number));
            }
            while cache.get(key(number)).await.is_none() {
                tokio::task::yield_now().await;
            }
            // The three newest entries fit, and a range that is read only once is not admitted.
            cache.on_fetched(key(1000 + number), &bytes(number));
            for cached in number.saturating_sub(2)..=number {
                assert_eq!(cache.get(key(cached)).await, Some(bytes(cached)), "{cached} of {number}");
            }
        }
        assert_eq!(cache.get(key(36)).await, None);
        let cached = cache.current().clone().expect("the cache is in use");
        assert!(cached.ring().entries.len() <= 3 && cached.ring().order.len() <= 4);
    }

    #[tokio::test(start_paused = true)]
    async fn closes_its_file_after_twelve_hours_and_then_caches_again() {
        let cache = Arc::new(DiskCache::new(1000, tempfile::tempfile));
        cache.on_fetched(key(1), &Bytes::from_static(b"x"));
        for _ in 0..2 {
            cache.on_fetched(key(1), &Bytes::from_static(b"x"));
            tokio::time::sleep(Duration::from_hours(11)).await;
            assert!(cache.get(key(1)).await.is_some());
            let file = cache.current().as_ref().map(Arc::downgrade).expect("the cache is in use");
            tokio::time::sleep(Duration::from_hours(2)).await;
            assert_eq!((cache.get(key(1)).await, file.strong_count()), (None, 0));
        }
    }

    #[test]
    fn entry_count_is_bounded_for_small_entries() {
        let cached = CacheFile::new(1 << 20);
        (0..200).for_each(|number| cached.put(key(number), &Bytes::from_static(b"x"), tempfile::tempfile));
        let ring = cached.ring();
        assert!(ring.entries.len() == ENTRIES_PER_PAGE * PAGES_MIN && ring.entries.contains_key(&key(199)));
    }

    #[tokio::test]
    async fn caches_nothing_if_the_file_cannot_be_created() {
        let cache = Arc::new(DiskCache::new(1000, || Err(io::Error::other("disk full"))));
        for _ in 0..3 {
            cache.on_fetched(key(1), &Bytes::from_static(b"x"));
            tokio::task::yield_now().await;
        }
        assert_eq!(cache.get(key(1)).await, None);
    }
}
