//! Manual leadership transfer: `millrace cluster drain` and `millrace cluster move-leader`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use cluster::operator::LeadershipChange;
use commands::ConnectionArgs;
use commands::progress;
use engine::driver::pluralize;
use engine::event::LeadershipCommand;
use futures_util::future::join_all;
use model::{GroupId, NodeId};
use peers::neighbors::neighbors;
use peers::node_status::NodeStatus;
use replication::control::{ClusterMap, Group, NodeFacts};

use super::client::ControlClient;
use super::outcome::Outcome;

/// The statuses of the nodes that have responded.
type Statuses = BTreeMap<NodeId, NodeStatus>;

/// Transfers all leadership away from a node, or undoes that.
///
/// # Errors
///
/// A message for the operator, if a group needs the node for a quorum or the transfer times out.
pub(super) async fn drain(connection: &ConnectionArgs, node: &str, is_undone: bool) -> anyhow::Result<Outcome> {
    let mut client = ControlClient::connect(connection).await?;
    let node = client.find_node(node)?.facts.clone();
    if !is_undone {
        check_quorums_without(client.map(), node.id, &survey_neighbors(&client, node.id).await)?;
    }
    client.change_leadership(&node, LeadershipChange::Drain(!is_undone)).await?;
    let message = if is_undone {
        format!("node {} is no longer drained and can lead Raft groups again", client.map().node_name(node.id))
    } else {
        wait_until_drained(&mut client, &node).await?
    };
    Ok(Outcome::new(message, client.cluster_id(), client.map()))
}

/// Transfers the leadership of `group` to a node and pins it there for some minutes.
///
/// # Errors
///
/// A message for the operator, if the node does not vote in the group or the transfer times out.
pub(super) async fn move_leader(connection: &ConnectionArgs, group: u32, node: &str) -> anyhow::Result<Outcome> {
    let client = ControlClient::connect(connection).await?;
    let map = client.map();
    let to = &client.find_node(node)?.facts;
    let name = map.node_name(to.id);
    let Some(members) = map.group(GroupId(group)).map(Group::configuration) else {
        bail!("Raft group {group} does not exist: Raft groups are numbered 0 to {}", map.groups_count());
    };
    if members.voters().all(|voter| voter != to.id) {
        bail!(
            "node {name} does not vote in Raft group {group}. `millrace cluster status --raft-groups` lists the \
             replicas"
        );
    }
    let started = Instant::now();
    let _progress = progress::spinner(&format!("moving Raft group {group} to node {name}"));
    loop {
        let leaders = client.status_of(to).await.map_err(|_| node_down_error(&name))?.leaders;
        let leader = leaders.into_iter().find(|(id, _)| *id == group).map(|(_, leader)| leader);
        // Send the request even if the target already leads the group, because the request also pins the leadership.
        let result = match leader.and_then(|leader| map.node(leader)) {
            Some(leader) => {
                client.change_leadership(&leader.facts, LeadershipChange::Transfer { group, to: to.id }).await
            }
            None => {
                Err(anyhow!("Raft group {group} currently has no leader. Run this command again after the election"))
            }
        };
        if leader == Some(to.id) && result.is_ok() {
            let minutes = LeadershipCommand::PIN_MINUTES;
            let message = format!(
                "node {name} now leads Raft group {group}. Automatic leader placement resumes in {minutes} minutes"
            );
            return Ok(Outcome::new(message, client.cluster_id(), map));
        }
        if started.elapsed() > TRANSFER_TIMEOUT {
            result?;
            bail!("timed out waiting for node {name} to take over leadership");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn wait_until_drained(client: &mut ControlClient, node: &NodeFacts) -> anyhow::Result<String> {
    let id = node.id;
    let name = client.map().node_name(id);
    let started = Instant::now();
    let progress = progress::spinner(&format!("draining node {name}"));
    loop {
        let still_leading = client.status_of(node).await?.serving_count;
        let is_late = started.elapsed() > DRAIN_TIMEOUT;
        progress.set_message(format!("draining node {name}; Raft groups left: {still_leading}"));
        if still_leading == 0 {
            client.refresh().await?;
            let Some(reason) = check_quorums_without(client.map(), id, &survey_neighbors(client, id).await)? else {
                return Ok(format!(
                    "node {name} is drained and safe to stop. It leads no Raft groups and still serves its clients. It \
                     can lead again after a restart or --undo"
                ));
            };
            if is_late {
                return Ok(format!(
                    "node {name} is drained, but {reason}. If another node is affected, requests stall once this node \
                     stops. Wait until `millrace cluster status` reports HEALTHY"
                ));
            }
        } else if is_late {
            let groups = pluralize(still_leading, "Raft group");
            bail!(
                "node {name} still leads {groups}, because the other nodes are behind or also \
                 drained (see `millrace cluster status`). The drain continues in the background; cancel it \
                 with --undo"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Queries the nodes directly, because the map takes seconds to show a failure.
async fn survey_neighbors(client: &ControlClient, node: NodeId) -> Statuses {
    let ids = neighbors(client.map(), node).into_iter().chain([node]);
    let fetches = ids.filter_map(|id| client.map().node(id)).map(|node| client.status_of(&node.facts));
    join_all(fetches).await.into_iter().flatten().map(|status| (status.id, status)).collect()
}

/// Checks that `node` is up, and that each group in which it votes has a quorum without it.
///
/// If such a quorum needs every remaining voter and one of them has not caught up, returns a description of the lag.
fn check_quorums_without(map: &ClusterMap, node: NodeId, statuses: &Statuses) -> anyhow::Result<Option<String>> {
    let name = map.node_name(node);
    if !statuses.contains_key(&node) {
        return Err(node_down_error(&name));
    }
    let is_voting = |id: NodeId| statuses.get(&id).is_some_and(|status| status.non_voting_count == 0);
    let mut warning = None;
    for group in map.groups_of(node).filter(|group| group.configuration().voters().any(|voter| voter == node)) {
        let members = group.configuration();
        let number = group.id.0;
        let votes = |id: NodeId| is_voting(id) && !group.has_lost(id);
        let has_quorum_without = |other: NodeId| members.has_quorum(|id| id != node && id != other && votes(id));
        if !has_quorum_without(node) {
            let count = members.voters().count();
            let others = members.voters().filter(|id| *id != node && votes(*id)).count();
            let reason = if members.has_quorum(votes) {
                format!(
                    "without it only {others} of {count} voters are available in Raft group {number}, which is not a \
                     quorum"
                )
            } else {
                format!("Raft group {number} already has no quorum")
            };
            bail!("do not stop node {name}: {reason}. Bring the other nodes back first");
        }
        if warning.is_none() && !members.voters().all(has_quorum_without) {
            warning = describe_lag(group, statuses, members.voters().filter(|id| votes(*id)).count());
        }
    }
    Ok(warning)
}

/// Describes the problem of a group in which fewer than `voters_count` replicas keep up with the leader.
fn describe_lag(group: &Group, statuses: &Statuses, voters_count: usize) -> Option<String> {
    let number = group.id.0;
    let mut led = statuses.values().flat_map(|status| &status.led_groups);
    match led.find(|led| led.group == number) {
        None => Some(format!("Raft group {number} has no leader")),
        Some(led) if led.in_sync_replicas < voters_count as u64 => {
            Some(format!("a replica of Raft group {number} is behind, or cannot reach its leader"))
        }
        Some(_) => None,
    }
}

fn node_down_error(name: &str) -> anyhow::Error {
    anyhow!("node {name} is unreachable, so it cannot lead any Raft group")
}

/// Allows for groups whose followers must first catch up.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use peers::identity::Fingerprint;
    use peers::node_status::LedGroup;
    use replication::control::InitialMember;

    use super::*;

    /// Checks the stop of node 1, of `count` nodes. The nodes 1 to `up_count` respond, and node 2 leads.
    fn check(count: u64, up_count: u64, in_sync_replicas: u64) -> Result<Option<String>, String> {
        let initial_member = |id| InitialMember { id: NodeId(id), key: [0; 32], address: String::new() };
        let map = ClusterMap::initial(&(1..=count).map(initial_member).collect::<Vec<_>>(), 1);
        let led = |group| LedGroup {
            group,
            term: 1,
            lag_entries: 0,
            lag_ms: 0,
            in_sync_replicas,
            transferring_to: None,
            blocked_by: None,
        };
        let status = |id| NodeStatus {
            led_groups: if id == 2 { vec![led(0), led(1)] } else { Vec::new() },
            ..NodeStatus::new(NodeId(id), Fingerprint([0; 32]), 1)
        };
        let statuses = (1..=up_count).map(|id| (NodeId(id), status(id))).collect();
        check_quorums_without(&map, NodeId(1), &statuses).map_err(|error| error.to_string())
    }

    #[test]
    fn a_node_may_stop_only_if_its_groups_keep_a_quorum() {
        assert_eq!([check(3, 3, 3), check(5, 4, 4)], [Ok(None), Ok(None)]);
        assert!(check(3, 2, 2).unwrap_err().contains("only 1 of 3 voters"));
        assert!(check(3, 1, 1).unwrap_err().contains("already has no quorum"));
    }

    #[test]
    fn a_lagging_replica_matters_only_if_the_quorum_needs_it() {
        assert!(check(3, 3, 2).unwrap().is_some());
        assert_eq!(check(5, 5, 4), Ok(None));
    }
}
