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

use super::PeerDoor;
use super::replace::{ask, begin_again};
use super::seat::who;
use crate::peers::Peers;
use crate::peers::handshake::Hello;
use crate::peers::membership::{Member, Membership};
use crate::process;

/// Promotes the learners if this node is the origin. Returns when all nodes are voters, or when a restart is due.
pub(crate) async fn grow(door: Rc<PeerDoor>) {
    let membership = &door.peers.membership;
    let Some(origin) = membership.origin.filter(|origin| origin.node.0 == door.peers.me.0) else { return };
    if let Some(grown) = membership.grown() {
        while !door.has_company() || door.health.certificates.would_start().is_err() {
            tokio::time::sleep(LOOK).await;
        }
        tracing::info!("learners caught up; promoting them and restarting");
        let taken = door.peers.change.take(membership, &grown);
        if let Err(why) = taken.and_then(|()| process::end_to_begin_again().map_err(|error| error.to_string())) {
            tracing::error!(error = %why, "failed to promote learners");
        }
        return;
    }
    loop {
        let (mut without_vote, mut answered) = (None, Vec::new());
        for node in membership.nodes.iter().filter(|node| node.id != origin.node) {
            let known = who(&node.address).await.ok().and_then(|about| about.cluster);
            if known.as_ref().is_some_and(|known| known.grown().is_some()) {
                without_vote = Some(node);
            }
            answered.push(known);
        }
        let have_all_votes = |known: &Option<Membership>| known.as_ref().is_some_and(|known| known.grown().is_none());
        if answered.iter().all(have_all_votes) && door.health.certificates.would_start().is_ok() {
            return finish(&door);
        }
        // If any node has been promoted, the origin has already led all groups with the new voters.
        let may_vote = answered.iter().any(have_all_votes) || door.leads_all();
        if let Some(node) = without_vote.filter(|_| may_vote) {
            match give_vote(&door, node).await {
                Ok(()) => tracing::info!(node = %node.id, "learner promoted to voter"),
                Err(why) => tracing::warn!(node = %node.id, error = %why, "failed to promote learner; retrying"),
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Removes the origin's marker and restarts. Afterwards other nodes may lead, and the origin replicates entries in
/// parallel with its own write.
fn finish(door: &PeerDoor) {
    let Peers { change, .. } = &door.peers;
    if change.first().is_there() {
        tracing::info!("all learners promoted; restarting to complete the change");
        if let Err(error) = change.first().end().and_then(|()| process::end_to_begin_again()) {
            tracing::warn!(%error, "restart after learner promotion failed; appends are slower until you restart this node");
        }
    }
}

async fn give_vote(door: &PeerDoor, node: &Member) -> Result<(), String> {
    let (me, membership) = (&door.peers.identity, &door.peers.membership);
    ask(node, me, &Hello::Change { membership: (**membership).clone() }).await?;
    begin_again(node, me, membership).await
}

const LOOK: Duration = Duration::from_millis(200);
