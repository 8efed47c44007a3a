//! Learner promotion, when a standalone node with data (the origin) becomes a cluster (ADR 0018).
//!
//! 1. The other nodes join as learners. They replicate all data, and commits do not wait for them.
//! 2. The origin restarts and counts their votes. Once it leads again, a quorum has everything that it acknowledged
//!    while standalone.
//! 3. Only then do the other nodes record that they may vote and lead.
//!
//! Until all nodes are voters, no other node could lead, so the origin sends only entries that it has already synced.
//! The origin runs these steps by itself, and resumes them after a restart.

use std::rc::Rc;
use std::time::Duration;

use peers::Peers;
use peers::handshake::HandshakeRequest;
use peers::membership::{Member, Membership};
use telemetry::process;

use super::node_address::fetch_status;
use super::peer_server::PeerServer;
use crate::replace::{restart_and_await_leaders, send_admin_request};

/// Promotes the learners if this node is the origin. Returns when all nodes are voters, or when a restart is due.
pub(crate) async fn promote_learners(server: Rc<PeerServer>) {
    let membership = &server.peers.membership;
    let Some(origin) = membership.origin.filter(|origin| origin.node.0 == server.peers.me.0) else { return };
    if let Some(promoted) = membership.with_origin_promotion() {
        while !server.followers_are_caught_up() || server.health.certificates.check_restart().is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tracing::info!("learners caught up; promoting them and restarting");
        let recorded = server.peers.reconfiguration.record_next(membership, &promoted);
        if let Err(reason) = recorded.and_then(|()| Ok(process::request_restart()?)) {
            tracing::error!(error = %format_args!("{reason:#}"), "failed to promote learners");
        }
        return;
    }
    loop {
        let (mut learner, mut memberships) = (None, Vec::new());
        for node in membership.nodes.iter().filter(|node| node.id != origin.node) {
            let known = fetch_status(&node.address).await.ok().and_then(|about| about.cluster);
            if known.as_ref().is_some_and(|known| known.with_origin_promotion().is_some()) {
                learner = Some(node);
            }
            memberships.push(known);
        }
        let is_promoted =
            |known: &Option<Membership>| known.as_ref().is_some_and(|known| known.with_origin_promotion().is_none());
        if memberships.iter().all(is_promoted) && server.health.certificates.check_restart().is_ok() {
            return finish(&server);
        }
        // If any node has been promoted, the origin has already led all groups with the new voters.
        let may_vote = memberships.iter().any(is_promoted) || server.leads_all();
        if let Some(node) = learner.filter(|_| may_vote) {
            match promote_learner(&server, node).await {
                Ok(()) => tracing::info!(node = %node.id, "learner promoted to voter"),
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(node = %node.id, %error, "failed to promote learner; retrying");
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes the origin's marker and restarts. Afterwards other nodes may lead, and the origin replicates entries in
/// parallel with its own write.
fn finish(server: &PeerServer) {
    let Peers { reconfiguration, .. } = &server.peers;
    if reconfiguration.origin_marker().exists() {
        tracing::info!("all learners promoted; restarting to complete the change");
        if let Err(error) = reconfiguration.origin_marker().remove().and_then(|()| process::request_restart()) {
            tracing::warn!(%error, "restart after learner promotion failed; appends are slower until you restart this node");
        }
    }
}

async fn promote_learner(server: &PeerServer, node: &Member) -> anyhow::Result<()> {
    let (me, membership) = (&server.peers.identity, &server.peers.membership);
    send_admin_request(node, me, &HandshakeRequest::RecordMembership { membership: (**membership).clone() }).await?;
    restart_and_await_leaders(node, me, membership).await
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);
