//! Derives the health of a cluster and its conditions from a survey.
//!
//! - Healthy: all nodes are up and caught up, and none reports a condition.
//! - Unavailable: a group has no leader, or no node is ready.
//! - Degraded: anything else.

use api::admin::{ClusterCondition, ClusterHealth};
use peers::handshake::{LedGroup, NodeStatus};
use peers::membership::NodeId;

use crate::survey::SurveyedNode;
use crate::tier_check::find_tier_mismatch;

/// The facts from which the health follows.
pub(crate) struct Findings<'a> {
    /// The node whose membership was surveyed.
    pub(crate) reporter: &'a NodeStatus,
    pub(crate) nodes: &'a [SurveyedNode<'a>],
    /// The members that responded as nodes of another cluster. They have no status in `nodes`.
    pub(crate) foreign_nodes: &'a [NodeId],
    /// The number of groups that have a leader.
    pub(crate) leaders_count: usize,
}

impl Findings<'_> {
    /// Returns the health, and the line that explains it.
    pub(crate) fn health(&self, conditions: &[ClusterCondition]) -> (ClusterHealth, String) {
        let reason = self.identity_problem().unwrap_or_else(|| self.service_level(!conditions.is_empty()));
        if self.are_all_up() && self.leaderless_count() == 0 && self.is_caught_up() && conditions.is_empty() {
            let warning = self.quorum_critical_zone().map_or_else(String::new, |(zone, count)| {
                format!(", but losing zone {zone} ({count} of {} nodes) would lose the quorum", self.nodes.len())
            });
            return (ClusterHealth::Healthy, format!("HEALTHY: {reason}{warning}"));
        }
        // A node that cannot be queried may be ready, and may lead the groups that seem to have no leader.
        if !self.has_certificate_error() && (self.leaderless_count() > 0 || self.is_none_ready()) {
            (ClusterHealth::Unavailable, format!("UNAVAILABLE: {reason}"))
        } else {
            (ClusterHealth::Degraded, format!("DEGRADED: {reason}"))
        }
    }

    /// Returns the conditions of the nodes, followed by those of their links, their readiness and their tiers.
    pub(crate) fn conditions(&self) -> Vec<ClusterCondition> {
        let on = |node: NodeId, message| ClusterCondition { node: Some(node.to_string()), message };
        let mut conditions = Vec::new();
        for node in self.nodes {
            conditions.extend(self.node_conditions(node).map(|message| on(node.member.id, message)));
        }
        conditions.extend(self.broken_links().map(|(from, to)| {
            let since = format_since(outage_secs([from].into_iter(), to));
            on(from.id, format!("broken link: node {} cannot connect to node {to}{since}", from.id))
        }));
        conditions.extend(self.statuses().filter_map(|node| {
            let (reason, since) = (node.not_ready.as_ref()?, format_since(node.not_ready_secs));
            Some(on(node.id, format!("node {} is not ready: {reason}{since}", node.id)))
        }));
        // The nodes report a tier mismatch themselves once they have detected it.
        let unreported = find_tier_mismatch(self.statuses())
            .filter(|mismatch| !conditions.iter().any(|condition| condition.message.contains(&mismatch.text)));
        conditions.extend(unreported.map(|mismatch| ClusterCondition { node: None, message: mismatch.text }));
        conditions
    }

    /// Returns the statuses of the nodes that are up.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter_map(|node| node.status.as_ref())
    }

    /// Returns a line if the node is down or non-voting, and one for each condition that it reports.
    fn node_conditions(&self, node: &SurveyedNode<'_>) -> impl Iterator<Item = String> {
        let id = node.member.id;
        let state = match &node.status {
            None if node.error.is_none() && !self.foreign_nodes.contains(&id) => {
                Some(format!("node {id} is unreachable{}", format_since(outage_secs(self.statuses(), id))))
            }
            Some(NodeStatus { non_voting_count: count @ 1.., .. }) => {
                Some(format!("node {id} is non-voting in {count} groups until it has caught up"))
            }
            Some(_) | None => None,
        };
        state.into_iter().chain(node.conditions().iter().map(move |condition| format!("node {id}: {condition}")))
    }

    /// Describes a node that could not be authenticated, or that belongs to another cluster.
    fn identity_problem(&self) -> Option<String> {
        if self.has_certificate_error() {
            return Some("a node cannot be queried because of a certificate error, but may be serving".to_owned());
        }
        if 2 * self.foreign_nodes.len() > self.nodes.len() {
            let id = self.reporter.id;
            return Some(format!(
                "node {id} belongs to a different cluster than most of these nodes; query one of them"
            ));
        }
        let ids = self.foreign_nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" and ");
        (!ids.is_empty())
            .then(|| format!("node {ids} belongs to another cluster; replace it with `millrace cluster replace`"))
    }

    fn service_level(&self, has_conditions: bool) -> String {
        let (up, nodes) = (self.statuses().count(), self.nodes.len());
        if self.leaderless_count() > 0 {
            self.describe_missing_leaders()
        } else if self.is_none_ready() {
            "every group has a leader, but no node is ready".to_owned()
        } else if up < nodes {
            format!("serving with {up} of {nodes} nodes; bring the other nodes back")
        } else if self.broken_links().next().is_some() {
            "a link between nodes is broken".to_owned()
        } else if let Some(node) = self.statuses().find(|node| node.disk.is_some_and(|disk| disk.is_stalled)) {
            format!("the disk of node {} is stalled", node.id)
        } else if !self.is_caught_up() {
            self.describe_catch_up()
        } else if has_conditions {
            "serving; see the conditions below".to_owned()
        } else if nodes == 1 {
            "the server is up".to_owned()
        } else {
            format!("all {nodes} nodes are up and in sync")
        }
    }

    fn describe_catch_up(&self) -> String {
        match self.nodes.iter().find(|node| node.member.is_learner) {
            Some(learner) => format!(
                "serving; a node is catching up. Node {} is still a learner: if `millrace cluster add` was \
                 interrupted, run it again",
                learner.member.id
            ),
            None => "serving; a node is catching up".to_owned(),
        }
    }

    fn describe_missing_leaders(&self) -> String {
        let voters_count = self.statuses().filter(|node| node.non_voting_count == 0).count();
        let has_learners = self.reporter.cluster.as_ref().is_some_and(|cluster| cluster.learners().count() > 0);
        if self.are_all_up() && 2 * voters_count <= self.nodes.len() && !has_learners {
            return "no quorum: too few voters to elect leaders. If this persists, a majority of the nodes have lost \
                    data; see docs/guides/restore.md"
                .to_owned();
        }
        let hint = if 2 * self.statuses().count() > self.nodes.len() {
            "an election normally completes within a second"
        } else {
            "an election needs a majority of the nodes"
        };
        format!("{} of {} groups have no leader; {hint}", self.leaderless_count(), self.reporter.groups_count + 1)
    }

    fn are_all_up(&self) -> bool {
        self.nodes.iter().all(|node| node.status.is_some())
    }

    fn leaderless_count(&self) -> usize {
        self.reporter.groups_count as usize + 1 - self.leaders_count
    }

    /// Returns true if every replica is in sync and votes. Meaningful only if all nodes are up.
    fn is_caught_up(&self) -> bool {
        let is_in_sync = |led: &LedGroup| led.in_sync_replicas >= self.nodes.len() as u64;
        self.statuses().all(|node| {
            node.led_groups.iter().all(is_in_sync)
                && node.non_voting_count == 0
                && node.lag_entries.is_some_and(|lag| lag <= HEALTHY_LAG_ENTRIES_MAX)
        })
    }

    fn is_none_ready(&self) -> bool {
        self.statuses().all(|node| node.not_ready.is_some())
    }

    fn has_certificate_error(&self) -> bool {
        self.nodes.iter().any(|node| node.error.is_some())
    }

    /// Returns each pair of running nodes in which the first cannot connect to the second.
    fn broken_links(&self) -> impl Iterator<Item = (&NodeStatus, NodeId)> {
        let links = self.statuses().flat_map(|from| from.unreachable.iter().map(move |to| (from, *to)));
        links.filter(|(_, to)| self.statuses().any(|node| node.id == *to))
    }

    /// Returns the zone whose loss would cost the quorum, with its number of nodes, if there is one.
    fn quorum_critical_zone(&self) -> Option<(&str, usize)> {
        let zones = self.statuses().map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty());
        let mut sizes = zones.map(|zone| (zone, self.statuses().filter(|node| node.zone == zone).count()));
        sizes.find(|(_, count)| 2 * count >= self.nodes.len())
    }
}

/// Returns the seconds since the last of the `observers` lost its connection to `peer`, if any of them knows.
fn outage_secs<'a>(observers: impl Iterator<Item = &'a NodeStatus>, peer: NodeId) -> Option<u64> {
    let outages = observers.flat_map(|node| &node.unreachable_secs);
    outages.filter(|(id, _)| *id == peer).map(|(_, secs)| *secs).min()
}

/// Formats the start of a condition as a suffix for its line. Returns an empty string if the start is unknown.
fn format_since(age_secs: Option<u64>) -> String {
    age_secs.map_or_else(String::new, |secs| format!(" (since {secs} s ago)"))
}

/// Replication lag, in entries, up to which the cluster still counts as healthy.
const HEALTHY_LAG_ENTRIES_MAX: u64 = 1000;
