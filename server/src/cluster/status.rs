//! `millrace cluster status`: surveys all nodes and reports the health of the cluster.
//!
//! The text output begins with the state, followed by one line for each condition and then the tables:
//!
//! - `HEALTHY`: all nodes are up and caught up, and none reports a condition.
//! - `UNAVAILABLE`: a group has no leader, or no node is ready.
//! - `DEGRADED`: anything else.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use clap::Args;
use model::placement::Placement;
use model::{BasinName, Routes, Slot, StreamName};
use serde::Serialize;

use super::configurations::report_differences;
use super::same_tier::difference;
use super::seat::who;
use super::seen::{Seen, leaders, look_at};
use crate::peers::handshake::{About, Led};
use crate::peers::membership::{Member, Membership, NodeId};

/// Arguments of `millrace cluster status`.
#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// Peer address (--peer-listen) of any node of the cluster
    #[arg(value_name = "ADDRESS:PORT")]
    node: String,
    /// Also list every group with its leader, term, the lag of its slowest replica, and its number of in-sync replicas
    #[arg(long)]
    groups: bool,
    /// Also list the group that holds this stream, with the same columns as --groups
    #[arg(long, value_name = "BASIN/STREAM", value_parser = slot_of)]
    stream: Option<Slot>,
    /// Print the status as one JSON object, including all groups
    #[arg(long)]
    json: bool,
}

/// The status of one group, combined from the nodes' reports.
#[derive(Serialize)]
struct Group {
    group: u32,
    leader: Option<NodeId>,
    term: Option<u64>,
    lag_entries: Option<u64>,
    lag_ms: Option<u64>,
    disks: Option<u64>,
    goes_to: Option<NodeId>,
    copied_by: Vec<NodeId>,
}

impl Group {
    fn of(group: u32, seen: &[Seen<'_>], leader: Option<NodeId>) -> Self {
        let abouts = || seen.iter().filter_map(|node| node.about.as_ref());
        let led = abouts()
            .filter(|about| Some(about.id) == leader)
            .flat_map(|about| &about.led)
            .find(|led| led.group == group);
        Self {
            group,
            leader,
            term: led.map(|led| led.term),
            lag_entries: led.map(|led| led.lag_entries),
            lag_ms: led.map(|led| led.lag_ms),
            disks: led.map(|led| led.disks),
            goes_to: led.and_then(|led| led.goes_to),
            copied_by: abouts().filter(|about| about.copied.contains(&group)).map(|about| about.id).collect(),
        }
    }

    fn line(&self) -> String {
        let [term, entries, ms, disks] = [self.term, self.lag_entries, self.lag_ms, self.disks].map(or_dash);
        let mut line =
            format!("{:>5}  {:16}  {term:>8}  {entries:>11}  {ms:>6}  {disks:>7}", self.group, or_dash(self.leader));
        line.extend(self.goes_to.map(|node| format!("  transferring to {node}")));
        line.extend(self.copied_by.iter().map(|node| format!("  sending snapshot to {node}")));
        line + "\n"
    }
}

/// Returns the report, and whether the cluster is healthy.
///
/// # Errors
///
/// A message for the operator, if the given node is unreachable or is not a cluster member.
pub(super) async fn status(args: &StatusArgs) -> Result<(String, bool), String> {
    let about = who(&args.node).await?;
    let Some(membership) = about.cluster else {
        return Err(format!("node {} has not joined a cluster yet. Create one with `millrace cluster init`", about.id));
    };
    let mut seen = look_at(&membership.nodes).await;
    let mut strays = Vec::new();
    for node in &mut seen {
        let other = |about: &mut About| about.cluster.as_ref().is_some_and(|of| of.cluster != membership.cluster);
        strays.extend(node.about.take_if(other).map(|about| about.id));
    }
    report_differences(&mut seen, about.id, &membership)?;
    let agreed = leaders(&seen, about.groups_count);
    let up = seen.iter().filter(|node| node.about.is_some()).count();
    let (nodes, groups) = (seen.len(), about.groups_count as usize + 1);
    let abouts = || seen.iter().filter_map(|node| node.about.as_ref());
    let keeps_up = |led: &Led| led.disks >= up as u64;
    let is_settled = abouts().flat_map(|about| &about.led).all(keeps_up)
        && abouts().all(|about| about.mute_count == 0 && about.lag_entries.map_or(up < nodes, |lag| lag <= LAG_TOLD));
    let difference = difference(abouts());
    let faults = faults(&seen);
    let has_conditions =
        difference.is_some() || !faults.is_empty() || seen.iter().any(|node| !node.conditions().is_empty());
    let has_certificate_error = seen.iter().any(|node| node.refusal.is_some());
    let is_none_ready = abouts().all(|about| about.not_ready.is_some());
    let summary = match (up == nodes, agreed.len() == groups) {
        _ if has_certificate_error => "a node cannot be queried because of a certificate error, but may be serving".to_owned(),
        _ if 2 * strays.len() > nodes => {
            format!("node {} belongs to a different cluster than most of these nodes; query one of them", about.id)
        }
        _ if !strays.is_empty() => {
            let strays: Vec<_> = strays.iter().map(NodeId::to_string).collect();
            let strays = strays.join(" and ");
            format!("node {strays} belongs to another cluster; replace it with `millrace cluster replace`")
        }
        (_, true) if is_none_ready => "every group has a leader, but no node is ready".to_owned(),
        (true, true) if !broken_links(&seen).is_empty() => "a link between nodes is broken".to_owned(),
        (true, true) if is_settled && has_conditions => "serving; see the conditions below".to_owned(),
        (true, true) if is_settled => format!("all {nodes} nodes are up and in sync"),
        (true, true) => match membership.nodes.iter().find(|node| node.is_learner) {
            Some(Member { id, .. }) => format!(
                "serving; a node is catching up. Node {id} is still a learner: if `millrace cluster add` was \
                 interrupted, run it again"
            ),
            None => "serving; a node is catching up".to_owned(),
        },
        (false, true) => format!("serving with {up} of {nodes} nodes; bring the other nodes back"),
        (true, false)
            if 2 * abouts().filter(|about| about.mute_count == 0).count() <= nodes
                && membership.learners().count() == 0 =>
        {
            "no quorum: too few voters to elect leaders. If this persists, a majority of the nodes have lost data; \
             see docs/guides/restore.md"
                .to_owned()
        }
        (_, false) => format!("{} of {groups} groups have no leader; {}", groups - agreed.len(), advice(up, nodes)),
    };
    let is_well = up == nodes && agreed.len() == groups && is_settled && !has_conditions;
    // A node that cannot be queried may be ready, and may lead the groups that seem to have no leader.
    let is_unavailable = !has_certificate_error && (agreed.len() < groups || is_none_ready);
    let verdict = match crowded_zone(&seen) {
        Some((zone, count)) if is_well => {
            format!("HEALTHY: {summary}, but losing zone {zone} ({count} of {nodes} nodes) would lose the quorum")
        }
        _ if is_well => format!("HEALTHY: {summary}"),
        _ if is_unavailable => format!("UNAVAILABLE: {summary}"),
        _ => format!("DEGRADED: {summary}"),
    };
    let listed: Vec<_> = listed(args, about.groups_count)
        .into_iter()
        .map(|group| Group::of(group, &seen, agreed.get(&group).copied()))
        .collect();
    let text = if args.json {
        json(&membership, &seen, &agreed, (groups, &listed), &verdict)
    } else {
        let mut lines = node_conditions(&seen, &strays);
        lines.extend(faults);
        // The nodes report a tier mismatch themselves once they have detected it.
        let unreported = difference.filter(|found| !lines.iter().any(|line| line.contains(&found.text)));
        lines.extend(unreported.map(|found| found.text));
        let mut text = verdict;
        text.extend(lines.iter().map(|line| format!("\n- {line}")));
        let _ = write!(text, "\n\n{}", table(&membership, &seen, &agreed, &listed).trim_end());
        text
    };
    Ok((text, is_well))
}

/// Returns each pair of running nodes in which the first cannot connect to the second.
fn broken_links(seen: &[Seen<'_>]) -> Vec<(NodeId, NodeId)> {
    let running = || seen.iter().filter_map(|node| node.about.as_ref());
    let links = running().flat_map(|from| from.unreachable.iter().map(move |to| (from.id, *to)));
    links.filter(|(_, to)| running().any(|about| about.id == *to)).collect()
}

/// Returns a line for each broken link and for each node that is not ready.
fn faults(seen: &[Seen<'_>]) -> Vec<String> {
    let links = broken_links(seen).into_iter();
    let links = links.map(|(from, to)| {
        let since = format_since(outage_secs(seen.iter().filter(|node| node.member.id == from), to));
        format!("broken link: node {from} cannot connect to node {to}{since}")
    });
    let running = seen.iter().filter_map(|node| node.about.as_ref());
    let not_ready = running.filter_map(|node| {
        let reason = node.not_ready.as_ref()?;
        Some(format!("node {} is not ready: {reason}{}", node.id, format_since(node.not_ready_secs)))
    });
    links.chain(not_ready).collect()
}

/// Returns a line for each node that is down or non-voting, and for each condition that a node reports.
fn node_conditions(seen: &[Seen<'_>], strays: &[NodeId]) -> Vec<String> {
    let mut lines = Vec::new();
    for node in seen {
        let id = node.member.id;
        match &node.about {
            None if node.refusal.is_none() && !strays.contains(&id) => {
                lines.push(format!("node {id} is unreachable{}", format_since(outage_secs(seen.iter(), id))));
            }
            Some(about) if about.mute_count > 0 => {
                lines.push(format!("node {id} is non-voting in {} groups until it has caught up", about.mute_count));
            }
            Some(_) | None => {}
        }
        lines.extend(node.conditions().iter().map(|condition| format!("node {id}: {condition}")));
    }
    lines
}

/// Returns the seconds since the last of the `observers` lost its connection to `peer`, if any of them knows.
fn outage_secs<'a>(observers: impl Iterator<Item = &'a Seen<'a>>, peer: NodeId) -> Option<u64> {
    let outages = observers.filter_map(|node| node.about.as_ref()).flat_map(|about| &about.unreachable_secs);
    outages.filter(|(id, _)| *id == peer).map(|(_, secs)| *secs).min()
}

/// Formats the start of a condition as a suffix for its line. Returns an empty string if the start is unknown.
fn format_since(age_secs: Option<u64>) -> String {
    age_secs.map_or_else(String::new, |secs| format!(" (since {secs} s ago)"))
}

/// Returns the groups that the arguments select for listing.
fn listed(args: &StatusArgs, groups_count: u32) -> Vec<u32> {
    match args.stream {
        Some(slot) => vec![Routes::of_one_node(Placement { groups_count, shards_count: 1 }).group(slot).0],
        None if args.groups || args.json => (0..=groups_count).collect(),
        None => Vec::new(),
    }
}

fn slot_of(text: &str) -> Result<Slot, String> {
    let names = text.strip_prefix("s2://").unwrap_or(text).split_once('/');
    let (basin, stream) = names.ok_or("expected BASIN/STREAM")?;
    let basin = BasinName::try_from(basin).map_err(|why| why.to_string())?;
    Ok(Slot::of(&basin, &StreamName::try_from(stream).map_err(|why| why.to_string())?))
}

fn or_dash(known: Option<impl ToString>) -> String {
    known.map_or_else(|| "-".to_owned(), |known| known.to_string())
}

/// Returns the zone whose loss would cost the quorum, with its number of nodes, if there is one.
fn crowded_zone<'a>(seen: &'a [Seen<'_>]) -> Option<(&'a str, usize)> {
    let zones: Vec<&str> =
        seen.iter().filter_map(|node| node.about.as_ref()).map(|about| about.zone.as_str()).collect();
    let count = |zone: &str| zones.iter().filter(|other| **other == zone).count();
    let crowded = zones.iter().find(|zone| !zone.is_empty() && 2 * count(zone) >= seen.len())?;
    Some((crowded, count(crowded)))
}

const fn advice(up: usize, nodes: usize) -> &'static str {
    if up * 2 > nodes { "an election normally completes within a second" } else { "an election needs a majority of the nodes" }
}

fn table(
    membership: &Membership,
    seen: &[Seen<'_>],
    leaders: &BTreeMap<u32, NodeId>,
    groups: &[Group],
) -> String {
    let mut out = format!("cluster {}\n\n", membership.cluster);
    let width = membership.nodes.iter().map(|node| node.address.len()).max().unwrap_or_default();
    let zone = |about: &Option<About>| about.as_ref().map(|about| about.zone.clone()).unwrap_or_default();
    let zones_width = seen.iter().map(|node| zone(&node.about).len()).max().unwrap_or_default();
    // The zone column appears only if some node has a zone.
    let zone_of =
        |zone: &str| if zones_width == 0 { String::new() } else { format!("{zone:0$}  ", zones_width.max(4)) };
    let _ = writeln!(out, "{:16}  {:width$}  {}{:8}  leads", "node", "address", zone_of("zone"), "version");
    for Seen { member, about, refusal } in seen {
        let leads = leaders.values().filter(|leader| **leader == member.id).count();
        let (version, leads) = match about {
            Some(About { version, mute_count: 1.., .. }) => (version.as_str(), "catching up".to_owned()),
            Some(about) if about.is_resting => (about.version.as_str(), format!("{leads} groups (drained)")),
            Some(about) => (about.version.as_str(), format!("{leads} groups")),
            None if refusal.is_some() => ("-", "certificate error".to_owned()),
            None => ("-", "unreachable".to_owned()),
        };
        let zone = zone_of(&zone(about));
        let _ = writeln!(out, "{}  {:width$}  {zone}{version:8}  {leads}", member.id, member.address);
    }
    if !groups.is_empty() {
        out += "\ngroup  leader                term  lag entries  lag ms  in sync\n";
        out.extend(groups.iter().map(Group::line));
    }
    out
}

fn json(
    membership: &Membership,
    seen: &[Seen<'_>],
    leaders: &BTreeMap<u32, NodeId>,
    (groups_count, groups): (usize, &[Group]),
    verdict: &str,
) -> String {
    let node = |Seen { member, about, refusal }: &Seen<'_>| {
        serde_json::json!({
            "id": member.id,
            "address": member.address,
            "is_up": about.is_some(),
            "refusal": refusal,
            "zone": about.as_ref().map(|about| &about.zone),
            "lacks_groups": about.as_ref().map(|about| about.mute_count),
            "lag_entries": about.as_ref().and_then(|about| about.lag_entries),
            "is_drained": about.as_ref().map(|about| about.is_resting),
            "version": about.as_ref().map(|about| &about.version),
            "not_ready": about.as_ref().and_then(|about| about.not_ready.as_ref()),
            "unreachable": about.as_ref().map(|about| &about.unreachable),
            "conditions": about.as_ref().map(|about| &about.conditions),
            "leads": leaders.iter().filter(|(_, leader)| **leader == member.id).map(|(group, _)| group).collect::<Vec<_>>(),
        })
    };
    let all = serde_json::json!({
        "cluster": membership.cluster,
        "nodes": seen.iter().map(node).collect::<Vec<_>>(),
        "groups": groups,
        "groups_count": groups_count,
        "leaders_count": leaders.len(),
        "verdict": verdict,
    });
    all.to_string()
}

/// Replication lag, in entries, up to which the cluster still counts as healthy.
const LAG_TOLD: u64 = 1000;
