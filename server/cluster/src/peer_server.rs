//! The peer server, which handles the connections that other nodes and `millrace cluster` open.
//!
//! Raft messages are delivered to the shards. Forwarded requests are served by this node's shards and are never
//! forwarded a second time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use engine::event::{Append, LeadershipCommand, Op, Reply, SessionId};
use engine::peer_codec::PeerFrame;
use model::{GroupId, ShardId, Unavailable};
use node::health::Health;
use node::shard_client::ShardClient;
use node::shard_client::router::Router;
use node::usage::aggregator::LocalUsageClient;
use node::usage::cluster;
use peers::channel::{self, Caller, Channel};
use peers::clock_sync::ClockReading;
use peers::feature_level::rejection_reason;
use peers::forward::relative_times;
use peers::handshake::{
    ConnectionKind, HandshakeRequest, HandshakeResponse, NodeStatus, ProtocolVersions, receive_handshake,
    send_handshake,
};
use peers::inbox::Inbox;
use peers::keepalive::Keepalive;
use peers::membership::{MarkerFile, Member, NodeId};
use peers::outbox::Outbox;
use peers::{Peers, source_addresses};
use replication::{PeerRejection, ReplicaId};
use telemetry::metrics::history::MetricHistory;
use telemetry::{process, version};
use tokio::io::AsyncRead;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use super::history::send_samples;
use super::node_status::{lag_entries, leading_count, member_status};
use super::unauthenticated::UnauthenticatedConnections;

/// One worker's server for incoming peer connections.
pub(crate) struct PeerServer {
    pub(crate) peers: Peers,
    shard_client: ShardClient,
    router: Router,
    unauthenticated: UnauthenticatedConnections,
    pub(crate) health: Health,
    /// Source of this node's usage counts.
    usage: LocalUsageClient,
    history: Arc<MetricHistory>,
}

/// The forwarded follows and append sessions that are still open on one connection.
#[derive(Default)]
struct OpenRequests {
    follows: RefCell<BTreeMap<u64, AbortHandle>>,
    /// Maps the peer's session IDs to the local shard and session.
    sessions: RefCell<BTreeMap<SessionId, (ShardId, SessionId)>>,
}

impl PeerServer {
    /// Creates a server that passes requests to the shards through `shard_client`.
    #[must_use]
    pub(crate) fn new(
        peers: Peers,
        shard_client: ShardClient,
        router: Router,
        health: Health,
        usage: LocalUsageClient,
        history: Arc<MetricHistory>,
    ) -> Self {
        let unauthenticated = UnauthenticatedConnections::default();
        Self { peers, shard_client, router, unauthenticated, health, usage, history }
    }

    /// Returns whether this node leads all groups and every other replica is at most [`CAUGHT_UP_LAG_ENTRIES`] behind.
    pub(crate) fn followers_are_caught_up(&self) -> bool {
        self.leads_all() && lag_entries(&self.health.shards()).is_some_and(|lag| lag <= CAUGHT_UP_LAG_ENTRIES)
    }

    /// Returns whether this node leads all groups.
    pub(crate) fn leads_all(&self) -> bool {
        leading_count(&self.health.shards()) == self.peers.leaders.groups().count() as u64
    }

    /// Waits until this node votes in all groups again, and then removes the markers that made it non-voting.
    pub(crate) async fn clear_markers_when_caught_up(self: Rc<Self>, markers: Vec<MarkerFile>) {
        while self.health.non_voting_count() > 0 {
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        match markers.iter().try_for_each(MarkerFile::remove) {
            Ok(()) => tracing::info!("node caught up; voting re-enabled"),
            Err(error) => tracing::warn!(
                %error,
                "node caught up and votes again, but cannot remove its recovery marker from the data directory; after \
                 a restart it will not vote until it has caught up again"
            ),
        }
    }

    /// Accepts peer connections until the worker stops.
    pub(crate) async fn accept(self: Rc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    let (server, connection_id) = (Rc::clone(&self), self.unauthenticated.next_id());
                    let task = tokio::task::spawn_local(async move {
                        if let Err(error) = server.serve(connection_id, stream).await {
                            tracing::info!(%peer, %error, "incoming peer connection closed");
                        }
                        server.unauthenticated.unregister(connection_id);
                    });
                    self.unauthenticated.register(connection_id, task.abort_handle());
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a peer connection; retrying");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn serve(&self, connection_id: u64, stream: TcpStream) -> io::Result<()> {
        let source = stream.peer_addr()?.ip();
        let (mut stream, caller) = channel::accept(stream, &self.peers.identity).await?;
        match receive_handshake(&mut stream).await? {
            HandshakeRequest::Status => {
                send_handshake(&mut stream, &HandshakeResponse::Node(Box::new(self.node_status()))).await
            }
            HandshakeRequest::Join { .. } => {
                let reason = "the node already belongs to a cluster".to_owned();
                send_handshake(&mut stream, &HandshakeResponse::Rejected { reason }).await
            }
            HandshakeRequest::RecordMembership { membership } => {
                let recorded = self
                    .require_member(caller)
                    .and_then(|()| self.peers.reconfiguration.record_next(&self.peers.membership, &membership));
                let responded = send_handshake(&mut stream, &HandshakeResponse::from(recorded)).await;
                if self.is_removed() {
                    // The restart finds that this node is not a member, and exits with that message.
                    tracing::info!("node was removed from the cluster; stopping");
                    process::request_restart()?;
                }
                responded
            }
            HandshakeRequest::Restart => {
                let result = self.require_member(caller).and_then(|()| {
                    // A removed node only has to exit, so its certificates need not be valid.
                    if !self.is_removed() {
                        self.health.certificates.check_restart()?;
                    }
                    tracing::info!("restarting at the request of a cluster member");
                    Ok(process::request_restart()?)
                });
                send_handshake(&mut stream, &HandshakeResponse::from(result)).await
            }
            HandshakeRequest::Drain { is_drained } => {
                let commands = self.router.shards().map(|shard| (shard, LeadershipCommand::Drain(is_drained)));
                let result = self.send_leadership_commands(caller, commands.collect()).await;
                send_handshake(&mut stream, &HandshakeResponse::from(result)).await
            }
            HandshakeRequest::TransferLeadership { group, to } => {
                let command = LeadershipCommand::Transfer(GroupId(group), to.into());
                let shard = self.router.try_shard(GroupId(group));
                let result = self
                    .send_leadership_commands(caller, shard.map(|shard| (shard, command)).into_iter().collect())
                    .await;
                send_handshake(&mut stream, &HandshakeResponse::from(result)).await
            }
            HandshakeRequest::UsageQuery if self.admit_query(connection_id, caller, &mut stream).await? => {
                cluster::serve_peer_query(&self.usage, &mut stream).await
            }
            HandshakeRequest::History if self.admit_query(connection_id, caller, &mut stream).await? => {
                send_samples(&self.history, &mut stream).await
            }
            HandshakeRequest::UsageQuery | HandshakeRequest::History => Ok(()),
            HandshakeRequest::Connect { lane, cluster, from, to, protocol, version, incarnations, configurations } => {
                let Peers { me, membership, .. } = &self.peers;
                let negotiated = ProtocolVersions::SUPPORTED.negotiate(protocol);
                let feature_level = self.router.registry_view().feature_level();
                let admitted = self.peers.reconfiguration.filter().admit(from.into(), configurations.into());
                let reason = if cluster != membership.cluster {
                    format!("the node belongs to cluster {}, not to cluster {cluster}", membership.cluster)
                } else if to.0 != me.0 {
                    format!(
                        "this address belongs to node {}, not to node {to}. Check whether a data directory or an \
                     address was moved",
                        NodeId(me.0)
                    )
                } else if from.0 != me.0 && admitted == Err(PeerRejection::NotMember) {
                    format!(
                        "node {from} is not a member of this cluster. A removed or replaced node must be \
                         stopped; a newly added node will be recognized shortly"
                    )
                } else if from.0 == me.0 || !self.is_from(caller, from) {
                    format!("the caller did not authenticate as node {from} of this cluster")
                } else if let (Some(_), Err(PeerRejection::Conflict { local, peer })) = (negotiated, admitted) {
                    format!(
                        "conflicting cluster configurations: node {to} has {local} and node {from} has {peer}. Run \
                         `millrace cluster status`, and finish the interrupted membership change"
                    )
                } else if let Some(reason) =
                    negotiated.and(rejection_reason(from, protocol.feature_level(), feature_level))
                {
                    reason
                } else if let Some(protocol) = negotiated {
                    if let Some(incarnation) = self.peers.check_incarnations(from, &incarnations).await {
                        return send_handshake(&mut stream, &HandshakeResponse::StaleDirectory { incarnation }).await;
                    }
                    if let Caller::Authenticated(key) = caller {
                        source_addresses::record(key, source);
                    }
                    let (time, class_shards) = (ClockReading::now(), self.shard_client.class_shards_count());
                    send_handshake(&mut stream, &HandshakeResponse::Connected { protocol, time, class_shards }).await?;
                    self.unauthenticated.unregister(connection_id);
                    return match lane {
                        ConnectionKind::Replication => self.serve_replication(from.into(), stream).await,
                        ConnectionKind::Forwarding => self.serve_forwarded_requests(from.into(), stream).await,
                    };
                } else {
                    format!(
                        "version {version} is incompatible with version {}: upgrade one minor version at a time",
                        version::full()
                    )
                };
                send_handshake(&mut stream, &HandshakeResponse::Rejected { reason: reason.clone() }).await?;
                Err(io::Error::other(format!("peer rejected: {reason}")))
            }
        }
    }

    /// Responds to a query that only members may send. Returns true if the caller is a member and awaits the result.
    async fn admit_query(&self, connection_id: u64, caller: Caller, stream: &mut Channel) -> io::Result<bool> {
        let allowed = self.require_member(caller);
        let is_allowed = allowed.is_ok();
        send_handshake(stream, &HandshakeResponse::from(allowed)).await?;
        if is_allowed {
            self.unauthenticated.unregister(connection_id);
        }
        Ok(is_allowed)
    }

    /// Sends leadership commands to shards, if the caller is a cluster member.
    async fn send_leadership_commands(
        &self,
        caller: Caller,
        commands: Vec<(ShardId, LeadershipCommand)>,
    ) -> anyhow::Result<()> {
        self.require_member(caller)?;
        for (shard, command) in commands {
            let result = self.shard_client.send_local(None, shard, Op::Leadership(command));
            let reply = result.map_err(|_| anyhow!("the node is overloaded; run the command again"))?.await;
            if !matches!(reply, Reply::Done) {
                bail!(
                    "the node does not lead the group, a leadership transfer is in progress, or the target has \
                     not caught up. Check `millrace cluster status --groups`, then try again"
                );
            }
        }
        Ok(())
    }

    /// Rejects a caller that did not authenticate with the key of a current member.
    fn require_member(&self, caller: Caller) -> anyhow::Result<()> {
        let Peers { membership, reconfiguration, .. } = &self.peers;
        let mut nodes = membership.nodes.iter().filter(|node| reconfiguration.filter().is_member(node.id.into()));
        let is_member = nodes.any(|node| caller == Caller::Authenticated(node.key));
        is_member.then_some(()).context("only a cluster member may send this request")
    }

    /// Returns the member with this ID, unless it was removed or replaced.
    fn member(&self, node: NodeId) -> Option<&Member> {
        let Peers { membership, reconfiguration, .. } = &self.peers;
        membership.member(node.into()).filter(|member| reconfiguration.filter().is_member(member.id.into()))
    }

    /// Whether this node has recorded its own removal.
    fn is_removed(&self) -> bool {
        !self.peers.reconfiguration.filter().is_member(self.peers.me)
    }

    /// Returns whether the caller is authenticated as `node`.
    fn is_from(&self, caller: Caller, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| match caller {
            Caller::Authenticated(key) => key == member.key,
            Caller::Local => !self.peers.membership.is_encrypted,
            Caller::Anonymous => false,
        })
    }

    pub(crate) fn node_status(&self) -> NodeStatus {
        member_status(&self.peers, &self.health, &self.router)
    }

    /// Rejects a node that was removed or replaced after it opened its connection.
    fn check_still_member(&self, node: ReplicaId) -> io::Result<()> {
        let is_member = self.peers.reconfiguration.filter().is_member(node);
        if is_member { Ok(()) } else { Err(io::Error::other("the node was removed or replaced")) }
    }

    /// Serves a replication connection, on which this end sends only keepalives.
    async fn serve_replication(&self, from: ReplicaId, stream: Channel) -> io::Result<()> {
        let (read, write) = tokio::io::split(stream);
        let (keepalive, outbox) = (Keepalive::default(), self.peers.outbox(from));
        outbox.set_connected(true);
        tokio::select! {
            received = self.receive_raft_messages(from, keepalive.watch(read)) => received,
            written = outbox.write_to(write, None) => written,
            error = keepalive.run(&outbox) => Err(error),
        }
    }

    /// Delivers a peer's Raft messages to the shards. A full shard queue applies backpressure to the connection.
    async fn receive_raft_messages(&self, from: ReplicaId, stream: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut inbox = Inbox::new(stream);
        while let Some(bytes) = inbox.next().await? {
            let Ok(PeerFrame::Envelope(envelope)) = PeerFrame::decode(&bytes) else {
                return Err(undecodable_message());
            };
            self.check_still_member(from)?;
            let parts =
                envelope.split_by_shard(|group| self.router.try_shard(group)).ok_or_else(undecodable_message)?;
            for (shard, mut envelope) in parts {
                while let Err(undelivered) = self.shard_client.deliver(shard, from, envelope) {
                    envelope = undelivered;
                    tokio::time::sleep(QUEUE_FULL_DELAY).await;
                }
            }
        }
        Ok(())
    }

    /// Serves the client requests that a peer forwards on this connection.
    async fn serve_forwarded_requests(&self, from: ReplicaId, stream: Channel) -> io::Result<()> {
        let (read, write) = tokio::io::split(stream);
        let (responses, open) = (Rc::new(self.peers.outbox(from)), Rc::new(OpenRequests::default()));
        responses.set_connected(true);
        let keepalive = Keepalive::default();
        let receive_requests = async {
            let mut inbox = Inbox::new(keepalive.watch(read));
            while let Some(bytes) = inbox.next().await? {
                self.check_still_member(from)?;
                match PeerFrame::decode(&bytes) {
                    Ok(PeerFrame::Request(_, Op::EndSession(session))) => {
                        let ended = open.sessions.borrow_mut().remove(&session);
                        ended
                            .into_iter()
                            .for_each(|(shard, session)| self.shard_client.end_local_session(shard, session));
                    }
                    Ok(PeerFrame::Request(token, op)) => {
                        self.dispatch_request(from, token, op, &responses, &open).await?
                    }
                    Ok(PeerFrame::Cancel(token)) => {
                        open.follows.borrow_mut().remove(&token).iter().for_each(AbortHandle::abort);
                    }
                    Ok(PeerFrame::Envelope(_) | PeerFrame::Response(..)) | Err(_) => return Err(undecodable_message()),
                }
                responses.wait_for_capacity().await;
            }
            Ok(())
        };
        let ended = tokio::select! {
            written = responses.write_to(write, None) => written,
            result = receive_requests => result,
            error = keepalive.run(&responses) => Err(error),
        };
        responses.set_connected(false);
        open.follows.take().into_values().for_each(|follow| follow.abort());
        let sessions = open.sessions.take().into_values();
        sessions.for_each(|(shard, session)| self.shard_client.end_local_session(shard, session));
        ended
    }

    async fn dispatch_request(
        &self,
        from: ReplicaId,
        token: u64,
        mut op: Op,
        responses: &Rc<Outbox>,
        open: &Rc<OpenRequests>,
    ) -> io::Result<()> {
        let group = if let Op::AwaitApplied { group, .. } = op { Some(group) } else { op.group() };
        let shard = group.and_then(|group| self.router.try_shard(group)).ok_or_else(undecodable_message)?;
        if let Op::Append(Append { session: Some(session), .. }) = &mut op {
            let mut sessions = open.sessions.borrow_mut();
            *session = sessions.entry(*session).or_insert_with(|| (shard, self.shard_client.new_session())).1;
        }
        let is_follow = matches!(op, Op::Follow(_));
        let pending = self.shard_client.send_local_when_ready(Some(from), shard, op).await;
        let (responses, open_requests) = (Rc::clone(responses), Rc::clone(open));
        let task = tokio::task::spawn_local(async move {
            let mut reply = pending.await;
            if let Reply::Appended(appended) = &mut reply {
                appended.times = relative_times(appended.times);
            }
            if is_follow {
                open_requests.follows.borrow_mut().remove(&token);
                // The peer has reserved no memory for this reply, and thousands may arrive at once. It follows again.
                if !responses.has_capacity() {
                    reply = Reply::Failed(Unavailable::NotLeader.into());
                }
            }
            responses.enqueue(PeerFrame::Response(token, reply).encode());
        });
        if is_follow {
            open.follows.borrow_mut().insert(token, task.abort_handle());
        }
        Ok(())
    }
}

fn undecodable_message() -> io::Error {
    io::Error::other("the peer sent a message that this version cannot decode")
}

/// Interval at which a non-voting node checks whether it has caught up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed accept, which gives file descriptors time to be released.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay before delivery to a shard with a full queue is retried.
const QUEUE_FULL_DELAY: Duration = Duration::from_millis(1);
/// Number of entries that a replica may lag and still count as caught up. Allows for the entries in flight.
pub(crate) const CAUGHT_UP_LAG_ENTRIES: u64 = 32;
