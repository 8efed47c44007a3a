//! `millrace cluster status`: surveys all nodes and reports the health of the cluster.
//!
//! The text output begins with the state, followed by one line for each condition and then the tables:
//!
//! - `HEALTHY`: all nodes are up and caught up, and none reports a condition.
//! - `UNAVAILABLE`: a group has no leader, or no node is ready.
//! - `DEGRADED`: anything else.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context as _, bail};
use clap::Args;
use model::placement::Placement;
use model::{BasinName, Routes, Slot, StreamName};
use serde::Serialize;

use crate::cluster::admin::configurations::report_differences;
use crate::cluster::admin::survey::{SurveyedNode, confirmed_leaders, survey_nodes};
use crate::cluster::admin::tier_check::find_tier_mismatch;
use crate::cluster::node_address::fetch_status;
use crate::peers::handshake::{LedGroup, NodeStatus};
use crate::peers::membership::{Member, Membership, NodeId};

/// Arguments of `millrace cluster status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Peer address (--peer-listen) of any node of the cluster
    #[arg(value_name = "ADDRESS:PORT")]
    node: String,
    /// Also list every group with its leader, term, the lag of its slowest replica, and its number of in-sync replicas
    #[arg(long)]
    groups: bool,
    /// Also list the group that holds this stream, with the same columns as --groups
    #[arg(long, value_name = "BASIN/STREAM", value_parser = parse_stream_slot)]
    stream: Option<Slot>,
    /// Print the status as one JSON object, including all groups
    #[arg(long)]
    json: bool,
}

/// The status of one group, combined from the nodes' reports.
#[derive(Serialize)]
struct GroupSummary {
    group: u32,
    leader: Option<NodeId>,
    term: Option<u64>,
    lag_entries: Option<u64>,
    lag_ms: Option<u64>,
    in_sync_replicas: Option<u64>,
    transferring_to: Option<NodeId>,
    snapshot_receivers: Vec<NodeId>,
}

impl GroupSummary {
    fn from_survey(group: u32, surveyed: &[SurveyedNode<'_>], leader: Option<NodeId>) -> Self {
        let statuses = || surveyed.iter().filter_map(|node| node.status.as_ref());
        let led = statuses()
            .filter(|node_status| Some(node_status.id) == leader)
            .flat_map(|node_status| &node_status.led_groups)
            .find(|led| led.group == group);
        Self {
            group,
            leader,
            term: led.map(|led| led.term),
            lag_entries: led.map(|led| led.lag_entries),
            lag_ms: led.map(|led| led.lag_ms),
            in_sync_replicas: led.map(|led| led.in_sync_replicas),
            transferring_to: led.and_then(|led| led.transferring_to),
            snapshot_receivers: statuses()
                .filter(|node_status| node_status.installing_snapshots.contains(&group))
                .map(|node_status| node_status.id)
                .collect(),
        }
    }

    fn table_row(&self) -> String {
        let [term, entries, ms, in_sync] =
            [self.term, self.lag_entries, self.lag_ms, self.in_sync_replicas].map(or_dash);
        let mut line =
            format!("{:>5}  {:16}  {term:>8}  {entries:>11}  {ms:>6}  {in_sync:>7}", self.group, or_dash(self.leader));
        line.extend(self.transferring_to.map(|node| format!("  transferring to {node}")));
        line.extend(self.snapshot_receivers.iter().map(|node| format!("  sending snapshot to {node}")));
        line + "\n"
    }
}

/// Returns the report, and whether the cluster is healthy.
///
/// # Errors
///
/// A message for the operator, if the given node is unreachable or is not a cluster member.
pub(crate) async fn status(args: &StatusArgs) -> anyhow::Result<(String, bool)> {
    let node_status = fetch_status(&args.node).await?;
    let Some(membership) = node_status.cluster else {
        bail!("node {} has not joined a cluster yet. Create one with `millrace cluster init`", node_status.id);
    };
    let mut surveyed = survey_nodes(&membership.nodes).await;
    let mut foreign_nodes = Vec::new();
    for node in &mut surveyed {
        let is_foreign = |node_status: &mut NodeStatus| {
            node_status.cluster.as_ref().is_some_and(|other_cluster| other_cluster.cluster != membership.cluster)
        };
        foreign_nodes.extend(node.status.take_if(is_foreign).map(|node_status| node_status.id));
    }
    report_differences(&mut surveyed, node_status.id, &membership)?;
    let group_leaders = confirmed_leaders(&surveyed, node_status.groups_count);
    let up = surveyed.iter().filter(|node| node.status.is_some()).count();
    let (nodes, groups) = (surveyed.len(), node_status.groups_count as usize + 1);
    let statuses = || surveyed.iter().filter_map(|node| node.status.as_ref());
    let is_in_sync = |led: &LedGroup| led.in_sync_replicas >= up as u64;
    let is_caught_up = statuses().flat_map(|node_status| &node_status.led_groups).all(is_in_sync)
        && statuses().all(|node_status| {
            node_status.non_voting_count == 0
                && node_status.lag_entries.map_or(up < nodes, |lag| lag <= HEALTHY_LAG_ENTRIES_MAX)
        });
    let tier_mismatch = find_tier_mismatch(statuses());
    let faults = faults(&surveyed);
    let has_conditions =
        tier_mismatch.is_some() || !faults.is_empty() || surveyed.iter().any(|node| !node.conditions().is_empty());
    let has_certificate_error = surveyed.iter().any(|node| node.error.is_some());
    let is_none_ready = statuses().all(|node_status| node_status.not_ready.is_some());
    let summary = match (up == nodes, group_leaders.len() == groups) {
        _ if has_certificate_error => {
            "a node cannot be queried because of a certificate error, but may be serving".to_owned()
        }
        _ if 2 * foreign_nodes.len() > nodes => {
            format!(
                "node {} belongs to a different cluster than most of these nodes; query one of them",
                node_status.id
            )
        }
        _ if !foreign_nodes.is_empty() => {
            let foreign_nodes: Vec<_> = foreign_nodes.iter().map(NodeId::to_string).collect();
            let foreign_nodes = foreign_nodes.join(" and ");
            format!("node {foreign_nodes} belongs to another cluster; replace it with `millrace cluster replace`")
        }
        (_, true) if is_none_ready => "every group has a leader, but no node is ready".to_owned(),
        (true, true) if !broken_links(&surveyed).is_empty() => "a link between nodes is broken".to_owned(),
        (true, true) if is_caught_up && has_conditions => "serving; see the conditions below".to_owned(),
        (true, true) if is_caught_up => format!("all {nodes} nodes are up and in sync"),
        (true, true) => match membership.nodes.iter().find(|node| node.is_learner) {
            Some(Member { id, .. }) => format!(
                "serving; a node is catching up. Node {id} is still a learner: if `millrace cluster add` was \
                 interrupted, run it again"
            ),
            None => "serving; a node is catching up".to_owned(),
        },
        (false, true) => format!("serving with {up} of {nodes} nodes; bring the other nodes back"),
        (true, false)
            if 2 * statuses().filter(|node_status| node_status.non_voting_count == 0).count() <= nodes
                && membership.learners().count() == 0 =>
        {
            "no quorum: too few voters to elect leaders. If this persists, a majority of the nodes have lost data; \
             see docs/guides/restore.md"
                .to_owned()
        }
        (_, false) => {
            format!("{} of {groups} groups have no leader; {}", groups - group_leaders.len(), election_hint(up, nodes))
        }
    };
    let is_healthy = up == nodes && group_leaders.len() == groups && is_caught_up && !has_conditions;
    // A node that cannot be queried may be ready, and may lead the groups that seem to have no leader.
    let is_unavailable = !has_certificate_error && (group_leaders.len() < groups || is_none_ready);
    let summary = match quorum_critical_zone(&surveyed) {
        Some((zone, count)) if is_healthy => {
            format!("HEALTHY: {summary}, but losing zone {zone} ({count} of {nodes} nodes) would lose the quorum")
        }
        _ if is_healthy => format!("HEALTHY: {summary}"),
        _ if is_unavailable => format!("UNAVAILABLE: {summary}"),
        _ => format!("DEGRADED: {summary}"),
    };
    let listed: Vec<_> = selected_groups(args, node_status.groups_count)
        .into_iter()
        .map(|group| GroupSummary::from_survey(group, &surveyed, group_leaders.get(&group).copied()))
        .collect();
    let text = if args.json {
        render_json(&membership, &surveyed, &group_leaders, (groups, &listed), &summary)
    } else {
        let mut lines = node_conditions(&surveyed, &foreign_nodes);
        lines.extend(faults);
        // The nodes report a tier mismatch themselves once they have detected it.
        let unreported = tier_mismatch.filter(|mismatch| !lines.iter().any(|line| line.contains(&mismatch.text)));
        lines.extend(unreported.map(|mismatch| mismatch.text));
        let mut text = summary;
        text.extend(lines.iter().map(|line| format!("\n- {line}")));
        let _ = write!(text, "\n\n{}", render_tables(&membership, &surveyed, &group_leaders, &listed).trim_end());
        text
    };
    Ok((text, is_healthy))
}

/// Returns each pair of running nodes in which the first cannot connect to the second.
fn broken_links(surveyed: &[SurveyedNode<'_>]) -> Vec<(NodeId, NodeId)> {
    let running = || surveyed.iter().filter_map(|node| node.status.as_ref());
    let links = running().flat_map(|from| from.unreachable.iter().map(move |to| (from.id, *to)));
    links.filter(|(_, to)| running().any(|node_status| node_status.id == *to)).collect()
}

/// Returns a line for each broken link and for each node that is not ready.
fn faults(surveyed: &[SurveyedNode<'_>]) -> Vec<String> {
    let links = broken_links(surveyed).into_iter();
    let links = links.map(|(from, to)| {
        let since = format_since(outage_secs(surveyed.iter().filter(|node| node.member.id == from), to));
        format!("broken link: node {from} cannot connect to node {to}{since}")
    });
    let running = surveyed.iter().filter_map(|node| node.status.as_ref());
    let not_ready = running.filter_map(|node| {
        let reason = node.not_ready.as_ref()?;
        Some(format!("node {} is not ready: {reason}{}", node.id, format_since(node.not_ready_secs)))
    });
    links.chain(not_ready).collect()
}

/// Returns a line for each node that is down or non-voting, and for each condition that a node reports.
fn node_conditions(surveyed: &[SurveyedNode<'_>], foreign_nodes: &[NodeId]) -> Vec<String> {
    let mut lines = Vec::new();
    for node in surveyed {
        let id = node.member.id;
        match &node.status {
            None if node.error.is_none() && !foreign_nodes.contains(&id) => {
                lines.push(format!("node {id} is unreachable{}", format_since(outage_secs(surveyed.iter(), id))));
            }
            Some(node_status) if node_status.non_voting_count > 0 => {
                lines.push(format!(
                    "node {id} is non-voting in {} groups until it has caught up",
                    node_status.non_voting_count
                ));
            }
            Some(_) | None => {}
        }
        lines.extend(node.conditions().iter().map(|condition| format!("node {id}: {condition}")));
    }
    lines
}

/// Returns the seconds since the last of the `observers` lost its connection to `peer`, if any of them knows.
fn outage_secs<'a>(observers: impl Iterator<Item = &'a SurveyedNode<'a>>, peer: NodeId) -> Option<u64> {
    let outages =
        observers.filter_map(|node| node.status.as_ref()).flat_map(|node_status| &node_status.unreachable_secs);
    outages.filter(|(id, _)| *id == peer).map(|(_, secs)| *secs).min()
}

/// Formats the start of a condition as a suffix for its line. Returns an empty string if the start is unknown.
fn format_since(age_secs: Option<u64>) -> String {
    age_secs.map_or_else(String::new, |secs| format!(" (since {secs} s ago)"))
}

/// Returns the groups that the arguments select for listing.
fn selected_groups(args: &StatusArgs, groups_count: u32) -> Vec<u32> {
    match args.stream {
        Some(slot) => vec![Routes::for_single_node(Placement { groups_count, shards_count: 1 }).group(slot).0],
        None if args.groups || args.json => (0..=groups_count).collect(),
        None => Vec::new(),
    }
}

fn parse_stream_slot(text: &str) -> anyhow::Result<Slot> {
    let names = text.strip_prefix("s2://").unwrap_or(text).split_once('/');
    let (basin, stream) = names.context("expected BASIN/STREAM")?;
    let basin = BasinName::try_from(basin)?;
    Ok(Slot::of(&basin, &StreamName::try_from(stream)?))
}

fn or_dash(known: Option<impl ToString>) -> String {
    known.map_or_else(|| "-".to_owned(), |known| known.to_string())
}

/// Returns the zone whose loss would cost the quorum, with its number of nodes, if there is one.
fn quorum_critical_zone<'a>(surveyed: &'a [SurveyedNode<'_>]) -> Option<(&'a str, usize)> {
    let zones: Vec<&str> =
        surveyed.iter().filter_map(|node| node.status.as_ref()).map(|node_status| node_status.zone.as_str()).collect();
    let count = |zone: &str| zones.iter().filter(|other| **other == zone).count();
    let crowded = zones.iter().find(|zone| !zone.is_empty() && 2 * count(zone) >= surveyed.len())?;
    Some((crowded, count(crowded)))
}

const fn election_hint(up: usize, nodes: usize) -> &'static str {
    if up * 2 > nodes {
        "an election normally completes within a second"
    } else {
        "an election needs a majority of the nodes"
    }
}

fn render_tables(
    membership: &Membership,
    surveyed: &[SurveyedNode<'_>],
    leaders: &BTreeMap<u32, NodeId>,
    groups: &[GroupSummary],
) -> String {
    let mut out = format!("cluster {}\n\n", membership.cluster);
    let width = membership.nodes.iter().map(|node| node.address.len()).max().unwrap_or_default();
    let zone = |node_status: &Option<NodeStatus>| {
        node_status.as_ref().map(|node_status| node_status.zone.clone()).unwrap_or_default()
    };
    let zones_width = surveyed.iter().map(|node| zone(&node.status).len()).max().unwrap_or_default();
    // The zone column appears only if some node has a zone.
    let zone_of =
        |zone: &str| if zones_width == 0 { String::new() } else { format!("{zone:0$}  ", zones_width.max(4)) };
    let _ = writeln!(out, "{:16}  {:width$}  {}{:9}  leads", "node", "address", zone_of("zone"), "version");
    for SurveyedNode { member, status: node_status, error } in surveyed {
        let leads = leaders.values().filter(|leader| **leader == member.id).count();
        let (version, leads) = match node_status {
            Some(NodeStatus { version, non_voting_count: 1.., .. }) => (version.as_str(), "catching up".to_owned()),
            Some(node_status) if node_status.is_drained => {
                (node_status.version.as_str(), format!("{leads} groups (drained)"))
            }
            Some(node_status) => (node_status.version.as_str(), format!("{leads} groups")),
            None if error.is_some() => ("-", "certificate error".to_owned()),
            None => ("-", "unreachable".to_owned()),
        };
        let zone = zone_of(&zone(node_status));
        let _ = writeln!(out, "{}  {:width$}  {zone}{version:9}  {leads}", member.id, member.address);
    }
    if !groups.is_empty() {
        out += "\ngroup  leader                term  lag entries  lag ms  in sync\n";
        out.extend(groups.iter().map(GroupSummary::table_row));
    }
    out
}

fn render_json(
    membership: &Membership,
    surveyed: &[SurveyedNode<'_>],
    leaders: &BTreeMap<u32, NodeId>,
    (groups_count, groups): (usize, &[GroupSummary]),
    summary: &str,
) -> String {
    let node = |SurveyedNode { member, status: node_status, error }: &SurveyedNode<'_>| {
        serde_json::json!({
            "id": member.id,
            "address": member.address,
            "is_up": node_status.is_some(),
            "error": error,
            "zone": node_status.as_ref().map(|node_status| &node_status.zone),
            "recovering_groups": node_status.as_ref().map(|node_status| node_status.non_voting_count),
            "lag_entries": node_status.as_ref().and_then(|node_status| node_status.lag_entries),
            "is_drained": node_status.as_ref().map(|node_status| node_status.is_drained),
            "version": node_status.as_ref().map(|node_status| &node_status.version),
            "not_ready": node_status.as_ref().and_then(|node_status| node_status.not_ready.as_ref()),
            "unreachable": node_status.as_ref().map(|node_status| &node_status.unreachable),
            "conditions": node_status.as_ref().map(|node_status| &node_status.conditions),
            "leads": leaders.iter().filter(|(_, leader)| **leader == member.id).map(|(group, _)| group).collect::<Vec<_>>(),
        })
    };
    let all = serde_json::json!({
        "cluster": membership.cluster,
        "nodes": surveyed.iter().map(node).collect::<Vec<_>>(),
        "groups": groups,
        "groups_count": groups_count,
        "leaders_count": leaders.len(),
        "summary": summary,
    });
    all.to_string()
}

/// Replication lag, in entries, up to which the cluster still counts as healthy.
const HEALTHY_LAG_ENTRIES_MAX: u64 = 1000;
