//! A node as part of a cluster: how it becomes that, and where the links of the others come in (docs/cluster.md). Its own links to
//! them are `peers`.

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

/// How a process takes part.
pub(crate) struct Part {
    /// None for a node that is alone.
    pub(crate) cluster: Option<Cluster>,
}

/// What this node has to know of its cluster.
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

/// A front's part of it.
pub(crate) struct ClusterSeat {
    pub(crate) peers: Peers,
    /// Where links of other nodes come in.
    pub(crate) listener: std::net::TcpListener,
    /// Of the first front: why this node has no say yet, if it has none.
    pub(crate) unsettled: Vec<Mark>,
}

impl Part {
    /// In the cluster that the settings and the data directory speak of, and in none where they speak of none. Waits until there is one,
    /// unless it has data to serve. `config` gets what follows from it. `tier` is the name of the tier's place.
    ///
    /// # Errors
    /// The text is for the operator.
    pub(crate) fn take(settings: &Settings, config: &mut NodeConfig, tier: Option<&str>) -> Result<Self, String> {
        let alone = Ok(Self { cluster: None });
        let recorded = Membership::load(&settings.data)?;
        let Some(address) = settings.peer_listen.get() else {
            return match recorded {
                None => alone,
                Some(_) => Err(format!(
                    "{} belongs to a node of a cluster, and alone it must not be used: give --peer-listen with the address \
                     that the cluster knows it by",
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
                            "the other nodes look for this one at {}, and it listens on {address}: if that does not lead here they never find it",
                            member.address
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
                        tracing::error!("cannot begin again as part of a cluster, start it anew: {error}")
                    }
                    Err(why) => tracing::error!("{why}"),
                };
                let thread = std::thread::Builder::new().name("founding".to_owned());
                thread.spawn(wait).map_err(|error| format!("cannot wait for a cluster: {error}"))?;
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
                "{} has node {}, and its cluster has none of that name. Either the node was taken out of it (`millrace cluster remove`): then it \
                 can come back only with a new directory. Or the directory was made anew, and what the node had promised is gone: put the old \
                 one back",
                settings.data.display(),
                NodeId(me.0)
            ));
        };
        Certified::must_name(&member.address)?;
        if config.accept_data_loss {
            return Err("a node of a cluster has promised the others to lose nothing, so --accept-data-loss is not for it. They have all that was \
                        acknowledged: start a new node with an empty directory in its place, and run `millrace cluster replace`"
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
                format!("cannot read the earlier starts of this node in {}: {error}", settings.data.display())
            })?
            .into();
        let proof = JoinSecret::read(&settings.join_secret_file)?.map(|secret| secret.proof(identity.fingerprint()));
        let cluster = Cluster { me, proof, identity, membership, change, lives, address, zone, compression };
        Ok(Self { cluster: Some(cluster) })
    }

    /// What it says of itself to a tier.
    ///
    /// # Errors
    /// When there is no data directory, and none can be made.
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
    /// A part for each front.
    ///
    /// # Errors
    /// When the address for other nodes cannot be had.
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

    /// Whether this node may begin without a damaged part of its log, since the others have all of it. From now on it has no say until it has
    /// that again.
    ///
    /// # Errors
    /// When that cannot be recorded.
    pub(crate) fn begins_damaged(&self, config: &mut NodeConfig) -> std::io::Result<bool> {
        let has_others = !config.voters.is_alone() && !config.voters.is_first;
        if has_others {
            self.change.damaged().begin()?;
            config.voters.has_lost = true;
        }
        Ok(has_others)
    }

    /// For the banner.
    #[must_use]
    pub(crate) fn text(&self) -> String {
        format!("node {} of {} in cluster {}", NodeId(self.me.0), self.membership.nodes.len(), self.membership.cluster)
    }
}

/// Data groups of a cluster, for ever. So many can be spread evenly over three or five nodes, and over the shards of each.
pub(crate) const GROUPS_COUNT: u32 = 30;
