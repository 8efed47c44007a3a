//! `millrace cluster drain` and `move-leader`: the operator says who leads.

use std::path::Path;
use std::time::{Duration, Instant};

use engine::event::LeadOrder;

use super::door::LAG_MAX;
use super::replace::{ask, member_of, named};
use super::seat::who;
use super::seen::{Seen, leaders, look_at};
use crate::peers::handshake::Hello;
use crate::peers::membership::{Membership, NodeId};

/// A node leads nothing any more, or again what it would. `data` is the directory of any node of the cluster.
///
/// # Errors
/// The text is for the operator.
pub(super) async fn drain(data: &Path, node: &str, is_undone: bool) -> Result<String, String> {
    let (me, cluster) = member_of(data)?;
    let node = named(&cluster, node)?;
    if !is_undone {
        can_do_without(&cluster, node.id).await?;
    }
    ask(node, &me, &Hello::Rest { is_resting: !is_undone }).await?;
    if is_undone {
        return Ok(format!("node {} leads again what its clients ask it for, and its part of the rest", node.id));
    }
    let begun = Instant::now();
    loop {
        let left = who(&node.address).await?.serving_count;
        let lacking = if left == 0 { can_do_without(&cluster, node.id).await? } else { None };
        if left == 0 && lacking.is_none() {
            return Ok(format!(
                "node {} leads nothing, and its clients are served: stop it whenever you like. It leads again after its next start, or with \
                 --undo",
                node.id
            ));
        }
        if let (true, Some(why)) = (begun.elapsed() > DRAIN_TIME_MAX, lacking) {
            return Ok(format!(
                "node {} leads nothing, but {why}. If that is another one, clients wait for it once this one stops: wait until `millrace cluster \
                 status` says that all is well",
                node.id
            ));
        }
        if begun.elapsed() > DRAIN_TIME_MAX {
            return Err(format!(
                "node {} still leads {left} groups, since no other node may take them: those that are there lack some of it, or are drained \
                 as well (`millrace cluster status {}`). It goes on giving them away; --undo ends that",
                node.id, node.address
            ));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Whether most nodes with a vote are there without this one, which is there, too. Returns what one of them lacks yet, if all of them are needed.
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
            None => Some("not all nodes hear of each other".to_owned()),
            Some(lag) => (lag > LAG_MAX).then(|| format!("a node lacks {lag} entries of a group")),
        });
    }
    let why = if 2 * up > nodes {
        format!("without it only {others} of {nodes} nodes are there, and nobody is served then")
    } else {
        format!("only {up} of {nodes} nodes are there, and nobody is served now")
    };
    Err(format!("do not stop node {node}: {why}. Bring the others back first"))
}

fn is_down(node: NodeId) -> String {
    format!("node {node} does not answer: it leads nothing now")
}

/// A group is led by this node for some minutes. `data` is the directory of any node of the cluster.
///
/// # Errors
/// The text is for the operator.
pub(super) async fn move_leader(data: &Path, group: u32, node: &str) -> Result<String, String> {
    let (me, cluster) = member_of(data)?;
    let to = named(&cluster, node)?;
    let groups_count = who(&to.address).await.map_err(|_| is_down(to.id))?.groups_count;
    if group > groups_count {
        return Err(format!("there is no group {group}: they are 0 to {groups_count}"));
    }
    let begun = Instant::now();
    loop {
        let leader = leaders(&look_at(&cluster.nodes).await, groups_count).get(&group).copied();
        // The node that leads it by now is asked as well: it may have led it before, and has to keep it.
        let asked = match leader.and_then(|leader| cluster.member(leader.into())) {
            Some(leader) => ask(leader, &me, &Hello::Move { group, to: to.id }).await,
            None => Err(format!("group {group} has no leader now")),
        };
        if leader == Some(to.id) && asked.is_ok() {
            return Ok(format!(
                "node {} leads group {group}. After {} minutes it goes where its clients are",
                to.id,
                LeadOrder::KEPT_MINUTES
            ));
        }
        if begun.elapsed() > MOVE_TIME_MAX {
            return Err(asked.err().unwrap_or_else(|| format!("node {} was asked to lead it, and does not", to.id)));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Some groups may have a follower that is behind.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);
const MOVE_TIME_MAX: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(100);
