//! Log lines and status events for elections, leader changes, snapshots, peer connections and readiness.
//!
//! The replication core performs no I/O, so this module samples the state that the shards publish and logs the
//! differences. Groups that underwent the same change share one line, which keeps a failover of many groups readable.
//! A change that is undone between two samples shows only as a higher term.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use commands::output::format_count;
use engine::driver::SnapshotEvent;
use model::{GroupId, NodeId};
use peers::Peers;
use replication::control::ClusterMap;

use super::Health;
use super::event_log::EventLog;

/// Logs events until the worker stops. One worker of each node runs this.
pub async fn log_events(peers: &Peers, health: &Health) {
    let leaders = &*peers.leaders;
    let events = &*health.events;
    let mut history = LeaderHistory::default();
    let mut disconnected = BTreeSet::new();
    let mut was_ready = false;
    for sample_number in 0..u64::MAX {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        if sample_number.is_multiple_of(SNAPSHOT_SAMPLES) {
            for (event, groups) in &leaders.snapshot_events.take() {
                log_snapshots(*event, groups, &peers.map(), events);
            }
        }
        let sample = |group| (group, leaders.leader_of(group), leaders.term(group));
        for (change, terms) in history.update(leaders.groups().map(sample)) {
            let map = peers.map();
            change.log(&terms, &map);
            change.record(terms.len(), &map, events);
        }
        disconnected = record_connections(peers, &disconnected, events);
        let readiness = health.readiness.check();
        match readiness {
            Ok(()) if !was_ready => {
                tracing::info!("node is ready");
                events.info("ready", "became ready");
            }
            Err(reason) if was_ready => {
                tracing::warn!(%reason, "node is not ready");
                events.warn("not_ready", format!("stopped being ready: {reason}"));
            }
            Ok(()) | Err(_) => {}
        }
        was_ready = readiness.is_ok();
    }
}

/// Records the connections that were lost or restored. Returns the peers that are disconnected now.
fn record_connections(peers: &Peers, before: &BTreeSet<NodeId>, events: &EventLog) -> BTreeSet<NodeId> {
    let now: BTreeSet<_> = peers.connectivity.unreachable_secs().into_iter().map(|(peer, _)| peer).collect();
    for peer in now.difference(before) {
        events.warn("peer_disconnected", format!("lost its connection to node {}", peers.map().node_name(*peer)));
    }
    for peer in before.difference(&now) {
        events.info("peer_connected", format!("reconnected to node {}", peers.map().node_name(*peer)));
    }
    now
}

fn log_snapshots(event: SnapshotEvent, groups: &BTreeSet<GroupId>, map: &ClusterMap, events: &EventLog) {
    let raft_group_ids = groups.iter().map(|group| group.0.to_string()).collect::<Vec<_>>().join(",");
    let raft_groups = groups.len();
    match event {
        SnapshotEvent::Started => tracing::info!(raft_groups, %raft_group_ids, "snapshot install started"),
        SnapshotEvent::Installed => {
            tracing::info!(raft_groups, %raft_group_ids, "snapshot installed");
            events.info(
                "snapshot",
                format!("installed a snapshot of {}", format_count(raft_groups as u64, "Raft group")),
            );
        }
        SnapshotEvent::LogFull => {
            let reason = "the log is full";
            tracing::warn!(raft_groups, %raft_group_ids, reason, "snapshot install failed; retrying");
        }
        SnapshotEvent::Cancelled => {
            let reason = "the leader is not ahead";
            tracing::info!(raft_groups, %raft_group_ids, reason, "snapshot install cancelled");
        }
        SnapshotEvent::Sent(peer) => {
            let peer = map.node_name(peer);
            tracing::info!(%peer, raft_groups, %raft_group_ids, "snapshot sent");
        }
    }
}

/// A change in the leadership of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LeaderChange {
    /// The group has had no leader for two samples, which is longer than a leadership transfer takes.
    Lost { previous: NodeId },
    /// The first leader since this node started, or the previous leader again.
    Elected { leader: NodeId },
    /// Another node took over.
    Changed { previous: NodeId, leader: NodeId },
}

impl LeaderChange {
    fn log(self, group_terms: &[(GroupId, u64)], map: &ClusterMap) {
        let raft_groups = group_terms.len();
        let terms: Vec<_> = group_terms.iter().map(|(group, term)| format!("{}:{term}", group.0)).collect();
        let raft_group_terms = terms.join(",");
        match self {
            Self::Lost { previous } => {
                let previous_leader = map.node_name(previous);
                tracing::warn!(%previous_leader, raft_groups, %raft_group_terms, "leader lost; election in progress");
            }
            Self::Elected { leader } => {
                let leader = map.node_name(leader);
                tracing::info!(%leader, raft_groups, %raft_group_terms, "leader elected");
            }
            Self::Changed { previous, leader } => {
                let leader = map.node_name(leader);
                let previous_leader = map.node_name(previous);
                tracing::info!(%leader, %previous_leader, raft_groups, %raft_group_terms, "leader changed");
            }
        }
    }

    /// Records the change as an event. Every node observes a new leader, so only that leader records it.
    fn record(self, groups_count: usize, map: &ClusterMap, events: &EventLog) {
        let groups = format_count(groups_count as u64, "Raft group");
        match self {
            Self::Lost { previous } => {
                events.warn(
                    "leader_lost",
                    format!("has no leader for {groups} that node {} led", map.node_name(previous)),
                );
            }
            Self::Elected { leader } if leader == events.node => {
                events.info("leader_elected", format!("was elected leader of {groups}"));
            }
            Self::Changed { previous, leader } if leader == events.node => {
                events.info("leader_changed", format!("took over {groups} from node {}", map.node_name(previous)));
            }
            Self::Elected { .. } | Self::Changed { .. } => {}
        }
    }
}

/// The last known leader of each group.
#[derive(Debug, Default)]
struct LeaderHistory(BTreeMap<GroupId, KnownLeader>);

#[derive(Debug, Clone, Copy)]
struct KnownLeader {
    leader: NodeId,
    term: u64,
    /// Consecutive samples since then in which the group had no leader.
    leaderless_samples: u64,
}

impl LeaderHistory {
    /// Takes the leader and term of each group. Returns each change with the affected groups and their terms.
    fn update(
        &mut self,
        samples: impl IntoIterator<Item = (GroupId, Option<NodeId>, u64)>,
    ) -> BTreeMap<LeaderChange, Vec<(GroupId, u64)>> {
        let mut changes = BTreeMap::<_, Vec<_>>::new();
        for (group, leader, term) in samples {
            if let Some(change) = self.update_group(group, leader, term) {
                changes.entry(change).or_default().push((group, term));
            }
        }
        changes
    }

    fn update_group(&mut self, group: GroupId, leader: Option<NodeId>, term: u64) -> Option<LeaderChange> {
        let Some(leader) = leader else {
            let known = self.0.get_mut(&group)?;
            known.leaderless_samples += 1;
            return (known.leaderless_samples == LOST_SAMPLES).then_some(LeaderChange::Lost { previous: known.leader });
        };
        match self.0.insert(group, KnownLeader { leader, term, leaderless_samples: 0 }) {
            Some(known) if known.leader != leader => Some(LeaderChange::Changed { previous: known.leader, leader }),
            Some(known) if known.term == term && known.leaderless_samples < LOST_SAMPLES => None,
            Some(_) | None => Some(LeaderChange::Elected { leader }),
        }
    }
}

/// Time between samples. Changes within one interval share a line.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Samples per summary of snapshot events. A node installs snapshots one after another, over a longer time.
const SNAPSHOT_SAMPLES: u64 = 4;
/// See [`LeaderChange::Lost`].
const LOST_SAMPLES: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    /// Samples 30 groups with the same leader and term. Returns each change with its number of groups.
    fn sample(history: &mut LeaderHistory, leader: Option<NodeId>, term: u64) -> Vec<(LeaderChange, usize)> {
        let changes = history.update((0..30).map(|group| (GroupId(group), leader, term)));
        changes.into_iter().map(|(change, groups)| (change, groups.len())).collect()
    }

    #[test]
    fn failover_of_many_groups_is_summarised() {
        let history = &mut LeaderHistory::default();
        assert_eq!(sample(history, Some(A), 1), [(LeaderChange::Elected { leader: A }, 30)]);
        assert_eq!(sample(history, Some(A), 1), []);
        assert_eq!(sample(history, None, 1), []);
        assert_eq!(sample(history, None, 1), [(LeaderChange::Lost { previous: A }, 30)]);
        assert_eq!(sample(history, None, 2), [], "a lasting outage is logged once");
        assert_eq!(sample(history, Some(B), 3), [(LeaderChange::Changed { previous: A, leader: B }, 30)]);
        assert_eq!(sample(history, Some(B), 4), [(LeaderChange::Elected { leader: B }, 30)]);
    }
}
