//! The server's half of the `millrace cluster` commands that use `--endpoint`.
//!
//! A command consists of short, idempotent requests to the admin API. The node that receives one passes it on to the
//! controller or to another member, and records each change in the audit log with the name of the operator.
//!
//! The HTTP bodies are an [`OperatorRequest`] and the [`CallResult`] of its reply, as JSON.

use anyhow::{Context as _, anyhow};
use model::{Failure, FeatureLevel, NodeId, Principal};
use node::audit::Change;
use node::auth::Access;
use node::service::Services;
use node::worker::Worker;
use peers::call::{Call as _, CallError, CallResult, Done, Drain, EncodedResponse, ScrubProgress, TransferLeadership};
use peers::exchange::call;
use peers::identity::Fingerprint;
use peers::initial_cluster::ClusterId;
use peers::node_status::NodeStatus;
use peers::{Peers, channel};
use replication::control::{ClusterMap, ClusterRequest, ClusterResponse, NodeFacts};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::finalization::{self, FinalizationPlan, Finalized};
use crate::peer_port::client::fetch_member_status;
use crate::repair::{self, MarkRecordsLost, ScrubNode};

peers::calls! {
    /// One step of a command.
    pub enum OperatorRequest {
        GetMap -> CurrentMap,
        GetMemberStatus -> NodeStatus,
        CallController -> ClusterResponse,
        ChangeLeadership -> Done,
        PlanFinalization -> FinalizationPlan,
        Finalize -> Finalized,
        ScrubNode -> ScrubProgress,
        MarkRecordsLost -> Done,
    }
}

/// Requests the cluster map of the receiving node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetMap {
    /// The digest of the map that the caller has.
    pub digest: u64,
}

/// The reply to [`GetMap`].
#[derive(Debug, Serialize, Deserialize)]
pub struct CurrentMap {
    /// The ID of the cluster.
    pub cluster: ClusterId,
    /// The node that has responded.
    pub node: NodeId,
    /// The node's map, or `None` if the caller has the same.
    #[serde(with = "peers::map_text")]
    pub map: Option<ClusterMap>,
}

/// Requests the status of a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetMemberStatus {
    /// The member.
    pub node: NodeId,
}

/// Passes a request to the controller, such as the removal of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CallController {
    /// The request.
    pub request: ClusterRequest,
}

/// Changes which Raft groups a member leads.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangeLeadership {
    /// The member.
    pub node: NodeId,
    /// The change that it must carry out.
    pub change: LeadershipChange,
}

/// A change that a particular member must carry out.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LeadershipChange {
    /// Drains the member, or with `false` undoes that.
    Drain(bool),
    /// Transfers the leadership of a Raft group that the member leads.
    Transfer {
        /// The ID of the Raft group.
        group: u32,
        /// The new leader.
        to: NodeId,
    },
}

/// Checks that every member supports the receiving node's highest feature level. A single server accepts it too.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PlanFinalization {}

/// Raises the feature level. A single server accepts it too.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Finalize {
    /// The level that the operator has confirmed.
    pub level: FeatureLevel,
}

/// Executes a request. The caller must have checked that `access` is that of an administrator.
pub async fn execute(worker: &Worker, access: &Access, request: OperatorRequest) -> EncodedResponse {
    let services = &worker.services;
    match (request, services.shard_client.peers()) {
        (OperatorRequest::PlanFinalization(call), _) => call.reply(finalization::plan(worker).await),
        (OperatorRequest::Finalize(call), _) => call.reply(finalization::finalize(worker, access, call.level).await),
        (OperatorRequest::ScrubNode(call), _) => call.reply(repair::scrub(worker, access, &call).await),
        (OperatorRequest::MarkRecordsLost(call), _) => call.reply(repair::mark_lost(worker, access, &call).await),
        (_, None) => CallError::Rejected("the server does not belong to a cluster".to_owned()).into(),
        (OperatorRequest::GetMap(call), Some(peers)) => {
            let map = Some(peers.map()).filter(|map| map.digest() != call.digest);
            call.reply(Ok(CurrentMap { cluster: peers.initial_cluster.cluster, node: peers.me, map }))
        }
        (OperatorRequest::GetMemberStatus(call), Some(peers)) => {
            call.reply(fetch_status(peers, call.node).await.map_err(CallError::unavailable))
        }
        (OperatorRequest::CallController(call), Some(_)) if needs_node_key(&call.request) => {
            CallError::Rejected("only a cluster member may send this request".to_owned()).into()
        }
        (OperatorRequest::CallController(call), Some(_)) => {
            call.reply(call_controller(services, access, call.request.clone()).await)
        }
        (OperatorRequest::ChangeLeadership(call), Some(peers)) => {
            match change_leadership(peers, access, call.node, call.change).await {
                Ok(response) => call.reply(response),
                Err(error) => CallError::unavailable(error).into(),
            }
        }
    }
}

/// Passes a request to the controller. Everything that a retry may resolve is [`CallError::Unavailable`].
pub(crate) async fn call_controller(
    services: &Services,
    access: &Access,
    request: ClusterRequest,
) -> CallResult<ClusterResponse> {
    match services.cluster_request_as(access, request).await {
        Ok(ClusterResponse::Refused(refusal)) if refusal.is_transient() => {
            Err(CallError::Unavailable(refusal.to_string()))
        }
        Ok(response) => Ok(response),
        Err(Failure::Rejected(reason)) => Err(CallError::Rejected(reason.to_string())),
        Err(failure) => Err(CallError::Unavailable(format!(
            "the controller is unavailable ({failure}). Check that Raft group 0 has a quorum"
        ))),
    }
}

/// Returns true for the requests that no access token permits: those of nodes, and a recovery, which can lose data.
const fn needs_node_key(request: &ClusterRequest) -> bool {
    match request {
        ClusterRequest::Heartbeat(_)
        | ClusterRequest::Join(_)
        | ClusterRequest::JoinWithPart(..)
        | ClusterRequest::Recover { .. } => true,
        ClusterRequest::Remove(_)
        | ClusterRequest::CancelRemoval(_)
        | ClusterRequest::MoveReplica { .. }
        | ClusterRequest::Set(_)
        | ClusterRequest::Status => false,
    }
}

async fn fetch_status(peers: &Peers, node: NodeId) -> anyhow::Result<NodeStatus> {
    let status = fetch_member_status(&find_member(peers, node)?, Some(&peers.identity)).await?;
    anyhow::ensure!(!status.is_restricted, "node {node} does not know this node as a member yet");
    Ok(status)
}

async fn change_leadership(
    peers: &Peers,
    access: &Access,
    node: NodeId,
    change: LeadershipChange,
) -> anyhow::Result<CallResult<Done>> {
    let NodeFacts { address, key, .. } = find_member(peers, node)?;
    let no_response = || format!("no response from {address}");
    let opened = channel::open_to(&address, Fingerprint(key), Some(&peers.identity)).await;
    let mut stream = opened.with_context(no_response)?;
    let record =
        audit_record(&peers.map(), node, change).by(access.principal().map(Principal::as_str), access.source());
    let record = record.admit(access.holder()).map_err(|failure| anyhow!("{failure}"))?;
    let response = match change {
        LeadershipChange::Drain(is_drained) => call(&mut stream, Drain { is_drained }).await,
        LeadershipChange::Transfer { group, to } => call(&mut stream, TransferLeadership { group, to }).await,
    };
    let response = response.with_context(no_response)?;
    // If one shard has refused a drain, others may have accepted. The dropped record then has an unknown outcome.
    let is_applied = response.is_ok();
    if is_applied || matches!(change, LeadershipChange::Transfer { .. }) {
        record.finish(is_applied);
    }
    Ok(response)
}

fn audit_record(map: &ClusterMap, node: NodeId, change: LeadershipChange) -> Change {
    let record = |operation, details: Value| Change::new(operation, vec![json!({ "details": details })]);
    match change {
        LeadershipChange::Drain(is_drained) => {
            record("drain-node", json!({ "node": map.node_name(node), "is_drained": is_drained }))
        }
        LeadershipChange::Transfer { group, to } => {
            record("transfer-leadership", json!({ "group": group, "to": map.node_name(to) }))
        }
    }
}

fn find_member(peers: &Peers, node: NodeId) -> anyhow::Result<NodeFacts> {
    let facts = peers.map().node(node).map(|member| member.facts.clone());
    facts.with_context(|| format!("the cluster has no node {node}"))
}
