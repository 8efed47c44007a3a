//! A node that was alone, and has data, gets others (`millrace cluster init`). First they learn: they get all there is, and nothing waits for them.
//! Then the node counts their votes, and when it leads again all that it had acknowledged alone is on most disks. Only then do the others
//! hear that they may vote and lead (ADR 0018). Until all have, they get nothing that is not durable here: nobody else could lead.
//!
//! The node does that by itself, and goes on where it was when it is started anew.

use std::rc::Rc;
use std::time::Duration;

use super::PeerDoor;
use super::replace::{ask, begin_again};
use super::seat::who;
use crate::peers::Peers;
use crate::peers::handshake::Hello;
use crate::peers::membership::{Member, Membership};
use crate::process;

/// Ends when all have a vote, or nobody waits for one.
pub(crate) async fn grow(door: Rc<PeerDoor>) {
    let membership = &door.peers.membership;
    let Some(origin) = membership.origin.filter(|origin| origin.node.0 == door.peers.me.0) else { return };
    if let Some(grown) = membership.grown() {
        while !door.has_company() || door.health.certificates.would_start().is_err() {
            tokio::time::sleep(LOOK).await;
        }
        tracing::info!("the other nodes have what this one had: they get their votes, and it begins again");
        let taken = door.peers.change.take(membership, &grown);
        if let Err(why) = taken.and_then(|()| process::end_to_begin_again().map_err(|error| error.to_string())) {
            tracing::error!("the other nodes get no votes: {why}");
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
        // Once one of them has its vote, this node did lead.
        let may_vote = answered.iter().any(have_all_votes) || door.leads_all();
        if let Some(node) = without_vote.filter(|_| may_vote) {
            match give_vote(&door, node).await {
                Ok(()) => tracing::info!(node = %node.id, "it has its vote"),
                Err(why) => tracing::warn!(node = %node.id, "it has no vote yet: {why}"),
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// From now on others may lead, and get entries while they are being written here.
fn finish(door: &PeerDoor) {
    let Peers { change, .. } = &door.peers;
    if change.first().is_there() {
        tracing::info!("all nodes have their votes: this one begins again for the last time");
        if let Err(error) = change.first().end().and_then(|()| process::end_to_begin_again()) {
            tracing::warn!("it stays slower than it has to be until its next start: {error}");
        }
    }
}

async fn give_vote(door: &PeerDoor, node: &Member) -> Result<(), String> {
    let (me, membership) = (&door.peers.identity, &door.peers.membership);
    ask(node, me, &Hello::Change { membership: (**membership).clone() }).await?;
    begin_again(node, me, membership).await
}

const LOOK: Duration = Duration::from_millis(200);
