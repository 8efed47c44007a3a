//! Cluster bootstrap: a node listens on its peer address until it has a cluster.
//!
//! An empty node finds a cluster through `--join`, or the first node in that list assigns it to a new one. A node with
//! data only waits until it may create its own.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use anyhow::Context as _;
use node::settings::listen_address::bind;
use peers::call::{Call as _, CallError, CallResult, Done, Join, PeerRequest};
use peers::channel::{self, Caller};
use peers::cluster_file::ClusterFile;
use peers::exchange::{is_version_mismatch, receive_request, send_response};
use peers::steering::{SteeredListener, Steering};
use telemetry::{log, systemd};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::peer_port::join_policy::JoinPolicy;
use crate::peer_port::unauthenticated::UnauthenticatedConnections;
use crate::startup::join::AutoJoin;
use crate::startup::origin::wait_for_empty_seeds;
use crate::startup::seeds::Seeds;
use crate::startup::waiting_node::WaitingNode;

/// The listener of a waiting node.
struct Bootstrap {
    node: Rc<WaitingNode>,
    policy: JoinPolicy,
    joined: mpsc::Sender<ClusterFile>,
}

/// Listens on `address`, prints the instructions for joining, and waits until the node has joined a cluster.
///
/// # Errors
///
/// A message for the operator, if the address cannot be bound.
pub(crate) async fn wait_for_membership(
    node: &Rc<WaitingNode>,
    address: SocketAddr,
    policy: JoinPolicy,
    auto_join: Option<AutoJoin<'_>>,
) -> anyhow::Result<ClusterFile> {
    let has_seeds = auto_join.is_some();
    let (joined, mut admissions) = mpsc::channel(1);
    let find_cluster = async {
        match auto_join {
            Some(auto_join) => auto_join.run(node).await,
            None => std::future::pending().await,
        }
    };
    let admitted = async {
        tokio::select! {
            admission = admissions.recv() => admission.expect("the listener owns the sender"),
            admission = find_cluster => admission,
        }
    };
    let bootstrap = Bootstrap { node: Rc::clone(node), policy, joined };
    let admission = listen_until(bootstrap, address, has_seeds, admitted).await?;
    tracing::info!(cluster = %admission.initial_cluster.cluster, id = %node.status().id, "joined the cluster");
    Ok(admission)
}

/// Listens on `address`, and waits until a node with data may create a cluster from it.
///
/// # Errors
///
/// A message for the operator, if the address cannot be bound, or a seed belongs to a cluster.
pub(crate) async fn wait_as_origin(
    node: &Rc<WaitingNode>,
    address: SocketAddr,
    policy: JoinPolicy,
    seeds: &Seeds,
) -> anyhow::Result<()> {
    if seeds.addresses.is_empty() {
        return Ok(());
    }
    // A node with data rejects every request to join, so it has no admissions.
    let (joined, _) = mpsc::channel(1);
    let bootstrap = Bootstrap { node: Rc::clone(node), policy, joined };
    let me = node.status();
    listen_until(bootstrap, address, true, wait_for_empty_seeds(seeds, &me)).await?
}

/// Serves the peer address until `outcome` completes.
async fn listen_until<T>(
    bootstrap: Bootstrap,
    address: SocketAddr,
    has_seeds: bool,
    outcome: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let failed = || format!("cannot listen for cluster bootstrap on {address}");
    let (address, mut listeners) = bind(address, 1).with_context(failed)?;
    let listener = TcpListener::from_std(listeners.pop().expect("one listener was requested")).with_context(failed)?;
    print_instructions(&bootstrap.node, address, has_seeds);
    // The operator must be able to start the other nodes.
    systemd::report_started();
    let bootstrap = Rc::new(bootstrap);
    let connections = Rc::new(UnauthenticatedConnections::default());
    let serve = |_, stream| Rc::clone(&bootstrap).serve(stream);
    let outcome = tokio::select! {
        outcome = outcome => outcome,
        never = connections.accept(SteeredListener::new(listener, Steering::none()), serve) => match never {},
    };
    Ok(outcome)
}

fn print_instructions(node: &WaitingNode, address: SocketAddr, has_seeds: bool) {
    let id = node.status().id;
    tracing::info!(%address, %id, "waiting to join a cluster");
    let reason = if has_seeds {
        "for the other nodes in --join"
    } else {
        "but has no --join. Restart it with --join and the peer addresses of its cluster"
    };
    log::print(format!("this node is waiting on {address} {reason}\n"));
}

impl Bootstrap {
    async fn serve(self: Rc<Self>, stream: TcpStream) -> io::Result<()> {
        let (mut stream, caller) = channel::accept(stream, &self.node.identity).await?;
        let request = receive_request(&mut stream).await;
        // A member hangs up when it sees a key other than the one that it expects at this address. A caller of
        // another version may be a member too.
        if matches!((&request, caller), (Ok(PeerRequest::Handshake(_)), _) | (Err(_), Caller::Authenticated(_)))
            || request.as_ref().is_err_and(is_version_mismatch)
        {
            self.node.record_sought();
        }
        let reason = "the node has not joined a cluster yet".to_owned();
        let response = match request {
            Ok(PeerRequest::GetStatus(call)) => call.reply(Ok(self.node.status())),
            Ok(PeerRequest::Join(call)) => call.reply(self.join(&call, caller).await),
            // The node may be an initial member that is about to start.
            Ok(PeerRequest::Admit(_)) => CallError::Unavailable(reason).into(),
            Ok(
                PeerRequest::Handshake(_)
                | PeerRequest::Control(_)
                | PeerRequest::Drain(_)
                | PeerRequest::TransferLeadership(_)
                | PeerRequest::GetHistory(_)
                | PeerRequest::StoreLevel(_)
                | PeerRequest::Scrub(_)
                | PeerRequest::QueryUsage(_)
                | PeerRequest::GetRewindReport(_)
                | PeerRequest::GetTrimmedStreams(_)
                | PeerRequest::TransferUsage(_),
            ) => CallError::Rejected(reason).into(),
            // Members that look for an earlier node would fill the log.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        };
        send_response(&mut stream, response).await
    }

    async fn join(&self, call: &Join, caller: Caller) -> CallResult<Done> {
        self.policy.authorize(caller, call.proof.as_deref()).map_err(|error| CallError::Rejected(error.to_string()))?;
        let file = ClusterFile::new(call.initial_cluster.clone(), None);
        self.node.join(&file, call.groups_count, call.level).await.map_err(CallError::rejected)?;
        // This task may be aborted while it responds, so the admission comes first. A small write does not yield, so
        // the response precedes the end of the bootstrap. If it is lost, a retry finds the node serving as a member.
        let _ = self.joined.try_send(file);
        Ok(Done {})
    }
}
