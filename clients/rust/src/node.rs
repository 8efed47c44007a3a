//! A node of the cluster, and whether it can be used.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::connection::Pool;
use crate::runtime::lock;

/// A configured endpoint or an advertised address.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) pool: Pool,
    /// For an advertised address, the ID that a probe must return before the node receives credentials.
    pub(crate) cluster_id: Option<String>,
    health: Mutex<Health>,
}

#[derive(Debug)]
struct Health {
    is_up: bool,
    is_probing: bool,
    failed_at: Option<Instant>,
    /// The time from `failed_at` to the next probe. Only a successful call shortens it, because a node whose calls time
    /// out may still respond to probes.
    probe_delay: Duration,
}

impl Node {
    pub(crate) const fn new(pool: Pool, cluster_id: Option<String>) -> Self {
        let is_up = cluster_id.is_none();
        let health = Health { is_up, is_probing: false, failed_at: None, probe_delay: Duration::ZERO };
        Self { pool, cluster_id, health: Mutex::new(health) }
    }

    pub(crate) fn is_up(&self) -> bool {
        lock(&self.health).is_up
    }

    /// Returns a key that sorts nodes which are up first, and then those whose failure is oldest.
    pub(crate) fn down_since(&self) -> Option<Instant> {
        let health = lock(&self.health);
        health.failed_at.filter(|_| !health.is_up)
    }

    pub(crate) fn record_success(&self) {
        let mut health = lock(&self.health);
        // Only a probe can confirm an advertised address.
        health.is_up |= self.cluster_id.is_none();
        health.probe_delay = Duration::ZERO;
    }

    /// Records a response to a probe that was not due.
    pub(crate) fn confirm(&self) {
        lock(&self.health).is_up = true;
    }

    pub(crate) fn record_failure(&self) {
        self.pool.clear();
        let mut health = lock(&self.health);
        // Requests that fail together count once.
        if std::mem::take(&mut health.is_up) {
            health.delay_probes();
        }
        health.failed_at = Some(Instant::now());
    }

    /// Returns true if a probe is due. The caller must then send it, and call [`Self::finish_probe`].
    pub(crate) fn start_probe(&self) -> bool {
        let mut health = lock(&self.health);
        let is_idle = !health.is_up && !health.is_probing;
        let is_due = is_idle && health.failed_at.is_none_or(|failed_at| failed_at.elapsed() >= health.probe_delay);
        health.is_probing |= is_due;
        is_due
    }

    pub(crate) fn finish_probe(&self, is_confirmed: bool) {
        let mut health = lock(&self.health);
        health.is_probing = false;
        if is_confirmed {
            health.is_up = true;
        } else if !health.is_up {
            self.pool.clear();
            health.delay_probes();
            health.failed_at = Some(Instant::now());
        }
    }
}

impl Health {
    fn delay_probes(&mut self) {
        self.probe_delay = (self.probe_delay * 2).clamp(PROBE_DELAY_MIN, PROBE_DELAY_MAX);
    }
}

const PROBE_DELAY_MIN: Duration = Duration::from_millis(100);
const PROBE_DELAY_MAX: Duration = Duration::from_secs(30);
