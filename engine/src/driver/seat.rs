//! What the threads of a node share, where one shard sits among them, and what it starts with.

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

/// Shared by all threads of a node.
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
    /// By shard.
    pub(super) inboxes: Arc<[Arc<Inbox>]>,
    /// Where there are other nodes.
    pub(super) peers: Option<Arc<PeerLanes>>,
    /// Whoever has the tier, if there is one.
    pub(super) tier: Option<TierDesk>,
    /// By front.
    pub(super) fronts: Vec<Arc<Doorbell>>,
    /// By shard.
    pub(super) boards: Vec<Board>,
}

/// What a shard shows of itself, as it was when it last rested or [`super::carry::SHOW_US`] ago.
#[derive(Debug, Default)]
pub(super) struct Board {
    stats: Mutex<ShardStats>,
    /// It was told to drain, and everything it accepted is durable and answered.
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

/// One shard's place.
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

/// Where a shard works and what it is made of.
pub(super) struct Room {
    pub(super) seat: Seat,
    pub(super) log: LogDir,
    pub(super) config: ShardConfig,
    pub(super) direct: bool,
}
