//! Cluster bootstrap: a node with an empty data directory listens on its peer address until it has a cluster.
//!
//! Either `millrace cluster init` or `add` assigns the node to a cluster, or the node finds one through `--join`.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use anyhow::{Context as _, bail};
use node::settings::listen_address::bind;
use peers::channel::{self, Caller, Channel};
use peers::cluster_file::ClusterFile;
use peers::handshake::{
    HandshakeRequest, HandshakeResponse, is_version_mismatch, receive_while_waiting, send_handshake,
};
use peers::steering::{SteeredListener, Steering};
use telemetry::{log, systemd};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::join::AutoJoin;
use crate::join_policy::JoinPolicy;
use crate::unauthenticated::UnauthenticatedConnections;
use crate::waiting_node::WaitingNode;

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
    let failed = || format!("cannot listen for cluster bootstrap on {address}");
    let (address, mut listeners) = bind(address, 1).with_context(failed)?;
    let listener = TcpListener::from_std(listeners.pop().expect("one listener was requested")).with_context(failed)?;
    print_instructions(node, address, &policy, auto_join.is_some());
    // The operator must be able to start the other nodes and run `millrace cluster init`.
    systemd::report_started();
    let (joined, mut admissions) = mpsc::channel(1);
    let bootstrap = Rc::new(Bootstrap { node: Rc::clone(node), policy, joined });
    let connections = Rc::new(UnauthenticatedConnections::default());
    let serve = |_, stream| Rc::clone(&bootstrap).serve(stream);
    let find_cluster = async {
        match auto_join {
            Some(auto_join) => auto_join.run(node).await,
            None => std::future::pending().await,
        }
    };
    let admission = tokio::select! {
        admission = admissions.recv() => admission.expect("the listener owns the sender"),
        admission = find_cluster => admission,
        never = connections.accept(SteeredListener::new(listener, Steering::none()), serve) => match never {},
    };
    tracing::info!(cluster = %admission.initial_cluster.cluster, node = %node.status().id, "joined the cluster");
    Ok(admission)
}

fn print_instructions(node: &WaitingNode, address: SocketAddr, policy: &JoinPolicy, has_seeds: bool) {
    let id = node.status().id;
    let argument = policy.argument(&address.to_string());
    tracing::info!(%address, node = %id, "waiting to join a cluster");
    let text = if has_seeds {
        format!(
            "node {id} is waiting on {address} for the other nodes in --join\nto use `millrace cluster add` instead, \
             pass {argument}\n"
        )
    } else {
        format!(
            "node {id} is waiting on {address} to join a cluster. Start the other nodes, then run:\nmillrace cluster \
             init {argument} …\nto join an existing cluster, use `millrace cluster add` or --join\n"
        )
    };
    let hint = format!("replace {} with a host name or address that the other nodes can reach\n", address.ip());
    log::print(text + if address.ip().is_unspecified() { hint.as_str() } else { "" });
}

impl Bootstrap {
    async fn serve(self: Rc<Self>, stream: TcpStream) -> io::Result<()> {
        let (mut stream, caller) = channel::accept(stream, &self.node.identity).await?;
        let request = receive_while_waiting(&mut stream).await;
        // A member hangs up when it sees a key other than the one that it expects at this address. A caller of
        // another version may be a member too.
        if matches!((&request, caller), (Ok(HandshakeRequest::Connect(_)), _) | (Err(_), Caller::Authenticated(_)))
            || request.as_ref().is_err_and(is_version_mismatch)
        {
            self.node.record_sought();
        }
        let reason = "the node has not joined a cluster yet".to_owned();
        let response = match request {
            Ok(HandshakeRequest::Status { .. }) => HandshakeResponse::Node(Box::new(self.node.status())),
            Ok(HandshakeRequest::Join { initial_cluster, map, code, groups_count }) => {
                let file = ClusterFile::new(initial_cluster, map);
                return self.join(&mut stream, file, code.as_deref(), groups_count).await;
            }
            // The node may be an initial member that is about to start.
            Ok(HandshakeRequest::Admit { .. }) => HandshakeResponse::Unavailable { reason },
            Ok(
                HandshakeRequest::Connect(_)
                | HandshakeRequest::Control { .. }
                | HandshakeRequest::Drain { .. }
                | HandshakeRequest::TransferLeadership { .. }
                | HandshakeRequest::History { .. }
                | HandshakeRequest::UsageQuery
                | HandshakeRequest::RewindReport
                | HandshakeRequest::UsageTransfer,
            ) => HandshakeResponse::Rejected { reason },
            // Members that look for an earlier node would fill the log.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        };
        send_handshake(&mut stream, &response).await
    }

    async fn join(
        &self,
        stream: &mut Channel,
        file: ClusterFile,
        code: Option<&str>,
        groups_count: u32,
    ) -> io::Result<()> {
        let joining = async {
            if !self.policy.accepts_code(code) {
                let id = self.node.status().id;
                bail!(
                    "the join code is missing or wrong. Pass CODE@ADDRESS with the code that node {id} \
                     printed at start-up"
                );
            }
            self.node.join(&file, groups_count).await
        };
        if let Err(error) = joining.await {
            return send_handshake(stream, &HandshakeResponse::Rejected { reason: format!("{error:#}") }).await;
        }
        // This task may be aborted while it responds, so the admission comes first. A small write does not yield, so
        // the response precedes the end of the bootstrap. If it is lost, a retry finds the node serving as a member.
        let _ = self.joined.try_send(file);
        send_handshake(stream, &HandshakeResponse::Joined).await
    }
}
