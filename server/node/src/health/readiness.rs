//! Readiness: whether requests for Native streams succeed through this node.
//!
//! Knowing a leader is not enough, because the connection to it may be broken or it may be unable to commit. The node
//! therefore probes the leader of every group over the path that client requests take. The node is ready while every
//! group has passed a probe within the time that a request waits for a leader. See ADR 0039.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine::event::{Op, Reply};
use futures_util::future::join_all;
use model::GroupId;
use peers::Peers;
use peers::membership::NodeId;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::auth::Access;
use crate::shard_client::router::Router;
use crate::shard_client::{ELECTION_TIME_MAX, ShardClient};

/// Probe results, shared by all workers.
#[derive(Debug)]
pub struct Readiness {
    /// Time of the last successful probe, by group. Empty on a node without peers, which is always ready.
    passed_at: Mutex<BTreeMap<GroupId, Option<Instant>>>,
}

/// The reason why a node is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotReady {
    unavailable_count: usize,
    groups_count: usize,
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { unavailable_count, groups_count } = self;
        write!(f, "{unavailable_count} of {groups_count} groups are unavailable through this node")
    }
}

impl Readiness {
    /// Creates the state of a node that has not probed any of `groups` yet.
    pub(super) fn new(groups: impl IntoIterator<Item = GroupId>) -> Self {
        Self { passed_at: Mutex::new(groups.into_iter().map(|group| (group, None)).collect()) }
    }

    /// Checks that every group has passed a probe recently.
    ///
    /// # Errors
    /// [`NotReady`] with the number of groups that have not.
    pub fn check(&self) -> Result<(), NotReady> {
        let passed_at = self.lock();
        let is_recent = |at: Instant| at.elapsed() <= ELECTION_TIME_MAX;
        let unavailable_count = passed_at.values().filter(|at| !at.is_some_and(is_recent)).count();
        if unavailable_count == 0 { Ok(()) } else { Err(NotReady { unavailable_count, groups_count: passed_at.len() }) }
    }

    /// Returns the seconds since this node stopped being ready, or `None` if it is ready or has never been.
    pub fn not_ready_secs(&self) -> Option<u64> {
        // `None` sorts first, so a group that has never passed a probe yields `None`.
        let oldest_pass = self.lock().values().copied().min().flatten()?;
        Some(oldest_pass.elapsed().checked_sub(ELECTION_TIME_MAX)?.as_secs())
    }

    /// Probes all groups until the worker stops. One worker of each node runs this.
    pub async fn probe_groups(&self, client: &ShardClient, router: &Router, peers: &Peers) {
        let probes = self.groups().into_iter().map(|group| self.probe_group(client, router, peers, group));
        join_all(probes).await;
    }

    /// Returns the replicated groups.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.lock().keys().copied().collect()
    }

    async fn probe_group(&self, client: &ShardClient, router: &Router, peers: &Peers, group: GroupId) {
        // Skipping missed ticks keeps all groups on one schedule, so that their probes are sent together.
        let mut ticks = interval(PROBE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            while !timeout(ELECTION_TIME_MAX, is_available(client, router, peers, group)).await.unwrap_or(false) {
                sleep(RETRY_INTERVAL).await;
            }
            self.record_success(group);
        }
    }

    fn record_success(&self, group: GroupId) {
        self.lock().insert(group, Some(Instant::now()));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, Option<Instant>>> {
        self.passed_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Probes the leader of `group` once. Returns its commit index, or `None` if the [`Op::Probe`] fails.
pub(super) async fn commit_index(
    client: &ShardClient,
    router: &Router,
    group: GroupId,
    needs_all: bool,
) -> Option<u64> {
    let reply =
        client.authorized(&Access::INTERNAL).submit(router.shard(group), Op::Probe { group, needs_all }).ok()?.await;
    if let Reply::Applied(index) = reply { Some(index) } else { None }
}

/// Waits until the local replica of `group` has applied entry `index`. Returns false if the shard gives up.
pub(super) async fn has_applied(client: &ShardClient, router: &Router, group: GroupId, index: u64) -> bool {
    let Ok(pending) = client.send_local(None, router.shard(group), Op::AwaitApplied { group, index }) else {
        return false;
    };
    matches!(pending.await, Reply::Done)
}

async fn is_available(client: &ShardClient, router: &Router, peers: &Peers, group: GroupId) -> bool {
    // The probe uses the connections of this worker, but clients reach every worker.
    if peers.leaders.leader_of(group).is_some_and(|leader| peers.connectivity.unreachable().contains(&NodeId(leader.0)))
    {
        return false;
    }
    let Some(index) = commit_index(client, router, group, false).await else { return false };
    // Every request looks up its basin and access token in the local replica of the metadata group.
    group != GroupId::METADATA || has_applied(client, router, group, index).await
}

/// Time between probes of an available group.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Time between probes of an unavailable group.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_is_ready_while_every_group_has_passed_a_recent_probe() {
        let readiness = Readiness::new([GroupId(0), GroupId(1)]);
        let one_unavailable = Err(NotReady { unavailable_count: 1, groups_count: 2 });
        readiness.record_success(GroupId(0));
        assert_eq!(readiness.check(), one_unavailable, "group 1 has never passed");
        readiness.record_success(GroupId(1));
        advance(Duration::from_secs(2)).await;
        assert_eq!(readiness.check(), Ok(()), "a failover fits into this gap");
        readiness.record_success(GroupId(0));
        advance(Duration::from_secs(2)).await;
        assert_eq!(readiness.check(), one_unavailable);
    }
}
