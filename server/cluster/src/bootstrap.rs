//! Cluster bootstrap: a node listens on its peer address until `millrace cluster init`, `add` or `replace` admits it.
//!
//! A node with an empty data directory does nothing else in the meantime. A node that has data serves standalone.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use engine::driver::{NodeConfig, Superblock, set_groups_count};
use node::settings::Settings;
use node::settings::listen_address::bind;
use peers::channel;
use peers::feature_level::FEATURE_LEVEL;
use peers::handshake::{HandshakeRequest, HandshakeResponse, NodeStatus, receive_handshake, send_handshake};
use peers::identity::{Identity, JoinCode};
use peers::membership::{MarkerFile, Membership, NodeId};
use peers::mtls::PeerCertificates;
use telemetry::log;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::join::AutoJoin;
use super::peer_server::ACCEPT_RETRY_DELAY;
use super::tier_owner::check_tier_owner;
use super::unauthenticated::UnauthenticatedConnections;

/// A node that has bound its peer address and waits to join a cluster.
pub(crate) struct Bootstrap {
    state: BootstrapState,
    address: SocketAddr,
    listener: std::net::TcpListener,
}

/// The result of a successful join request.
pub(crate) struct Admission {
    /// The recorded membership.
    pub(crate) membership: Membership,
    /// The feature level at which a new cluster starts, or 0 if the cluster exists.
    pub(crate) feature_level: u32,
}

struct BootstrapState {
    status: NodeStatus,
    config: NodeConfig,
    data: PathBuf,
    /// The value of `--tier`.
    tier_url: String,
    identity: Arc<Identity>,
    /// The code that a join request must present. `None` if the node listens on loopback and has no join secret.
    code: Option<JoinCode>,
}

impl Bootstrap {
    /// Binds the peer address and prints the instructions for creating the cluster.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the address cannot be bound.
    pub(crate) fn new(
        address: SocketAddr,
        directory: &Superblock,
        identity: &Arc<Identity>,
        settings: &Settings,
        config: &NodeConfig,
        tier: Option<&str>,
        has_data: bool,
    ) -> anyhow::Result<Self> {
        let Settings { data, zone, .. } = settings;
        let failed = || format!("cannot listen for cluster bootstrap on {address}");
        let (id, key) = (NodeId(directory.replica_id().0), identity.fingerprint());
        let (zone, tier) = (zone.to_owned(), tier.map(str::to_owned));
        let join = AutoJoin::from_settings(settings)?;
        let secret = join.as_ref().and_then(|join| join.secret.as_ref());
        let proof = secret.map(|secret| secret.proof(key));
        // A standalone node can raise its level at any time until it joins.
        let feature_level = if has_data { FEATURE_LEVEL } else { 0 };
        let status = NodeStatus {
            has_data,
            feature_level,
            proof,
            zone,
            tier,
            ..NodeStatus::new(id, key, directory.placement.groups_count)
        };
        let code = match secret {
            Some(secret) => Some(secret.code(key)),
            None if address.ip().is_loopback() => None,
            None => Some(JoinCode::new(key).with_context(failed)?),
        };
        let (config, data, tier_url) = (config.clone(), data.clone(), settings.tier.clone());
        let state = BootstrapState { status, config, data, tier_url, identity: Arc::clone(identity), code };
        let (address, mut listeners) = bind(address, 1).with_context(failed)?;
        let listener = listeners.pop().expect("one listener was requested");
        tracing::info!(%address, node = %id, "waiting to join a cluster");
        let code = code.map(|code| format!("{}@", code.to_argument())).unwrap_or_default();
        let hint = if address.ip().is_unspecified() {
            format!("replace {} with a host name or address that the other nodes can reach\n", address.ip())
        } else {
            String::new()
        };
        if let Some(join) = join {
            join.spawn(id).with_context(failed)?;
            log::print(format!(
                "node {id} is waiting on {address} for the other nodes in --join\nto use `millrace cluster add` \
                 or `replace` instead, pass {code}{address}\n{hint}"
            ));
            return Ok(Self { state, address, listener });
        }
        let text = if has_data {
            format!(
                "is serving standalone and waiting on {address} to join a cluster. Start the other nodes with empty \
             data directories, then run:"
            )
        } else {
            format!("is waiting on {address} to join a cluster. Start the other nodes, then run:")
        };
        log::print(format!(
            "node {id} {text}\nmillrace cluster init {code}{address} …\nto join an existing cluster, use \
             `millrace cluster add` or `replace`\n{hint}"
        ));
        Ok(Self { state, address, listener })
    }

    /// Blocks until the node has joined a cluster.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the runtime or the listener cannot be set up.
    pub(crate) fn wait_for_membership(self) -> anyhow::Result<Admission> {
        let Self { state, address, listener } = self;
        let failed = || format!("cannot listen for cluster bootstrap on {address}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().with_context(failed)?;
        let (joined, mut admission) = mpsc::channel(1);
        let state = Arc::new(state);
        runtime.block_on(async {
            let listener = TcpListener::from_std(listener).with_context(failed)?;
            let unauthenticated = UnauthenticatedConnections::default();
            loop {
                tokio::select! {
                    Some(admission) = admission.recv() => return Ok(admission),
                    accepted = listener.accept() => match accepted {
                        Ok((stream, _)) => {
                            let task = tokio::spawn(handle_connection(Arc::clone(&state), stream, joined.clone()));
                            unauthenticated.register(unauthenticated.next_id(), task.abort_handle());
                        }
                        Err(error) => {
                            tracing::warn!(%error, "failed to accept a peer connection; retrying");
                            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                        }
                    },
                }
            }
        })
    }
}

impl BootstrapState {
    /// Returns the reason for rejecting a join request, if there is one.
    fn rejection_reason(&self, membership: &Membership, code: Option<&str>) -> Option<String> {
        let Self { status, code: expected_code, .. } = self;
        if expected_code.is_some_and(|expected_code| !code.is_some_and(|code| expected_code.matches(code))) {
            return Some(format!(
                "the join code is missing or wrong. Pass CODE@ADDRESS with the code that node {} printed at start-up",
                status.id
            ));
        }
        let Some(me) = membership.member(status.id.into()).filter(|me| me.key == status.key) else {
            return Some(format!("this is node {}, which is not in the proposed membership", status.id));
        };
        if let Some(Err(reason)) = PeerCertificates::active().map(|certified| certified.verify_address(&me.address)) {
            return Some(format!("the node's --peer-cert is not valid for that address: {reason}"));
        }
        if status.has_data && membership.origin.is_none_or(|origin| origin.node != status.id) {
            return Some(
                "the node has data that the cluster would not replicate. Run `millrace cluster init` with the \
                 same version as the node"
                    .to_owned(),
            );
        }
        None
    }

    /// Gives an empty data directory the cluster's number of groups. Returns the reason if that is impossible.
    fn adopt_groups(&self, membership: &Membership, groups_count: u32) -> Option<String> {
        if self.status.has_data {
            return None;
        }
        let groups_count = membership.origin.map_or(groups_count, |origin| origin.groups_count);
        set_groups_count(&self.config, groups_count).err().map(|error| error.to_string())
    }
}

async fn handle_connection(state: Arc<BootstrapState>, stream: TcpStream, joined: mpsc::Sender<Admission>) {
    let handshake = async {
        let (mut stream, _) = channel::accept(stream, &state.identity).await?;
        match receive_handshake(&mut stream).await? {
            HandshakeRequest::Status => {
                send_handshake(&mut stream, &HandshakeResponse::Node(Box::new(state.status.clone()))).await
            }
            HandshakeRequest::Join { membership, code, feature_level, groups_count } => {
                // If two join requests arrive concurrently, the first one wins.
                let permit = joined.try_reserve();
                let busy_reason = permit.is_err().then(|| "the node is already joining a cluster".to_owned());
                if let Some(reason) = busy_reason.or_else(|| state.rejection_reason(&membership, code.as_deref())) {
                    return send_handshake(&mut stream, &HandshakeResponse::Rejected { reason }).await;
                }
                if let Err(error) = check_tier_owner(&state.tier_url, &membership).await {
                    let reason = format!("{error:#}");
                    return send_handshake(&mut stream, &HandshakeResponse::Rejected { reason }).await;
                }
                // This precedes recording the membership, so that a member never has the wrong number after a crash.
                if let Some(reason) = state.adopt_groups(&membership, groups_count) {
                    return send_handshake(&mut stream, &HandshakeResponse::Rejected { reason }).await;
                }
                if state.status.has_data {
                    MarkerFile::origin(&state.data).create()?;
                } else if membership.changes > 0 && !membership.learners().any(|id| id == state.status.id.into()) {
                    MarkerFile::replacement(&state.data).create()?;
                }
                membership.record(&state.data)?;
                // If this response is lost, a retry finds the node serving as a member.
                let responded = send_handshake(&mut stream, &HandshakeResponse::Joined).await;
                permit
                    .into_iter()
                    .for_each(|permit| permit.send(Admission { membership: membership.clone(), feature_level }));
                responded
            }
            HandshakeRequest::Connect { .. }
            | HandshakeRequest::RecordMembership { .. }
            | HandshakeRequest::Restart
            | HandshakeRequest::Drain { .. }
            | HandshakeRequest::TransferLeadership { .. }
            | HandshakeRequest::History
            | HandshakeRequest::UsageQuery => {
                let reason = "the node has not joined a cluster yet".to_owned();
                send_handshake(&mut stream, &HandshakeResponse::Rejected { reason }).await
            }
        }
    };
    if let Err(error) = handshake.await {
        tracing::info!(%error, "handshake failed on the peer port");
    }
}
