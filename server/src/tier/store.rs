//! Pipelined upload of a group's records from one log segment.
//!
//! Chunks are built and uploaded concurrently, as far as memory allows. One thread builds chunks more slowly than a
//! stream can be written, and object storage is slow for each request but accepts many in parallel.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use engine::driver::{Throttle, TierOrder};
use engine::event::{Cut, Stored, TierDone};
use model::ShardId;
use tiering::{Packing, name};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::Room;
use super::behind::aside;

/// The per-shard memory budget, in MiB, for chunks that are being built or uploaded. A chunk waits until it fits.
#[derive(Default)]
pub(super) struct Cutting(Mutex<BTreeMap<ShardId, Arc<Semaphore>>>);

impl Cutting {
    /// Returns the budget of one shard, in bytes.
    pub(super) fn bytes_max(packing: Packing) -> u64 {
        u64::from(CHUNKS * making_mib(packing)) << 20
    }

    /// Waits for the memory that is needed to build one chunk.
    async fn take(&self, shard: ShardId, packing: Packing) -> OwnedSemaphorePermit {
        let all = || Arc::new(Semaphore::new((CHUNKS * making_mib(packing)) as usize));
        let memory = Arc::clone(self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(shard).or_insert_with(all));
        memory.acquire_many_owned(making_mib(packing)).await.expect("the semaphore is never closed")
    }
}

/// One chunk's position in the upload pipeline: its memory, and the channels to its neighbours.
struct Turn {
    memory: OwnedSemaphorePermit,
    /// Receives the plan for the next chunk before this chunk is built.
    following: oneshot::Sender<Option<Cut>>,
    /// Reports whether the previous chunk reached the point at which this chunk begins.
    before: Option<oneshot::Receiver<bool>>,
    /// Reports to the next chunk whether this chunk reached its planned end.
    is_whole: oneshot::Sender<bool>,
}

impl Room {
    pub(super) async fn store(self: Arc<Self>, first: Cut, order: TierOrder) {
        let (group, order) = (first.group, Arc::new(order));
        let (mut next, mut chunks, mut before) = (Some(first), Vec::new(), None);
        while let Some(cut) = next.take() {
            let memory = self.cutting.take(order.shard, self.packing).await;
            let ((following, planned), (is_whole, was_whole)) = (oneshot::channel(), oneshot::channel());
            let turn = Turn { memory, following, before: before.replace(was_whole), is_whole };
            chunks.push(tokio::spawn(Arc::clone(&self).make(Arc::clone(&order), cut, turn)));
            // Do not start more chunks while uploads are failing.
            next = planned.await.ok().flatten().filter(|_| self.trouble.takes());
        }
        // Wait for all chunks, because the shard assumes that no upload is in progress once the job is done.
        let mut results = Vec::new();
        for chunk in chunks {
            results.push(chunk.await.unwrap_or_else(|error| Err(error.to_string())));
        }
        let all = Stored::completed_prefix(results);
        // The request is still shared only if a thread panicked while holding it, and then the job has already failed.
        if let Some(order) = Arc::into_inner(order) {
            order.done(TierDone::Stored(group, all));
        }
    }

    async fn make(self: Arc<Self>, order: Arc<TierOrder>, cut: Cut, turn: Turn) -> Result<Stored, String> {
        let (Turn { mut memory, following, before, is_whole }, packing) = (turn, self.packing);
        let throttle = order.throttle.clone();
        let making = aside(move || {
            // Ignore a read error here, because building the chunk reports the same error.
            let _ = following.send(order.following(&cut, packing).ok().flatten());
            order.cut(&cut, packing).map(|made| (made, cut))
        });
        let ((stored, mut object), cut) = making.await.ok_or("the chunk builder thread failed")??;
        if let Some(before) = before
            && before.await != Ok(true)
        {
            return Err("the previous chunk ended early".to_owned());
        }
        let _ = is_whole.send(stored.damaged.is_none());
        if object.len() < object.capacity() / 2 {
            object.shrink_to_fit();
        }
        let spare_mib = memory.num_permits().saturating_sub(object.capacity().div_ceil(1 << 20));
        drop(memory.split(spare_mib));
        self.put(cut, stored, object, throttle).await
    }

    async fn put(&self, cut: Cut, stored: Stored, object: Vec<u8>, throttle: Throttle) -> Result<Stored, String> {
        if let Some((key, _)) = cut.lent.filter(|_| stored.lacks_damaged) {
            tracing::error!(
                group = key.group.0,
                stream = key.stream.0,
                first_seq_num = key.first_seq_num,
                segment = %format_args!("{:016x}.seg", cut.segment.0),
                "corrupt records have no intact copy on any replica; the tier upload continues without them"
            );
        }
        if stored.chunk.is_some() {
            let name = name(cut.group, cut.id);
            let put = self.stores.take(self.storing(self.sender.create(name, object.into(), throttle))).await;
            put.map_err(|failure| format!("tier upload failed: {failure}"))?;
            self.claim.use_it();
        }
        Ok(stored)
    }
}

/// Returns the memory for building one chunk, in MiB: the largest chunk, plus the frames that are sorted for it.
fn making_mib(packing: Packing) -> u32 {
    u32::try_from((packing.chunk_bytes + packing.large_bytes()).div_ceil(1 << 20)).expect("64 MiB at most")
        + SORTING_MIB
}

/// Number of chunks that a shard can build concurrently. More fit once they are only being uploaded.
const CHUNKS: u32 = 3;
const SORTING_MIB: u32 = 32;
