//! The peer server, which handles the connections that other nodes and `millrace cluster` open.

mod admission;
mod sponsor;

use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::driver::supported_level;
use engine::event::{LeadershipCommand, Op, Reply};
use model::{GroupId, NodeLevel, ShardId};
use node::auth::Access;
use node::usage::{cluster, transfer};
use node::worker::Worker;
use node::{audit, peer_connection};
use peers::Peers;
use peers::address_hints::{self, AddressHint};
use peers::call::{Admit, Admitted, Call as _, CallError, CallResult, Done, EncodedResponse, GetStatus, PeerRequest};
use peers::channel::{self, Caller, Channel};
use peers::clock_sync::ClockReading;
use peers::exchange::{receive_request, send_response};
use peers::handshake::{Handshake, HandshakeReply};
use peers::identity::Fingerprint;
use peers::node_status::NodeStatus;
use peers::steering::SteeredListener;
use replication::control::{ClusterRequest, ClusterResponse};
use telemetry::metrics::history::MetricHistory;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::finalization::store_level;
use crate::operator::call_controller;
use crate::peer_port::join_policy::JoinPolicy;
use crate::peer_port::unauthenticated::UnauthenticatedConnections;
use crate::repair::scrub_locally;
use crate::status::node_status::member_status;

/// One worker's server for incoming peer connections.
pub(crate) struct PeerServer {
    worker: Rc<Worker>,
    peers: Peers,
    join_policy: Arc<JoinPolicy>,
    history: Arc<MetricHistory>,
    unauthenticated: Rc<UnauthenticatedConnections>,
    /// The earliest time at which the next status for a caller who is not a member may be built.
    anonymous_turn: Mutex<Instant>,
}

impl PeerServer {
    pub(crate) fn new(
        worker: Rc<Worker>,
        peers: Peers,
        join_policy: Arc<JoinPolicy>,
        history: Arc<MetricHistory>,
    ) -> Self {
        let anonymous_turn = Mutex::new(Instant::now());
        Self { worker, peers, join_policy, history, unauthenticated: Rc::default(), anonymous_turn }
    }

    /// Accepts peer connections until the worker stops.
    pub(crate) async fn accept(self: Rc<Self>, listener: SteeredListener) {
        self.unauthenticated.accept(listener, |id, stream| Rc::clone(&self).serve(id, stream)).await;
    }

    async fn serve(self: Rc<Self>, connection_id: u64, stream: TcpStream) -> io::Result<()> {
        let source = stream.peer_addr()?.ip();
        let accepted = channel::accept(stream, &self.peers.identity).await;
        let (mut stream, caller) =
            accepted.inspect_err(|error| audit::handshake_failed(PROTOCOL, error, Some(source)))?;
        let is_member =
            self.peers.map().nodes().any(|node| caller == Caller::Authenticated(Fingerprint(node.facts.key)));
        if is_member {
            self.unauthenticated.unregister(connection_id);
        }
        let services = &self.worker.services;
        let response = match receive_request(&mut stream).await? {
            PeerRequest::Handshake(request) => {
                return self.connect(connection_id, request, caller, source, stream).await;
            }
            PeerRequest::GetStatus(call) if is_member => call.reply(Ok(self.requested_status(&call))),
            PeerRequest::GetStatus(call) => self.paced_status_response(&call).await,
            PeerRequest::Admit(call) => call.reply(self.admit(connection_id, &call, caller, source).await),
            PeerRequest::Join(_) => rejection("the node already belongs to a cluster").into(),
            _ if !is_member => refuse_credential("only a cluster member may send this request", source).into(),
            PeerRequest::Control(call) => call.reply(self.control(call.request.clone()).await),
            PeerRequest::Drain(call) => {
                let command = LeadershipCommand::Drain(call.is_drained);
                call.reply(self.command_shards(services.router.online_shards(), command).await)
            }
            PeerRequest::TransferLeadership(call) => {
                let group = GroupId(call.group);
                let command = LeadershipCommand::Transfer(group, call.to);
                call.reply(self.command_shards([services.router.shard(group)], command).await)
            }
            PeerRequest::GetRewindReport(call) => {
                call.reply(Ok((**services.router.registry_view().rewind_report()).clone()))
            }
            PeerRequest::GetTrimmedStreams(call) => {
                let groups = call.groups.iter().copied().map(GroupId).collect();
                call.reply(Ok(services.trimmed_by_rewinds(groups).await))
            }
            PeerRequest::StoreLevel(call) => call.reply(store_level(&self.worker, call.level).await),
            PeerRequest::Scrub(call) => call.reply(scrub_locally(&self.worker, call.starts).await),
            PeerRequest::GetHistory(call) => call.reply(Ok(self.history.samples(call.since_ms))),
            PeerRequest::QueryUsage(call) => {
                send_response(&mut stream, call.reply(Ok(Done {}))).await?;
                return cluster::serve_peer_query(services.usage_client.local(), &mut stream).await;
            }
            PeerRequest::TransferUsage(call) => {
                send_response(&mut stream, call.reply(Ok(Done {}))).await?;
                return transfer::receive_file(services.usage_client.local(), call, &mut stream).await;
            }
        };
        send_response(&mut stream, response).await
    }

    async fn admit(&self, connection_id: u64, call: &Admit, caller: Caller, source: IpAddr) -> CallResult<Admitted> {
        let authorized = self.join_policy.authorize(caller, call.proof.as_deref());
        let key = authorized.map_err(|error| refuse_credential(&error.to_string(), source))?;
        self.unauthenticated.unregister(connection_id);
        sponsor::admit(&self.worker.services, &self.peers, &self.status(), call.address.clone(), key).await
    }

    async fn control(&self, request: ClusterRequest) -> CallResult<ClusterResponse> {
        if matches!(request, ClusterRequest::Heartbeat(_) | ClusterRequest::Join(_) | ClusterRequest::JoinWithPart(..))
        {
            return Err(rejection("only a running node may send this request"));
        }
        call_controller(&self.worker.services, &Access::INTERNAL, request).await
    }

    /// Admits a member's connection, and serves it until it ends.
    async fn connect(
        &self,
        connection_id: u64,
        request: Handshake,
        caller: Caller,
        source: IpAddr,
        mut stream: Channel,
    ) -> io::Result<()> {
        let peers = &self.peers;
        let services = &self.worker.services;
        let admitted = admission::authenticate(
            &request,
            caller,
            peers.allows_plaintext,
            peers.me,
            &peers.initial_cluster,
            &peers.map(),
        )
        .inspect_err(|reason| audit::authentication_failed(PROTOCOL, &reason.to_string(), Some(source)))
        .and_then(|()| admission::require_level(&request, peers.directory.required_level()));
        if let Err(reason) = admitted {
            send_response(&mut stream, rejection(&reason.to_string()).into()).await?;
            return Err(io::Error::other(peers.map().with_node_names(&format!("peer rejected: {reason}"))));
        }
        self.unauthenticated.unregister(connection_id);
        // This directory may be a copy from before the finalization. It must have the level before any of its formats.
        if request.feature_level > peers.directory.stored_level().required
            && let Err(error) = store_level(&self.worker, NodeLevel::at(request.feature_level)).await
        {
            return send_response(&mut stream, error.into()).await;
        }
        if let Some(incarnation) = peers.check_incarnations(request.from, &request.incarnations).await {
            return send_response(&mut stream, request.reply(Ok(HandshakeReply::StaleDirectory { incarnation }))).await;
        }
        if let Some(member) = peers.map().node(request.from) {
            let hint = AddressHint { advertised: request.address.clone(), source: Some(source.to_canonical()) };
            address_hints::record(Fingerprint(member.facts.key), hint);
        }
        let feature_level_max = supported_level();
        let time = ClockReading::now();
        let class_shards = services.shard_client.class_shards_count();
        let reply = HandshakeReply::Connected { feature_level_max, time, class_shards };
        send_response(&mut stream, request.reply(Ok(reply))).await?;
        peer_connection::serve(Rc::clone(&self.worker), peers.clone(), request.from, request.kind, stream).await
    }

    fn status(&self) -> NodeStatus {
        member_status(&self.peers, &self.worker.health, &self.worker.services.router)
    }

    fn requested_status(&self, call: &GetStatus) -> NodeStatus {
        let map = Some(self.peers.map()).filter(|map| call.map_digest.is_some_and(|digest| digest != map.digest()));
        NodeStatus { map, ..self.status() }
    }

    /// Builds the status for a caller who is not a member. A status grows with the cluster, so all such callers
    /// together get only a small share of the worker's time.
    async fn paced_status_response(&self, call: &GetStatus) -> EncodedResponse {
        let mut turn = self.anonymous_turn.lock().await;
        tokio::time::sleep_until(*turn).await;
        let started = Instant::now();
        let status = self.requested_status(call);
        let response = call.reply(Ok(if self.join_policy.is_open() { status } else { status.restricted() }));
        // The next caller serves the pause, because this one can have its task aborted by opening more connections.
        *turn = Instant::now() + (started.elapsed() * STATUS_PAUSE_FACTOR).min(STATUS_PAUSE_MAX);
        drop(turn);
        response
    }

    async fn command_shards(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        command: LeadershipCommand,
    ) -> CallResult<Done> {
        for shard in shards {
            let result = self.worker.services.shard_client.send_local(None, shard, Op::Leadership(command));
            let reply = result.map_err(|_| rejection("the node is overloaded; run the command again"))?.await;
            if !matches!(reply, Reply::Done) {
                return Err(rejection(
                    "the node does not lead the Raft group, a leadership transfer is in progress, or the target has \
                     not caught up. Check `millrace cluster status --raft-groups`, then try again",
                ));
            }
        }
        Ok(Done {})
    }
}

fn rejection(reason: &str) -> CallError {
    CallError::Rejected(reason.to_owned())
}

/// Like [`rejection`], and counts a failed authentication in the audit log.
fn refuse_credential(reason: &str, source: IpAddr) -> CallError {
    audit::authentication_failed(PROTOCOL, reason, Some(source));
    rejection(reason)
}

/// The name of the peer protocol in the audit log.
const PROTOCOL: &str = "peer";
/// The pause after building a status, as a multiple of the time that this took.
const STATUS_PAUSE_FACTOR: u32 = 9;
/// Limits the pause when the time was spent waiting for the CPU.
const STATUS_PAUSE_MAX: Duration = Duration::from_millis(200);
