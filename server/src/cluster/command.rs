//! `millrace cluster`: founds a cluster, and shows how it is.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::lead::{drain, move_leader};
use super::replace::replace;
use super::resize::{add, remove};
use super::same_tier::{difference, have_one_tier};
use super::seat::{Seat, found_at, join, who};
use super::seen::{Seen, leaders, look_at};
use crate::peers::handshake::About;
use crate::peers::identity::random;
use crate::peers::membership::{ClusterId, Member, Membership, NodeId, Origin};

/// Arguments of `millrace cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Makes a cluster of nodes that wait for one (`millrace serve --peer-listen …`). One of them may have data and serve: the others get
    /// it, and then have their say. It can be said again when it was interrupted
    Init {
        /// The address of each node's --peer-listen, as the other nodes reach it: three or five. Before it the code that the node shows, unless it
        /// listens on loopback
        #[arg(required = true, num_args = 1.., value_name = "[CODE@]ADDRESS:PORT")]
        nodes: Vec<Seat>,
        /// Encrypt links also when all nodes are on this machine
        #[arg(long)]
        encrypt: bool,
    },
    /// Lets a new node take the place of one that is lost for good. Run it beside a node that is left; all of those have to be up, and begin
    /// again one after the other. It can be said again when it was interrupted
    Replace {
        /// The data directory of the node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// The node that is lost: its id or its address, as `millrace cluster status` shows them
        lost: String,
        /// Another one that is lost for good, and cannot take part. Replace it next
        #[arg(long, value_name = "NODE")]
        also_lost: Vec<String>,
        /// Where the new one waits, with the code that it shows
        #[arg(value_name = "[CODE@]ADDRESS:PORT")]
        successor: Seat,
    },
    /// Adds new nodes while the cluster serves: three become five. They get what there is, and then their votes. Run it beside a node of the cluster;
    /// all of them have to be up, and begin again one after the other. It can be said again when it was interrupted
    Add {
        /// The data directory of the node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// Where the new ones wait, with the codes that they show
        #[arg(required = true, num_args = 1.., value_name = "[CODE@]ADDRESS:PORT")]
        nodes: Vec<Seat>,
    },
    /// Takes a node out of the cluster for good, whether it is up or not. Run it beside another one; all of the others have to be up, and begin
    /// again one after the other. It can be said again when it was interrupted
    Remove {
        /// The data directory of the node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// The node that goes: its id or its address, as `millrace cluster status` shows them
        node: String,
        /// Another one that is lost for good, and cannot take part. Replace or remove it next
        #[arg(long, value_name = "NODE")]
        also_lost: Vec<String>,
    },
    /// Lets a node lead nothing, so that nobody notices when it stops: others lead instead, and its clients are served through them. Until its next
    /// start
    Drain {
        /// The data directory of a node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// The node: its id or its address, as `millrace cluster status` shows them
        node: String,
        /// It leads again
        #[arg(long)]
        undo: bool,
    },
    /// Lets a node lead a group for ten minutes. After that the group goes where its clients are, as ever
    MoveLeader {
        /// The data directory of a node on this machine
        #[arg(long, value_name = "DIRECTORY")]
        data: PathBuf,
        /// The group, as `millrace cluster status --json` shows it
        group: u32,
        /// The node: its id or its address
        node: String,
    },
    /// Shows the nodes of a cluster, and what each leads. Exits with 1 when something is missing
    Status {
        /// The address of --peer-listen of any of its nodes
        #[arg(value_name = "ADDRESS:PORT")]
        node: String,
        /// As one object of JSON
        #[arg(long)]
        json: bool,
    },
}

/// Runs it.
#[must_use]
pub(crate) fn run(args: &ClusterArgs) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error.to_string()),
    };
    let done = runtime.block_on(async {
        match &args.command {
            Command::Init { nodes, encrypt } => init(nodes, *encrypt).await.map(|text| (text, true)),
            Command::Replace { data, lost, also_lost, successor } => {
                replace(data, (lost, also_lost), successor).await.map(|text| (text, true))
            }
            Command::Add { data, nodes } => add(data, nodes).await.map(|text| (text, true)),
            Command::Remove { data, node, also_lost } => remove(data, (node, also_lost)).await.map(|text| (text, true)),
            Command::Drain { data, node, undo } => drain(data, node, *undo).await.map(|text| (text, true)),
            Command::MoveLeader { data, group, node } => move_leader(data, *group, node).await.map(|text| (text, true)),
            Command::Status { node, json } => status(node, *json).await,
        }
    });
    match done {
        Ok((text, is_well)) => {
            println!("{text}");
            if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(why) => failed(&why),
    }
}

fn failed(why: &str) -> ExitCode {
    eprintln!("millrace cluster: {why}");
    ExitCode::from(2)
}

async fn init(seats: &[Seat], encrypt: bool) -> Result<String, String> {
    if !matches!(seats.len(), 3 | 5) {
        return Err(format!(
            "a cluster has three nodes, and bears the loss of one, or five, and bears that of two: here are {}",
            seats.len()
        ));
    }
    let mut found = Vec::new();
    for seat in seats {
        found.push(found_at(seat).await?);
    }
    let ids: BTreeSet<_> = found.iter().map(|about| about.id).collect();
    if ids.len() < found.len() {
        return Err("two of the addresses lead to the same node".to_owned());
    }
    let clusters: BTreeSet<_> = found.iter().filter_map(|about| Some(about.cluster.as_ref()?.cluster)).collect();
    if clusters.len() > 1 {
        let of = |about: &About| Some(format!("{} of {}", about.id, about.cluster.as_ref()?.cluster));
        let of: Vec<_> = found.iter().filter_map(of).collect();
        return Err(format!(
            "they belong to different clusters, as two calls of `init` at once leave them: {}. Start those without data anew, with new directories, \
             and say this once",
            of.join(", ")
        ));
    }
    have_one_tier(&found)?;
    let origin = origin(&found)?;
    let nodes: Vec<Member> = found.iter().zip(seats).map(|(about, seat)| seat.member(about)).collect();
    let is_encrypted = encrypt || !seats.iter().all(Seat::is_local);
    // What an earlier call has begun is brought to its end.
    let membership = match found.iter().find_map(|about| about.cluster.clone()) {
        None => Membership { cluster: new_id()?, is_encrypted, changes: 0, origin, nodes },
        Some(begun) if begun.nodes == nodes => begun,
        Some(other) => {
            let known: Vec<_> = other.nodes.iter().map(|node| format!("{} at {}", node.id, node.address)).collect();
            return Err(format!(
                "some of them belong to cluster {} already, whose nodes are {}. If one of these is lost, let another take its place with \
                 `millrace cluster replace`; to have more nodes, say `millrace cluster add`; to begin anew, give those without data new directories",
                other.cluster,
                known.join(", ")
            ));
        }
    };
    let mut to_join: Vec<_> = found.iter().zip(seats).filter(|(about, _)| about.cluster.is_none()).collect();
    // Whoever has data goes on alone until all others are there.
    to_join.sort_by_key(|(about, _)| about.has_data);
    for (about, seat) in to_join {
        join(seat, about, &membership).await?;
    }
    let mut text = format!("cluster {} has {} nodes: clients may use any of them", membership.cluster, seats.len());
    if let (Some(Origin { node, .. }), Some(seat)) = (membership.origin, seats.first()) {
        let _ = write!(
            text,
            "\nThe others get what node {node} has: `millrace cluster status {}` says when they have it. Until then all is lost with that node",
            seat.address
        );
    }
    Ok(text)
}

/// The node whose data the others get, if one has any.
fn origin(found: &[About]) -> Result<Option<Origin>, String> {
    let mut with_data = found.iter().filter(|about| about.has_data);
    let first = with_data.next();
    if let (Some(first), Some(second)) = (first, with_data.next()) {
        return Err(format!(
            "node {} and node {} both have data, and a cluster has one truth: start one of them with a new directory, and copy what it has \
             with a client",
            first.id, second.id
        ));
    }
    let is_begun = found.iter().any(|about| about.cluster.is_some());
    if let Some(other) = found.iter().find(|about| about.groups_count != found[0].groups_count)
        && first.is_none()
        && !is_begun
    {
        return Err(format!(
            "node {} has {} groups and node {} has {}: a cluster has the same on all. Start one of them with a new directory",
            found[0].id, found[0].groups_count, other.id, other.groups_count
        ));
    }
    Ok(first.map(|about| Origin { node: about.id, groups_count: about.groups_count, is_alone: true }))
}

async fn status(address: &str, is_json: bool) -> Result<(String, bool), String> {
    let about = who(address).await?;
    let Some(membership) = about.cluster else {
        return Err(format!("node {} waits for its cluster: `millrace cluster init` makes one", about.id));
    };
    let mut seen = look_at(&membership.nodes).await;
    let mut strays = Vec::new();
    for node in &mut seen {
        let other = |about: &mut About| about.cluster.as_ref().is_some_and(|of| of.cluster != membership.cluster);
        strays.extend(node.about.take_if(other).map(|about| about.id));
    }
    let agreed = leaders(&seen, about.groups_count);
    let up = seen.iter().filter(|node| node.about.is_some()).count();
    let (nodes, groups) = (seen.len(), about.groups_count as usize + 1);
    let abouts = || seen.iter().filter_map(|node| node.about.as_ref());
    let is_settled =
        abouts().all(|about| about.mute_count == 0 && about.lag_entries.map_or(up < nodes, |lag| lag <= LAG_TOLD));
    let difference = difference(abouts());
    let has_conditions = difference.is_some() || seen.iter().any(|node| !node.conditions().is_empty());
    let verdict = match (up == nodes, agreed.len() == groups) {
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
        (true, true) if is_settled && has_conditions => "serves, and somebody should look at this".to_owned(),
        (true, true) if is_settled => "all is well".to_owned(),
        (true, true) => match membership.nodes.iter().find(|node| node.is_learner) {
            Some(Member { id, .. }) => format!(
                "serves, and a node gets what it lacks. Node {id} has no vote yet: if `millrace cluster add` was interrupted, say it again"
            ),
            None => "serves, and a node gets what it lacks".to_owned(),
        },
        (false, true) => format!("serves, with {} of {nodes} nodes: bring the others back", up),
        (_, false) => format!("{} of {groups} groups have no leader: {}", groups - agreed.len(), advice(up, nodes)),
    };
    let is_well = up == nodes && agreed.len() == groups && is_settled && !has_conditions;
    let verdict = match crowded_zone(&seen) {
        Some((zone, count)) if is_well => {
            format!("{verdict}, until zone {zone} is lost: {count} of {nodes} nodes are there")
        }
        Some(_) | None => verdict,
    };
    let text = if is_json {
        json(&membership, &seen, &agreed, groups, &verdict)
    } else {
        let mut text = table(&membership, &seen, &agreed, &verdict);
        // A node says so itself once it has found out.
        if let Some(found) = difference.filter(|found| !text.contains(&found.text)) {
            let _ = write!(text, "\n- {}", found.text);
        }
        text
    };
    Ok((text, is_well))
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

fn table(membership: &Membership, seen: &[Seen<'_>], leaders: &BTreeMap<u32, NodeId>, verdict: &str) -> String {
    let mut out = format!("cluster {}\n\n", membership.cluster);
    let width = membership.nodes.iter().map(|node| node.address.len()).max().unwrap_or_default();
    let zone = |about: &Option<About>| about.as_ref().map(|about| about.zone.clone()).unwrap_or_default();
    let zones_width = seen.iter().map(|node| zone(&node.about).len()).max().unwrap_or_default();
    // Only where somebody has said something.
    let zone_of =
        |zone: &str| if zones_width == 0 { String::new() } else { format!("{zone:0$}  ", zones_width.max(4)) };
    let _ = writeln!(out, "{:16}  {:width$}  {}{:8}  leads", "node", "address", zone_of("zone"), "version");
    for Seen { member, about } in seen {
        let leads = leaders.values().filter(|leader| **leader == member.id).count();
        let (version, leads) = match about {
            Some(About { version, mute_count: 1.., .. }) => (version.as_str(), "gets what it lacks".to_owned()),
            Some(about) if about.is_resting => (about.version.as_str(), format!("{leads} groups, and shall lead none")),
            Some(about) => (about.version.as_str(), format!("{leads} groups")),
            None => ("-", "does not answer".to_owned()),
        };
        let zone = zone_of(&zone(about));
        let _ = writeln!(out, "{}  {:width$}  {zone}{version:8}  {leads}", member.id, member.address);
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
    groups: usize,
    verdict: &str,
) -> String {
    let node = |Seen { member, about }: &Seen<'_>| {
        serde_json::json!({
            "id": member.id,
            "address": member.address,
            "is_up": about.is_some(),
            "zone": about.as_ref().map(|about| &about.zone),
            "lacks_groups": about.as_ref().map(|about| about.mute_count),
            "lag_entries": about.as_ref().and_then(|about| about.lag_entries),
            "is_drained": about.as_ref().map(|about| about.is_resting),
            "version": about.as_ref().map(|about| &about.version),
            "conditions": about.as_ref().map(|about| &about.conditions),
            "leads": leaders.iter().filter(|(_, leader)| **leader == member.id).map(|(group, _)| group).collect::<Vec<_>>(),
        })
    };
    let all = serde_json::json!({
        "cluster": membership.cluster,
        "nodes": seen.iter().map(node).collect::<Vec<_>>(),
        "groups_count": groups,
        "leaders_count": leaders.len(),
        "verdict": verdict,
    });
    all.to_string()
}

/// Entries that a node may lack without a word about it: it is a moment behind.
const LAG_TOLD: u64 = 1000;

fn new_id() -> Result<ClusterId, String> {
    Ok(ClusterId(u128::from_le_bytes(random().map_err(|error| error.to_string())?)))
}
