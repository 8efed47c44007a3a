//! A survey of the cluster: the status of every member, fetched from the member itself.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use peers::handshake::NodeStatus;
use peers::membership::{Member, Membership, NodeId};

use crate::node_address::{StatusError, fetch_member_status};

/// The survey result for one member. `status` is `None` if the member did not respond.
pub struct SurveyedNode<'a> {
    pub(crate) member: &'a Member,
    pub(crate) status: Option<NodeStatus>,
    /// The certificate error that prevented the request. See [`StatusError::CertificateRejected`].
    pub(crate) error: Option<String>,
}

impl SurveyedNode<'_> {
    /// Returns the node's health conditions, or its certificate error.
    pub(crate) fn conditions(&self) -> &[String] {
        self.status.as_ref().map_or(self.error.as_slice(), |status| &status.conditions)
    }

    /// Returns whether `cluster` is the node's active membership, rather than only recorded.
    pub(crate) fn has_activated(&self, cluster: &Membership) -> bool {
        self.status.as_ref().is_some_and(|status| status.cluster.as_ref() == Some(cluster))
    }
}

/// Fetches the status of all nodes concurrently.
pub async fn survey_nodes(nodes: &[Member]) -> Vec<SurveyedNode<'_>> {
    join_all(nodes.iter().map(survey_node)).await
}

/// Fetches the status of one node.
pub(crate) async fn survey_node(member: &Member) -> SurveyedNode<'_> {
    let (status, error) = match fetch_member_status(member).await {
        Ok(status) => (Some(status), None),
        Err(StatusError::Unreachable(_)) => (None, None),
        Err(StatusError::CertificateRejected(reason)) => (None, Some(reason)),
    };
    SurveyedNode { member, status, error }
}

/// Returns the leader of each group, counting only nodes that report themselves as the leader.
pub(crate) fn confirmed_leaders(surveyed: &[SurveyedNode<'_>], groups_count: u32) -> BTreeMap<u32, NodeId> {
    let claimant = |group: u32| {
        surveyed
            .iter()
            .filter_map(|node| node.status.as_ref())
            .find(|status| status.leaders.contains(&(group, status.id)))
    };
    (0..=groups_count).filter_map(|group| Some((group, claimant(group)?.id))).collect()
}
