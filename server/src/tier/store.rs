//! Stores what a group has in a segment. Its chunks are made one after the other, and are on their way together: a bucket takes each slowly, and many at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use engine::driver::TierOrder;
use engine::event::{Cut, Stored, TierDone};
use model::ShardId;
use tiering::{Packing, create, name};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Room, aside};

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

impl Room {
    pub(super) async fn store(self: Arc<Self>, first: Cut, mut order: TierOrder) {
        let (group, packing) = (first.group, self.packing);
        let (mut next, mut puts, mut unmade) = (Some(first), Vec::new(), None);
        while let Some(cut) = next.take() {
            let mut memory = self.cutting.take(order.shard, packing).await;
            let making = aside(move || (order.cut(&cut, packing), order, cut));
            // Otherwise its order has failed.
            let Some((made, back, cut)) = making.await else { return };
            order = back;
            match made {
                Ok((stored, mut object)) => {
                    if object.len() < object.capacity() / 2 {
                        object.shrink_to_fit();
                    }
                    // What has failed is not made up for by more of the same.
                    next = cut.behind(&stored).filter(|_| self.trouble.takes());
                    let kept = memory.split(object.capacity().div_ceil(1 << 20)).unwrap_or(memory);
                    puts.push(tokio::spawn(Arc::clone(&self).put(cut, stored, object, kept)));
                }
                Err(why) => unmade = Some(why),
            }
        }
        // All of them end first: behind this nobody knows that they are under way.
        let mut results = Vec::new();
        for put in puts {
            results.push(put.await.unwrap_or_else(|error| Err(error.to_string())));
        }
        results.extend(unmade.map(Err));
        let all = results[0].clone().map(|_| results.into_iter().map_while(Result::ok).collect());
        order.done(TierDone::Stored(group, all));
    }

    async fn put(
        self: Arc<Self>,
        cut: Cut,
        stored: Stored,
        object: Vec<u8>,
        _memory: OwnedSemaphorePermit,
    ) -> Result<Stored, String> {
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
            let put = self.stores.take(self.storing(create(self.shelf.bucket(), &name, object.into()))).await;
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
