//! The server's half of `millrace cluster finalize`: performs the steps of a [`Finalization`].
//!
//! The node that receives the request calls every member. A single server is its own only member.

pub mod expiring;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use engine::driver::supported_level;
use engine::tasks::finalization::{Finalization, FinalizationStep};
use futures_util::{StreamExt as _, stream};
use model::{Failure, FeatureLevel, NodeId, NodeLevel, Principal};
use node::audit::Change;
use node::auth::Access;
use node::worker::Worker;
use peers::Peers;
use peers::call::{Call, CallError, CallResult, Done, GetStatus, PeerRequest, StoreLevel};
use peers::exchange::call;
use registry::{RegistryRequest, RegistryResponse};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use self::expiring::Expiring;

/// The effect that a finalization would have now.
#[derive(Debug, Serialize, Deserialize)]
pub struct FinalizationPlan {
    /// The levels of the node that has responded.
    pub current: NodeLevel,
    /// The level after the finalization.
    pub level: FeatureLevel,
    /// The version of the node that has responded.
    pub version: String,
    /// A description of each feature that the finalization enables.
    pub features: Vec<String>,
}

/// The result of a finalization whose level is committed.
#[derive(Debug, Serialize, Deserialize)]
pub struct Finalized {
    /// A message for each node or tier that does not have the level yet. It follows without a further command.
    pub delayed: Vec<String>,
    /// The basins and topics whose records expire. Version 0.8.0 omits this.
    #[serde(default)]
    pub expiring: Expiring,
}

/// Checks that a finalization could begin. Changes nothing.
pub(crate) async fn plan(worker: &Worker) -> CallResult<FinalizationPlan> {
    let level = supported_level();
    let current = worker.services.router.cluster_directory().stored_level();
    Finalizer::checked(worker, level).await?;
    let features = current.active.features_up_to(level).map(|feature| feature.description().to_owned()).collect();
    Ok(FinalizationPlan { current, level, version: telemetry::version::VERSION.to_owned(), features })
}

/// Raises the deployment's feature level to `level`. The caller must have checked that `access` is an administrator's.
pub(crate) async fn finalize(worker: &Worker, access: &Access, level: FeatureLevel) -> CallResult<Finalized> {
    if level != supported_level() {
        return Err(CallError::Rejected(format!(
            "this node finalizes only to feature level {}, not to {level}",
            supported_level()
        )));
    }
    let mut finalizer = Finalizer::checked(worker, level).await?;
    let record = Change::new("finalize-upgrade", vec![json!({ "details": { "feature_level": level } })]);
    let record = record.by(access.principal().map(Principal::as_str), access.source());
    // After a failure, some nodes may require the level. The dropped record then has an unknown outcome.
    let record = record.admit(access.holder()).map_err(|failure| CallError::Unavailable(failure.to_string()))?;
    while *finalizer.task.step() != FinalizationStep::Done {
        finalizer.perform_step().await?;
    }
    record.finish(true);
    finalizer.await_tier().await;
    Ok(Finalized { delayed: finalizer.delayed, expiring: Expiring::find(&worker.services.router) })
}

/// Durably raises this node's levels, unless its binary lacks them.
pub(crate) async fn store_level(worker: &Worker, level: NodeLevel) -> CallResult<Done> {
    let needed = level.required.max(level.active);
    if needed > supported_level() {
        return Err(CallError::Rejected(format!("it runs a version of Millrace without feature level {needed}")));
    }
    match timeout(STORE_TIMEOUT, worker.level_writer.raise(level)).await {
        Ok(Ok(())) => Ok(Done {}),
        Ok(Err(error)) => Err(CallError::Rejected(format!("it cannot write to its data directory: {error}"))),
        Err(_) => Err(CallError::Unavailable("it is still writing to its data directory".to_owned())),
    }
}

struct Finalizer<'a> {
    worker: &'a Worker,
    level: FeatureLevel,
    task: Finalization,
    /// See [`Finalized::delayed`].
    delayed: Vec<String>,
}

impl<'a> Finalizer<'a> {
    /// Starts a finalization, and performs the steps that precede its first change.
    async fn checked(worker: &'a Worker, level: FeatureLevel) -> CallResult<Self> {
        if let Some(halt) = worker.health.tier().halt() {
            return Err(CallError::Rejected(halt.message().to_owned()));
        }
        let task = Finalization::new(level, worker.services.router.cluster_directory().stored_level());
        let mut finalizer = Self { worker, level, task, delayed: Vec::new() };
        while matches!(finalizer.task.step(), FinalizationStep::ReadMembers | FinalizationStep::Check(_)) {
            finalizer.perform_step().await?;
        }
        Ok(finalizer)
    }

    async fn perform_step(&mut self) -> CallResult<()> {
        match self.task.step().clone() {
            FinalizationStep::ReadMembers => {
                let members = self.read_members().await?;
                self.task.on_members(members);
            }
            FinalizationStep::Check(nodes) => {
                let supported = on_each(nodes, |node| self.level_supported_by(node)).await;
                let checked = self.task.on_checked(|node| supported[&node]);
                checked.map_err(|blockers| CallError::Rejected(self.describe(&blockers)))?;
            }
            FinalizationStep::Require(nodes) => {
                let failures = self.store_on_all(nodes, NodeLevel::requiring(self.level)).await;
                if !failures.is_empty() {
                    return Err(CallError::Rejected(self.describe(&failures)));
                }
                self.task.on_completed();
            }
            FinalizationStep::Commit => {
                self.commit().await?;
                self.task.on_completed();
            }
            FinalizationStep::Activate(nodes) => {
                let failures = self.store_on_all(nodes, NodeLevel::at(self.level)).await;
                self.delayed =
                    failures.iter().map(|failure| self.describe(&[failure.as_str(), FOLLOWS_LATER])).collect();
                self.task.on_completed();
            }
            FinalizationStep::Done => {}
        }
        Ok(())
    }

    async fn read_members(&self) -> CallResult<Vec<NodeId>> {
        let services = &self.worker.services;
        let Some(peers) = self.peers() else { return Ok(vec![services.router.leaders().local_id()]) };
        if let Err(failure) = services.refresh_metadata(None).await {
            return Err(self.metadata_failure(&failure));
        }
        Ok(peers.map().nodes().map(|node| node.facts.id).collect())
    }

    async fn level_supported_by(&self, node: NodeId) -> Option<FeatureLevel> {
        let Some(peers) = self.peers().filter(|peers| peers.me != node) else { return Some(supported_level()) };
        let status = call_member(peers, node, GetStatus { map_digest: None }).await.ok()?;
        // A node that was just admitted cannot store a level until it has started as a member.
        status.cluster.map(|_| status.feature_level_max)
    }

    /// Returns a message for each node that has not confirmed the levels.
    async fn store_on_all(&self, nodes: Vec<NodeId>, level: NodeLevel) -> Vec<String> {
        let store = async |node| match self.peers().filter(|peers| peers.me != node) {
            Some(peers) => call_member(peers, node, StoreLevel { level }).await,
            None => Ok(store_level(self.worker, level).await?),
        };
        let describe = |(node, result): (NodeId, anyhow::Result<Done>)| {
            let name = if self.peers().is_some() { format!("node {node}") } else { "the server".to_owned() };
            Some(format!("{name} has not stored feature level {}: {:#}", self.level, result.err()?))
        };
        on_each(nodes, store).await.into_iter().filter_map(describe).collect()
    }

    async fn commit(&self) -> CallResult<()> {
        match self.worker.services.registry_request(RegistryRequest::RaiseFeatureLevel { level: self.level.0 }).await {
            Ok(RegistryResponse::Refused(refusal)) => Err(CallError::Rejected(refusal.message)),
            Ok(_) => Ok(()),
            Err(failure) => Err(self.metadata_failure(&failure)),
        }
    }

    /// Waits for a while until earlier versions refuse the tier.
    async fn await_tier(&mut self) {
        let tier = self.worker.health.tier();
        let has_tier = tier.bucket_identity().is_none_or(|identity| !identity.is_empty());
        if has_tier && timeout(TIER_TIMEOUT, tier.marked_with(self.level)).await.is_err() {
            let level = self.level;
            self.delayed.push(format!(
                "the tier does not have feature level {level} yet; it gets the level with a later upload"
            ));
        }
    }

    fn metadata_failure(&self, failure: &Failure) -> CallError {
        let unreachable = self.peers().into_iter().flat_map(|peers| peers.connectivity.unreachable());
        let mut messages = vec![format!("Raft group 0 is unavailable ({failure})")];
        messages.extend(unreachable.map(|node| format!("node {node} is unreachable")));
        CallError::Unavailable(self.describe(&messages))
    }

    /// Joins messages, and replaces their node IDs with addresses.
    fn describe(&self, messages: &[impl ToString]) -> String {
        let text = messages.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        self.worker.services.router.cluster_directory().map().with_node_names(&text)
    }

    fn peers(&self) -> Option<&'a Peers> {
        self.worker.services.shard_client.peers()
    }
}

async fn on_each<T, F: Future<Output = T>>(nodes: Vec<NodeId>, request: impl Fn(NodeId) -> F) -> BTreeMap<NodeId, T> {
    let requests = nodes.into_iter().map(async |node| (node, request(node).await));
    stream::iter(requests).buffer_unordered(CONCURRENCY_MAX).collect().await
}

pub(crate) async fn call_member<C: Call<PeerRequest>>(
    peers: &Peers,
    node: NodeId,
    request: C,
) -> anyhow::Result<C::Reply> {
    let map = peers.map();
    let member = map.node(node).context("it has left the cluster")?;
    let exchange = async { call(&mut peers.connect_to(&member.facts).await?, request).await };
    Ok(timeout(CALL_TIMEOUT, exchange).await.map_err(|_| anyhow!("it does not respond"))???)
}

const FOLLOWS_LATER: &str = "the node stores the level by itself as soon as it can";
/// The time for which a node waits for its disk. The write continues, so a repeated request can succeed.
const STORE_TIMEOUT: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a finalization waits for the tier. The command waits 20 s for the whole request.
const TIER_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of concurrent calls. The others wait.
const CONCURRENCY_MAX: usize = 64;
