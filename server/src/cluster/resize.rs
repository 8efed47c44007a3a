//! `millrace cluster add` and `remove`: single-server membership changes while the cluster keeps serving.
//!
//! New nodes join as learners, which replicate data but do not count towards a quorum. They are then promoted one at a
//! time. All nodes record a step before any node restarts with it, and the next step waits until all nodes have
//! activated it and serve. At that point everything committed earlier is on a majority of the new voters, and any two
//! majorities intersect.
//!
//! Every run contacts the nodes in the same order, so of two conflicting commands only one gets past the first node.
//! See Ongaro's dissertation, section 4.1, and ADR 0019.

use std::path::Path;
use std::time::{Duration, Instant};

use super::configurations::latest;
use super::door::LAG_MAX;
use super::replace::{SILENCE_MAX, ask, begin_again, catch_up, lost_as_well, member_of, named, record};
use super::same_tier::have_one_tier;
use super::seat::{Seat, found_at, is_up, join};
use super::seen::{Seen, leaders, look_at};
use crate::peers::handshake::{About, Hello};
use crate::peers::identity::Identity;
use crate::peers::membership::{Member, Membership};

/// Adds nodes as learners and promotes them. `data` is the data directory of a member.
///
/// # Errors
///
/// A message for the operator, if a node cannot join or a member does not take part.
pub(super) async fn add(data: &Path, seats: &[Seat]) -> Result<String, String> {
    let (me, local) = member_of(data)?;
    let mut cluster = latest(local, &me).await;
    let mut found = Vec::new();
    for seat in seats {
        found.push((seat, found_at(seat).await?));
    }
    let is_new = |about: &About| cluster.member(about.id.into()).is_none();
    let new: Vec<&(&Seat, About)> = found.iter().filter(|(_, about)| is_new(about)).collect();
    if let Some((seat, about)) = new.iter().find(|(_, about)| about.cluster.is_some() || about.has_data) {
        let (id, address) = (about.id, &seat.address);
        return Err(format!("node {id} at {address} has data or belongs to another cluster. Start it with an empty data directory"));
    }
    if cluster.nodes.len() + new.len() > NODES_MAX {
        return Err(format!(
            "a cluster can have at most {NODES_MAX} nodes, because every node stores all data, and this cluster \
             already has {}",
            cluster.nodes.len()
        ));
    }
    if !new.is_empty() {
        catch_up(&cluster.nodes, &me, &cluster).await?;
        let seen = look_at(&cluster.nodes).await;
        have_one_tier(seen.iter().filter_map(|node| node.about.as_ref()).chain(new.iter().map(|(_, about)| about)))?;
        wait_until_it_serves(&cluster, &cluster.nodes, false).await?;
        cluster = cluster.with_learners(&new.iter().map(|(seat, about)| seat.member(about)).collect::<Vec<_>>());
    }
    let is_there = |node: &&Member| !found.iter().any(|(_, about)| about.id == node.id && about.cluster.is_none());
    record(cluster.nodes.iter().filter(is_there), &me, &cluster).await?;
    for (seat, about) in found.iter().filter(|(_, about)| about.cluster.is_none()) {
        join(seat, about, &cluster).await?;
    }
    put_in_force(&cluster, &cluster.nodes, &me).await?;
    while let Some(next) = cluster.with_vote() {
        wait_until_it_serves(&cluster, &cluster.nodes, true).await?;
        record(&next.nodes, &me, &next).await?;
        put_in_force(&next, &next.nodes, &me).await?;
        cluster = next;
    }
    wait_until_it_serves(&cluster, &cluster.nodes, true).await?;
    Ok(format!("cluster {} has {} nodes; {}", cluster.cluster, cluster.nodes.len(), bears(&cluster)))
}

/// Removes a node. `data` is the data directory of a node that stays, and `also_lost` names other lost nodes.
///
/// # Errors
///
/// A message for the operator, if the removal is not safe or a remaining node does not take part.
pub(super) async fn remove(data: &Path, (node, also_lost): (&str, &[String])) -> Result<String, String> {
    let (me, local) = member_of(data)?;
    let cluster = latest(local, &me).await;
    let gone = lost_as_well(&cluster, node, also_lost).await?;
    let is_left = |node: &&Member| !gone.contains(&node.id);
    let going = match named(&cluster, node) {
        Ok(going) => going,
        // An interrupted run may already have recorded the removal.
        Err(_)
            if look_at(&cluster.nodes).await.iter().any(|seen| is_left(&seen.member) && !seen.runs_with(&cluster)) =>
        {
            catch_up(cluster.nodes.iter().filter(is_left), &me, &cluster).await?;
            return Ok(format!("node {node} was removed from the cluster; {}", bears(&cluster)));
        }
        Err(why) => return Err(why),
    };
    if going.key == me.fingerprint() {
        return Err("--data is the directory of the node to be removed. Run this command on a node that stays".to_owned());
    }
    if cluster.nodes.len() <= NODES_MIN || (cluster.has_vote(going) && cluster.voters().count() <= NODES_MIN) {
        return Err(format!(
            "a cluster with fewer than {NODES_MIN} voters cannot tolerate any failure. Replace the node with \
             `millrace cluster replace`, or first add voters with `millrace cluster add`"
        ));
    }
    let next = cluster.without(going.id);
    let is_up = is_up(going).await?;
    // The departing node may still rely on a quorum of the previous configuration.
    let here = || cluster.nodes.iter().filter(is_left).filter(|node| is_up || node.id != going.id);
    catch_up(here(), &me, &cluster).await?;
    if is_up {
        // The remaining nodes must lead all groups.
        ask(going, &me, &Hello::Rest { is_resting: true }).await?;
    }
    let staying: Vec<Member> = next.nodes.iter().filter(is_left).cloned().collect();
    wait_until_it_serves(&cluster, &staying, false).await?;
    record(here(), &me, &next).await?;
    if is_up {
        // The node is fenced and stops by itself, so this may fail. Only version 0.2.0 needs the request.
        let _ = ask(going, &me, &Hello::BeginAgain).await;
    }
    put_in_force(&next, &staying, &me).await?;
    Ok(format!("node {} was removed from the cluster; {}", going.id, bears(&next)))
}

fn bears(cluster: &Membership) -> String {
    let count = cluster.voters().count();
    let failures = (count - 1) / 2;
    format!("its {count} voters tolerate {failures} failure{}", if failures == 1 { "" } else { "s" })
}

/// Activates `cluster` with a rolling restart, and skips nodes on which it is already active.
async fn put_in_force(cluster: &Membership, nodes: &[Member], me: &Identity) -> Result<(), String> {
    for node in nodes {
        begin_again(node, me, cluster).await?;
    }
    Ok(())
}

/// Waits until `cluster` is active on all `nodes` and every group has a serving leader.
///
/// With `require_caught_up`, also waits until no replica lags by more than the entries in flight.
async fn wait_until_it_serves(cluster: &Membership, nodes: &[Member], by_all: bool) -> Result<(), String> {
    let (mut heard, mut told) = (Instant::now(), Instant::now());
    loop {
        let seen = look_at(nodes).await;
        let why = if let Some(Seen { member, .. }) = seen.iter().find(|node| node.about.is_none()) {
            format!("node {} at {} is unreachable", member.id, member.address)
        } else if let Some(Seen { member, .. }) = seen.iter().find(|node| !node.runs_with(cluster)) {
            return Err(format!("node {} has not activated an earlier membership change yet. Run this command again", member.id));
        } else {
            heard = Instant::now();
            match missing(&seen, by_all) {
                None => return Ok(()),
                Some(why) => why,
            }
        };
        if heard.elapsed() > SILENCE_MAX {
            return Err(format!("all nodes must be up for a membership change, but {why}. Start it, and run this command again"));
        }
        if told.elapsed() > TELL_PAUSE {
            eprintln!("waiting: {why}");
            told = Instant::now();
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Returns the reason why the next step cannot start yet, if there is one.
fn missing(seen: &[Seen<'_>], by_all: bool) -> Option<String> {
    let abouts: Vec<&About> = seen.iter().filter_map(|node| node.about.as_ref()).collect();
    let groups_count = abouts.first()?.groups_count;
    let led = leaders(seen, groups_count);
    let leads = |about: &About| about.leaders.iter().filter(|(_, leader)| *leader == about.id).count() as u64;
    let unserved = abouts.iter().any(|about| about.serving_count < leads(about));
    if led.len() <= groups_count as usize || unserved {
        return Some("some groups have no leader".to_owned());
    }
    // Without this node's vote, the next configuration may have no quorum.
    let is_mute =
        |node: &&Seen<'_>| !node.member.is_learner && node.about.as_ref().is_some_and(|about| about.mute_count > 0);
    if let Some(node) = seen.iter().find(is_mute) {
        return Some(format!("node {} is catching up and is non-voting", node.member.id));
    }
    if !by_all {
        return None;
    }
    let lag = abouts.iter().try_fold(0, |max, about| Some(about.lag_entries?.max(max)));
    match lag {
        None => Some("some nodes cannot reach each other".to_owned()),
        Some(lag) => (lag > LAG_MAX).then(|| format!("a replica is {lag} entries behind and is catching up")),
    }
}

/// Maximum cluster size. Every node has a replica of every group.
const NODES_MAX: usize = 5;
/// Smallest cluster that tolerates a failure.
const NODES_MIN: usize = 3;
const LOOK: Duration = Duration::from_millis(100);
/// Interval between progress messages.
const TELL_PAUSE: Duration = Duration::from_secs(5);
