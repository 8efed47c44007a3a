//! The check behind `/caughtupz`: all replicas are caught up, so the next node may be stopped.
//!
//! A stale success could cost the cluster its quorum, so nothing is cached. Each check fetches the commit index of
//! every group from its leader, then waits for every node to apply that entry. See ADR 0039.

use std::fmt;
use std::time::Duration;

use engine::event::{Op, Reply};
use model::GroupId;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::Health;
use super::readiness::{NotReady, commit_index, has_applied};
use crate::service::join_all;
use crate::shard_client::ShardClient;
use crate::shard_client::router::Router;

/// Runs the checks of one worker. The endpoint needs no token, so concurrent requests share a check.
#[derive(Debug, Default)]
pub(crate) struct CaughtUpCheck {
    /// Start time and result of the latest check. Locked while a check runs.
    latest: Mutex<Option<(Instant, Result<(), NotCaughtUp>)>>,
}

/// The reason why another node must not be stopped yet.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NotCaughtUp {
    /// Requests fail through this node.
    NotReady(NotReady),
    /// This node cannot vote in this many groups.
    NonVoting(u64),
    /// In this many groups, a replica is unreachable or lacks committed entries.
    Lagging(usize),
}

impl fmt::Display for NotCaughtUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotReady(reason) => reason.fmt(f),
            Self::NonVoting(count) => write!(f, "this node cannot vote in {count} groups until it has caught up"),
            Self::Lagging(count) => write!(f, "{count} groups have a replica that is unreachable or behind"),
        }
    }
}

impl CaughtUpCheck {
    /// Returns the result of a check that started after this call did.
    ///
    /// # Errors
    /// [`NotCaughtUp`] with the first condition that is not met.
    pub(crate) async fn check(
        &self,
        client: &ShardClient,
        router: &Router,
        health: &Health,
    ) -> Result<(), NotCaughtUp> {
        let requested_at = Instant::now();
        let mut latest = self.latest.lock().await;
        if let Some((started_at, result)) = *latest {
            if started_at > requested_at {
                return result;
            }
            sleep_until(started_at + CHECK_INTERVAL_MIN).await;
        }
        let started_at = Instant::now();
        let result = check_groups(client, router, health).await;
        *latest = Some((started_at, result));
        result
    }
}

async fn check_groups(client: &ShardClient, router: &Router, health: &Health) -> Result<(), NotCaughtUp> {
    health.readiness.check().map_err(NotCaughtUp::NotReady)?;
    let non_voting_count = health.non_voting_count();
    if non_voting_count > 0 {
        return Err(NotCaughtUp::NonVoting(non_voting_count));
    }
    let groups = health.readiness.groups().into_iter();
    let checks = groups.map(|group| Box::pin(timeout(LAG_MAX, is_replicated(client, router, group))));
    let results = join_all(checks.collect()).await;
    match results.iter().filter(|result| !matches!(result, Ok(true))).count() {
        0 => Ok(()),
        count => Err(NotCaughtUp::Lagging(count)),
    }
}

/// Waits until every node has applied the entries of `group` that are committed now.
async fn is_replicated(client: &ShardClient, router: &Router, group: GroupId) -> bool {
    // A replica that receives entries but cannot send acknowledgements applies them too, and is of no use to a quorum.
    let Some(index) = commit_index(client, router, group, true).await else { return false };
    let Some(peers) = client.broadcast(&Op::AwaitApplied { group, index }) else { return false };
    has_applied(client, router, group, index).await
        && join_all(peers).await.iter().all(|reply| matches!(reply, Reply::Done))
}

/// A replica that needs longer to apply a committed entry counts as behind.
const LAG_MAX: Duration = Duration::from_secs(2);
/// Minimum time between the starts of two checks on one worker.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);
