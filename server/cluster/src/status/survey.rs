//! A survey of the cluster: its map, the status of its controller, and the statuses of its nodes.
//!
//! A node's own status is fresher and more detailed than the map, and needs no quorum. But each costs a connection, so
//! in a large cluster only some nodes are queried, and the controller's heartbeats cover the rest. Without a
//! controller the map is stale, and every node is queried.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use model::{GroupId, NodeId, NodeLevel};
use peers::identity::Identity;
use peers::initial_cluster::ClusterId;
use peers::node_status::{NodeStatus, RESTRICTED_REASON};
use replication::control::{ClusterMap, ControllerStatus, Node, NodeFacts, NodeUsage};

use crate::peer_port::client::{StatusError, fetch_member_status};

/// Everything that is known about a cluster.
pub(crate) struct Survey {
    /// The node whose map this is.
    pub(crate) reporter: NodeId,
    pub(crate) map: ClusterMap,
    /// `None` for a single server.
    pub(crate) cluster: Option<ClusterId>,
    /// The result for each node that was queried.
    pub(crate) contacts: BTreeMap<NodeId, Contact>,
    pub(crate) controller: Option<ControllerStatus>,
    /// The controller's latest heartbeat from each node.
    pub(crate) heartbeats: BTreeMap<NodeId, NodeUsage>,
}

/// The result of querying one node.
pub(crate) enum Contact {
    Responded(Box<NodeStatus>),
    Unreachable,
    /// See [`StatusError::CertificateRejected`]. Also a node that does not accept the caller's key.
    CertificateRejected(String),
    /// The node responded as a member of another cluster.
    Foreign,
}

impl Contact {
    fn status(&self) -> Option<&NodeStatus> {
        if let Self::Responded(status) = self { Some(status) } else { None }
    }

    /// Returns the certificate error that prevented the query, if there was one.
    pub(crate) fn certificate_error(&self) -> Option<&str> {
        if let Self::CertificateRejected(reason) = self { Some(reason) } else { None }
    }
}

impl Survey {
    /// Starts a survey with the status and the map of one node.
    pub(crate) fn new(reporter: NodeStatus, map: ClusterMap) -> Self {
        let cluster = reporter.cluster.as_ref().map(|initial_cluster| initial_cluster.cluster);
        let mut survey = Self {
            reporter: reporter.id,
            map,
            cluster,
            contacts: BTreeMap::new(),
            controller: None,
            heartbeats: BTreeMap::new(),
        };
        survey.record(reporter.id, Ok(reporter));
        survey
    }

    /// Queries the other nodes. While the controller responds, at most `count_max` nodes are queried in total.
    pub(crate) async fn query_nodes(&mut self, count_max: usize, identity: Option<&Identity>) {
        if self.map.nodes().len() > count_max {
            let leaders = self.status(self.reporter).into_iter().flat_map(|status| &status.leaders);
            let leader = leaders.filter(|(group, _)| *group == GroupId::METADATA.0).map(|(_, node)| *node).collect();
            self.query(leader, identity).await;
        }
        self.query(self.choose_nodes(count_max), identity).await;
    }

    /// Records the result of a query.
    pub(crate) fn record(&mut self, node: NodeId, result: Result<NodeStatus, StatusError>) {
        let contact = match result {
            Ok(NodeStatus { cluster: Some(other), .. }) if Some(other.cluster) != self.cluster => Contact::Foreign,
            Ok(NodeStatus { is_restricted: true, .. }) => Contact::CertificateRejected(RESTRICTED_REASON.to_owned()),
            Ok(mut status) => {
                if let Some(controller) = status.controller.take() {
                    self.heartbeats = controller.nodes.iter().map(|usage| (usage.node, *usage)).collect();
                    self.controller = Some(controller);
                }
                Contact::Responded(Box::new(status))
            }
            Err(StatusError::Unreachable(_)) => Contact::Unreachable,
            Err(StatusError::CertificateRejected(reason)) => Contact::CertificateRejected(reason),
        };
        self.contacts.insert(node, contact);
    }

    /// Returns the status of a node, if it has responded.
    pub(crate) fn status(&self, node: NodeId) -> Option<&NodeStatus> {
        self.contacts.get(&node)?.status()
    }

    /// Returns the statuses of the nodes that have responded.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.contacts.values().filter_map(Contact::status)
    }

    /// Returns the highest feature levels that any node has reported.
    pub(crate) fn highest_level(&self) -> NodeLevel {
        self.statuses().map(NodeStatus::level).fold(NodeLevel::default(), NodeLevel::raised_to)
    }

    /// Returns true if a node has responded, or was not queried and is not marked as down.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        match self.contacts.get(&node) {
            Some(contact) => contact.status().is_some(),
            None => self.map.node(node).is_some_and(|node| !node.is_down()),
        }
    }

    /// Returns the zone of a node. The map has none for an initial member until the cluster has a controller.
    pub(crate) fn zone(&self, node: NodeId) -> Option<&str> {
        let recorded = self.map.node(node).filter(|node| node.facts.shards_count > 0).map(|node| &node.facts.zone);
        self.status(node).map(|status| &status.zone).or(recorded).map(String::as_str)
    }

    /// Returns the nodes that remain to be queried. If there are too many, it prefers those that may have a problem.
    pub(crate) fn choose_nodes(&self, count_max: usize) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self.map.nodes().filter(|node| !self.contacts.contains_key(&node.facts.id)).collect();
        if self.controller.is_some() && self.map.nodes().len() > count_max {
            let lagging = self.lagging_nodes();
            let suspicion = |node: &Node| {
                let heartbeat = self.heartbeats.get(&node.facts.id);
                let is_silent = heartbeat.is_none_or(|it| it.age_ms > HEARTBEAT_AGE_MS_MAX);
                let used_per_mille =
                    heartbeat.map_or(0, |it| it.used_bytes / (node.facts.capacity_bytes / 1000).max(1));
                let is_behind = lagging.contains(&node.facts.id) || self.map.lost_count(node.facts.id) > 0;
                (is_silent, is_behind, used_per_mille)
            };
            nodes.retain(|node| !node.is_down());
            nodes.sort_by_key(|node| Reverse(suspicion(node)));
            nodes.truncate(count_max.saturating_sub(self.contacts.len()));
        }
        nodes.iter().map(|node| node.facts.id).collect()
    }

    /// Returns the nodes that are not in sync in some group in which they vote.
    fn lagging_nodes(&self) -> BTreeSet<NodeId> {
        let reports = self.map.groups().map(|group| &group.report);
        reports.flat_map(|it| it.configuration.voters().filter(move |node| !it.in_sync.contains(node))).collect()
    }

    async fn query(&mut self, nodes: Vec<NodeId>, identity: Option<&Identity>) {
        let unknown = nodes.into_iter().filter(|node| !self.contacts.contains_key(node));
        let requests = unknown.filter_map(|node| self.map.node(node)).map(|node| fetch(&node.facts, identity));
        let results: Vec<_> = stream::iter(requests).buffer_unordered(CONCURRENCY_MAX).collect().await;
        results.into_iter().for_each(|(node, result)| self.record(node, result));
    }
}

async fn fetch(node: &NodeFacts, identity: Option<&Identity>) -> (NodeId, Result<NodeStatus, StatusError>) {
    let fetched = tokio::time::timeout(QUERY_TIMEOUT, fetch_member_status(node, identity)).await;
    (node.id, fetched.unwrap_or_else(|elapsed| Err(StatusError::Unreachable(elapsed.to_string()))))
}

/// Time after which a node is reported as unreachable.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent queries. The others wait.
const CONCURRENCY_MAX: usize = 64;
/// A node sends a heartbeat every second, so an older one suggests that it has stopped.
const HEARTBEAT_AGE_MS_MAX: u64 = 2_000;
