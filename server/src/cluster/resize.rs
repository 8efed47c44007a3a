//! `millrace cluster add` and `remove`: a cluster has more nodes, or fewer, while it serves.
//!
//! New ones learn first: they get what there is, and nobody counts them. Then one after the other gets its vote. Each step is recorded by all
//! nodes before one of them begins again with it, and the next waits until all run with it and serve: what was committed before is on a majority
//! of the nodes behind it then, and any two majorities have a node in common. All nodes are told in the same order, so that of two operators
//! who want different things only one gets past the first.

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

/// `data` is the directory of a node of the cluster.
///
/// # Errors
/// The text is for the operator.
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
        return Err(format!("node {id} at {address} has data, or a cluster: start one with a new data directory"));
    }
    if cluster.nodes.len() + new.len() > NODES_MAX {
        return Err(format!(
            "a cluster has {NODES_MAX} nodes at most, since each has all there is: this one has {}",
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
    Ok(format!("cluster {} has {} nodes: {}", cluster.cluster, cluster.nodes.len(), bears(&cluster)))
}

/// `data` is the directory of a node that stays. Others may be lost beside the one that goes.
///
/// # Errors
/// The text is for the operator.
pub(super) async fn remove(data: &Path, (node, also_lost): (&str, &[String])) -> Result<String, String> {
    let (me, local) = member_of(data)?;
    let cluster = latest(local, &me).await;
    let gone = lost_as_well(&cluster, node, also_lost).await?;
    let is_left = |node: &&Member| !gone.contains(&node.id);
    let going = match named(&cluster, node) {
        Ok(going) => going,
        // An earlier call may have come so far, and been interrupted.
        Err(_)
            if look_at(&cluster.nodes).await.iter().any(|seen| is_left(&seen.member) && !seen.runs_with(&cluster)) =>
        {
            catch_up(cluster.nodes.iter().filter(is_left), &me, &cluster).await?;
            return Ok(format!("{node} is none of the cluster any more: {}", bears(&cluster)));
        }
        Err(why) => return Err(why),
    };
    if going.key == me.fingerprint() {
        return Err("that is the node of this directory: run this beside one that stays".to_owned());
    }
    if cluster.nodes.len() <= NODES_MIN || (cluster.has_vote(going) && cluster.voters().count() <= NODES_MIN) {
        return Err(format!(
            "a cluster of fewer than {NODES_MIN} nodes with a vote bears the loss of none: let another take its place, with `millrace cluster replace`, \
             or give new ones their votes first, with `millrace cluster add`"
        ));
    }
    let next = cluster.without(going.id);
    let is_up = is_up(going).await?;
    // A node that goes may still count on a majority of the nodes before the last change.
    let here = || cluster.nodes.iter().filter(is_left).filter(|node| is_up || node.id != going.id);
    catch_up(here(), &me, &cluster).await?;
    if is_up {
        // Those that stay have to lead all groups.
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
    Ok(format!("node {} is none of the cluster any more: {}", going.id, bears(&next)))
}

fn bears(cluster: &Membership) -> String {
    let count = cluster.voters().count();
    format!("with {count} it bears the loss of {}", (count - 1) / 2)
}

/// These nodes begin again, one after the other, but those that run with it already.
async fn put_in_force(cluster: &Membership, nodes: &[Member], me: &Identity) -> Result<(), String> {
    for node in nodes {
        begin_again(node, me, cluster).await?;
    }
    Ok(())
}

/// Returns when these nodes run with this, and lead and serve all groups; and when nobody lacks more than a moment, if all have to have all.
async fn wait_until_it_serves(cluster: &Membership, nodes: &[Member], by_all: bool) -> Result<(), String> {
    let (mut heard, mut told) = (Instant::now(), Instant::now());
    loop {
        let seen = look_at(nodes).await;
        let why = if let Some(Seen { member, .. }) = seen.iter().find(|node| node.about.is_none()) {
            format!("node {} at {} does not answer", member.id, member.address)
        } else if let Some(Seen { member, .. }) = seen.iter().find(|node| !node.runs_with(cluster)) {
            return Err(format!("node {} does not run with an earlier change yet: say this again", member.id));
        } else {
            heard = Instant::now();
            match missing(&seen, by_all) {
                None => return Ok(()),
                Some(why) => why,
            }
        };
        if heard.elapsed() > SILENCE_MAX {
            return Err(format!("all nodes have to take part, and {why}. Start it, and say the same once more"));
        }
        if told.elapsed() > TELL_PAUSE {
            eprintln!("waiting: {why}");
            told = Instant::now();
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// What is not as it has to be yet.
fn missing(seen: &[Seen<'_>], by_all: bool) -> Option<String> {
    let abouts: Vec<&About> = seen.iter().filter_map(|node| node.about.as_ref()).collect();
    let groups_count = abouts.first()?.groups_count;
    let led = leaders(seen, groups_count);
    let leads = |about: &About| about.leaders.iter().filter(|(_, leader)| *leader == about.id).count() as u64;
    let unserved = abouts.iter().any(|about| about.serving_count < leads(about));
    if led.len() <= groups_count as usize || unserved {
        return Some("some groups have no leader".to_owned());
    }
    // Without its say there may be no majority behind the next step.
    let is_mute =
        |node: &&Seen<'_>| !node.member.is_learner && node.about.as_ref().is_some_and(|about| about.mute_count > 0);
    if let Some(node) = seen.iter().find(is_mute) {
        return Some(format!("node {} gets what it lacks, and has no say yet", node.member.id));
    }
    if !by_all {
        return None;
    }
    let lag = abouts.iter().try_fold(0, |max, about| Some(about.lag_entries?.max(max)));
    match lag {
        None => Some("not all nodes hear of each other".to_owned()),
        Some(lag) => (lag > LAG_MAX).then(|| format!("a node lacks {lag} entries of a group, and gets them")),
    }
}

/// Every node has all groups.
const NODES_MAX: usize = 5;
/// Fewer bear the loss of none.
const NODES_MIN: usize = 3;
const LOOK: Duration = Duration::from_millis(100);
/// Between two lines that say what it waits for.
const TELL_PAUSE: Duration = Duration::from_secs(5);
