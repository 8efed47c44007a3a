//! The client with which the `millrace cluster` commands reach the controller.
//!
//! Most commands use the admin API and an access token. `recover` and `leave` run beside a node, and use its key.

pub(super) mod endpoint;
mod member_key;
mod retry;

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use anyhow::{Context as _, bail};
use cluster::operator::{CallController, ChangeLeadership, GetMemberStatus, LeadershipChange};
use commands::ConnectionArgs;
use commands::output::CommandError;
use model::NodeId;
use peers::call::{Control, GetRewindReport, GetTrimmedStreams};
use peers::cluster_file::ClusterFile;
use peers::identity::Identity;
use peers::initial_cluster::ClusterId;
use peers::node_status::NodeStatus;
use registry::{RewindReport, TrimmedStreams};
use replication::control::{ClusterMap, ClusterRequest, ClusterResponse, Group, Node, NodeFacts, Refusal};

use self::endpoint::{EndpointClient, NO_QUORUM_HINT};
use self::member_key::MemberClient;

/// A command's connection to a cluster.
pub(super) struct ControlClient {
    transport: Transport,
    cluster_id: ClusterId,
    local_id: Option<NodeId>,
    /// The newest known map. It is empty only until the first [`Self::refresh`].
    map: ClusterMap,
}

enum Transport {
    Endpoint(EndpointClient),
    MemberKey(MemberClient),
}

impl ControlClient {
    /// Fetches the cluster map from the node at `--endpoint`.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the node is unreachable, has no cluster, or rejects the access token.
    pub(super) async fn connect(connection: &ConnectionArgs) -> anyhow::Result<Self> {
        let client = EndpointClient::new(connection);
        let current = client.fetch_first_map().await?;
        Ok(Self {
            transport: Transport::Endpoint(client),
            cluster_id: current.cluster,
            local_id: Some(current.node),
            map: current.map.context("the server sent no cluster map")?,
        })
    }

    /// Reads the key in the data directory of a member, and fetches the cluster map.
    ///
    /// # Errors
    ///
    /// A message for the operator, if `data` is not a member's directory, or no member responds.
    pub(super) async fn connect_as_member(data: &Path) -> anyhow::Result<Self> {
        let (identity, ClusterFile { initial_cluster, map, .. }) = load_member(data)?;
        // Only the nodes of this map are used, so its number of groups does not matter.
        let known = map.or_else(|| initial_cluster.map(1)).unwrap_or_default();
        let local_id = known.nodes().find(|node| node.facts.key == identity.fingerprint().0).map(|node| node.facts.id);
        let transport = Transport::MemberKey(MemberClient::new(identity, &known, local_id));
        let mut client = Self { transport, cluster_id: initial_cluster.cluster, local_id, map: ClusterMap::default() };
        client.refresh().await?;
        Ok(client)
    }

    /// Returns the cluster map as of the latest [`Self::refresh`].
    #[must_use]
    pub(super) const fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// Returns the cluster's ID.
    #[must_use]
    pub(super) const fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the node at `--endpoint`, or the node whose data directory this client uses. Returns `None` if that
    /// directory has recorded the removal of its node.
    #[must_use]
    pub(super) const fn local_id(&self) -> Option<NodeId> {
        self.local_id
    }

    /// Prepares for the exit of `nodes`. If one of them is at `--endpoint`, the client then continues with the others.
    pub(super) fn expect_exit_of(&mut self, nodes: &[NodeId]) {
        if let Transport::Endpoint(client) = &mut self.transport
            && self.local_id.is_some_and(|id| nodes.contains(&id))
        {
            let staying = self.map.nodes().filter(|node| !node.is_down() && !nodes.contains(&node.facts.id));
            let addresses = staying.map(|node| &node.facts.client_address).filter(|address| !address.is_empty());
            addresses.for_each(|address| client.add_fallback(address));
        }
    }

    /// Fetches the cluster map again.
    ///
    /// # Errors
    ///
    /// A message for the operator, if no member responds.
    pub(super) async fn refresh(&mut self) -> anyhow::Result<()> {
        match &mut self.transport {
            Transport::Endpoint(client) => client.refresh(self.cluster_id, &mut self.map).await,
            Transport::MemberKey(client) => client.refresh(self.cluster_id, &mut self.map).await,
        }
    }

    /// Finds a node by its ID or its address.
    ///
    /// # Errors
    ///
    /// A message for the operator, unless exactly one node matches.
    pub(super) fn find_node(&self, name: &str) -> anyhow::Result<&Node> {
        find_node(&self.map, name)
    }

    /// Sends a request to the controller, and repeats it for a while if the failure is transient.
    ///
    /// # Errors
    ///
    /// A message for the operator. If the controller has refused the request, [`refusal_of`] returns the reason.
    pub(super) async fn request(&self, request: ClusterRequest) -> anyhow::Result<ClusterResponse> {
        let response = match &self.transport {
            Transport::Endpoint(client) => client.send_until_available(CallController { request }).await,
            Transport::MemberKey(client) => client.call_any(Control { request }).await,
        };
        let response = response.map_err(|error| request_error(&error))?;
        let ClusterResponse::Refused(refusal) = response else { return Ok(response) };
        Err(Refused { message: self.map.with_node_names(&refusal.to_string()), refusal }.into())
    }

    /// Returns the report on the transactions that the recoveries in [`Self::map`] have left open, or `None` until the
    /// cluster has ended them.
    ///
    /// # Errors
    ///
    /// A message for the operator, if no member responds.
    pub(super) async fn rewind_report(&self) -> anyhow::Result<Option<RewindReport>> {
        let Transport::MemberKey(client) = &self.transport else { bail!("a recovery requires --data") };
        let response = client.call_any(GetRewindReport {}).await;
        let report = response.map_err(|error| request_error(&error))?;
        let is_covered =
            |group: &Group| group.assignment.recovery.is_none_or(|it| it.term <= report.rewind_of(group.id.0));
        let is_current = self.map.groups().skip(1).all(is_covered);
        Ok(is_current.then_some(report))
    }

    /// Returns the streams that the recoveries of these groups have trimmed, or `None` until all of them accept writes.
    ///
    /// # Errors
    ///
    /// A message for the operator, if no member responds.
    pub(super) async fn trimmed_streams(&self, groups: Vec<u32>) -> anyhow::Result<Option<TrimmedStreams>> {
        let Transport::MemberKey(client) = &self.transport else { bail!("a recovery requires --data") };
        let response = client.call_any(GetTrimmedStreams { groups }).await;
        Ok(response.map_err(|error| request_error(&error))?)
    }

    /// Fetches the status of a member.
    ///
    /// # Errors
    ///
    /// If the member does not respond.
    pub(super) async fn status_of(&self, node: &NodeFacts) -> anyhow::Result<NodeStatus> {
        match &self.transport {
            Transport::Endpoint(client) => Ok(client.send(GetMemberStatus { node: node.id }).await??),
            Transport::MemberKey(client) => Ok(client.status_of(node).await?),
        }
    }

    /// Makes a member carry out a change of its leadership.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the member is unreachable or rejects the change.
    pub(super) async fn change_leadership(&self, node: &NodeFacts, change: LeadershipChange) -> anyhow::Result<()> {
        let Transport::Endpoint(client) = &self.transport else { bail!("a change of leadership requires --endpoint") };
        let response = client.send(ChangeLeadership { node: node.id, change }).await?;
        response.map(drop).with_context(|| format!("the request to the node at {} failed", node.address))
    }
}

/// Returns the controller's refusal, if that is the cause of an error of [`ControlClient::request`].
#[must_use]
pub(super) fn refusal_of(error: &anyhow::Error) -> Option<&Refusal> {
    error.downcast_ref::<Refused>().map(|refused| &refused.refusal)
}

/// A refusal, and its message with the names of the nodes.
#[derive(Debug)]
struct Refused {
    refusal: Refusal,
    message: String,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refused {}

/// Loads the identity and `cluster.toml` from a member's data directory.
pub(super) fn load_member(data: &Path) -> anyhow::Result<(Arc<Identity>, ClusterFile)> {
    let file = ClusterFile::load(data)?.with_context(|| {
        format!(
            "{} is not the data directory of a cluster member. Run this command on a member's machine, and pass that \
             member's --data",
            data.display()
        )
    })?;
    Ok((Identity::load_or_create(data)?, file))
}

fn request_error(error: &io::Error) -> CommandError {
    let failure = CommandError::new(format!("the request to the cluster failed: {error}"));
    let is_rejected = error.kind() == io::ErrorKind::PermissionDenied;
    if is_rejected { failure } else { failure.hint(NO_QUORUM_HINT) }
}

fn find_node<'a>(map: &'a ClusterMap, name: &str) -> anyhow::Result<&'a Node> {
    let matches = |node: &&Node| node.facts.id.to_string() == name || node.facts.address == name;
    match map.nodes().filter(matches).collect::<Vec<_>>()[..] {
        [node] => Ok(node),
        // A tombstone has no address, so a removed node looks the same as a mistyped name.
        [] if map.has_removed_nodes() => bail!(
            "the cluster has no node {name}. If that was a member, its removal is complete. `millrace cluster status` \
             lists the nodes"
        ),
        [] => bail!("the cluster has no node {name}. `millrace cluster status` lists the nodes"),
        [first, second, ..] => bail!(
            "nodes {} and {} both have the address {name}, because one has replaced the other. Pass the node's ID",
            first.facts.id,
            second.facts.id
        ),
    }
}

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
