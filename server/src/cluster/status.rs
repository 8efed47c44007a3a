//! `millrace cluster status`: asks all nodes how they are, and says what that comes to.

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

/// Its arguments.
#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// The address of --peer-listen of any of its nodes
    #[arg(value_name = "ADDRESS:PORT")]
    node: String,
    /// With a line for each group: its leader and term, how far the last replica is behind, and how many disks keep up
    #[arg(long)]
    groups: bool,
    /// The same of the one group that has this stream
    #[arg(long, value_name = "BASIN/STREAM", value_parser = slot_of)]
    stream: Option<Slot>,
    /// As one object of JSON, with the groups
    #[arg(long)]
    json: bool,
}

/// A group, as the nodes tell of it.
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
            format!("{:>5}  {:16}  {term:>8}  {entries:>11}  {ms:>6}  {disks:>5}", self.group, or_dash(self.leader));
        line.extend(self.goes_to.map(|node| format!("  goes to {node}")));
        line.extend(self.copied_by.iter().map(|node| format!("  copied by {node}")));
        line + "\n"
    }
}

/// Returns the text, and whether all is well.
///
/// # Errors
/// When nobody answers there. The text is for the operator.
pub(super) async fn status(args: &StatusArgs) -> Result<(String, bool), String> {
    let about = who(&args.node).await?;
    let Some(membership) = about.cluster else {
        return Err(format!("node {} waits for its cluster: `millrace cluster init` makes one", about.id));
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
    let faults = faults(&seen, agreed.len() == groups);
    let has_conditions =
        difference.is_some() || !faults.is_empty() || seen.iter().any(|node| !node.conditions().is_empty());
    let verdict = match (up == nodes, agreed.len() == groups) {
        _ if seen.iter().any(|node| node.refusal.is_some()) => "a node cannot be asked, and may well serve".to_owned(),
        _ if 2 * strays.len() > nodes => {
            format!("node {} is part of another cluster than most of these: ask one of them", about.id)
        }
        _ if !strays.is_empty() => {
            let strays: Vec<_> = strays.iter().map(NodeId::to_string).collect();
            let strays = strays.join(" and ");
            format!(
                "node {strays} is part of another cluster: let a new one take its place (`millrace cluster replace`)"
            )
        }
        (_, true) if abouts().all(|about| about.not_ready.is_some()) => {
            "UNAVAILABLE: every group has a leader, but no node is ready".to_owned()
        }
        (true, true) if !broken_links(&seen).is_empty() => "DEGRADED: a link between nodes is broken".to_owned(),
        (true, true) if is_settled && has_conditions => "serves, and somebody should look at this".to_owned(),
        (true, true) if is_settled => "all is well".to_owned(),
        (true, true) => match membership.nodes.iter().find(|node| node.is_learner) {
            Some(Member { id, .. }) => format!(
                "serves, and a node gets what it lacks. Node {id} has no vote yet: if `millrace cluster add` was interrupted, say it again"
            ),
            None => "serves, and a node gets what it lacks".to_owned(),
        },
        (false, true) => format!("serves, with {} of {nodes} nodes: bring the others back", up),
        (true, false) if 2 * abouts().filter(|about| about.mute_count == 0).count() <= nodes && membership.learners().count() == 0 => {
            "too few nodes have a say to elect leaders. If that stays, most have lost a part of what they had: docs/cluster.md, \"When most are \
             lost\"".to_owned()
        }
        (_, false) => format!("{} of {groups} groups have no leader: {}", groups - agreed.len(), advice(up, nodes)),
    };
    let is_well = up == nodes && agreed.len() == groups && is_settled && !has_conditions;
    let verdict = match crowded_zone(&seen) {
        Some((zone, count)) if is_well => {
            format!("{verdict}, until zone {zone} is lost: {count} of {nodes} nodes are there")
        }
        Some(_) | None => verdict,
    };
    let listed: Vec<_> = listed(args, about.groups_count)
        .into_iter()
        .map(|group| Group::of(group, &seen, agreed.get(&group).copied()))
        .collect();
    let text = if args.json {
        json(&membership, &seen, &agreed, (groups, &listed), &verdict)
    } else {
        let mut text = table(&membership, &seen, &agreed, &listed, &verdict);
        text.extend(faults.iter().map(|fault| format!("\n- {fault}")));
        // A node says so itself once it has found out.
        if let Some(found) = difference.filter(|found| !text.contains(&found.text)) {
            let _ = write!(text, "\n- {}", found.text);
        }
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

/// Returns a line for each broken link and for each node that is not ready although every group has a leader.
fn faults(seen: &[Seen<'_>], has_all_leaders: bool) -> Vec<String> {
    let links = broken_links(seen).into_iter();
    let links = links.map(|(from, to)| format!("broken link: node {from} cannot connect to node {to}"));
    let running = seen.iter().filter_map(|node| node.about.as_ref()).filter(|_| has_all_leaders);
    let not_ready =
        running.filter_map(|node| Some(format!("node {} is not ready: {}", node.id, node.not_ready.as_ref()?)));
    links.chain(not_ready).collect()
}

/// The groups that are asked for.
fn listed(args: &StatusArgs, groups_count: u32) -> Vec<u32> {
    match args.stream {
        Some(slot) => vec![Routes::of_one_node(Placement { groups_count, shards_count: 1 }).group(slot).0],
        None if args.groups || args.json => (0..=groups_count).collect(),
        None => Vec::new(),
    }
}

fn slot_of(text: &str) -> Result<Slot, String> {
    let names = text.strip_prefix("s2://").unwrap_or(text).split_once('/');
    let (basin, stream) = names.ok_or("say it as BASIN/STREAM")?;
    let basin = BasinName::try_from(basin).map_err(|why| why.to_string())?;
    Ok(Slot::of(&basin, &StreamName::try_from(stream).map_err(|why| why.to_string())?))
}

fn or_dash(known: Option<impl ToString>) -> String {
    known.map_or_else(|| "-".to_owned(), |known| known.to_string())
}

/// The zone without which there is no quorum, if there is one.
fn crowded_zone<'a>(seen: &'a [Seen<'_>]) -> Option<(&'a str, usize)> {
    let zones: Vec<&str> =
        seen.iter().filter_map(|node| node.about.as_ref()).map(|about| about.zone.as_str()).collect();
    let count = |zone: &str| zones.iter().filter(|other| **other == zone).count();
    let crowded = zones.iter().find(|zone| !zone.is_empty() && 2 * count(zone) >= seen.len())?;
    Some((crowded, count(crowded)))
}

const fn advice(up: usize, nodes: usize) -> &'static str {
    if up * 2 > nodes { "they elect one within a second" } else { "it takes more than half of all nodes" }
}

fn table(
    membership: &Membership,
    seen: &[Seen<'_>],
    leaders: &BTreeMap<u32, NodeId>,
    groups: &[Group],
    verdict: &str,
) -> String {
    let mut out = format!("cluster {}\n\n", membership.cluster);
    let width = membership.nodes.iter().map(|node| node.address.len()).max().unwrap_or_default();
    let zone = |about: &Option<About>| about.as_ref().map(|about| about.zone.clone()).unwrap_or_default();
    let zones_width = seen.iter().map(|node| zone(&node.about).len()).max().unwrap_or_default();
    // Only where somebody has said something.
    let zone_of =
        |zone: &str| if zones_width == 0 { String::new() } else { format!("{zone:0$}  ", zones_width.max(4)) };
    let _ = writeln!(out, "{:16}  {:width$}  {}{:8}  leads", "node", "address", zone_of("zone"), "version");
    for Seen { member, about, refusal } in seen {
        let leads = leaders.values().filter(|leader| **leader == member.id).count();
        let (version, leads) = match about {
            Some(About { version, mute_count: 1.., .. }) => (version.as_str(), "gets what it lacks".to_owned()),
            Some(about) if about.is_resting => (about.version.as_str(), format!("{leads} groups, and shall lead none")),
            Some(about) => (about.version.as_str(), format!("{leads} groups")),
            None if refusal.is_some() => ("-", "cannot be asked".to_owned()),
            None => ("-", "does not answer".to_owned()),
        };
        let zone = zone_of(&zone(about));
        let _ = writeln!(out, "{}  {:width$}  {zone}{version:8}  {leads}", member.id, member.address);
    }
    if !groups.is_empty() {
        out += "\ngroup  leader                term  lag entries  lag ms  disks\n";
        out.extend(groups.iter().map(Group::line));
    }
    let _ = write!(out, "\n{verdict}");
    for node in seen {
        for condition in node.conditions() {
            let _ = write!(out, "\n- node {}: {condition}", node.member.id);
        }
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

/// Entries that a node may lack without a word about it: it is a moment behind.
const LAG_TOLD: u64 = 1000;
