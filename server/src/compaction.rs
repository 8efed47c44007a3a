//! The tasks that run key compaction on this node (docs/contributors/design/compaction.md).
//!
//! Each shard has two tasks on its worker. One runs any pass, and the other only short ones, so that a long pass does
//! not delay the small streams. The long passes of all shards share the memory for their key maps. The tasks do not
//! wake a shard that leads no compacted stream.
//!
//! All decisions are in [`Compactor`] and the shards. A task carries requests between them, and lets a low-priority
//! thread process the replies.

use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use engine::compaction::{BUFFER_BYTES, Compactor, PassError, PassReport, Progress};
use engine::event::{PassFilter, Reply};
use model::{Failure, ShardId, Unavailable};
use node::service::Services;
use node::settings::Settings;
use node::worker::{Worker, spawn_essential};
use ring::rand::{SystemRandom, generate};
use tier::low_priority::lower_thread_priority;
use tokio::sync::{Semaphore, oneshot};

/// Returns the memory that compaction may use while all of its tasks run a pass, in bytes.
pub(crate) fn bytes_max(settings: &Settings, shards_count: u16) -> u64 {
    let classes_count = (settings.storage_classes().len() - 1) * usize::from(settings.class_shards);
    let all_count = usize::from(shards_count) + classes_count;
    let maps_count = full_maps_max(shards_count).min(all_count);
    let maps_bytes = settings.compaction_map_bytes_max.0.saturating_mul(maps_count as u64);
    maps_bytes.saturating_add((all_count * FILTERS.len() * BUFFER_BYTES) as u64)
}

/// The memory for the key maps of a node's long passes. Clones share it.
#[derive(Clone)]
pub(crate) struct MapMemory {
    /// The size of the largest map.
    map_bytes_max: usize,
    permits: Arc<Semaphore>,
}

impl MapMemory {
    /// Creates the memory of a node with `shards_count` regular shards.
    pub(crate) fn new(settings: &Settings, shards_count: u16) -> Self {
        let map_bytes_max = settings.compaction_map_bytes_max.as_usize();
        let permits = Semaphore::new(permits_for(map_bytes_max) as usize * full_maps_max(shards_count));
        Self { map_bytes_max, permits: Arc::new(permits) }
    }
}

/// Starts the tasks for the shards of worker number `index`. They compact the streams in the groups that this node
/// leads.
pub(crate) fn start(worker: &Rc<Worker>, index: u16, workers_count: u16, map_memory: &MapMemory) {
    let router = &worker.services.router;
    let shards = router.shards().chain(router.classes().iter().map(|(_, shard)| *shard));
    for shard in shards.filter(|shard| shard.0 % workers_count == index) {
        for filter in FILTERS {
            spawn_essential("key compaction", run_rounds(Rc::clone(worker), shard, filter, map_memory.clone()));
        }
    }
}

/// Never returns.
async fn run_rounds(worker: Rc<Worker>, shard: ShardId, filter: PassFilter, map_memory: MapMemory) {
    let hash_key: [u8; 16] = generate(&SystemRandom::new()).expect("the system provides random bytes").expose();
    loop {
        tokio::time::sleep(ROUND_PAUSE).await;
        while worker.health.shard(shard).compacted_groups_count == 0 {
            worker.connections.next_tick().await;
        }
        let compactor = Compactor::new(hash_key, map_memory.map_bytes_max, filter);
        if run_round(&worker.services, shard, compactor, &map_memory.permits).await.is_none() {
            tracing::error!(shard = shard.0, "a compaction thread failed to start or panicked; will retry");
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
    }
}

/// Runs a round on one shard. Returns `None` if the thread failed.
async fn run_round(
    services: &Services,
    shard: ShardId,
    mut compactor: Compactor,
    map_memory: &Semaphore,
) -> Option<()> {
    let client = &services.shard_client;
    let mut thread = None;
    let mut map_permit = None;
    compactor.allow_parts(PART_BYTES_MIN);
    loop {
        let request = compactor.request();
        let mut reply = pin!(async move { client.send_local_when_ready(None, shard, request).await.await });
        let Ok(reply) = tokio::time::timeout(STALL_TIME_MAX, &mut reply).await else {
            tracing::warn!(shard = shard.0, "the shard does not respond to key compaction; will retry");
            // The other shards need the memory. This task waits, so that requests do not accumulate in the shard.
            drop((compactor, map_permit));
            drop(reply.await);
            return Some(());
        };
        let progress;
        if compactor.plan().is_some() {
            (compactor, progress) =
                thread.get_or_insert_with(CompactionThread::start).on_reply(compactor, reply).await?;
            map_permit.take_if(|_| compactor.plan().is_none());
        } else {
            progress = compactor.on_reply(reply);
            if let Some(bytes) = compactor.long_map_bytes() {
                map_permit = Some(map_memory.acquire_many(permits_for(bytes)).await.expect("it is never closed"));
            }
        }
        compactor.take_report().iter().for_each(log_report);
        match progress {
            Progress::Continue => {}
            Progress::RetryAfterMs(delay_ms) => tokio::time::sleep(Duration::from_millis(delay_ms.into())).await,
            Progress::Done => return Some(()),
        }
    }
}

/// Returns the number of key maps of the largest size that a node may have. With fewer than two, one stream with many
/// dirty records would stop the long passes of all shards.
fn full_maps_max(shards_count: u16) -> usize {
    usize::from(shards_count / SHARDS_PER_FULL_MAP).max(2)
}

/// Converts the size of a key map to permits of the semaphore, which are KiB.
fn permits_for(map_bytes: usize) -> u32 {
    u32::try_from(map_bytes >> 10).unwrap_or(u32::MAX)
}

fn log_report(PassReport { basin, stream, result }: &PassReport) {
    let basin_id = basin.0;
    match result {
        Ok(summary) => {
            let end_seq_num = summary.end_seq_num;
            let removed_records = summary.removed_count;
            tracing::debug!(basin_id, %stream, end_seq_num, removed_records, "compaction pass finished");
        }
        Err(PassError::Shard(Failure::Unavailable(
            Unavailable::NotLeader | Unavailable::Draining | Unavailable::Halted(_),
        ))) => {
            tracing::debug!(basin_id, %stream, "compaction pass abandoned after a change of leader or settings");
        }
        Err(error) => tracing::warn!(basin_id, %stream, %error, "compaction pass failed; will retry"),
    }
}

/// A thread that processes replies. It ends when this handle is dropped.
struct CompactionThread(mpsc::Sender<Job>);

type Job = (Compactor, Reply, oneshot::Sender<(Compactor, Progress)>);

impl CompactionThread {
    fn start() -> Self {
        let (jobs, queue) = mpsc::channel::<Job>();
        // Unlike a worker, a thread of the blocking pool is not pinned to one CPU, and neither is its child.
        tokio::task::spawn_blocking(move || {
            std::thread::Builder::new().name("compaction".to_owned()).spawn(move || {
                lower_thread_priority();
                for (mut compactor, reply, done) in queue {
                    let progress = compactor.on_reply(reply);
                    drop(done.send((compactor, progress)));
                }
            })
        });
        Self(jobs)
    }

    async fn on_reply(&self, compactor: Compactor, reply: Reply) -> Option<(Compactor, Progress)> {
        let (done, result) = oneshot::channel();
        self.0.send((compactor, reply, done)).ok()?;
        result.await.ok()
    }
}

/// The smallest part of a base except the last, in metered bytes. Each part costs the memory of a stream.
const PART_BYTES_MIN: u64 = 4 << 20;
const SHARDS_PER_FULL_MAP: u16 = 4;
/// The time without a reply after which a round ends. A stalled disk or bucket causes that.
const STALL_TIME_MAX: Duration = Duration::from_secs(60);
const FILTERS: [PassFilter; 2] = [PassFilter::All, PassFilter::Short];
/// The pause between two searches for streams that are due.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
const FAILURE_PAUSE: Duration = Duration::from_secs(60);
