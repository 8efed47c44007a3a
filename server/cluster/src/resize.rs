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

use anyhow::bail;
use commands::{output, progress};
use peers::feature_level::require_feature_support;
use peers::handshake::{HandshakeRequest, NodeStatus};
use peers::identity::Identity;
use peers::membership::{Member, Membership};

use crate::configurations::latest_membership;
use crate::node_address::{NodeAddress, fetch_groups_count, is_up, join, verify_join_target};
use crate::peer_server::CAUGHT_UP_LAG_ENTRIES;
use crate::replace::{
    UNREACHABLE_TIMEOUT, complete_interrupted_change, find_member, load_member, record_membership, resolve_also_lost,
    restart_and_await_leaders, send_admin_request,
};
use crate::survey::{SurveyedNode, confirmed_leaders, survey_nodes};
use crate::tier_check::require_same_tier;

/// Adds nodes as learners and promotes them. `data` is the data directory of a member.
///
/// # Errors
///
/// A message for the operator, if a node cannot join or a member does not take part.
pub async fn add(data: &Path, targets: &[NodeAddress]) -> anyhow::Result<String> {
    let (me, local) = load_member(data)?;
    let mut cluster = latest_membership(local, &me).await;
    let mut statuses = Vec::new();
    for target in targets {
        statuses.push((target, verify_join_target(target).await?));
    }
    let is_new = |status: &NodeStatus| cluster.member(status.id.into()).is_none();
    let new: Vec<&(&NodeAddress, NodeStatus)> = statuses.iter().filter(|(_, status)| is_new(status)).collect();
    if let Some((target, status)) = new.iter().find(|(_, status)| status.cluster.is_some() || status.has_data) {
        let (id, address) = (status.id, &target.address);
        bail!("node {id} at {address} has data or belongs to another cluster. Start it with an empty data directory");
    }
    if cluster.nodes.len() + new.len() > NODES_MAX {
        bail!(
            "a cluster can have at most {NODES_MAX} nodes, because every node stores all data, and this cluster \
             already has {}",
            cluster.nodes.len()
        );
    }
    if !new.is_empty() {
        complete_interrupted_change(&cluster.nodes, &me, &cluster).await?;
        let surveyed = survey_nodes(&cluster.nodes).await;
        let all =
            || surveyed.iter().filter_map(|node| node.status.as_ref()).chain(new.iter().map(|(_, status)| status));
        require_same_tier(all())?;
        require_feature_support(all())?;
        wait_until_serving(&cluster, &cluster.nodes, false).await?;
        cluster =
            cluster.with_learners(&new.iter().map(|(target, status)| target.to_member(status)).collect::<Vec<_>>());
    }
    let has_joined =
        |node: &&Member| !statuses.iter().any(|(_, status)| status.id == node.id && status.cluster.is_none());
    record_membership(cluster.nodes.iter().filter(has_joined), &me, &cluster).await?;
    for (target, status) in statuses.iter().filter(|(_, status)| status.cluster.is_none()) {
        join(target, status, &cluster, 0, fetch_groups_count(&cluster.nodes).await?).await?;
    }
    rolling_restart(&cluster, &cluster.nodes, &me).await?;
    while let Some(next) = cluster.with_next_promotion() {
        wait_until_serving(&cluster, &cluster.nodes, true).await?;
        record_membership(&next.nodes, &me, &next).await?;
        rolling_restart(&next, &next.nodes, &me).await?;
        cluster = next;
    }
    wait_until_serving(&cluster, &cluster.nodes, true).await?;
    Ok(format!("cluster {} has {} nodes; {}", cluster.cluster, cluster.nodes.len(), describe_fault_tolerance(&cluster)))
}

/// Removes a node. `data` is the data directory of a node that stays, and `also_lost` names other lost nodes.
///
/// # Errors
///
/// A message for the operator, if the removal is not safe or a remaining node does not take part.
pub async fn remove(data: &Path, node: &str, also_lost: &[String]) -> anyhow::Result<String> {
    let (me, local) = load_member(data)?;
    let cluster = latest_membership(local, &me).await;
    let other_lost = resolve_also_lost(&cluster, node, also_lost).await?;
    let is_survivor = |node: &&Member| !other_lost.contains(&node.id);
    let departing = match find_member(&cluster, node) {
        Ok(departing) => departing,
        // An interrupted run may already have recorded the removal.
        Err(_)
            if survey_nodes(&cluster.nodes)
                .await
                .iter()
                .any(|surveyed| is_survivor(&surveyed.member) && !surveyed.has_activated(&cluster)) =>
        {
            complete_interrupted_change(cluster.nodes.iter().filter(is_survivor), &me, &cluster).await?;
            return Ok(format!("node {node} was removed from the cluster; {}", describe_fault_tolerance(&cluster)));
        }
        Err(reason) => return Err(reason),
    };
    if departing.key == me.fingerprint() {
        bail!("--data is the directory of the node to be removed. Run this command on a node that stays");
    }
    if cluster.nodes.len() <= NODES_MIN || (cluster.has_vote(departing) && cluster.voters().count() <= NODES_MIN) {
        bail!(
            "a cluster with fewer than {NODES_MIN} voters cannot tolerate any failure. Replace the node with \
             `millrace cluster replace`, or first add voters with `millrace cluster add`"
        );
    }
    let next = cluster.without(departing.id);
    let is_up = is_up(departing).await?;
    // The departing node may still rely on a quorum of the previous configuration.
    let participants = || cluster.nodes.iter().filter(is_survivor).filter(|node| is_up || node.id != departing.id);
    complete_interrupted_change(participants(), &me, &cluster).await?;
    if is_up {
        // The remaining nodes must lead all groups.
        send_admin_request(departing, &me, &HandshakeRequest::Drain { is_drained: true }).await?;
    }
    let staying: Vec<Member> = next.nodes.iter().filter(is_survivor).cloned().collect();
    wait_until_serving(&cluster, &staying, false).await?;
    record_membership(participants(), &me, &next).await?;
    rolling_restart(&next, &staying, &me).await?;
    Ok(format!("node {} was removed from the cluster; {}", departing.id, describe_fault_tolerance(&next)))
}

fn describe_fault_tolerance(cluster: &Membership) -> String {
    let count = cluster.voters().count();
    let failures = (count - 1) / 2;
    format!("its {count} voters tolerate {failures} failure{}", if failures == 1 { "" } else { "s" })
}

/// Activates `cluster` with a rolling restart, and skips nodes on which it is already active.
async fn rolling_restart(cluster: &Membership, nodes: &[Member], me: &Identity) -> anyhow::Result<()> {
    for node in nodes {
        restart_and_await_leaders(node, me, cluster).await?;
    }
    Ok(())
}

/// Waits until `cluster` is active on all `nodes` and every group has a serving leader.
///
/// With `require_caught_up`, also waits until no replica lags by more than the entries in flight.
async fn wait_until_serving(cluster: &Membership, nodes: &[Member], require_caught_up: bool) -> anyhow::Result<()> {
    let (mut all_reachable_at, mut reported_at) = (Instant::now(), Instant::now());
    let progress = progress::spinner("checking the nodes");
    loop {
        let surveyed = survey_nodes(nodes).await;
        let reason = if let Some(SurveyedNode { member, .. }) = surveyed.iter().find(|node| node.status.is_none()) {
            format!("node {} at {} is unreachable", member.id, member.address)
        } else if let Some(SurveyedNode { member, .. }) = surveyed.iter().find(|node| !node.has_activated(cluster)) {
            bail!("node {} has not activated an earlier membership change yet. Run this command again", member.id);
        } else {
            all_reachable_at = Instant::now();
            match blocking_reason(&surveyed, require_caught_up) {
                None => return Ok(()),
                Some(reason) => reason,
            }
        };
        if all_reachable_at.elapsed() > UNREACHABLE_TIMEOUT {
            bail!("all nodes must be up for a membership change, but {reason}. Start it, and run this command again");
        }
        progress.set_message(format!("waiting: {reason}"));
        if progress.is_hidden() && reported_at.elapsed() > PROGRESS_INTERVAL {
            output::note(&format!("waiting: {reason}"));
            reported_at = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the reason why the next step cannot start yet, if there is one.
fn blocking_reason(surveyed: &[SurveyedNode<'_>], require_caught_up: bool) -> Option<String> {
    let statuses: Vec<&NodeStatus> = surveyed.iter().filter_map(|node| node.status.as_ref()).collect();
    let groups_count = statuses.first()?.groups_count;
    let group_leaders = confirmed_leaders(surveyed, groups_count);
    let leads = |status: &NodeStatus| status.leaders.iter().filter(|(_, leader)| *leader == status.id).count() as u64;
    let unserved = statuses.iter().any(|status| status.serving_count < leads(status));
    if group_leaders.len() <= groups_count as usize || unserved {
        return Some("some groups have no leader".to_owned());
    }
    // Without this node's vote, the next configuration may have no quorum.
    let is_non_voting = |node: &&SurveyedNode<'_>| {
        !node.member.is_learner && node.status.as_ref().is_some_and(|status| status.non_voting_count > 0)
    };
    if let Some(node) = surveyed.iter().find(is_non_voting) {
        return Some(format!("node {} is catching up and is non-voting", node.member.id));
    }
    if !require_caught_up {
        return None;
    }
    let lag = statuses.iter().try_fold(0, |max, status| Some(status.lag_entries?.max(max)));
    match lag {
        None => Some("some nodes cannot reach each other".to_owned()),
        Some(lag) => {
            (lag > CAUGHT_UP_LAG_ENTRIES).then(|| format!("a replica is {lag} entries behind and is catching up"))
        }
    }
}

/// Maximum cluster size. Every node has a replica of every group.
const NODES_MAX: usize = 5;
/// Smallest cluster that tolerates a failure.
const NODES_MIN: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between progress messages if standard error is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
