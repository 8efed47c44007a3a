//! Cluster mode: bootstrap, the listener for peer connections, the status report, and the procedures that change
//! membership and leadership.
//!
//! Outgoing peer connections are in the `peers` crate. See docs/guides/deploy-cluster.md.

mod bootstrap;
mod configurations;
mod diagnosis;
pub mod history;
pub mod init;
mod join;
mod kafka_listeners;
pub mod leadership;
mod lost_state;
pub mod node_address;
mod node_status;
pub mod outcome;
mod peer_server;
mod promote_learners;
pub mod replace;
pub mod report;
pub mod resize;
pub mod survey;
pub mod tasks;
mod tier_check;
mod tier_owner;
mod unauthenticated;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use engine::driver::{Leaders, NodeConfig, check_has_no_log, init_directory};
use node::settings::Settings;
use node::settings::listen_address::bind;
use peers::Peers;
use peers::clock_sync::PeerClocks;
use peers::compression::PeerCompression;
use peers::connectivity::Connectivity;
use peers::feature_level::FEATURE_LEVEL;
use peers::identity::{Identity, JoinSecret};
use peers::incarnation::Incarnations;
use peers::membership::{MarkerFile, Membership, NodeId};
use peers::mtls::PeerCertificates;
use peers::reconfig::Reconfiguration;
use peers::traffic::Traffic;
use replication::{ReplicaConfig, ReplicaId};
use telemetry::{process, systemd};
use tier::TierClaim;

use self::bootstrap::{Admission, Bootstrap};

/// The mode in which this process runs: standalone, or as a member of a cluster.
pub struct ClusterMode {
    /// `None` for a standalone node.
    pub cluster: Option<Cluster>,
    /// The feature level at which a new data directory or a new cluster starts. It is 0 at any later start.
    pub initial_feature_level: u32,
}

/// This node's identity and its view of the cluster.
#[derive(Debug, Clone)]
pub struct Cluster {
    me: ReplicaId,
    identity: Arc<Identity>,
    membership: Arc<Membership>,
    reconfiguration: Arc<Reconfiguration>,
    incarnations: Arc<Incarnations>,
    join_proof: Option<String>,
    address: SocketAddr,
    zone: Arc<str>,
    compression: PeerCompression,
}

/// The cluster resources of one worker.
pub struct WorkerClusterContext {
    /// The worker's view of the cluster.
    pub peers: Peers,
    /// Accepts connections from peers.
    pub(crate) listener: std::net::TcpListener,
    /// The markers that keep this node non-voting. Set for worker 0 only.
    pub(crate) recovery_markers: Vec<MarkerFile>,
}

impl ClusterMode {
    /// Determines the mode from the settings and the data directory, and updates `config` to match.
    ///
    /// A new node with `--peer-listen` blocks until it has joined a cluster. A node that already has data serves
    /// standalone in the meantime. `tier` is the tier's location.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the data directory cannot be used with these settings.
    pub fn resolve(settings: &Settings, config: &mut NodeConfig, tier: Option<&str>) -> anyhow::Result<Self> {
        let recorded = Membership::load(&settings.data)?;
        let Some(address) = settings.peer_listen.get() else {
            return match recorded {
                None => {
                    let is_new = check_has_no_log(&settings.data).is_ok();
                    Ok(Self { cluster: None, initial_feature_level: if is_new { FEATURE_LEVEL } else { 0 } })
                }
                Some(_) => Err(anyhow!(
                    "data directory {} belongs to a cluster member and cannot be used standalone. Set \
                     --peer-listen to the node's address in the cluster",
                    settings.data.display()
                )),
            };
        };
        config.groups_default = Some(GROUPS_DEFAULT);
        let (directory, is_unused) = init_directory(config)?;
        let me = directory.replica_id();
        let identity = Identity::load_or_create(&settings.data)?;
        let Admission { membership, feature_level: initial_feature_level } = match recorded {
            Some(membership) => {
                if let Some(member) = membership.member(me) {
                    node_address::ensure_not_running(member, &settings.data)?;
                    if !node_address::may_route_to(&member.address, address) {
                        tracing::warn!(
                            member_address = %member.address,
                            listen_address = %address,
                            "peer listen address differs from this node's address in the cluster; peers can connect only if \
                             the member address routes here"
                        );
                    }
                }
                Admission { membership, feature_level: 0 }
            }
            None if is_unused => {
                let bootstrap = Bootstrap::new(address, &directory, &identity, settings, config, tier, false)?;
                // The operator must be able to start the other nodes and run `millrace cluster init`.
                systemd::report_started();
                bootstrap.wait_for_membership()?
            }
            None => {
                let bootstrap = Bootstrap::new(address, &directory, &identity, settings, config, tier, true)?;
                let wait = move || match bootstrap.wait_for_membership().map(|_| process::request_restart()) {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::error!(%error, "failed to restart in cluster mode; restart the process manually")
                    }
                    Err(error) => tracing::error!(error = %format_args!("{error:#}"), "cluster bootstrap failed"),
                };
                let thread = std::thread::Builder::new().name("bootstrap".to_owned());
                thread.spawn(wait).context("cannot start the cluster bootstrap thread")?;
                return Ok(Self { cluster: None, initial_feature_level: 0 });
            }
        };
        let Some(member) = membership.member(me) else {
            bail!(
                "data directory {} belongs to node {}, which is not a member of its cluster. This is expected \
                 after `millrace cluster remove`. The node can rejoin only with an empty data directory: start it \
                 with one, then run `millrace cluster add`. If you did not remove the node but recreated its \
                 directory, put the original directory back",
                settings.data.display(),
                NodeId(me.0)
            );
        };
        PeerCertificates::require_valid_for(&member.address)?;
        if config.accept_data_loss {
            bail!(
                "--accept-data-loss cannot be used on a cluster member, because Raft relies on each node keeping \
             its log. The other nodes have all acknowledged records: start a new node with an empty data \
             directory, and run `millrace cluster replace`"
            );
        }
        let reconfiguration = Arc::new(Reconfiguration::new(&settings.data, &membership));
        let [is_replacement, has_lost, is_first] = [
            reconfiguration.replacement_marker(),
            reconfiguration.corruption_marker(),
            reconfiguration.origin_marker(),
        ]
        .map(|mark| mark.exists());
        let learners = membership.learners().collect();
        config.voters = ReplicaConfig {
            is_replacement,
            has_lost_state: has_lost,
            persist_before_send: is_first,
            learners,
            ..ReplicaConfig::new(me, membership.ids().collect())
        };
        let membership = Arc::new(membership);
        let (zone, compression) = (settings.zone.as_str().into(), settings.peer_compression);
        let incarnations = Incarnations::start(&settings.data)
            .with_context(|| format!("cannot read this node's incarnation history in {}", settings.data.display()))?
            .into();
        let join_proof =
            JoinSecret::read(&settings.join_secret_file)?.map(|secret| secret.proof(identity.fingerprint()));
        let cluster =
            Cluster { me, join_proof, identity, membership, reconfiguration, incarnations, address, zone, compression };
        Ok(Self { cluster: Some(cluster), initial_feature_level })
    }

    /// Returns the claim with which this node or its cluster takes ownership of a tier.
    ///
    /// # Errors
    ///
    /// If the data directory does not exist and cannot be created.
    pub fn tier_claim(&self, config: &NodeConfig) -> anyhow::Result<TierClaim> {
        let (id, previous_owner) = match &self.cluster {
            Some(Cluster { membership, .. }) => {
                (membership.cluster.to_string(), membership.origin.map(|origin| origin.node.to_string()))
            }
            None => {
                let (directory, _) = init_directory(config)?;
                (NodeId(directory.replica_id().0).to_string(), None)
            }
        };
        TierClaim::new(id, previous_owner.into_iter().collect(), &config.dir)
    }
}

impl Cluster {
    /// Binds the peer listeners and returns one context for each worker.
    ///
    /// # Errors
    ///
    /// If the peer address cannot be bound.
    pub fn worker_contexts(
        &self,
        workers_count: u16,
        leaders: &Arc<Leaders>,
    ) -> std::io::Result<Vec<WorkerClusterContext>> {
        let (_, listeners) = bind(self.address, workers_count)?;
        let (me, identity, membership) = (self.me, Arc::clone(&self.identity), Arc::clone(&self.membership));
        let (leaders, reconfiguration, zone) =
            (Arc::clone(leaders), Arc::clone(&self.reconfiguration), Arc::clone(&self.zone));
        let (compression, traffic) = (self.compression, Arc::default());
        let (incarnations, clocks) =
            (Arc::clone(&self.incarnations), Arc::new(PeerClocks::new(membership.nodes.len())));
        let connectivity = Arc::new(Connectivity::new(membership.ids().filter(|id| *id != me), workers_count));
        let peers = Peers {
            me,
            connectivity,
            join_proof: self.join_proof.clone(),
            identity,
            membership,
            leaders,
            reconfiguration,
            incarnations,
            clocks,
            zone,
            compression,
            traffic,
        };
        let mut recovery_markers = self.reconfiguration.recovery_markers();
        let new_context = |listener| {
            let traffic = Arc::new(Traffic::new(self.membership.ids().filter(|id| *id != me)));
            let peers = Peers { traffic, ..peers.clone() };
            WorkerClusterContext { peers, listener, recovery_markers: std::mem::take(&mut recovery_markers) }
        };
        Ok(listeners.into_iter().map(new_context).collect())
    }

    /// Returns whether this node may skip a corrupt part of its log, because other replicas have the data.
    ///
    /// If so, marks the node as non-voting until it has caught up.
    ///
    /// # Errors
    ///
    /// If the marker file cannot be written.
    pub fn accept_log_corruption(&self, config: &mut NodeConfig) -> std::io::Result<bool> {
        let has_other_replicas = !config.voters.is_only_voter() && !config.voters.persist_before_send;
        if has_other_replicas {
            self.reconfiguration.corruption_marker().create()?;
            config.voters.has_lost_state = true;
        }
        Ok(has_other_replicas)
    }

    /// Describes the node and its cluster for the start-up banner.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("node {} of {} in cluster {}", NodeId(self.me.0), self.membership.nodes.len(), self.membership.cluster)
    }
}

/// Number of data groups in a new cluster without `--groups`. It does not depend on the machine, so that all nodes
/// agree on it. See ADR 0067.
const GROUPS_DEFAULT: u32 = 120;
