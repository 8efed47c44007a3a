//! The text form of a [`ClusterStatus`]: the summary, one line for each condition, and then the tables.

use api::admin::{ClusterNode, ClusterStatus, DiskUsage, RaftGroup};
use commands::output::{Table, escape, format_bytes, format_count, format_timestamp};

/// Renders the report without its events.
pub(crate) fn render(status: &ClusterStatus, with_groups: bool) -> String {
    let mut text = escape(&status.summary) + "\n";
    text.extend(status.conditions.iter().map(|condition| format!("- {}\n", escape(&condition.message))));
    text.extend(status.cluster.iter().map(|cluster| format!("\ncluster {}\n", escape(cluster))));
    text += "\n";
    text += &render_nodes(&status.nodes);
    if with_groups {
        text += "\ngroup  leader                term  lag entries  lag ms  in sync\n";
        text.extend(status.groups.iter().map(group_row));
    }
    text
}

/// Renders the events after an empty line, oldest first.
pub(super) fn render_events(status: &ClusterStatus) -> String {
    let mut table = Table::new(&["time", "node", "event"]);
    for event in status.events.iter().rev() {
        table.row(vec![format_timestamp(event.time_ms), event.node.clone(), event.message.clone()]);
    }
    format!("\n{}", table.render())
}

/// A column's title, and its cell for a node.
type Column = (&'static str, fn(&ClusterNode) -> Option<String>);

const NODE_COLUMNS: [Column; 7] = [
    ("node", |node| Some(node.id.clone())),
    ("address", |node| Some(node.address.clone())),
    ("zone", |node| node.zone.clone().filter(|zone| !zone.is_empty())),
    ("version", |node| node.version.clone()),
    ("log", |node| node.disk.map(describe_disk)),
    ("tier backlog", |node| node.tier.map(|tier| format!("{}, {} s", format_bytes(tier.pending_bytes), tier.lag_secs))),
    ("leads", |node| Some(describe_leadership(node))),
];

/// Renders the nodes. A column appears only if some node has a value for it.
fn render_nodes(nodes: &[ClusterNode]) -> String {
    let columns = || NODE_COLUMNS.iter().filter(|(_, cell)| nodes.iter().any(|node| cell(node).is_some()));
    let mut table = Table::new(&columns().map(|(title, _)| *title).collect::<Vec<_>>());
    for node in nodes {
        table.row(columns().map(|(_, cell)| or_dash(cell(node))).collect());
    }
    table.render()
}

fn describe_disk(disk: DiskUsage) -> String {
    let notes = [(disk.is_stalled, " (stalled)"), (disk.is_full, " (full)"), (disk.is_slow, " (slow)")];
    let note = notes.into_iter().find_map(|(applies, note)| applies.then_some(note)).unwrap_or_default();
    format!("{} of {}{note}", format_bytes(disk.used_bytes), format_bytes(disk.capacity_bytes))
}

fn describe_leadership(node: &ClusterNode) -> String {
    match node {
        ClusterNode { error: Some(_), .. } => "certificate error".to_owned(),
        ClusterNode { is_up: false, .. } => "unreachable".to_owned(),
        ClusterNode { recovering_groups: Some(1..), .. } => "catching up".to_owned(),
        ClusterNode { leads, is_drained, .. } => {
            format_count(leads.len() as u64, "group") + if *is_drained == Some(true) { " (drained)" } else { "" }
        }
    }
}

fn group_row(group: &RaftGroup) -> String {
    let [term, entries, ms, in_sync] =
        [group.term, group.lag_entries, group.lag_ms, group.in_sync_replicas].map(or_dash);
    let leader = or_dash(group.leader.as_ref());
    let mut line = format!("{:>5}  {leader:16}  {term:>8}  {entries:>11}  {ms:>6}  {in_sync:>7}", group.group);
    line.extend(group.transferring_to.iter().map(|node| format!("  transferring to {node}")));
    line.extend(group.snapshot_receivers.iter().map(|node| format!("  sending snapshot to {node}")));
    escape(&line) + "\n"
}

fn or_dash(known: Option<impl ToString>) -> String {
    known.map_or_else(|| "-".to_owned(), |known| known.to_string())
}
