//! Outgoing peer connections, which reconnect with exponential backoff.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::driver::ClusterDirectory;
use engine::event::GroupEnvelope;
use engine::peer_codec::{DeltaCodec, PeerFrame};
use replication::ReplicaId;
use telemetry::{clock, version};
use tokio::io::AsyncWriteExt as _;

use super::Peers;
use super::channel::{self, Channel};
use super::feature_level::{FeatureLevel, UnsupportedPeer, rejection_reason};
use super::forward::{ForwardOutcome, Forwarder, RequestKind};
use super::handshake::{
    ConnectionKind, HandshakeRequest, HandshakeResponse, ProtocolVersions, receive_handshake, send_handshake,
};
use super::identity::random;
use super::inbox::Inbox;
use super::keepalive::Keepalive;
use super::membership::NodeId;
use super::mtls::PeerCertificates;
use super::outbox::Outbox;

/// The outgoing connections of one worker.
pub struct PeerConnectionPool {
    peers: Peers,
    directory: Arc<ClusterDirectory>,
    replication: BTreeMap<ReplicaId, Rc<Outbox>>,
    /// The requests that are forwarded to other nodes.
    pub forwarder: Forwarder,
}

impl PeerConnectionPool {
    /// Creates the connections in the disconnected state. [`Self::maintain`] opens them.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub fn new(peers: Peers, directory: Arc<ClusterDirectory>) -> io::Result<Self> {
        let others = || peers.membership.ids().filter(|id| *id != peers.me);
        let outboxes = || others().map(|id| (id, Rc::new(peers.outbox(id)))).collect();
        let forwarder = Forwarder::new(peers.me, peers.leaders.clone(), outboxes, u64::from_le_bytes(random()?));
        Ok(Self { replication: outboxes(), forwarder, peers, directory })
    }

    /// Returns a member that has not shown support for `level`, if there is one.
    pub fn unsupported_peer(&self, level: FeatureLevel) -> Option<UnsupportedPeer> {
        // A node that is about to join has no connection yet.
        let joining = self.peers.reconfiguration.next().into_iter().flat_map(|next| next.ids());
        // A node that is down may return with an older version, so only an open connection counts.
        let connected = |id| self.replication.get(&id).filter(|outbox| outbox.is_connected());
        let protocol_of = |id| connected(id).map_or(0, |outbox| outbox.protocol.get());
        let mut others = self.peers.membership.ids().chain(joining).filter(|id| *id != self.peers.me);
        others.find_map(|id| UnsupportedPeer::of(NodeId(id.0), protocol_of(id), level))
    }

    /// Returns the cluster to which the connections belong.
    pub const fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Sends a replication message to a peer. Delivery is not guaranteed.
    pub fn send(&self, to: ReplicaId, envelope: GroupEnvelope) {
        let is_supported =
            |outbox: &Outbox| !matches!(envelope, GroupEnvelope::Group(group, _) if outbox.is_unknown_group(group));
        if let Some(outbox) = self.replication.get(&to).filter(|outbox| outbox.has_capacity() && is_supported(outbox)) {
            outbox.enqueue(PeerFrame::Envelope(envelope).encode());
        }
    }

    /// Keeps all connections open, and calls `on_outcome` with the outcome of each forwarded request.
    pub async fn maintain(self: Rc<Self>, on_outcome: impl Fn(u64, ForwardOutcome) + Clone + 'static) {
        for (to, outbox) in &self.replication {
            let (pool, outbox, to) = (Rc::clone(&self), Rc::clone(outbox), *to);
            tokio::task::spawn_local(async move {
                pool.maintain_connection(to, ConnectionKind::Replication, &outbox, |_| {}, || {}).await
            });
        }
        let connections = |kind| self.forwarder.outboxes_for(kind).iter().map(move |(to, outbox)| (*to, kind, outbox));
        for (to, kind, outbox) in connections(RequestKind::Other).chain(connections(RequestKind::Read)) {
            let (pool, outbox, on_outcome) = (Rc::clone(&self), Rc::clone(outbox), on_outcome.clone());
            tokio::task::spawn_local(async move {
                let on_frame = |frame| {
                    if let PeerFrame::Response(token, reply) = frame
                        && let Some(reply) = pool.forwarder.complete(token, reply)
                    {
                        on_outcome(token, ForwardOutcome::Replied(reply));
                    }
                };
                let on_disconnect = || {
                    pool.forwarder
                        .on_disconnect(to, kind)
                        .into_iter()
                        .for_each(|(token, outcome)| on_outcome(token, outcome))
                };
                pool.maintain_connection(to, ConnectionKind::Forwarding, &outbox, on_frame, on_disconnect).await;
            });
        }
        loop {
            self.forwarder.wait_for_request().await;
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            self.forwarder.abandon_stale().into_iter().for_each(|(token, outcome)| on_outcome(token, outcome));
        }
    }

    /// Repeats the handshake with each peer periodically, on a connection that carries no messages.
    ///
    /// The peers learn this node's current incarnation, and report their time. One worker of each node runs this.
    pub async fn refresh_handshakes(self: Rc<Self>) {
        let (mut refreshed_at, mut was_skewed) = (Instant::now(), false);
        loop {
            tokio::time::sleep(CLOCK_CHECK_INTERVAL).await;
            // Repeat the handshake early if the clock skew has just appeared or disappeared, as after a VM pause.
            if refreshed_at.elapsed() < HANDSHAKE_INTERVAL && clock::skew_condition().is_some() == was_skewed {
                continue;
            }
            self.peers.advance_incarnation().await;
            for (to, _) in self.replication.iter().filter(|(_, outbox)| outbox.is_connected()) {
                match self.open(*to, ConnectionKind::Replication).await {
                    Ok((mut connection, ..)) => drop(connection.shutdown().await),
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                        tracing::warn!(node = %NodeId(to.0), %error, "peer handshake rejected; open connections could not be re-established if they failed");
                    }
                    // The long-lived connections detect other failures themselves.
                    Err(_) => {}
                }
            }
            let skew = clock::skew_condition();
            skew.iter().filter(|_| !was_skewed).for_each(|skew| tracing::warn!(detail = %skew, "clock skew detected"));
            (refreshed_at, was_skewed) = (Instant::now(), skew.is_some());
        }
    }

    async fn maintain_connection(
        &self,
        to: ReplicaId,
        kind: ConnectionKind,
        outbox: &Outbox,
        on_frame: impl Fn(PeerFrame),
        on_disconnect: impl Fn(),
    ) {
        let mut backoff = BACKOFF_MIN;
        // Whether the last logged failure was a rejection. A rejection is logged even after a connection failure was.
        let mut last_logged = None;
        loop {
            let ended = match self.open(to, kind).await {
                Ok((stream, protocol, class_shards)) => {
                    (backoff, last_logged) = (BACKOFF_MIN, None);
                    outbox.set_connected(true);
                    outbox.class_shards.set(Some(class_shards));
                    outbox.protocol.set(protocol);
                    self.peers.connectivity.opened(to);
                    let delta = (kind == ConnectionKind::Replication).then(DeltaCodec::default);
                    let ended = run_connection(stream, outbox, delta, &on_frame).await;
                    outbox.set_connected(false);
                    self.peers.connectivity.closed(to);
                    on_disconnect();
                    ended
                }
                Err(error) => Err(error),
            };
            let is_rejected =
                ended.as_ref().is_err_and(|error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied);
            if let Err(error) = ended
                && last_logged.replace(is_rejected) != Some(is_rejected)
            {
                let node = NodeId(to.0);
                tracing::warn!(%node, connection = ?kind, %error, "peer connection failed; retrying");
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(if is_rejected { REJECTED_BACKOFF_MAX } else { BACKOFF_MAX });
        }
    }

    /// Opens a connection and performs the handshake.
    ///
    /// Also returns the negotiated protocol version, and the peer's number of shards per storage class.
    async fn open(&self, to: ReplicaId, kind: ConnectionKind) -> io::Result<(Channel, u16, u8)> {
        let node = self.peers.membership.member(to).expect("connections are opened only to members");
        let address = &node.address;
        let mut stream = if self.peers.membership.is_encrypted || PeerCertificates::active().is_some() {
            self.peers.connect_to(node).await?
        } else {
            channel::open_plaintext(address).await?
        };
        let request = HandshakeRequest::Connect {
            lane: kind,
            cluster: self.peers.membership.cluster,
            from: NodeId(self.peers.me.0),
            to: NodeId(to.0),
            protocol: ProtocolVersions::SUPPORTED,
            version: version::full().to_owned(),
            incarnations: self.peers.incarnations.own_history(),
            configurations: self.peers.reconfiguration.filter().accepted().into(),
        };
        let sent_at = Instant::now();
        send_handshake(&mut stream, &request).await?;
        match receive_handshake(&mut stream).await? {
            HandshakeResponse::Connected { time, protocol, class_shards } => {
                let clock_check = self.peers.clocks.record_and_check(node.id, time, sent_at.elapsed());
                clock_check.map_err(|reason| io::Error::new(io::ErrorKind::PermissionDenied, reason))?;
                let (supported, active) =
                    (ProtocolVersions::feature_level_of(protocol), self.directory.view().feature_level());
                match rejection_reason(node.id, supported, active) {
                    Some(reason) => Err(io::Error::new(io::ErrorKind::PermissionDenied, reason)),
                    None => Ok((stream, protocol, class_shards)),
                }
            }
            HandshakeResponse::StaleDirectory { incarnation } => {
                self.peers.handle_stale_report(node.id, incarnation).await?;
                Err(io::Error::other(format!("{address} has seen a later incarnation of this node")))
            }
            HandshakeResponse::Rejected { reason } => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("{address} rejected the connection: {reason}"),
            )),
            HandshakeResponse::Node(_) | HandshakeResponse::Joined | HandshakeResponse::Done => {
                Err(io::Error::other(format!("{address} sent an unexpected handshake response")))
            }
        }
    }
}

/// Writes queued messages and receives responses until the connection fails.
async fn run_connection(
    stream: Channel,
    outbox: &Outbox,
    delta: Option<DeltaCodec>,
    on_frame: impl Fn(PeerFrame),
) -> io::Result<()> {
    let (read, write) = tokio::io::split(stream);
    let keepalive = Keepalive::default();
    let receiving = async {
        let mut inbox = Inbox::new(keepalive.watch(read));
        while let Some(bytes) = inbox.next().await? {
            on_frame(
                PeerFrame::decode(&bytes)
                    .map_err(|_| io::Error::other("the peer sent a message that this version cannot decode"))?,
            );
        }
        Err(io::Error::other("the peer closed the connection"))
    };
    tokio::select! {
        written = outbox.write_to(write, delta) => written,
        received = receiving => received,
        error = keepalive.run(outbox) => Err(error),
    }
}

/// Bounds of the backoff between connection attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Maximum backoff after a rejection. A rejection rarely resolves itself, and the peer logs each attempt. The backoff
/// stays short because a new node is rejected until every peer knows it.
const REJECTED_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Interval between periodic handshakes. A copy of a data directory becomes detectably stale after this time.
const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which the system clock is checked for a change in skew.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which forwarded requests are checked for a change of leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
