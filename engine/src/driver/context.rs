//! The state that a node's threads share, and each shard's view of it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use model::{Routes, ShardId};
use replication::control;

use super::abort::exit_on_device_failure;
use super::basins::BasinDirectory;
use super::clock::Clock;
use super::cluster_directory::ClusterDirectory;
use super::doorbell::Doorbell;
use super::drives::{Drive, Drives};
use super::io::segment_files::LogDir;
use super::leaders::Leaders;
use super::mailbox::Inbox;
use super::peers::PeerLanes;
use super::tier::TierHandle;
use super::tokens::TokenDirectory;
use crate::allowances::{Ledger, Resources, ShardUsage};
use crate::shard::{CorruptRange, ShardConfig, ShardStats};

/// State shared by all threads of a node.
#[derive(Debug)]
pub(super) struct SharedState {
    pub(super) clock: Clock,
    pub(super) drives: Arc<Drives>,
    pub(super) blocking_write_bytes_max: usize,
    pub(super) pin_threads: bool,
    pub(super) idle_read_bytes_max: usize,
    pub(super) routes: Routes,
    pub(super) basins: Arc<BasinDirectory>,
    pub(super) tokens: Arc<TokenDirectory>,
    pub(super) cluster: Arc<ClusterDirectory>,
    /// The allowances of the shards, except those of storage classes.
    pub(super) ledger: Mutex<Ledger>,
    /// The inbox of each shard.
    pub(super) inboxes: Arc<[Arc<Inbox>]>,
    pub(super) leaders: Arc<Leaders>,
    /// The outgoing peer queues, or `None` on a single node.
    pub(super) peers: Option<Arc<PeerLanes>>,
    /// Handle to the tier, if one is configured.
    pub(super) tier: Option<TierHandle>,
    /// The doorbell of each worker.
    pub(super) workers: Vec<Arc<Doorbell>>,
    /// The published statistics of each shard.
    pub(super) published_stats: Vec<PublishedStats>,
}

/// The statistics that a shard has published, as of its last sleep or at most `STATS_INTERVAL_US` ago.
#[derive(Debug, Default)]
pub(super) struct PublishedStats {
    stats: Mutex<ShardStats>,
    pub(super) corrupt_ranges: Mutex<Vec<CorruptRange>>,
    /// True if the shard is draining, and all accepted requests are durable and have replies.
    is_drained: AtomicBool,
    /// The size of the write in which the shard's thread is blocked, or 0. The shard publishes nothing meanwhile.
    blocking_write_bytes: AtomicU64,
}

impl PublishedStats {
    pub(super) fn publish(&self, stats: ShardStats, is_drained: bool) {
        *self.stats.lock().unwrap_or_else(PoisonError::into_inner) = stats;
        self.is_drained.store(is_drained, Ordering::Release);
    }

    pub(super) fn stats(&self) -> ShardStats {
        let stats = *self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        ShardStats {
            pending_bytes: stats.pending_bytes.max(self.blocking_write_bytes.load(Ordering::Relaxed)),
            ..stats
        }
    }

    pub(super) fn set_blocking_write_bytes(&self, bytes: usize) {
        self.blocking_write_bytes.store(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Acquire)
    }
}

/// A shard's ID and its access to the shared state.
#[derive(Debug, Clone)]
pub(super) struct ShardContext {
    pub(super) shard: ShardId,
    pub(super) shared: Arc<SharedState>,
}

impl ShardContext {
    pub(super) fn inbox(&self) -> &Arc<Inbox> {
        &self.shared.inboxes[usize::from(self.shard.0)]
    }

    pub(super) fn drive(&self) -> &Drive {
        self.shared.drives.of_shard(self.shard)
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.shared.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls [`Ledger::renew`], and wakes the shards whose allowances that has made outdated.
    pub(super) fn renew_allowance(&self, usage: ShardUsage) -> Option<Resources> {
        let mut ledger = self.ledger();
        let allowance = ledger.renew(self.shard, usage)?;
        self.notify_outdated(ledger);
        Some(allowance)
    }

    fn retire_allowance(&self) {
        let mut ledger = self.ledger();
        ledger.retire(self.shard);
        self.notify_outdated(ledger);
    }

    fn notify_outdated(&self, mut ledger: MutexGuard<'_, Ledger>) {
        let outdated = ledger.take_outdated();
        drop(ledger);
        for inbox in outdated.into_iter().map(|shard| &self.shared.inboxes[usize::from(shard.0)]) {
            inbox.set_flag(&inbox.is_allowance_outdated);
        }
    }

    /// Reports that the shard's drive has failed. Exits the process, unless the node can continue without the drive. In
    /// that case, each shard of the drive stops, and then calls [`ShardContext::go_offline`]. Any thread may call this.
    pub(super) fn fail_drive(&self, reason: &str) {
        let drive = self.drive();
        let drives = &self.shared.drives;
        let path = drive.path.display();
        if drives.all().len() == 1 {
            exit_on_device_failure(reason);
        } else if !drives.can_lose(self.shard) {
            exit_on_device_failure(&format!("drive {path}: {reason}"));
        } else if drive.fail(reason.to_owned()) {
            tracing::error!(drive = %path, error = %reason, "drive failed; stopping its shards");
            for inbox in drive.shards.iter().map(|shard| &self.shared.inboxes[usize::from(shard.0)]) {
                inbox.set_flag(&inbox.stop);
            }
        }
    }

    /// Announces that the shard does not run until the next start, because its drive is in `state`.
    pub(super) fn go_offline(&self, state: control::DriveState) {
        let shared = &self.shared;
        // The routes change first, so that the retries of the failed requests go to other nodes.
        shared.leaders.set_offline(self.shard, state);
        self.inbox().close(self.shard, &shared.workers);
        self.published_stats().publish(ShardStats::default(), true);
        self.retire_allowance();
        // A storage-class shard closes when this node no longer leads its host group.
        shared.routes.classes().iter().for_each(|(_, class)| shared.inboxes[usize::from(class.0)].doorbell.ring());
    }

    pub(super) fn published_stats(&self) -> &PublishedStats {
        &self.shared.published_stats[usize::from(self.shard.0)]
    }
}

/// Everything needed to recover and start a shard.
pub(super) struct ShardSetup {
    pub(super) context: ShardContext,
    pub(super) log: LogDir,
    pub(super) config: ShardConfig,
    pub(super) direct: bool,
}
