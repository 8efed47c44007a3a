//! Manual leadership transfer: `millrace cluster drain` and `millrace cluster move-leader`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use commands::progress;
use engine::event::LeadershipCommand;
use peers::handshake::HandshakeRequest;
use peers::membership::{Membership, NodeId};

use crate::node_address::fetch_status;
use crate::peer_server::CAUGHT_UP_LAG_ENTRIES;
use crate::replace::{find_member, load_member, send_admin_request};
use crate::survey::{SurveyedNode, confirmed_leaders, survey_nodes};

/// Transfers all leadership away from a node, or undoes that. `data` is the data directory of any member.
///
/// # Errors
///
/// A message for the operator, if the cluster needs the node for a quorum or the transfer times out.
pub async fn drain(data: &Path, node: &str, is_undone: bool) -> anyhow::Result<String> {
    let (me, cluster) = load_member(data)?;
    let node = find_member(&cluster, node)?;
    if !is_undone {
        check_quorum_without(&cluster, node.id).await?;
    }
    send_admin_request(node, &me, &HandshakeRequest::Drain { is_drained: !is_undone }).await?;
    if is_undone {
        return Ok(format!("node {} is no longer drained and can lead groups again", node.id));
    }
    let (started, progress) = (Instant::now(), progress::spinner(&format!("draining node {}", node.id)));
    loop {
        let still_leading = fetch_status(&node.address).await?.serving_count;
        progress.set_message(format!("draining node {}; groups left: {still_leading}", node.id));
        let lag_warning = if still_leading == 0 { check_quorum_without(&cluster, node.id).await? } else { None };
        if still_leading == 0 && lag_warning.is_none() {
            return Ok(format!(
                "node {} is drained and safe to stop. It leads no groups and still serves its clients. It can \
                 lead again after a restart or --undo",
                node.id
            ));
        }
        if let (true, Some(reason)) = (started.elapsed() > DRAIN_TIMEOUT, lag_warning) {
            return Ok(format!(
                "node {} is drained, but {reason}. If another node is affected, requests stall once this node \
                 stops. Wait until `millrace cluster status` reports HEALTHY",
                node.id
            ));
        }
        if started.elapsed() > DRAIN_TIMEOUT {
            bail!(
                "node {} still leads {still_leading} groups, because the other nodes are behind or also drained (see \
                 `millrace cluster status {}`). The drain continues in the background; cancel it with --undo",
                node.id,
                node.address
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks that `node` is up and that a quorum of voters is available without it.
///
/// If that quorum needs every remaining node and one of them has not caught up, returns a description of the lag.
async fn check_quorum_without(cluster: &Membership, node: NodeId) -> anyhow::Result<Option<String>> {
    let (surveyed, nodes) = (survey_nodes(&cluster.nodes).await, cluster.voters().count());
    if surveyed.iter().all(|surveyed| surveyed.member.id != node || surveyed.status.is_none()) {
        return Err(node_down_error(node));
    }
    let is_non_voting =
        |surveyed: &SurveyedNode<'_>| surveyed.status.as_ref().is_none_or(|status| status.non_voting_count > 0);
    let up: Vec<_> =
        surveyed.iter().filter(|surveyed| cluster.has_vote(surveyed.member) && !is_non_voting(surveyed)).collect();
    let others = up.iter().filter(|surveyed| surveyed.member.id != node).count();
    let up = up.len();
    if 2 * others > nodes {
        if 2 * (others - 1) > nodes {
            return Ok(None);
        }
        let lag = surveyed.iter().try_fold(0, |max, surveyed| Some(surveyed.status.as_ref()?.lag_entries?.max(max)));
        return Ok(match lag {
            None => Some("some nodes cannot reach each other".to_owned()),
            Some(lag) => (lag > CAUGHT_UP_LAG_ENTRIES).then(|| format!("a replica is {lag} entries behind its leader")),
        });
    }
    let reason = if 2 * up > nodes {
        format!("without it only {others} of {nodes} voters are available, which is not a quorum")
    } else {
        format!("only {up} of {nodes} voters are available, so the cluster already has no quorum")
    };
    Err(anyhow!("do not stop node {node}: {reason}. Bring the other nodes back first"))
}

fn node_down_error(node: NodeId) -> anyhow::Error {
    anyhow!("node {node} is unreachable, so it leads no groups")
}

/// Transfers the leadership of `group` to a node and pins it there for some minutes. `data` is the data directory of
/// any member.
///
/// # Errors
///
/// A message for the operator, if the group or the node does not exist or the transfer times out.
pub async fn move_leader(data: &Path, group: u32, node: &str) -> anyhow::Result<String> {
    let (me, cluster) = load_member(data)?;
    let to = find_member(&cluster, node)?;
    let groups_count = fetch_status(&to.address).await.map_err(|_| node_down_error(to.id))?.groups_count;
    if group > groups_count {
        bail!("group {group} does not exist: groups are numbered 0 to {groups_count}");
    }
    let (started, _progress) = (Instant::now(), progress::spinner(&format!("moving group {group} to node {}", to.id)));
    loop {
        let leader = confirmed_leaders(&survey_nodes(&cluster.nodes).await, groups_count).get(&group).copied();
        // Send the request even if the target already leads the group, because the request also pins the leadership.
        let result = match leader.and_then(|leader| cluster.member(leader.into())) {
            Some(leader) => {
                send_admin_request(leader, &me, &HandshakeRequest::TransferLeadership { group, to: to.id }).await
            }
            None => Err(anyhow!("group {group} currently has no leader. Run this command again after the election")),
        };
        if leader == Some(to.id) && result.is_ok() {
            return Ok(format!(
                "node {} now leads group {group}. Automatic leader placement resumes in {} minutes",
                to.id,
                LeadershipCommand::PIN_MINUTES
            ));
        }
        if started.elapsed() > TRANSFER_TIMEOUT {
            return Err(result
                .err()
                .unwrap_or_else(|| anyhow!("timed out waiting for node {} to take over leadership", to.id)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Allows for groups whose followers must first catch up.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
