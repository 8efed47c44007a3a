//! `millrace cluster replace`: another node takes the place of one that is lost for good, while the rest serves.
//!
//! First all that are left record it, and listen to the lost one no more: whatever it had promised can be outvoted only from then on. Then
//! the new one joins, and the others begin again, one after the other, to know it. Until it has all that they have, it has no say
//! (`replication::Replica::is_mute`). Said again, it goes on where it was interrupted.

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

/// `data` is the directory of a node that is left: its key is what the others believe. Of the lost ones the first is replaced.
///
/// # Errors
/// The text is for the operator.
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
                "node {} lacks something itself, and has no say before it has that: with a new node beside it no majority would be left. Say \
                 this again when `millrace cluster status` no longer says so",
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
        if is_learner { ". As the one before it has no vote yet: `millrace cluster add` gives it one" } else { "" };
    let also = match &gone[..] {
        [] => String::new(),
        gone => format!(
            ". Then replace {} as well: until that is done the cluster bears no further loss, and neither of the lost nodes may ever come back",
            gone.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" and ")
        ),
    };
    Ok(format!(
        "node {id} at {address} has taken its place, and gets what it lacks: `millrace cluster status {address}` says when it has all{vote}{also}"
    ))
}

/// The cluster with the new node in it.
async fn changed(now: &Membership, lost: &str, successor: &About, seat: &Seat) -> Result<Membership, String> {
    if let Some(member) = now.member(successor.id.into()) {
        if member.address != seat.address {
            return Err(format!(
                "node {} is part of a cluster already, at {}, and its address cannot be changed. Start it at that \
                 address, or replace it with a node that has a new data directory",
                member.id, member.address
            ));
        }
        // A node can replace another at the same address, so only its id shows that it was named as the lost one.
        let is_lost_gone = named(now, lost).map_or(true, |node| node == member && node.address == lost);
        if now.changes > 0 && is_lost_gone {
            // An earlier call came so far.
            return Ok(now.clone());
        }
    }
    let lost = named(now, lost)?;
    if now.origin.is_some_and(|origin| origin.is_alone && origin.node == lost.id) {
        return Err(format!(
            "node {} alone has all that there is, because it has not promoted any other node yet. Recover it from a \
             backup, or with `millrace restore`",
            lost.id
        ));
    }
    if successor.cluster.is_some() || now.member(successor.id.into()).is_some() {
        return Err(format!("node {} is part of a cluster already: start one with a new data directory", successor.id));
    }
    if successor.has_data {
        return Err(format!("node {} has data: start one with a new data directory", successor.id));
    }
    is_lost(lost).await?;
    Ok(now.with(lost.id, seat.member(successor)))
}

async fn is_lost(node: &Member) -> Result<(), String> {
    if is_up(node).await? {
        return Err(format!(
            "node {} answers. Stop it first, and never start it again: it is not missed only then",
            node.id
        ));
    }
    Ok(())
}

/// The nodes that are lost beside `lost`, and take no part in what becomes of that one. As long as neither comes back, and most of those with a vote are
/// left, any majority of the nodes before it and any behind it have a node in common.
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
            "without them {left} of {all} nodes with a vote are left, and that is no majority: bring one of them back"
        ));
    }
    Ok(gone)
}

fn all_take_part(unheard: Unheard) -> String {
    let Unheard::Away(why) = unheard else { return unheard.into() };
    format!(
        "all nodes that are left have to take part: {why}. If it is lost, take it out first: `millrace cluster replace`, or `remove`. If several are \
         lost, name the others there with `--also-lost`"
    )
}

/// What an earlier call has begun, and was interrupted in, these nodes bring to its end: only then does another change follow from it.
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

/// What a node says of itself. It may be beginning again, as a call that was interrupted has asked it to.
async fn hear_soon(node: &Member) -> Result<About, Unheard> {
    let begun = Instant::now();
    loop {
        match hear_from(node).await {
            Err(_) if begun.elapsed() <= SILENCE_MAX => tokio::time::sleep(LOOK).await,
            heard => return heard,
        }
    }
}

/// The node of a data directory, and what it has recorded of its cluster: its key is what the others believe.
pub(super) fn member_of(data: &Path) -> Result<(Arc<Identity>, Membership), String> {
    let membership = Membership::load(data)?.ok_or_else(|| {
        format!("{} belongs to no node of a cluster: run this beside one of them, with its --data", data.display())
    })?;
    Ok((Identity::of(data)?, membership))
}

/// The node that an operator means by its id or its address.
pub(super) fn named<'a>(cluster: &'a Membership, name: &str) -> Result<&'a Member, String> {
    cluster.nodes.iter().find(|node| is_named(node, name)).ok_or_else(|| {
        let nodes: Vec<_> = cluster.nodes.iter().map(|node| format!("{} at {}", node.id, node.address)).collect();
        format!("the cluster has no node {name}. Its nodes are {}", nodes.join(", "))
    })
}

fn is_named(node: &Member, name: &str) -> bool {
    node.id.to_string() == name || node.address == name
}

/// Asks a node for something as one of its own.
pub(super) async fn ask(node: &Member, me: &Identity, hello: &Hello) -> Result<(), String> {
    done(&node.address, answer(node, me, hello).await)
}

/// The same for what may be asked twice, of a node that may be beginning again.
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
        Ok(Welcome::Refused { why }) => Err(format!("the node at {address} refuses it: {why}")),
        Ok(Welcome::Node(_) | Welcome::Joined | Welcome::Linked { .. } | Welcome::Forgotten { .. }) => {
            Err(format!("{address} is confused"))
        }
        Err(error) => Err(format!("{address} was not heard of again: {error}. Say the same once more")),
    }
}

/// All of these record what comes next; it is in force after their next start.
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

/// Returns when a node serves with the new cluster in force.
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
                "node {} at {} has not come back since it was asked to begin again: see its log, start it, and say the same once more",
                node.id, node.address
            ));
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

/// A node replays its log when it begins.
const BEGIN_TIME_MAX: Duration = Duration::from_secs(300);
const LOOK: Duration = Duration::from_millis(50);
/// A node that begins again is away for a moment.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);
