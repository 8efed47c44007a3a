//! Stores what a group has in a segment. Its chunks are made together and are on their way together, as far as there is memory: one thread makes less than
//! a stream may get, and a bucket takes each slowly, and many at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use engine::driver::{Throttle, TierOrder};
use engine::event::{Cut, Stored, TierDone};
use model::ShardId;
use tiering::{Packing, name};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::Room;
use super::behind::aside;

/// Memory for chunks that are made of logs or on their way, by shard, in MiB. Without any, the next one waits.
#[derive(Default)]
pub(super) struct Cutting(Mutex<BTreeMap<ShardId, Arc<Semaphore>>>);

impl Cutting {
    /// Of each shard.
    pub(super) fn bytes_max(packing: Packing) -> u64 {
        u64::from(CHUNKS * making_mib(packing)) << 20
    }

    /// What it takes to make one.
    async fn take(&self, shard: ShardId, packing: Packing) -> OwnedSemaphorePermit {
        let all = || Arc::new(Semaphore::new((CHUNKS * making_mib(packing)) as usize));
        let memory = Arc::clone(self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(shard).or_insert_with(all));
        memory.acquire_many_owned(making_mib(packing)).await.expect("nobody closes it")
    }
}

/// A chunk among those of its job.
struct Turn {
    memory: OwnedSemaphorePermit,
    /// Is told the next one, before this one is made.
    following: oneshot::Sender<Option<Cut>>,
    /// Whether the one before has come to where this one begins,
    before: Option<oneshot::Receiver<bool>>,
    /// and the same for the next.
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
            // What has failed is not made up for by more of the same.
            next = planned.await.ok().flatten().filter(|_| self.trouble.takes());
        }
        // All of them end first: behind this nobody knows that they are under way.
        let mut results = Vec::new();
        for chunk in chunks {
            results.push(chunk.await.unwrap_or_else(|error| Err(error.to_string())));
        }
        let all = Stored::completed_prefix(results);
        // Otherwise a thread has panicked with it, and it has failed.
        if let Some(order) = Arc::into_inner(order) {
            order.done(TierDone::Stored(group, all));
        }
    }

    async fn make(self: Arc<Self>, order: Arc<TierOrder>, cut: Cut, turn: Turn) -> Result<Stored, String> {
        let (Turn { mut memory, following, before, is_whole }, packing) = (turn, self.packing);
        let throttle = order.throttle.clone();
        let making = aside(move || {
            // What cannot be read for that cannot be read for the chunk either.
            let _ = following.send(order.following(&cut, packing).ok().flatten());
            order.cut(&cut, packing).map(|made| (made, cut))
        });
        let ((stored, mut object), cut) = making.await.ok_or("there is no thread to make a chunk")??;
        if let Some(before) = before
            && before.await != Ok(true)
        {
            return Err("the chunk before it ends elsewhere".to_owned());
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
                "records from {} on of stream {} in group {} are damaged in segment {:016x}.seg, some of which no replica has: the tier \
                 goes on without them",
                key.first_seq_num,
                key.stream.0,
                key.group.0,
                cut.segment.0
            );
        }
        if stored.chunk.is_some() {
            let name = name(cut.group, cut.id);
            let put = self.stores.take(self.storing(self.sender.create(name, object.into(), throttle))).await;
            put.map_err(|failure| format!("the tier: {failure}"))?;
            self.claim.use_it();
        }
        Ok(stored)
    }
}

/// The longest chunk, and frames that are sorted for it.
fn making_mib(packing: Packing) -> u32 {
    u32::try_from((packing.chunk_bytes + packing.large_bytes()).div_ceil(1 << 20)).expect("64 MiB at most")
        + SORTING_MIB
}

/// There is memory to make so many at a time. More of them fit while they are on their way.
const CHUNKS: u32 = 3;
const SORTING_MIB: u32 = 32;
