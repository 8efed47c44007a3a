//! `millrace cluster replace`: replaces a permanently lost node while the cluster keeps serving.
//!
//! 1. All surviving nodes record the new membership and fence the lost node. Only then may its earlier votes and
//!    acknowledgements be overruled.
//! 2. The new node joins.
//! 3. The surviving nodes do a rolling restart to activate the membership.
//!
//! The new node is non-voting until it has caught up (`replication::Replica::is_mute`). The command is idempotent, and
//! a rerun resumes an interrupted change.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::configurations::{latest, recording_order};
use super::same_tier::have_one_tier;
use super::seat::{Seat, Unheard, found_at, hear_from, is_up, join};
use crate::peers::channel;
use crate::peers::handshake::{About, Hello, Welcome, hear, say};
use crate::peers::identity::Identity;
use crate::peers::membership::{Member, Membership, NodeId};

/// Replaces the node `lost`. `data` is the data directory of a surviving node, whose key authenticates the command.
///
/// # Errors
///
/// A message for the operator, if the change is not safe or a node does not take part.
pub(super) async fn replace(data: &Path, (lost, also_lost): (&str, &[String]), seat: &Seat) -> Result<String, String> {
    let (me, local) = member_of(data)?;
    let now = latest(local, &me).await;
    let gone = lost_as_well(&now, lost, also_lost).await?;
    let successor = found_at(seat).await?;
    let next = changed(&now, lost, &successor, seat).await?;
    let is_left = |node: &&Member| node.id != successor.id && !gone.contains(&node.id);
    let others: Vec<&Member> = next.nodes.iter().filter(is_left).collect();
    if next != now {
        catch_up(others.iter().copied(), &me, &now).await?;
    }
    for node in &others {
        let about = hear_soon(node).await.map_err(all_take_part)?;
        have_one_tier([&about, &successor])?;
        if about.mute_count > 0 && next.has_vote(node) && successor.cluster.is_none() {
            return Err(format!(
                "node {} is still catching up and is non-voting, so another new node would leave no quorum. Run \
                 this command again once `millrace cluster status` shows that it has caught up",
                node.id
            ));
        }
    }
    record(others.iter().copied(), &me, &next).await?;
    if successor.cluster.is_none() {
        join(seat, &successor, &next).await?;
    }
    for node in &others {
        begin_again(node, &me, &next).await?;
    }
    let (id, address) = (successor.id, &seat.address);
    let is_learner = next.member(id.into()).is_some_and(|node| node.is_learner);
    let vote =
        if is_learner { ". Like the node that it replaces, it is a learner: run `millrace cluster add` to promote it" } else { "" };
    let also = match &gone[..] {
        [] => String::new(),
        gone => format!(
            ". Next, replace {}. Until then the cluster cannot tolerate another failure. Never restart any of \
             the lost nodes",
            gone.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" and ")
        ),
    };
    Ok(format!(
        "node {id} at {address} has replaced the lost node and is catching up. Follow its progress with \
         `millrace cluster status {address}`{vote}{also}"
    ))
}

/// Returns the membership in which `successor` replaces `lost`.
async fn changed(now: &Membership, lost: &str, successor: &About, seat: &Seat) -> Result<Membership, String> {
    if let Some(member) = now.member(successor.id.into()) {
        if member.address != seat.address {
            return Err(format!(
                "node {} is already a cluster member at {}, and its address cannot be changed. Start it at that \
                 address, or replace it with a node that has an empty data directory",
                member.id, member.address
            ));
        }
        // A node can replace another at the same address, so only its id shows that it was named as the lost one.
        let is_lost_gone = named(now, lost).map_or(true, |node| node == member && node.address == lost);
        if now.changes > 0 && is_lost_gone {
            // An earlier run has already recorded this change.
            return Ok(now.clone());
        }
    }
    let lost = named(now, lost)?;
    if now.origin.is_some_and(|origin| origin.is_alone && origin.node == lost.id) {
        return Err(format!(
            "node {} has the only complete copy of the data, because it has not promoted any other node yet. \
             Recover it from a backup, or with `millrace restore`",
            lost.id
        ));
    }
    if successor.cluster.is_some() || now.member(successor.id.into()).is_some() {
        return Err(format!("node {} already belongs to a cluster. Start the new node with an empty data directory", successor.id));
    }
    if successor.has_data {
        return Err(format!("node {} has data. Start the new node with an empty data directory", successor.id));
    }
    is_lost(lost).await?;
    Ok(now.with(lost.id, seat.member(successor)))
}

async fn is_lost(node: &Member) -> Result<(), String> {
    if is_up(node).await? {
        return Err(format!(
            "node {} is still running. Stop it permanently, and run this command again",
            node.id
        ));
    }
    Ok(())
}

/// Resolves the nodes that are lost in addition to `lost` and therefore take no part in the change.
///
/// This is safe as long as none of them returns and a majority of the voters survives: every old quorum then intersects
/// every new quorum.
pub(super) async fn lost_as_well(now: &Membership, lost: &str, also_lost: &[String]) -> Result<Vec<NodeId>, String> {
    let mut gone = Vec::new();
    for name in also_lost {
        let node = named(now, name)?;
        is_lost(node).await?;
        gone.push(node.id);
    }
    let is_left = |node: &&Member| !gone.contains(&node.id) && !is_named(node, lost);
    let (left, all) = (now.voters().filter(is_left).count(), now.voters().count());
    if !gone.is_empty() && 2 * left <= all {
        return Err(format!(
            "only {left} of {all} voters would remain, which is not a quorum. Bring one of the lost nodes back"
        ));
    }
    Ok(gone)
}

fn all_take_part(unheard: Unheard) -> String {
    let Unheard::Away(why) = unheard else { return unheard.into() };
    format!(
        "all remaining nodes must be up for a membership change: {why}. If that node is lost, run `millrace \
         cluster replace` or `remove` for it first. If several nodes are lost, list the others with \
         `--also-lost`"
    )
}

/// Completes an interrupted membership change on `nodes`. A new change may start only after that.
pub(super) async fn catch_up<'a>(
    nodes: impl IntoIterator<Item = &'a Member>,
    me: &Identity,
    now: &Membership,
) -> Result<(), String> {
    let nodes: Vec<&Member> = nodes.into_iter().collect();
    let mut behind = Vec::new();
    for node in &nodes {
        if hear_soon(node).await.map_err(all_take_part)?.cluster.as_ref() != Some(now) {
            behind.push(*node);
        }
    }
    if behind.is_empty() {
        return Ok(());
    }
    record(nodes, me, now).await?;
    // With a node lost, a group's only electable replica may be on the node that restarts last.
    for node in &behind {
        restart(node, me, now, |_| true).await?;
    }
    for node in behind {
        begin_again(node, me, now).await?;
    }
    Ok(())
}

/// Fetches a node's status, with retries, because an interrupted command may have made the node restart.
async fn hear_soon(node: &Member) -> Result<About, Unheard> {
    let begun = Instant::now();
    loop {
        match hear_from(node).await {
            Err(_) if begun.elapsed() <= SILENCE_MAX => tokio::time::sleep(LOOK).await,
            heard => return heard,
        }
    }
}

/// Loads the identity and the membership from a data directory. The identity's key authenticates the command.
pub(super) fn member_of(data: &Path) -> Result<(Arc<Identity>, Membership), String> {
    let membership = Membership::load(data)?.ok_or_else(|| {
        format!("{} is not the data directory of a cluster member. Run this command on a member's machine, and pass \
         that member's --data", data.display())
    })?;
    Ok((Identity::of(data)?, membership))
}

/// Finds a member by its ID or its address.
pub(super) fn named<'a>(cluster: &'a Membership, name: &str) -> Result<&'a Member, String> {
    cluster.nodes.iter().find(|node| is_named(node, name)).ok_or_else(|| {
        let nodes: Vec<_> = cluster.nodes.iter().map(|node| format!("{} at {}", node.id, node.address)).collect();
        format!("the cluster has no node {name}. Its members are {}", nodes.join(", "))
    })
}

fn is_named(node: &Member, name: &str) -> bool {
    node.id.to_string() == name || node.address == name
}

/// Sends an administrative request to a node, authenticated as the member `me`.
pub(super) async fn ask(node: &Member, me: &Identity, hello: &Hello) -> Result<(), String> {
    done(&node.address, answer(node, me, hello).await)
}

/// Sends an idempotent administrative request, with retries while the node may be restarting.
async fn ask_soon(node: &Member, me: &Identity, hello: &Hello) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        match answer(node, me, hello).await {
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied && begun.elapsed() <= SILENCE_MAX => {
                tokio::time::sleep(LOOK).await;
            }
            answered => return done(&node.address, answered),
        }
    }
}

async fn answer(Member { address, key, .. }: &Member, me: &Identity, hello: &Hello) -> io::Result<Welcome> {
    let mut stream = channel::open_to(address, *key, Some(me)).await?;
    say(&mut stream, hello).await?;
    hear(&mut stream).await
}

fn done(address: &str, answered: io::Result<Welcome>) -> Result<(), String> {
    match answered {
        Ok(Welcome::Done) => Ok(()),
        Ok(Welcome::Refused { why }) => Err(format!("the node at {address} rejected the request: {why}")),
        Ok(Welcome::Node(_) | Welcome::Joined | Welcome::Linked { .. } | Welcome::Forgotten { .. }) => {
            Err(format!("the node at {address} sent an unexpected response"))
        }
        Err(error) => Err(format!("no response from {address}: {error}. Run this command again")),
    }
}

/// Records the membership `next` on all `nodes`. Each node activates it at its next start.
pub(super) async fn record<'a>(
    nodes: impl IntoIterator<Item = &'a Member>,
    me: &Identity,
    next: &Membership,
) -> Result<(), String> {
    let nodes: Vec<&Member> = nodes.into_iter().collect();
    let mut responses = Vec::new();
    for node in &nodes {
        responses.push(hear_soon(node).await.map_err(all_take_part)?);
    }
    for node in recording_order(&nodes, &responses, next).await? {
        ask_soon(&node, me, &Hello::Change { membership: next.clone() }).await?;
    }
    Ok(())
}

/// Restarts a node if necessary, and waits until `next` is active there and all groups have leaders.
pub(super) async fn begin_again(node: &Member, me: &Identity, next: &Membership) -> Result<(), String> {
    restart(node, me, next, |about| about.leaders.len() == about.groups_count as usize + 1).await
}

/// Restarts a node unless `next` is active there, and waits until `next` is active and the node `is_ready`.
async fn restart(node: &Member, me: &Identity, next: &Membership, is_ready: fn(&About) -> bool) -> Result<(), String> {
    let is_so = |about: &About| about.cluster.as_ref() == Some(next);
    if !is_so(&hear_soon(node).await?) {
        ask_soon(node, me, &Hello::BeginAgain).await?;
    }
    let begun = Instant::now();
    while !hear_from(node).await.is_ok_and(|about| is_so(&about) && is_ready(&about)) {
        if begun.elapsed() > BEGIN_TIME_MAX {
            return Err(format!(
                "node {} at {} did not come back after the requested restart. Check its log, start it, and run \
                 this command again",
                node.id, node.address
            ));
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

/// Long enough for a node to replay its log.
const BEGIN_TIME_MAX: Duration = Duration::from_secs(300);
const LOOK: Duration = Duration::from_millis(50);
/// Time for which requests to an unreachable node are retried, because it may be restarting.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);
