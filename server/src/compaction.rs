//! The task that runs key compaction for all shards of this node, one stream at a time.
//!
//! All decisions are in [`Compactor`] and the shards. This task carries requests between them, lets a low-priority
//! thread process the replies, and pauses while append latency suffers (ADR 0041).

use std::sync::mpsc;
use std::time::Duration;

use engine::compaction::{BUFFER_BYTES, Compactor, PassError, PassReport, Progress};
use engine::event::Reply;
use model::{Failure, ShardId, Unavailable};
use node::service::Services;
use node::settings::Settings;
use node::shard_client::ShardClient;
use ring::rand::{SystemRandom, generate};
use tier::low_priority::lower_thread_priority;
use tokio::sync::oneshot;

/// Returns the memory that compaction may use during a pass, in bytes.
pub(crate) const fn bytes_max(settings: &Settings) -> u64 {
    settings.compaction_map_bytes_max.0.saturating_add(BUFFER_BYTES as u64)
}

/// Compacts the streams that are due in the groups that this node leads. Never returns.
pub(crate) async fn run(services: &Services, map_bytes_max: usize) {
    let hash_key: [u8; 16] = generate(&SystemRandom::new()).expect("the system provides random bytes").expose();
    let class_shards = services.router.classes().iter().map(|(_, shard)| *shard);
    let shards: Vec<ShardId> = services.router.shards().chain(class_shards).collect();
    loop {
        tokio::time::sleep(ROUND_PAUSE).await;
        for shard in &shards {
            if run_round(&services.shard_client, *shard, Compactor::new(hash_key, map_bytes_max)).await.is_none() {
                tracing::error!(shard = shard.0, "the compaction thread failed to start or panicked; will retry");
                tokio::time::sleep(FAILURE_PAUSE).await;
            }
        }
    }
}

/// Runs a round on one shard. Returns `None` if the thread failed.
async fn run_round(client: &ShardClient, shard: ShardId, mut compactor: Compactor) -> Option<()> {
    let mut thread = None;
    loop {
        let reply = client.send_local_when_ready(None, shard, compactor.request()).await.await;
        let progress;
        if compactor.is_in_pass() {
            (compactor, progress) =
                thread.get_or_insert_with(CompactionThread::start).on_reply(compactor, reply).await?;
        } else {
            progress = compactor.on_reply(reply);
        }
        compactor.take_report().iter().for_each(log_report);
        match progress {
            Progress::Continue if client.is_throttled() => tokio::time::sleep(THROTTLED_PAUSE).await,
            Progress::Continue => {}
            Progress::RetryAfterMs(delay_ms) => tokio::time::sleep(Duration::from_millis(delay_ms.into())).await,
            Progress::Done => return Some(()),
        }
    }
}

fn log_report(PassReport { basin, stream, result }: &PassReport) {
    let basin_id = basin.0;
    match result {
        Ok(summary) => {
            let (end_seq_num, removed_records) = (summary.end_seq_num, summary.removed_count);
            tracing::debug!(basin_id, %stream, end_seq_num, removed_records, "compaction pass finished");
        }
        Err(PassError::Shard(Failure::Unavailable(Unavailable::NotLeader | Unavailable::Draining))) => {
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

/// The pause between two searches for streams that are due.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// The pause after each request while append latency suffers. A request reads up to 4 MiB or writes about 1 MiB.
const THROTTLED_PAUSE: Duration = Duration::from_millis(10);
const FAILURE_PAUSE: Duration = Duration::from_secs(60);
