//! A node that has no cluster yet, and the step that makes it a member if it is empty or has a later part of a restore.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use engine::driver::{NodeConfig, set_directory_level, set_groups_count};
use model::NodeLevel;
use peers::cluster_file::ClusterFile;
use peers::feature_level::rejection_reason;
use peers::identity::Identity;
use peers::mtls::PeerCertificates;
use peers::node_status::NodeStatus;
use tokio::sync::Mutex;

use crate::checks::tier_owner::check_tier_owner;

/// A node that waits to join a cluster, or to create one from its data.
pub(crate) struct WaitingNode {
    status: NodeStatus,
    pub(crate) identity: Arc<Identity>,
    config: NodeConfig,
    /// The value of `--tier`.
    tier_url: String,
    /// True once `cluster.toml` is written. It stays locked meanwhile, so the first of two clusters wins.
    has_joined: Mutex<bool>,
    /// The time at which a member of some cluster last looked for another node at this address.
    sought_at: Cell<Option<Instant>>,
}

impl WaitingNode {
    pub(crate) fn new(status: NodeStatus, identity: Arc<Identity>, config: NodeConfig, tier_url: String) -> Self {
        Self { status, identity, config, tier_url, has_joined: Mutex::new(false), sought_at: Cell::new(None) }
    }

    pub(crate) fn status(&self) -> NodeStatus {
        let is_at_member_address = self.sought_at.get().is_some_and(|at| at.elapsed() < SOUGHT_MEMORY);
        NodeStatus { is_at_member_address, ..self.status.clone() }
    }

    /// Notes that a member of some cluster has tried to reach another node at this address.
    pub(crate) fn record_sought(&self) {
        self.sought_at.set(Some(Instant::now()));
    }

    /// Checks that the node can run at `address` in the cluster of `file`, and gives its directory that cluster's
    /// number of groups.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the node's settings do not fit.
    pub(crate) async fn prepare(&self, file: &ClusterFile, address: &str, groups_count: u32) -> anyhow::Result<()> {
        let has_joined = self.has_joined.lock().await;
        self.prepare_locked(*has_joined, file, address, groups_count)
    }

    /// Durably makes the node a member of the cluster of `file`, which has no map if the node is an initial member.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the node cannot join that cluster.
    pub(crate) async fn join(&self, file: &ClusterFile, groups_count: u32, level: NodeLevel) -> anyhow::Result<()> {
        if let Some(reason) = rejection_reason(self.status.id, self.status.feature_level_max, level.required) {
            bail!(reason);
        }
        let mut has_joined = self.has_joined.lock().await;
        let address = self.address_in(file, groups_count)?;
        if file.map.is_none() {
            check_tier_owner(&self.tier_url, file.initial_cluster.cluster).await?;
        }
        // These precede the file, so that a member never has the wrong number of groups or the wrong level after a crash.
        self.prepare_locked(*has_joined, file, &address, groups_count)?;
        set_directory_level(&self.config, level)?;
        file.record(&self.config.dir).context("the node cannot write cluster.toml")?;
        *has_joined = true;
        Ok(())
    }

    fn prepare_locked(
        &self,
        has_joined: bool,
        file: &ClusterFile,
        address: &str,
        groups_count: u32,
    ) -> anyhow::Result<()> {
        if has_joined {
            bail!("the node is already joining a cluster");
        }
        if self.status.is_origin {
            bail!("the node has data, and only an empty data directory can join a cluster");
        }
        if let Some(Err(reason)) = PeerCertificates::active().map(|certified| certified.verify_address(address)) {
            bail!("the node's --peer-cert is not valid for {address}: {reason}");
        }
        // The directory of a part has a log, and already has the groups of its cluster.
        if let Some(part) = &self.status.part {
            return part.require_restore(file.initial_cluster.restore.as_ref());
        }
        let config = NodeConfig { membership: file.membership(self.status.id), ..self.config.clone() };
        Ok(set_groups_count(&config, groups_count).map(drop)?)
    }

    /// Returns the address that the cluster of `file` has for this node.
    fn address_in(&self, file: &ClusterFile, groups_count: u32) -> anyhow::Result<String> {
        let NodeStatus { id, key, .. } = self.status;
        let initial_cluster = &file.initial_cluster;
        // An initial member votes at once, which is safe with an empty log only in a cluster that has acknowledged
        // nothing yet.
        let is_initial_member = initial_cluster.ids().any(|initial_member| initial_member == id);
        if is_initial_member && initial_cluster.origin.is_some() {
            bail!("the cluster started with the data of node {id}, which this data directory has lost");
        }
        let mut map = initial_cluster
            .map(groups_count)
            .context("the cluster has an impossible number of nodes or Raft groups")?;
        file.map.iter().for_each(|cached| map.merge(cached));
        let me = map.node(id).filter(|node| node.facts.key == key.0);
        Ok(me.ok_or_else(|| anyhow!("this is node {id}, which is not in the proposed cluster"))?.facts.address.clone())
    }
}

/// Several times the interval at which members retry a failed connection.
const SOUGHT_MEMORY: Duration = Duration::from_secs(10);
