//! The memory for chunks that are being built, merged or uploaded. A job waits until its chunk fits.
//!
//! The budget for building is divided among the drives, because a thread that reads from a frozen drive cannot be
//! cancelled, and keeps its memory. Within a drive, shards are served in the order of their requests. A job that holds
//! memory never waits for more, nor for a job that has none yet, so there is no deadlock.
//! See docs/contributors/design/runtime.md#many-cores.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use model::ShardId;
use tiering::ChunkOptions;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// The budgets of one node.
pub(crate) struct ChunkMemory {
    /// The memory for building one chunk, in MiB: the largest chunk, plus the frames that are sorted for it.
    chunk_mib: u32,
    drives_count: u64,
    shards: Budgets<ShardId>,
    drives: Budgets<PathBuf>,
    merges: Semaphore,
}

/// The memory of one chunk, which counts against the budgets of its shard and its drive.
pub(crate) struct ChunkPermit([OwnedSemaphorePermit; 2]);

/// Budgets of equal size, with one permit for each MiB.
struct Budgets<K> {
    size_mib: usize,
    by_key: Mutex<BTreeMap<K, Arc<Semaphore>>>,
}

impl ChunkMemory {
    /// Creates the budgets of a node with `drives_count` drives apart from its data directory.
    pub(crate) fn new(packing: ChunkOptions, drives_count: usize) -> Self {
        let chunk_mib = (packing.chunk_bytes + packing.dedicated_chunk_threshold_bytes()).div_ceil(1 << 20);
        let chunk_mib = u32::try_from(chunk_mib).expect("64 MiB at most") + SORTING_MIB;
        let drive_chunks = (NODE_CHUNKS / drives_count.max(1)).max(SHARD_CHUNKS);
        Self {
            chunk_mib,
            drives_count: 1 + drives_count as u64,
            shards: Budgets { size_mib: SHARD_CHUNKS * chunk_mib as usize, by_key: Mutex::default() },
            drives: Budgets { size_mib: drive_chunks * chunk_mib as usize, by_key: Mutex::default() },
            merges: Semaphore::new(MERGES_MAX),
        }
    }

    /// Returns the worst case for this number of regular and of storage-class shards, in bytes.
    pub(crate) fn bytes_max(&self, shards_count: u64, classes_count: u64) -> u64 {
        let shard_mib = self.shards.size_mib as u64;
        let drive_mib = self.drives.size_mib as u64;
        let chunks_mib = (shards_count * shard_mib).min(self.drives_count * drive_mib) + classes_count * shard_mib;
        (chunks_mib + (shards_count + classes_count).min(MERGES_MAX as u64) * MERGE_MIB) << 20
    }

    /// Waits for the memory to build one chunk from the log of `shard`. `drive` identifies the shard's drive.
    pub(crate) async fn acquire(&self, shard: ShardId, drive: &Path) -> ChunkPermit {
        // The shard's budget comes first, so that a busy shard does not hold memory that it may not use.
        let of_shard = self.shards.acquire(shard, self.chunk_mib).await;
        ChunkPermit([of_shard, self.drives.acquire(drive.to_owned(), self.chunk_mib).await])
    }

    /// Waits for the memory to merge chunks.
    pub(crate) async fn acquire_for_merge(&self) -> SemaphorePermit<'_> {
        self.merges.acquire().await.expect("the semaphore is never closed")
    }
}

impl ChunkPermit {
    /// Releases all memory but `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        for permit in &mut self.0 {
            let spare_mib = permit.num_permits().saturating_sub(bytes.div_ceil(1 << 20));
            drop(permit.split(spare_mib));
        }
    }
}

impl<K: Ord> Budgets<K> {
    async fn acquire(&self, key: K, mib: u32) -> OwnedSemaphorePermit {
        self.get(key).acquire_many_owned(mib).await.expect("the semaphore is never closed")
    }

    fn get(&self, key: K) -> Arc<Semaphore> {
        let mut by_key = self.by_key.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(by_key.entry(key).or_insert_with(|| Arc::new(Semaphore::new(self.size_mib))))
    }
}

/// The number of chunks that a shard can build concurrently. More fit once they are only being uploaded. No drive gets
/// less, because one busy stream needs that many.
const SHARD_CHUNKS: usize = 3;
/// The number of chunks that is divided among the drives.
const NODE_CHUNKS: usize = 24;
const SORTING_MIB: u32 = 32;
/// The number of concurrent merges in a node. Each needs [`MERGE_MIB`] for the merged chunk and its inputs.
const MERGES_MAX: usize = 8;
const MERGE_MIB: u64 = 64;

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use node::settings::Settings;

    use super::*;

    fn memory(drives_count: usize) -> ChunkMemory {
        ChunkMemory::new(Settings::default().tier_packing(), drives_count)
    }

    fn poll<F: Future>(future: F) -> Option<F::Output> {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    /// Starts as many chunks as the shards can without waiting.
    fn fill(memory: &ChunkMemory, shards: std::ops::Range<u16>, drive: &str) -> Vec<ChunkPermit> {
        let chunks_of = |shard| std::iter::from_fn(move || poll(memory.acquire(ShardId(shard), Path::new(drive))));
        shards.flat_map(chunks_of).collect()
    }

    #[test]
    fn a_frozen_drive_takes_no_memory_from_the_others() {
        let memory = memory(2);
        let frozen = fill(&memory, 0..32, "a");
        let other = fill(&memory, 32..64, "b");
        assert_eq!((frozen.len(), other.len()), (12, 12));
    }

    #[test]
    fn a_waiting_shard_goes_before_the_next_chunk_of_a_busy_one() {
        let memory = memory(8);
        let mut busy = fill(&memory, 0..1, "a");
        let mut waiting = Box::pin(memory.acquire(ShardId(1), Path::new("a")));
        assert!(poll(&mut waiting).is_none());
        drop(busy.pop());
        assert!(fill(&memory, 0..1, "a").is_empty());
        assert!(poll(&mut waiting).is_some());
    }

    #[test]
    fn built_chunks_make_room_for_the_next() {
        let memory = memory(8);
        let mut built = fill(&memory, 0..1, "a");
        for permit in &mut built {
            permit.shrink_to(1 << 20);
        }
        assert_eq!(fill(&memory, 0..1, "a").len(), 2);
    }

    #[test]
    fn the_worst_case_stops_growing_at_eight_shards() {
        let mib = |shards_count| memory(0).bytes_max(shards_count, 0) >> 20;
        assert_eq!([mib(1), mib(8), mib(64)], [280, 2240, 2240]);
    }
}
