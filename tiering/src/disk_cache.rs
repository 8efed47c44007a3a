//! Local disk cache for ranges of tier objects.
//!
//! The cache avoids repeated bucket requests when many clients read the same records one after another. The file is a
//! ring buffer with FIFO eviction. A range is admitted only when it is fetched for the second time, so a single scan of
//! a stream evicts nothing. The contents do not survive a restart.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use model::GroupId;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::bucket::{REQUESTS, count};
use crate::chunk::ChunkId;
use crate::pages::PAGE_BYTES;

/// Identifies a cached range by group, chunk and start offset in the object.
pub(crate) type Part = (GroupId, ChunkId, u64);

/// The disk cache. A process has one, backed by a single file.
pub struct DiskCache {
    /// Creates the file on first use.
    open: Box<dyn Fn() -> io::Result<File> + Send + Sync>,
    file: OnceLock<Option<Arc<File>>>,
    ring: Mutex<Ring>,
    /// Admission filter: the ranges that were recently fetched from the bucket.
    seen: Cache<Part, ()>,
    /// Limits concurrent writes, to leave disk bandwidth for the log. A range that gets no permit is not cached.
    turns: Semaphore,
}

#[derive(Debug)]
struct Ring {
    bytes_max: u64,
    /// Maximum number of entries. Bounds memory use, which is the same for small and large entries.
    parts_max: usize,
    places: BTreeMap<Part, Place>,
    order: VecDeque<(u64, Part)>,
    /// The next write position. It never decreases, and the file offset is this value modulo `bytes_max`.
    at: u64,
}

#[derive(Debug, Clone, Copy)]
struct Place {
    at: u64,
    /// Offset in the file.
    offset: u64,
    len: usize,
    crc: u32,
}

impl Ring {
    /// Allocates `len` bytes, evicting the oldest entries. Returns the ring position and the file offset, or `None` if
    /// `len` exceeds the capacity.
    fn make_room(&mut self, len: usize) -> Option<(u64, u64)> {
        let (len, left) = (len as u64, self.bytes_max - self.at % self.bytes_max);
        if len > self.bytes_max {
            return None;
        }
        // An entry never wraps around the end of the file.
        let at = if len <= left { self.at } else { self.at + left };
        self.at = at + len;
        while let Some((oldest, part)) = self.order.front().copied()
            && (oldest + self.bytes_max < self.at || self.order.len() >= self.parts_max)
        {
            self.order.pop_front();
            if self.places.get(&part).is_some_and(|place| place.at == oldest) {
                self.places.remove(&part);
            }
        }
        Some((at, at % self.bytes_max))
    }
}

impl DiskCache {
    /// Creates a cache of `bytes_max` bytes. `open` creates its file on first use.
    #[must_use]
    pub fn new(bytes_max: u64, open: impl Fn() -> io::Result<File> + Send + Sync + 'static) -> Self {
        let pages = usize::try_from(bytes_max / PAGE_BYTES).unwrap_or(usize::MAX).max(PAGES_MIN);
        let (parts_max, places) = (PARTS_PER_PAGE * pages, BTreeMap::new());
        let ring = Ring { bytes_max: bytes_max.max(1), parts_max, places, order: VecDeque::new(), at: 0 };
        Self {
            open: Box::new(open),
            file: OnceLock::new(),
            ring: Mutex::new(ring),
            seen: Cache::new(SEEN_PER_PAGE * pages),
            turns: Semaphore::new(TURNS),
        }
    }

    /// Returns the maximum memory that a cache of `bytes_max` bytes uses for its index and admission filter.
    #[must_use]
    pub const fn memory_bytes(bytes_max: u64) -> u64 {
        bytes_max / PAGE_BYTES * MEMORY_PER_PAGE
    }

    /// Returns the cached range, if present.
    pub(crate) async fn get(&self, part: Part) -> Option<Bytes> {
        let place = self.ring().places.get(&part).copied()?;
        let file = Arc::clone(self.file.get()?.as_ref()?);
        let read = spawn_blocking(move || {
            let mut bytes = vec![0; place.len];
            file.read_exact_at(&mut bytes, place.offset).map(|()| bytes)
        });
        // The entry may have been overwritten during the read.
        let bytes = read.await.ok()?.ok().filter(|bytes| crc32c::crc32c(bytes) == place.crc)?;
        count(&REQUESTS.spared);
        Some(bytes.into())
    }

    /// Records that a range was fetched from the bucket, and caches it if it was fetched before.
    pub(crate) fn came(self: &Arc<Self>, part: Part, bytes: &Bytes) {
        if self.seen.get(&part).is_none() {
            return self.seen.insert(part, ());
        }
        let (cache, bytes) = (Arc::clone(self), bytes.clone());
        tokio::spawn(async move {
            let Ok(_turn) = cache.turns.try_acquire() else { return };
            let writing = Arc::clone(&cache);
            let _ = spawn_blocking(move || writing.put(part, &bytes)).await;
        });
    }

    /// Removes a range whose contents turned out to be corrupt.
    pub(crate) fn forget(&self, part: Part) {
        self.ring().places.remove(&part);
        self.seen.remove(&part);
    }

    fn put(&self, part: Part, bytes: &Bytes) {
        if self.ring().places.contains_key(&part) {
            return;
        }
        let made = self.file.get_or_init(|| {
            let made = (self.open)().map(Arc::new);
            made.inspect_err(|error| tracing::warn!(%error, "cannot create tier disk cache; caching disabled")).ok()
        });
        let (Some(file), Some((at, offset))) = (made, self.ring().make_room(bytes.len())) else { return };
        if file.write_all_at(bytes, offset).is_ok() {
            let mut ring = self.ring();
            ring.places.insert(part, Place { at, offset, len: bytes.len(), crc: crc32c::crc32c(bytes) });
            ring.order.push_back((at, part));
        }
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for DiskCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskCache").field("ring", &self.ring).finish_non_exhaustive()
    }
}

/// Maximum number of concurrent cache writes.
const TURNS: usize = 8;
/// Lower bound on the page count from which the entry limits are derived.
const PAGES_MIN: usize = 16;
/// Maximum entries per uncompressed page of capacity. Compressed pages are smaller, so several can fit.
const PARTS_PER_PAGE: usize = 4;
/// Admission filter entries per uncompressed page of capacity.
const SEEN_PER_PAGE: usize = 4;
/// Bytes of memory per page of capacity: 180 for each cache entry and 70 for each admission filter entry.
const MEMORY_PER_PAGE: u64 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    fn part(number: u64) -> Part {
        (GroupId(1), ChunkId { term: 1, number: 1 }, number)
    }

    #[tokio::test]
    async fn it_has_what_came_twice_and_the_newest_of_that() {
        let cache = Arc::new(DiskCache::new(1000, tempfile::tempfile));
        let bytes = |number: u64| Bytes::from(vec![number.to_le_bytes()[0]; 300]);
        for number in 0..40 {
            for turn in 0..2 {
                assert_eq!(cache.get(part(number)).await, None, "{turn}");
                cache.came(part(number), &bytes(number));
            }
            while cache.get(part(number)).await.is_none() {
                tokio::task::yield_now().await;
            }
            // The three newest entries fit, and a range that is read only once is not admitted.
            cache.came(part(1000 + number), &bytes(number));
            for there in number.saturating_sub(2)..=number {
                assert_eq!(cache.get(part(there)).await, Some(bytes(there)), "{there} of {number}");
            }
        }
        assert_eq!(cache.get(part(36)).await, None);
        assert!(cache.ring().places.len() <= 3 && cache.ring().order.len() <= 4);
    }

    #[test]
    fn small_parts_take_no_more_memory() {
        let cache = DiskCache::new(1 << 20, tempfile::tempfile);
        (0..200).for_each(|number| cache.put(part(number), &Bytes::from_static(b"x")));
        let ring = cache.ring();
        assert!(ring.places.len() == PARTS_PER_PAGE * PAGES_MIN && ring.places.contains_key(&part(199)));
    }

    #[tokio::test]
    async fn without_a_disk_it_has_nothing() {
        let cache = Arc::new(DiskCache::new(1000, || Err(io::Error::other("disk full"))));
        for _ in 0..3 {
            cache.came(part(1), &Bytes::from_static(b"x"));
            tokio::task::yield_now().await;
        }
        assert_eq!(cache.get(part(1)).await, None);
    }
}
