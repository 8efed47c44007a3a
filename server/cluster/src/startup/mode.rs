//! The first step of a server's start: finding out whether it is standalone or a member, and of which cluster.
//!
//! | `--peer-listen` | `cluster.toml` | Log | Result |
//! |---|---|---|---|
//! | No | No, or always alone | Any | Standalone |
//! | Yes | Yes | Any | A member, unless it was removed |
//! | Yes | No | Yes | Creates a cluster of one, once all other nodes in `--join` show that they are empty |
//! | Yes | No | No | Waits until it has joined or created a cluster |
//!
//! The first part of a restore creates a cluster of one, and each other part waits until it has joined
//! (docs/contributors/design/backups.md).

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use engine::driver::{Drives, Node, NodeConfig, Superblock, directory_level, init_directory, pluralize};
use model::{NodeId, NodeLevel};
use node::settings::Settings;
use node::settings::listen_address::bind;
use peers::Peers;
use peers::clock_sync::{PeerClocks, metadata_voters};
use peers::cluster_file::{ClusterFile, SharedClusterFile};
use peers::compression::PeerCompression;
use peers::identity::{Fingerprint, Identity};
use peers::incarnation::Incarnations;
use peers::initial_cluster::{InitialCluster, InitialMember, OriginNode};
use peers::mtls::PeerCertificates;
use peers::node_status::NodeStatus;
use peers::restored_part::{Restore, RestoredPart};
use peers::steering::Steering;
use replication::control::{ClusterMap, NodeFacts};
use telemetry::tier_health::TierHealth;
use tier::TierClaim;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::watch;

use crate::peer_port::join_policy::JoinPolicy;
use crate::startup::bootstrap::{wait_as_origin, wait_for_membership};
use crate::startup::join::AutoJoin;
use crate::startup::own_address::OwnAddress;
use crate::startup::returning::resume_membership;
use crate::startup::seeds::Seeds;
use crate::startup::waiting_node::WaitingNode;

/// The mode in which this process runs: standalone, or as a member of a cluster.
pub struct ClusterMode {
    /// `None` for a standalone node.
    pub cluster: Option<Cluster>,
}

/// This node's identity, and its cluster as of its start.
pub struct Cluster {
    me: NodeId,
    identity: Arc<Identity>,
    file: Arc<SharedClusterFile>,
    map: ClusterMap,
    initial_digest: u64,
    allows_plaintext: bool,
    incarnations: Arc<Incarnations>,
    seeds: Arc<Seeds>,
    join_policy: Arc<JoinPolicy>,
    listen_address: SocketAddr,
    /// The address at which the other nodes reach this one.
    address: String,
    zone: Arc<str>,
    compression: PeerCompression,
}

/// The cluster resources of one worker.
pub struct WorkerClusterContext {
    /// The worker's view of the cluster.
    pub peers: Peers,
    /// Accepts connections from peers.
    pub(crate) listener: std::net::TcpListener,
    pub(crate) steering: Steering,
    pub(crate) facts: NodeFacts,
    pub(crate) drives: Arc<Drives>,
    /// The size of a segment of the log, in bytes.
    pub(crate) segment_bytes: u64,
    pub(crate) seeds: Arc<Seeds>,
    pub(crate) join_policy: Arc<JoinPolicy>,
}

impl WorkerClusterContext {
    /// Returns the HOST:PORT at which other nodes reach this node. By default, clients get the same host.
    #[must_use]
    pub fn peer_address(&self) -> &str {
        &self.facts.address
    }
}

impl ClusterMode {
    /// Determines the mode from the settings and the data directory, and updates `config` to match.
    ///
    /// A new node with `--peer-listen` blocks until it has a cluster. `listen_name` is the host name that this
    /// setting had before it was resolved. `tier` is the tier's location.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the data directory cannot be used with these settings.
    pub fn resolve(
        settings: &Settings,
        listen_name: Option<&str>,
        config: &mut NodeConfig,
        tier: Option<&str>,
    ) -> anyhow::Result<Self> {
        let Some(listen_address) = settings.peer_listen.get() else { return Self::standalone(settings) };
        config.groups_default = Some(GROUPS_DEFAULT);
        let own_address = OwnAddress::new(listen_address, listen_name, &settings.peer_advertise);
        let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
        let mode = runtime.block_on(Self::member(settings, &own_address, config, tier));
        // A slow DNS look-up must not delay the start.
        runtime.shutdown_background();
        mode
    }

    /// Returns true if this server has the only copy of its data, and no other node uses its tier.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| cluster.file.contents().was_always_alone())
    }

    fn standalone(settings: &Settings) -> anyhow::Result<Self> {
        if ClusterFile::load(&settings.data)?.is_some_and(|file| !file.was_always_alone()) {
            bail!(
                "data directory {} belongs to a cluster member and cannot be used standalone. Set --peer-listen to \
                 the node's address in the cluster",
                settings.data.display()
            );
        }
        if let Some(restored) = RestoredPart::load(&settings.data)? {
            bail!(
                "data directory {} has only part {} of a restore, and cannot be used standalone. Set --peer-listen",
                settings.data.display(),
                restored.part()
            );
        }
        Ok(Self { cluster: None })
    }

    async fn member(
        settings: &Settings,
        own_address: &OwnAddress,
        config: &mut NodeConfig,
        tier: Option<&str>,
    ) -> anyhow::Result<Self> {
        let seeds = Seeds::from_settings(settings)?;
        let (file, known_map) = resume_membership(config, &seeds).await?.unzip();
        let (directory, is_unused) = init_directory(config)?;
        let me = directory.replica_id();
        let identity = Identity::load_or_create(&settings.data)?;
        let key = identity.fingerprint();
        let mut join_policy =
            JoinPolicy::new(seeds.secret.clone(), own_address.listen, settings.authenticates_clients());
        let part = load_part(&settings.data, is_unused)?;
        let is_origin = !is_unused && part.as_ref().is_none_or(|part| part.number == 1);
        let level = if is_unused { NodeLevel::default() } else { directory_level(&settings.data)? };
        let status = NodeStatus {
            proof: join_policy.proof(key),
            zone: settings.zone.clone(),
            tier: tier.map(str::to_owned),
            part: part.clone(),
            is_origin,
            groups_setting: config.groups,
            active_level: level.active,
            required_level: level.required,
            ..NodeStatus::new(me, key, directory.placement.groups_count)
        };
        let node = Rc::new(WaitingNode::new(status, Arc::clone(&identity), config.clone(), settings.tier.clone()));
        let file = match file {
            Some(file) => file,
            None if is_origin => {
                wait_as_origin(&node, own_address.listen, join_policy.clone(), &seeds).await?;
                let restore = part.as_ref().map(|part| part.restore.clone());
                found_alone(settings, &directory, &identity, own_address, restore).await?
            }
            None => {
                seeds.require_secret(settings)?;
                let auto_join = AutoJoin::new(&seeds, own_address, settings.replication_factor);
                wait_for_membership(&node, own_address.listen, join_policy.clone(), auto_join).await?
            }
        };
        if part.is_some() {
            RestoredPart::delete(&settings.data).context("cannot delete part.json")?;
        }
        let initial_digest = configure_engine(config, &file, known_map.as_ref())?;
        config.membership.election_timeout_us = settings.election_timeout.as_micros();
        let recorded = config.cluster_map.node(me).context("the cluster map does not have this node")?;
        identity.verify_and_mirror(&settings.data, Fingerprint(recorded.facts.key))?;
        ClusterFile::repair(&settings.data);
        let is_alone = file.was_always_alone() && file.initial_cluster.origin.is_some();
        let address = own_address.of_member(&recorded.facts.address, is_alone).await;
        PeerCertificates::require_valid_for(&address)?;
        join_policy.start_serving(&address);
        let incarnations = Incarnations::start(&settings.data)
            .with_context(|| format!("cannot read this node's incarnation history in {}", settings.data.display()))?;
        let allows_plaintext = !file.initial_cluster.is_encrypted && !authenticates_anyone(settings, &seeds);
        let cluster = Cluster {
            me,
            identity,
            file: Arc::new(SharedClusterFile::new(&settings.data, file)),
            map: config.cluster_map.clone(),
            initial_digest,
            allows_plaintext,
            incarnations: Arc::new(incarnations),
            seeds: Arc::new(seeds),
            join_policy: Arc::new(join_policy),
            listen_address: own_address.listen,
            address,
            zone: settings.zone.as_str().into(),
            compression: settings.peer_compression,
        };
        Ok(Self { cluster: Some(cluster) })
    }
}

/// Returns the claim with which this server or its cluster takes ownership of a tier.
///
/// A cluster of one that is standalone again keeps its cluster's ID, because that ID has taken the tier over.
///
/// # Errors
///
/// If the data directory does not exist and cannot be created.
pub fn tier_claim(config: &NodeConfig, health: &Arc<TierHealth>) -> anyhow::Result<TierClaim> {
    let (id, previous_owner) = match ClusterFile::load(&config.dir)? {
        Some(ClusterFile { initial_cluster, .. }) => {
            (initial_cluster.cluster.to_string(), initial_cluster.origin.map(|origin| origin.node.to_string()))
        }
        None => (init_directory(config)?.0.replica_id().to_string(), None),
    };
    TierClaim::new(id, previous_owner, &config.dir, health)
}

impl Cluster {
    /// Binds the peer listeners and returns one context for each worker. The client port is bound to `client_bound`.
    ///
    /// # Errors
    ///
    /// If the peer address cannot be bound.
    pub fn worker_contexts(
        &self,
        settings: &Settings,
        client_bound: SocketAddr,
        node: &Node,
    ) -> std::io::Result<Vec<WorkerClusterContext>> {
        let (_, listeners) = bind(self.listen_address, settings.workers)?;
        let ClusterFile { initial_cluster, epoch, intact_since_epoch, .. } = self.file.contents();
        let report = node.report();
        let facts = NodeFacts {
            id: self.me,
            key: self.identity.fingerprint().0,
            address: self.address.clone(),
            client_address: settings.advertise.resolve(client_bound, &self.address),
            zone: self.zone.to_string(),
            shards_count: report.placement.shards_count,
            capacity_bytes: report.segments_max.saturating_mul(report.segment_bytes),
            epoch,
            intact_since_epoch,
        };
        let peers = self.first_worker_peers(initial_cluster, node, settings.workers);
        let new_context = |((listener, steering), worker)| WorkerClusterContext {
            peers: Peers { worker, send_budget: Arc::default(), ..peers.clone() },
            listener,
            steering,
            facts: facts.clone(),
            drives: node.drives(),
            segment_bytes: report.segment_bytes,
            seeds: Arc::clone(&self.seeds),
            join_policy: Arc::clone(&self.join_policy),
        };
        Ok(listeners.into_iter().zip(Steering::for_workers(settings.workers)).zip(0..).map(new_context).collect())
    }

    /// Returns whether this node may skip a corrupt part of its log, because other replicas have the data.
    ///
    /// If so, moves the node to a new epoch, in which its groups replace its replicas.
    ///
    /// # Errors
    ///
    /// If `cluster.toml` cannot be written.
    pub fn accept_log_corruption(&self, config: &mut NodeConfig) -> std::io::Result<bool> {
        let has_other_voters = metadata_voters(&self.map).into_iter().any(|voter| voter != self.me);
        if has_other_voters {
            self.file.advance_epoch(0)?;
            config.membership = self.file.contents().membership(self.me);
        }
        Ok(has_other_voters)
    }

    /// Returns the number of nodes, including this one.
    #[must_use]
    pub fn nodes_count(&self) -> u64 {
        self.map.nodes().len() as u64
    }

    /// Describes the node and its cluster for the start-up banner.
    #[must_use]
    pub fn describe(&self) -> String {
        let nodes = pluralize(self.nodes_count(), "node");
        let cluster = self.file.contents().initial_cluster.cluster;
        format!("node {} (ID {}) in cluster {cluster} of {nodes}", self.address, self.me)
    }

    fn first_worker_peers(&self, initial_cluster: InitialCluster, node: &Node, workers_count: u16) -> Peers {
        Peers {
            me: self.me,
            address: self.address.as_str().into(),
            identity: Arc::clone(&self.identity),
            initial_cluster: Arc::new(initial_cluster),
            allows_plaintext: self.allows_plaintext,
            initial_digest: self.initial_digest,
            directory: node.cluster_directory(),
            leaders: node.group_leaders(),
            file: Arc::clone(&self.file),
            incarnations: Arc::clone(&self.incarnations),
            clocks: Arc::new(PeerClocks::new(self.me)),
            connectivity: Arc::default(),
            traffic: Arc::default(),
            controller_status: watch::Sender::new(None),
            join_proof: self.join_policy.proof(self.identity.fingerprint()),
            seeds_count: self.seeds.addresses.len(),
            zone: Arc::clone(&self.zone),
            compression: self.compression,
            worker: 0,
            workers_count,
            send_budget: Arc::default(),
        }
    }
}

/// Returns true if this node requires a credential of its clients, of new nodes or of its peers.
fn authenticates_anyone(settings: &Settings, seeds: &Seeds) -> bool {
    settings.authenticates_clients() || seeds.secret.is_some() || PeerCertificates::active().is_some()
}

/// Returns the part of a restore that the directory `data` has. `is_unused` is true if it has no log.
fn load_part(data: &Path, is_unused: bool) -> anyhow::Result<Option<RestoredPart>> {
    let part = RestoredPart::load(data)?;
    if part.is_some() && is_unused {
        bail!("the restore into {} did not finish. Delete the directory, and restore the part again", data.display());
    }
    Ok(part)
}

/// Makes a server with data a cluster of one. With `restore`, the data is only the first part of that.
async fn found_alone(
    settings: &Settings,
    directory: &Superblock,
    identity: &Identity,
    own_address: &OwnAddress,
    restore: Option<Restore>,
) -> anyhow::Result<ClusterFile> {
    let id = directory.replica_id();
    let groups_count = directory.placement.groups_count;
    let initial_member = InitialMember { id, address: own_address.towards(None).await, key: identity.fingerprint() };
    let origin = Some(OriginNode { node: id, groups_count });
    // Nodes on other machines may join later, so the cluster is encrypted even on loopback.
    let file =
        ClusterFile::new(InitialCluster { origin, restore, ..InitialCluster::new(vec![initial_member], true)? }, None);
    file.record(&settings.data).with_context(|| format!("cannot write cluster.toml in {}", settings.data.display()))?;
    tracing::info!(cluster = %file.initial_cluster.cluster, %id, "created a cluster of one");
    Ok(file)
}

/// Gives `config` the membership, and the newest of the known maps. Returns the digest of the initial map.
fn configure_engine(config: &mut NodeConfig, file: &ClusterFile, known: Option<&ClusterMap>) -> anyhow::Result<u64> {
    reject_data_loss(config, file)?;
    // Joining may have changed the number of groups.
    let (directory, _) = init_directory(config)?;
    let map = file.initial_cluster.map(directory.placement.groups_count);
    let mut map = map.context("cluster.toml lists an impossible number of initial members")?;
    let initial_digest = map.digest();
    file.map.iter().chain(known).for_each(|newer| map.merge(newer));
    config.membership = file.membership(directory.replica_id());
    config.cluster_map = map;
    Ok(initial_digest)
}

fn reject_data_loss(config: &NodeConfig, file: &ClusterFile) -> anyhow::Result<()> {
    let remedy = if file.was_always_alone() {
        "This node is a cluster of one, so start it once with --accept-data-loss and without --peer-listen"
    } else {
        "The other nodes have all acknowledged records: start this node with an empty data directory and --join"
    };
    if config.accept_data_loss {
        bail!(
            "--accept-data-loss cannot be used on a cluster member, because Raft relies on each node keeping its log. \
             {remedy}"
        );
    }
    Ok(())
}

/// Number of data groups in a new cluster without `--raft-groups`. It does not depend on the machine, so that all nodes
/// agree on it. See docs/contributors/design/log.md#the-number-of-groups.
pub const GROUPS_DEFAULT: u32 = 120;
