//! The state that a node's threads share, and each shard's view of it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use model::{Routes, ShardId};

use super::basins::BasinDirectory;
use super::clock::Clock;
use super::device::DurabilityOp;
use super::doorbell::Doorbell;
use super::files::LogDir;
use super::mailbox::Inbox;
use super::peers::PeerLanes;
use super::throttle::Throttle;
use super::tier::TierDesk;
use super::tokens::TokenDirectory;
use crate::shard::{ShardConfig, ShardStats};

/// State shared by all threads of a node.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) clock: Clock,
    pub(super) throttle: Throttle,
    pub(super) durability: DurabilityOp,
    pub(super) write_here_bytes_max: usize,
    pub(super) pin_threads: bool,
    pub(super) routes: Routes,
    pub(super) basins: Arc<BasinDirectory>,
    pub(super) tokens: Arc<TokenDirectory>,
    /// The inbox of each shard.
    pub(super) inboxes: Arc<[Arc<Inbox>]>,
    /// The outgoing peer queues, or `None` on a single node.
    pub(super) peers: Option<Arc<PeerLanes>>,
    /// Handle to the tier, if one is configured.
    pub(super) tier: Option<TierDesk>,
    /// The doorbell of each worker.
    pub(super) fronts: Vec<Arc<Doorbell>>,
    /// The published statistics of each shard.
    pub(super) boards: Vec<Board>,
}

/// The statistics that a shard has published, as of its last sleep or at most `STATS_INTERVAL_US` ago.
#[derive(Debug, Default)]
pub(super) struct Board {
    stats: Mutex<ShardStats>,
    /// True if the shard is draining, and all accepted requests are durable and have replies.
    drained: AtomicBool,
}

impl Board {
    pub(super) fn show(&self, stats: ShardStats, drained: bool) {
        *self.stats.lock().unwrap_or_else(PoisonError::into_inner) = stats;
        self.drained.store(drained, Ordering::Release);
    }

    pub(super) fn stats(&self) -> ShardStats {
        *self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn drained(&self) -> bool {
        self.drained.load(Ordering::Acquire)
    }
}

/// A shard's ID and its access to the shared state.
#[derive(Debug, Clone)]
pub(super) struct Seat {
    pub(super) shard: ShardId,
    pub(super) shared: Arc<Shared>,
}

impl Seat {
    pub(super) fn inbox(&self) -> &Arc<Inbox> {
        &self.shared.inboxes[usize::from(self.shard.0)]
    }

    pub(super) fn board(&self) -> &Board {
        &self.shared.boards[usize::from(self.shard.0)]
    }
}

/// Everything needed to recover and start a shard.
pub(super) struct Room {
    pub(super) seat: Seat,
    pub(super) log: LogDir,
    pub(super) config: ShardConfig,
    pub(super) direct: bool,
}
