//! The check behind `/caughtupz`: all replicas are caught up, so the next node may be stopped.
//!
//! A stale success could cost the cluster its quorum, so nothing is cached. Each check fetches the commit index of
//! every group from its leader, then waits for every node to apply that entry. See ADR 0039.
//!
//! With `?scope=node`, it waits only for this node. Kubernetes uses that as a startup probe (ADR 0048).

use std::fmt;
use std::time::Duration;

use api::{ApiError, Code};
use engine::event::{Op, Reply};
use futures_util::future::join_all;
use model::GroupId;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::Health;
use super::readiness::{NotReady, commit_index, has_applied};
use crate::shard_client::ShardClient;
use crate::shard_client::router::Router;

/// Runs the checks of one worker. The endpoint needs no token, so concurrent requests share a check.
#[derive(Debug, Default)]
pub struct CaughtUpCheck {
    cluster: LatestCheck,
    node: LatestCheck,
}

/// Start time and result of the latest check. Locked while a check runs.
type LatestCheck = Mutex<Option<(Instant, Result<(), NotCaughtUp>)>>;

/// The replicas that must be caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaughtUpScope {
    /// The replicas of all nodes.
    Cluster,
    /// The replicas of this node.
    Node,
}

impl CaughtUpScope {
    /// Parses the query string of a request. Other parameters than `scope` are ignored.
    ///
    /// # Errors
    /// 400 `bad_query` if the scope is unknown.
    pub fn from_query(query: Option<&str>) -> Result<Self, ApiError> {
        match query.unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("scope=")) {
            None | Some("cluster") => Ok(Self::Cluster),
            Some("node") => Ok(Self::Node),
            Some(_) => Err(ApiError::new(Code::BadQuery, "`scope` must be `cluster` or `node`")),
        }
    }
}

/// The reason why another node must not be stopped yet.
#[derive(Debug, Clone, Copy)]
pub enum NotCaughtUp {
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
    pub async fn check(
        &self,
        scope: CaughtUpScope,
        client: &ShardClient,
        router: &Router,
        health: &Health,
    ) -> Result<(), NotCaughtUp> {
        let requested_at = Instant::now();
        let mut latest = match scope {
            CaughtUpScope::Cluster => self.cluster.lock().await,
            CaughtUpScope::Node => self.node.lock().await,
        };
        if let Some((started_at, result)) = *latest {
            if started_at > requested_at {
                return result;
            }
            sleep_until(started_at + CHECK_INTERVAL_MIN).await;
        }
        let started_at = Instant::now();
        let result = check_groups(scope, client, router, health).await;
        *latest = Some((started_at, result));
        result
    }
}

async fn check_groups(
    scope: CaughtUpScope,
    client: &ShardClient,
    router: &Router,
    health: &Health,
) -> Result<(), NotCaughtUp> {
    health.readiness.check().map_err(NotCaughtUp::NotReady)?;
    let non_voting_count = health.non_voting_count();
    if non_voting_count > 0 {
        return Err(NotCaughtUp::NonVoting(non_voting_count));
    }
    let groups = health.readiness.groups().into_iter();
    let checks = groups.map(|group| timeout(LAG_MAX, is_replicated(scope, client, router, group)));
    let results = join_all(checks).await;
    match results.iter().filter(|result| !matches!(result, Ok(true))).count() {
        0 => Ok(()),
        count => Err(NotCaughtUp::Lagging(count)),
    }
}

/// Waits until every node in `scope` has applied the entries of `group` that are committed now.
async fn is_replicated(scope: CaughtUpScope, client: &ShardClient, router: &Router, group: GroupId) -> bool {
    if scope == CaughtUpScope::Node {
        let Some(index) = commit_index(client, router, group, false).await else { return false };
        return has_applied(client, router, group, index).await;
    }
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
