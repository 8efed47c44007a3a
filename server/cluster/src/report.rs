//! Builds the [`ClusterStatus`] from a survey of the nodes. The admin API and `millrace cluster status` both use it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use api::admin::{ClusterNode, ClusterStatus, RaftGroup};
use futures_util::future::join_all;
use node::health::Health;
use node::shard_client::router::Router;
use peers::Peers;
use peers::handshake::NodeStatus;
use peers::membership::{Member, Membership, NodeId};
use telemetry::clock::now_ms;

use crate::configurations::report_differences;
use crate::diagnosis::Findings;
use crate::node_status::{member_status, standalone_status};
use crate::survey::{SurveyedNode, confirmed_leaders, survey_node};

/// Surveys the other members of this node's cluster, and returns the report.
///
/// # Errors
///
/// A message for the operator, if this node is no longer a member.
pub async fn report_as_member(peers: &Peers, health: &Health, router: &Router) -> anyhow::Result<ClusterStatus> {
    let own = member_status(peers, health, router);
    let surveys = peers.membership.nodes.iter().map(|member| survey_from(&own, member));
    report_cluster(&own, &peers.membership, join_all(surveys).await)
}

/// Returns the report of a single server that listens on `address`.
pub fn report_standalone(address: String, health: &Health, router: &Router) -> ClusterStatus {
    let status = standalone_status(health, router);
    let member = Member { id: status.id, address, key: status.key, is_learner: false };
    build(&status, &[SurveyedNode { member: &member, status: Some(status.clone()), error: None }], &[])
}

/// Returns the report for a survey of `membership`, which is the active membership of `reporter`.
///
/// # Errors
///
/// A message for the operator, if `reporter` is no longer a member.
pub fn report_cluster(
    reporter: &NodeStatus,
    membership: &Membership,
    mut surveyed: Vec<SurveyedNode<'_>>,
) -> anyhow::Result<ClusterStatus> {
    let is_foreign =
        |status: &mut NodeStatus| status.cluster.as_ref().is_some_and(|it| it.cluster != membership.cluster);
    let foreign_nodes: Vec<_> = surveyed.iter_mut().filter_map(|it| Some(it.status.take_if(is_foreign)?.id)).collect();
    report_differences(&mut surveyed, reporter.id, membership)?;
    Ok(build(reporter, &surveyed, &foreign_nodes))
}

async fn survey_from<'a>(own: &NodeStatus, member: &'a Member) -> SurveyedNode<'a> {
    // A node cannot always connect to its own address.
    if member.id == own.id {
        return SurveyedNode { member, status: Some(own.clone()), error: None };
    }
    let surveyed = tokio::time::timeout(SURVEY_TIMEOUT, survey_node(member)).await;
    surveyed.unwrap_or(SurveyedNode { member, status: None, error: None })
}

fn build(reporter: &NodeStatus, nodes: &[SurveyedNode<'_>], foreign_nodes: &[NodeId]) -> ClusterStatus {
    let leaders = confirmed_leaders(nodes, reporter.groups_count);
    let findings = Findings { reporter, nodes, foreign_nodes, leaders_count: leaders.len() };
    let conditions = findings.conditions();
    let (health, summary) = findings.health(&conditions);
    let mut events: Vec<_> = findings.statuses().flat_map(|node| &node.events).cloned().collect();
    events.sort_by_key(|event| Reverse(event.time_ms));
    events.truncate(EVENTS_MAX);
    let groups = (0..=reporter.groups_count).map(|group| raft_group(group, leaders.get(&group).copied(), &findings));
    ClusterStatus {
        health,
        summary,
        cluster: reporter.cluster.as_ref().map(|membership| membership.cluster.to_string()),
        reported_by: reporter.id.to_string(),
        time_ms: now_ms(),
        conditions,
        nodes: nodes.iter().map(|node| cluster_node(node, &leaders)).collect(),
        groups_count: reporter.groups_count + 1,
        leaders_count: u32::try_from(leaders.len()).expect("group IDs have 32 bits"),
        groups: groups.collect(),
        events,
    }
}

fn cluster_node(node: &SurveyedNode<'_>, leaders: &BTreeMap<u32, NodeId>) -> ClusterNode {
    let (member, status) = (node.member, node.status.as_ref());
    ClusterNode {
        id: member.id.to_string(),
        address: member.address.clone(),
        is_up: status.is_some(),
        is_learner: member.is_learner,
        error: node.error.clone(),
        zone: status.map(|status| status.zone.clone()),
        version: status.map(|status| status.version.clone()),
        is_drained: status.map(|status| status.is_drained),
        recovering_groups: status.map(|status| status.non_voting_count),
        lag_entries: status.and_then(|status| status.lag_entries),
        not_ready: status.and_then(|status| status.not_ready.clone()),
        unreachable: status.map(|status| status.unreachable.iter().map(NodeId::to_string).collect()),
        conditions: status.map(|status| status.conditions.clone()),
        leads: leaders.iter().filter(|(_, leader)| **leader == member.id).map(|(group, _)| *group).collect(),
        started_at_ms: status.and_then(|status| status.started_at_ms),
        streams_count: status.and_then(|status| status.streams_count),
        disk: status.and_then(|status| status.disk),
        tier: status.and_then(|status| status.tier_backlog),
    }
}

fn raft_group(group: u32, leader: Option<NodeId>, findings: &Findings<'_>) -> RaftGroup {
    let mut led = findings.statuses().filter(|node| Some(node.id) == leader).flat_map(|node| &node.led_groups);
    let led = led.find(|led| led.group == group);
    let receivers = findings.statuses().filter(|node| node.installing_snapshots.contains(&group));
    RaftGroup {
        group,
        leader: leader.map(String::from),
        term: led.map(|led| led.term),
        lag_entries: led.map(|led| led.lag_entries),
        lag_ms: led.map(|led| led.lag_ms),
        in_sync_replicas: led.map(|led| led.in_sync_replicas),
        transferring_to: led.and_then(|led| led.transferring_to).map(String::from),
        snapshot_receivers: receivers.map(|node| node.id.to_string()).collect(),
    }
}

/// Time after which the admin API reports a node as unreachable.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of events in a report. Older events are left out.
const EVENTS_MAX: usize = 100;
