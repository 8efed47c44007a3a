//! Cluster mode: bootstrap, the listener for peer connections, and the `millrace cluster` commands.
//!
//! Outgoing peer connections are in [`crate::peers`]. See docs/guides/deploy-cluster.md.

pub(crate) mod command;
mod configurations;
mod door;
mod founding;
mod grow;
mod init;
mod join;
mod lead;
mod lost_state;
mod replace;
mod resize;
mod same_tier;
mod seat;
mod seen;
mod status;
mod strangers;
mod tier_owner;

use std::net::SocketAddr;
use std::sync::Arc;

use engine::driver::{Leaders, NodeConfig, record_directory, regroup_directory};
use replication::{ReplicaId, Voters};

pub(crate) use self::door::PeerDoor;
use self::founding::Founding;
pub(crate) use self::grow::grow;
pub(crate) use self::lost_state::restart_on_lost_state;
pub(crate) use self::same_tier::watch as watch_tiers;
use crate::listen_address::bind;
use crate::peers::Peers;
use crate::peers::certified::Certified;
use crate::peers::change::Change;
use crate::peers::clocks::Clocks;
use crate::peers::compression::PeerCompression;
use crate::peers::connectivity::Connectivity;
use crate::peers::identity::{Identity, JoinSecret};
use crate::peers::lives::Lives;
use crate::peers::membership::{Mark, Membership, NodeId};
use crate::peers::traffic::Traffic;
use crate::process;
use crate::settings::Settings;
use crate::tier::Claim;

/// The mode in which this process runs: standalone, or as a member of a cluster.
pub(crate) struct Part {
    /// `None` for a standalone node.
    pub(crate) cluster: Option<Cluster>,
}

/// This node's identity and its view of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    me: ReplicaId,
    identity: Arc<Identity>,
    membership: Arc<Membership>,
    change: Arc<Change>,
    lives: Arc<Lives>,
    proof: Option<String>,
    address: SocketAddr,
    zone: Arc<str>,
    compression: PeerCompression,
}

/// The cluster resources of one worker.
pub(crate) struct ClusterSeat {
    pub(crate) peers: Peers,
    /// Accepts connections from peers.
    pub(crate) listener: std::net::TcpListener,
    /// The markers that keep this node non-voting. Set for worker 0 only.
    pub(crate) unsettled: Vec<Mark>,
}

impl Part {
    /// Determines the mode from the settings and the data directory, and updates `config` to match.
    ///
    /// A new node with `--peer-listen` blocks until it has joined a cluster. A node that already has data serves
    /// standalone in the meantime. `tier` is the tier's location.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the data directory cannot be used with these settings.
    pub(crate) fn take(settings: &Settings, config: &mut NodeConfig, tier: Option<&str>) -> Result<Self, String> {
        let alone = Ok(Self { cluster: None });
        let recorded = Membership::load(&settings.data)?;
        let Some(address) = settings.peer_listen.get() else {
            return match recorded {
                None => alone,
                Some(_) => Err(format!(
                    "data directory {} belongs to a cluster member and cannot be used standalone. Set \
                     --peer-listen to the node's address in the cluster",
                    settings.data.display()
                )),
            };
        };
        config.groups_count = Some(GROUPS_COUNT);
        let (mut directory, is_unused) = record_directory(config).map_err(|error| error.to_string())?;
        config.groups_count = Some(directory.placement.groups_count);
        let me = directory.replica_id();
        let identity = Identity::of(&settings.data)?;
        let membership = match recorded {
            Some(membership) => {
                if let Some(member) = membership.member(me) {
                    seat::be_the_only(member, &settings.data)?;
                    if !seat::may_be_at(&member.address, address) {
                        tracing::warn!(
                            member_address = %member.address,
                            listen_address = %address,
                            "peer listen address differs from this node's address in the cluster; peers can connect only if \
                             the member address routes here"
                        );
                    }
                }
                membership
            }
            None if is_unused => Founding::new(address, (&directory, &identity), (settings, tier), false)?.end()?,
            None => {
                let founding = Founding::new(address, (&directory, &identity), (settings, tier), true)?;
                let wait = move || match founding.end().map(|_| process::end_to_begin_again()) {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::error!(%error, "failed to restart in cluster mode; restart the process manually")
                    }
                    Err(why) => tracing::error!(error = %why, "cluster bootstrap failed"),
                };
                let thread = std::thread::Builder::new().name("bootstrap".to_owned());
                thread.spawn(wait).map_err(|error| format!("cannot start the cluster bootstrap thread: {error}"))?;
                return alone;
            }
        };
        let groups_count = membership.origin.map_or(directory.placement.groups_count, |origin| origin.groups_count);
        if is_unused && groups_count != directory.placement.groups_count {
            directory = regroup_directory(config, groups_count).map_err(|error| error.to_string())?;
            config.groups_count = Some(directory.placement.groups_count);
        }
        let Some(member) = membership.member(me) else {
            return Err(format!(
                "data directory {} belongs to node {}, which is not a member of its cluster. If the node was \
                 removed with `millrace cluster remove`, it can rejoin only with an empty data directory. If \
                 the directory was recreated, the node has lost its Raft state: put the original directory back",
                settings.data.display(),
                NodeId(me.0)
            ));
        };
        Certified::must_name(&member.address)?;
        if config.accept_data_loss {
            return Err("--accept-data-loss cannot be used on a cluster member, because Raft relies on each node keeping \
             its log. The other nodes have all acknowledged records: start a new node with an empty data \
             directory, and run `millrace cluster replace`"
                .to_owned());
        }
        let change = Arc::new(Change::none(&settings.data, &membership));
        let [is_newcomer, has_lost, is_first] =
            [change.newcomer(), change.damaged(), change.first()].map(|mark| mark.is_there());
        let learners = membership.learners().collect();
        config.voters =
            Voters { is_newcomer, has_lost, is_first, learners, ..Voters::of(me, membership.ids().collect()) };
        let membership = Arc::new(membership);
        let (zone, compression) = (settings.zone.as_str().into(), settings.peer_compression);
        let lives = Lives::begin(&settings.data)
            .map_err(|error| {
                format!("cannot read this node's incarnation history in {}: {error}", settings.data.display())
            })?
            .into();
        let proof = JoinSecret::read(&settings.join_secret_file)?.map(|secret| secret.proof(identity.fingerprint()));
        let cluster = Cluster { me, proof, identity, membership, change, lives, address, zone, compression };
        Ok(Self { cluster: Some(cluster) })
    }

    /// Returns the claim with which this node or its cluster takes ownership of a tier.
    ///
    /// # Errors
    ///
    /// If the data directory does not exist and cannot be created.
    pub(crate) fn claim(&self, config: &NodeConfig) -> Result<Claim, String> {
        let (id, before) = match &self.cluster {
            Some(Cluster { membership, .. }) => {
                (membership.cluster.to_string(), membership.origin.map(|origin| origin.node.to_string()))
            }
            None => {
                let (directory, _) = record_directory(config).map_err(|error| error.to_string())?;
                (NodeId(directory.replica_id().0).to_string(), None)
            }
        };
        Claim::new(id, before.into_iter().collect(), &config.dir)
    }
}

impl Cluster {
    /// Binds the peer listeners and returns one context for each worker.
    ///
    /// # Errors
    ///
    /// If the peer address cannot be bound.
    pub(crate) fn seats(&self, fronts_count: u16, leaders: &Arc<Leaders>) -> std::io::Result<Vec<ClusterSeat>> {
        let (_, listeners) = bind(self.address, fronts_count)?;
        let (me, identity, membership) = (self.me, Arc::clone(&self.identity), Arc::clone(&self.membership));
        let (leaders, change, zone) = (Arc::clone(leaders), Arc::clone(&self.change), Arc::clone(&self.zone));
        let (compression, traffic) = (self.compression, Arc::default());
        let (lives, clocks) = (Arc::clone(&self.lives), Arc::new(Clocks::of(membership.nodes.len())));
        let connectivity = Arc::new(Connectivity::new(membership.ids().filter(|id| *id != me), fronts_count));
        let peers = Peers {
            me,
            connectivity,
            proof: self.proof.clone(),
            identity,
            membership,
            leaders,
            change,
            lives,
            clocks,
            zone,
            compression,
            traffic,
        };
        let mut unsettled = self.change.unsettled();
        let seat = |listener| {
            let traffic = Arc::new(Traffic::to(self.membership.ids().filter(|id| *id != me)));
            let peers = Peers { traffic, ..peers.clone() };
            ClusterSeat { peers, listener, unsettled: std::mem::take(&mut unsettled) }
        };
        Ok(listeners.into_iter().map(seat).collect())
    }

    /// Returns whether this node may skip a corrupt part of its log, because other replicas have the data.
    ///
    /// If so, marks the node as non-voting until it has caught up.
    ///
    /// # Errors
    ///
    /// If the marker file cannot be written.
    pub(crate) fn begins_damaged(&self, config: &mut NodeConfig) -> std::io::Result<bool> {
        let has_others = !config.voters.is_alone() && !config.voters.is_first;
        if has_others {
            self.change.damaged().begin()?;
            config.voters.has_lost = true;
        }
        Ok(has_others)
    }

    /// Describes the node and its cluster for the start-up banner.
    #[must_use]
    pub(crate) fn text(&self) -> String {
        format!("node {} of {} in cluster {}", NodeId(self.me.0), self.membership.nodes.len(), self.membership.cluster)
    }
}

/// Number of data groups in a new cluster, which never changes afterwards.
///
/// 30 groups divide evenly over three or five nodes, and over the shards of each node.
pub(crate) const GROUPS_COUNT: u32 = 30;
