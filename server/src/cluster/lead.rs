//! Manual leadership transfer: `millrace cluster drain` and `millrace cluster move-leader`.

use std::path::Path;
use std::time::{Duration, Instant};

use engine::event::LeadOrder;

use super::door::LAG_MAX;
use super::replace::{ask, member_of, named};
use super::seat::who;
use super::seen::{Seen, leaders, look_at};
use crate::peers::handshake::Hello;
use crate::peers::membership::{Membership, NodeId};

/// Transfers all leadership away from a node, or undoes that. `data` is the data directory of any member.
///
/// # Errors
///
/// A message for the operator, if the cluster needs the node for a quorum or the transfer times out.
pub(super) async fn drain(data: &Path, node: &str, is_undone: bool) -> Result<String, String> {
    let (me, cluster) = member_of(data)?;
    let node = named(&cluster, node)?;
    if !is_undone {
        can_do_without(&cluster, node.id).await?;
    }
    ask(node, &me, &Hello::Rest { is_resting: !is_undone }).await?;
    if is_undone {
        return Ok(format!("node {} is no longer drained and can lead groups again", node.id));
    }
    let begun = Instant::now();
    loop {
        let left = who(&node.address).await?.serving_count;
        let lacking = if left == 0 { can_do_without(&cluster, node.id).await? } else { None };
        if left == 0 && lacking.is_none() {
            return Ok(format!(
                "node {} is drained and safe to stop. It leads no groups and still serves its clients. It can \
                 lead again after a restart or --undo",
                node.id
            ));
        }
        if let (true, Some(why)) = (begun.elapsed() > DRAIN_TIME_MAX, lacking) {
            return Ok(format!(
                "node {} is drained, but {why}. If another node is affected, requests stall once this node \
                 stops. Wait until `millrace cluster status` reports HEALTHY",
                node.id
            ));
        }
        if begun.elapsed() > DRAIN_TIME_MAX {
            return Err(format!(
                "node {} still leads {left} groups, because the other nodes are behind or also drained (see \
                 `millrace cluster status {}`). The drain continues in the background; cancel it with --undo",
                node.id, node.address
            ));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Checks that `node` is up and that a quorum of voters is available without it.
///
/// If that quorum needs every remaining node and one of them has not caught up, returns a description of the lag.
async fn can_do_without(cluster: &Membership, node: NodeId) -> Result<Option<String>, String> {
    let (seen, nodes) = (look_at(&cluster.nodes).await, cluster.voters().count());
    if seen.iter().all(|seen| seen.member.id != node || seen.about.is_none()) {
        return Err(is_down(node));
    }
    let is_mute = |seen: &Seen<'_>| seen.about.as_ref().is_none_or(|about| about.mute_count > 0);
    let up: Vec<_> = seen.iter().filter(|seen| cluster.has_vote(seen.member) && !is_mute(seen)).collect();
    let others = up.iter().filter(|seen| seen.member.id != node).count();
    let up = up.len();
    if 2 * others > nodes {
        if 2 * (others - 1) > nodes {
            return Ok(None);
        }
        let lag = seen.iter().try_fold(0, |max, seen| Some(seen.about.as_ref()?.lag_entries?.max(max)));
        return Ok(match lag {
            None => Some("some nodes cannot reach each other".to_owned()),
            Some(lag) => (lag > LAG_MAX).then(|| format!("a replica is {lag} entries behind its leader")),
        });
    }
    let why = if 2 * up > nodes {
        format!("without it only {others} of {nodes} voters are available, which is not a quorum")
    } else {
        format!("only {up} of {nodes} voters are available, so the cluster already has no quorum")
    };
    Err(format!("do not stop node {node}: {why}. Bring the other nodes back first"))
}

fn is_down(node: NodeId) -> String {
    format!("node {node} is unreachable, so it leads no groups")
}

/// Transfers the leadership of `group` to a node and pins it there for some minutes. `data` is the data directory of
/// any member.
///
/// # Errors
///
/// A message for the operator, if the group or the node does not exist or the transfer times out.
pub(super) async fn move_leader(data: &Path, group: u32, node: &str) -> Result<String, String> {
    let (me, cluster) = member_of(data)?;
    let to = named(&cluster, node)?;
    let groups_count = who(&to.address).await.map_err(|_| is_down(to.id))?.groups_count;
    if group > groups_count {
        return Err(format!("group {group} does not exist: groups are numbered 0 to {groups_count}"));
    }
    let begun = Instant::now();
    loop {
        let leader = leaders(&look_at(&cluster.nodes).await, groups_count).get(&group).copied();
        // Send the request even if the target already leads the group, because the request also pins the leadership.
        let asked = match leader.and_then(|leader| cluster.member(leader.into())) {
            Some(leader) => ask(leader, &me, &Hello::Move { group, to: to.id }).await,
            None => Err(format!("group {group} currently has no leader")),
        };
        if leader == Some(to.id) && asked.is_ok() {
            return Ok(format!(
                "node {} now leads group {group}. Automatic leader placement resumes in {} minutes",
                to.id,
                LeadOrder::KEPT_MINUTES
            ));
        }
        if begun.elapsed() > MOVE_TIME_MAX {
            return Err(asked.err().unwrap_or_else(|| format!("timed out waiting for node {} to take over leadership", to.id)));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Allows for groups whose followers must first catch up.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);
const MOVE_TIME_MAX: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(100);
