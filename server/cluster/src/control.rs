//! The client with which the `millrace cluster` commands reach the controller.
//!
//! It authenticates with the key in a member's data directory. Any member passes a request on to the leader of group 0,
//! so the member whose directory it is need not be running.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use model::NodeId;
use peers::channel;
use peers::clock_sync::metadata_voters;
use peers::cluster_file::ClusterFile;
use peers::handshake::{HandshakeRequest, HandshakeResponse, NodeStatus, exchange};
use peers::identity::{Fingerprint, Identity};
use peers::initial_cluster::{ClusterId, InitialCluster};
pub use registry::RewindReport;
use replication::control::{ClusterMap, ClusterRequest, ClusterResponse, Group, Node, NodeFacts};

use crate::node_address::{StatusError, fetch_member_status, fetch_status_of, retry_while_unavailable};

/// A command's connection to a cluster.
pub struct ControlClient {
    identity: Arc<Identity>,
    initial_cluster: InitialCluster,
    local_id: Option<NodeId>,
    /// The newest known map. It is empty only until the first [`Self::refresh`].
    map: ClusterMap,
    /// The members to contact, in order. The one that responded last comes first.
    contacts: Vec<NodeFacts>,
}

impl ControlClient {
    /// Reads the key in the data directory of a member, and fetches the cluster map.
    ///
    /// # Errors
    ///
    /// A message for the operator, if `data` is not a member's directory, or no member responds.
    pub async fn connect(data: &Path) -> anyhow::Result<Self> {
        let (identity, ClusterFile { initial_cluster, map, .. }) = load_member(data)?;
        // Only the nodes of this map are used, so its number of groups does not matter.
        let known = map.or_else(|| initial_cluster.map(1)).unwrap_or_default();
        let local_id = known.nodes().find(|node| node.facts.key == identity.fingerprint().0).map(|node| node.facts.id);
        let contacts = contacts(&known, local_id);
        let mut client = Self { identity, initial_cluster, local_id, map: ClusterMap::default(), contacts };
        client.refresh().await?;
        Ok(client)
    }

    /// Returns the cluster map as of the latest [`Self::refresh`].
    #[must_use]
    pub const fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// Returns the cluster's ID.
    #[must_use]
    pub const fn cluster_id(&self) -> ClusterId {
        self.initial_cluster.cluster
    }

    /// Returns the node whose data directory this client uses, unless that directory has recorded the node's removal.
    #[must_use]
    pub const fn local_id(&self) -> Option<NodeId> {
        self.local_id
    }

    /// Fetches the map from the first member that responds.
    ///
    /// # Errors
    ///
    /// A message for the operator, if none does.
    pub async fn refresh(&mut self) -> anyhow::Result<()> {
        let me = Some(&*self.identity);
        let digest = Some(self.map.digest());
        let mut first_error = None;
        for NodeFacts { id, address, key, .. } in &self.contacts {
            match fetch_status_of(address, Some(Fingerprint(*key)), me, digest).await {
                Ok(NodeStatus { cluster: Some(theirs), map, .. }) if theirs.cluster == self.initial_cluster.cluster => {
                    map.iter().for_each(|map| self.map.merge(map));
                    self.contacts = contacts(&self.map, Some(*id));
                    return Ok(());
                }
                Ok(_) => {}
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let reason = first_error.map_or_else(String::new, |error| format!(": {error}"));
        Err(anyhow!("no member of cluster {} responds{reason}", self.initial_cluster.cluster))
    }

    /// Finds a node by its ID or its address.
    ///
    /// # Errors
    ///
    /// A message for the operator, unless exactly one node matches.
    pub fn find_node(&self, name: &str) -> anyhow::Result<&Node> {
        find_node(&self.map, name)
    }

    /// Sends a request to the controller, and repeats it for a while if the failure is transient.
    ///
    /// # Errors
    ///
    /// The controller's [`Refusal`](replication::control::Refusal), or a message for the operator.
    pub async fn request(&self, request: ClusterRequest) -> anyhow::Result<ClusterResponse> {
        let response = self.exchange_with_any(&HandshakeRequest::Control { request }).await;
        let response = response.map_err(|error| anyhow!("the request to the cluster failed: {error}"))?;
        let HandshakeResponse::Control { response } = response else { return Err(response.into_error().into()) };
        if let ClusterResponse::Refused(refusal) = response { Err(refusal.into()) } else { Ok(response) }
    }

    /// Returns the report on the transactions that the recoveries in [`Self::map`] have left open, or `None` until the
    /// cluster has ended them.
    ///
    /// # Errors
    ///
    /// A message for the operator, if no member responds.
    pub async fn rewind_report(&self) -> anyhow::Result<Option<RewindReport>> {
        let response = self.exchange_with_any(&HandshakeRequest::RewindReport).await;
        let response = response.map_err(|error| anyhow!("the request to the cluster failed: {error}"))?;
        let HandshakeResponse::RewindReport(report) = response else { return Err(response.into_error().into()) };
        let is_covered =
            |group: &Group| group.assignment.recovery.is_none_or(|it| it.term <= report.rewind_of(group.id.0));
        let is_current = self.map.groups().skip(1).all(is_covered);
        Ok(is_current.then_some(report))
    }

    /// Fetches the status of a member.
    ///
    /// # Errors
    ///
    /// If the member does not respond.
    pub async fn status_of(&self, node: &NodeFacts) -> Result<NodeStatus, StatusError> {
        fetch_member_status(node, Some(&self.identity)).await
    }

    /// Sends a request that a particular member must carry out.
    pub async fn command(&self, node: &NodeFacts, request: &HandshakeRequest) -> anyhow::Result<()> {
        let address = &node.address;
        let response = self.exchange_with(node, request).await;
        let response =
            response.map_err(|error| anyhow!("no response from {address}: {error}. Run this command again"))?;
        response.into_done().map_err(|reason| anyhow!("the node at {address} rejected the request: {reason}"))
    }

    /// Sends an idempotent request to one member after another, until one accepts or rejects it.
    async fn exchange_with_any(&self, request: &HandshakeRequest) -> io::Result<HandshakeResponse> {
        let mut members = self.contacts.iter().cycle();
        let mut unavailable = None::<String>;
        let attempt = async || {
            let member = members.next().ok_or_else(|| io::Error::other("the cluster has no members"))?;
            match self.exchange_with(member, request).await {
                Ok(HandshakeResponse::Unavailable { reason }) => {
                    Err(io::Error::other(unavailable.insert(reason).clone()))
                }
                Ok(rejection @ HandshakeResponse::Rejected { .. }) => Err(rejection.into_error()),
                // A member's explanation is more useful than the fact that another member is down.
                Err(error) => Err(unavailable.clone().map_or(error, io::Error::other)),
                Ok(response) => Ok(response),
            }
        };
        retry_while_unavailable(attempt).await
    }

    async fn exchange_with(&self, node: &NodeFacts, request: &HandshakeRequest) -> io::Result<HandshakeResponse> {
        exchange(&mut channel::open_to(&node.address, Fingerprint(node.key), Some(&self.identity)).await?, request)
            .await
    }
}

/// Loads the identity and `cluster.toml` from a member's data directory.
pub fn load_member(data: &Path) -> anyhow::Result<(Arc<Identity>, ClusterFile)> {
    let file = ClusterFile::load(data)?.with_context(|| {
        format!(
            "{} is not the data directory of a cluster member. Run this command on a member's machine, and pass that \
             member's --data",
            data.display()
        )
    })?;
    Ok((Identity::load_or_create(data)?, file))
}

/// Returns the members to contact: `first`, and then those that are up, beginning with the voters of group 0.
fn contacts(map: &ClusterMap, first: Option<NodeId>) -> Vec<NodeFacts> {
    let mut nodes: Vec<_> = map.nodes().collect();
    let voters = metadata_voters(map);
    nodes.sort_by_key(|node| (Some(node.facts.id) != first, node.is_down(), !voters.contains(&node.facts.id)));
    nodes.into_iter().take(CONTACTS_MAX).map(|node| node.facts.clone()).collect()
}

fn find_node<'a>(map: &'a ClusterMap, name: &str) -> anyhow::Result<&'a Node> {
    let matches = |node: &&Node| node.facts.id.to_string() == name || node.facts.address == name;
    match map.nodes().filter(matches).collect::<Vec<_>>()[..] {
        [node] => Ok(node),
        [] => bail!("the cluster has no node {name}. `millrace cluster status` lists the nodes"),
        [first, second, ..] => bail!(
            "nodes {} and {} both have the address {name}, because one has replaced the other. Pass the node's ID",
            first.facts.id,
            second.facts.id
        ),
    }
}

/// The number of members that a command tries. Each one that is down can take seconds.
const CONTACTS_MAX: usize = 12;

#[cfg(test)]
mod tests {
    use replication::control::InitialMember;

    use super::*;

    #[test]
    fn a_node_is_found_by_its_id_or_by_an_address_that_only_it_has() {
        let initial_members = [(1, "a:1"), (2, "b:1"), (3, "b:1")];
        let initial_members = initial_members.map(|(id, address)| InitialMember {
            id: NodeId(id),
            key: [0; 32],
            address: address.into(),
        });
        let map = ClusterMap::initial(&initial_members, 1);
        let find = |name| find_node(&map, name).map(|node| node.facts.id.0).map_err(|error| error.to_string());
        assert_eq!((find("a:1"), find("0000000000000003")), (Ok(1), Ok(3)));
        assert!(
            find("b:1").unwrap_err().contains("Pass the node's ID") && find("c:1").unwrap_err().contains("no node")
        );
    }
}
