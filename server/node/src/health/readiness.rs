//! Readiness: whether this node has current metadata, which every request needs.
//!
//! Knowing a leader is not enough, because the connection to it may be broken or it may be unable to commit. The node
//! therefore probes the leader of the metadata group over the path that client requests take, and waits for its own
//! replica. It is ready while a probe has passed within the time that a request waits for a leader.
//!
//! A halted node is never ready, so that a load balancer sends clients to another deployment.
//!
//! Data groups do not count. One without a quorum is unavailable through every node, and would remove all of them from
//! their load balancer. See docs/contributors/design/operations.md#health-checks and
//! docs/contributors/design/peers.md#forwarding.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine::event::{Op, Reply};
use engine::metadata::token_lease::may_renew;
use model::{GroupId, Halt};
use peers::Peers;
use telemetry::tier_health::TierHealth;
use tokio::time::{Instant, sleep, timeout};

use crate::auth::Access;
use crate::shard_client::{ELECTION_TIME_MAX, ShardClient};

/// The result of the probes, shared by all workers.
#[derive(Debug)]
pub struct Readiness {
    /// A node without peers needs no probes.
    has_peers: bool,
    tier: Arc<TierHealth>,
    /// Time of the last successful probe.
    passed_at: Mutex<Option<Instant>>,
}

/// The error of a node that is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// No probe has passed recently.
    #[error("the metadata Raft group is unavailable through this node")]
    NoMetadata,
    /// The node rejects all writes.
    #[error("{}", .0.message())]
    Halted(Halt),
}

impl Readiness {
    /// Creates the state of a node that has not sent a probe yet.
    pub(super) const fn new(has_peers: bool, tier: Arc<TierHealth>) -> Self {
        Self { has_peers, tier, passed_at: Mutex::new(None) }
    }

    /// Checks that the node is not halted, and that a probe has passed recently.
    ///
    /// # Errors
    /// The reason why the node is not ready.
    pub fn check(&self) -> Result<(), NotReady> {
        if let Some(halt) = self.tier.halt() {
            return Err(NotReady::Halted(halt));
        }
        let is_ready = !self.has_peers || self.lock().is_some_and(|at| at.elapsed() <= ELECTION_TIME_MAX);
        if is_ready { Ok(()) } else { Err(NotReady::NoMetadata) }
    }

    /// Returns the seconds since this node stopped being ready, or `None` if it is ready or has never been.
    pub fn not_ready_secs(&self) -> Option<u64> {
        let passed_at = (*self.lock())?;
        Some(passed_at.elapsed().checked_sub(ELECTION_TIME_MAX)?.as_secs())
    }

    /// Sends probes until the worker stops. One worker of each node runs this.
    pub async fn probe(&self, client: &ShardClient, peers: &Peers) {
        loop {
            while !timeout(ELECTION_TIME_MAX, has_current_metadata(client, peers)).await.unwrap_or(false) {
                sleep(RETRY_INTERVAL).await;
            }
            self.record_success();
            sleep(PROBE_INTERVAL).await;
        }
    }

    fn record_success(&self) {
        *self.lock() = Some(Instant::now());
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.passed_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Probes the leader of `group` once. Returns its commit index, or `None` if the [`Op::Probe`] fails.
pub(super) async fn commit_index(client: &ShardClient, group: GroupId, needs_all: bool) -> Option<u64> {
    let reply = client.authorized(&Access::INTERNAL).submit(Op::Probe { group, needs_all }).ok()?.await;
    if let Reply::Applied(index) = reply { Some(index) } else { None }
}

async fn has_current_metadata(client: &ShardClient, peers: &Peers) -> bool {
    let group = GroupId::METADATA;
    // The probe uses the connections of this worker, but clients reach every worker.
    if peers.leaders.remote_leader(group).is_some_and(|leader| peers.connectivity.is_unreachable(leader)) {
        return false;
    }
    let Some(index) = commit_index(client, group, false).await else { return false };
    client.has_applied(peers.me, group, index).await && may_renew(&peers.map(), peers.me)
}

/// Time between probes while they pass.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Time between probes while they fail.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_is_ready_while_a_recent_probe_has_passed() {
        let readiness = Readiness::new(true, Arc::default());
        assert_eq!(readiness.check(), Err(NotReady::NoMetadata), "no probe has passed yet");
        readiness.record_success();
        advance(Duration::from_secs(2)).await;
        assert_eq!(readiness.check(), Ok(()), "a failover fits into this gap");
        advance(Duration::from_secs(3)).await;
        assert_eq!((readiness.check(), readiness.not_ready_secs()), (Err(NotReady::NoMetadata), Some(2)));
    }
}
