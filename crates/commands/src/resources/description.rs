//! The text form of a stream's description (`api::description`).

use serde_json::Value;

use super::manager::cell;
use crate::duration::format_seconds;
use crate::output::{Table, fields, format_bytes, format_timestamp};

/// Returns the fields of the description, followed by a table of the replicas.
pub(super) fn text(description: &Value) -> String {
    let field = |name: &str| cell(&description[name]);
    let ranges = |name: &str| {
        let ranges: Vec<_> = description[name].as_array().into_iter().flatten().collect();
        let ranges: Vec<_> = ranges.into_iter().map(|range| range_text(&range["start"], &range["end"])).collect();
        if ranges.is_empty() { "none".to_owned() } else { ranges.join(", ") }
    };
    let mut lines = vec![
        ("Stream", format!("{}/{}", field("basin"), field("stream"))),
        ("Created", field("created_at")),
        ("Storage class", field("storage_class")),
        ("Encrypted", yes_or_no(&description["encrypted"])),
        ("Retention", retention_text(&description["retention"])),
        ("Tail", tail_text(&description["tail"])),
        ("Records", range_text(&description["first_seq_num"], &description["tail"]["seq_num"])),
        ("Size", format_bytes(description["stored_bytes"].as_u64().unwrap_or(0))),
        ("On disk", ranges("on_disk")),
        ("In the tier", ranges("in_tier")),
    ];
    let compacted = &description["compacted"];
    if !compacted.is_null() {
        lines.push(("Compacted", range_text(&compacted["start"], &compacted["end"])));
    }
    lines.extend([("Raft group", field("group")), ("Leader", field("leader"))]);
    format!("{}\n{}", fields(&lines), replica_table(&description["replicas"]))
}

fn replica_table(replicas: &Value) -> String {
    let mut table = Table::new(&["REPLICA", "ROLE", "REACHABLE", "LAG (ENTRIES)"]);
    for replica in replicas.as_array().into_iter().flatten() {
        let reachable = yes_or_no(&replica["reachable"]);
        table.row(vec![cell(&replica["node"]), cell(&replica["role"]), reachable, cell(&replica["lag_entries"])]);
    }
    table.render()
}

/// Formats sequence numbers inclusively. `end` is exclusive.
fn range_text(start: &Value, end: &Value) -> String {
    match (start.as_u64(), end.as_u64()) {
        (Some(start), Some(end)) if start < end => format!("{start} to {}", end - 1),
        _ => "none".to_owned(),
    }
}

fn tail_text(tail: &Value) -> String {
    match tail["timestamp"].as_u64().filter(|_| tail["seq_num"] != 0) {
        Some(timestamp) => format!("{} (last record at {})", tail["seq_num"], format_timestamp(timestamp)),
        None => cell(&tail["seq_num"]),
    }
}

fn retention_text(retention: &Value) -> String {
    let mut rules = vec![retention["age_secs"].as_u64().map_or_else(|| "infinite".to_owned(), format_seconds)];
    rules.extend(retention["bytes"].as_u64().map(|bytes| format!("at most {}", format_bytes(bytes))));
    if retention["compacted"] == true {
        rules.push("compacted by key".to_owned());
    }
    rules.join(", ")
}

fn yes_or_no(value: &Value) -> String {
    if *value == true { "yes" } else { "no" }.to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ranges_are_inclusive_and_an_unreachable_replica_has_no_lag() {
        let text = text(&json!({
            "retention": { "age_secs": 604_800, "bytes": 1024, "compacted": false },
            "first_seq_num": 100,
            "tail": { "seq_num": 5000, "timestamp": 1500 },
            "on_disk": [{ "start": 100, "end": 200 }, { "start": 3000, "end": 5000 }],
            "in_tier": [],
            "replicas": [{ "node": "10.0.0.2:7070", "role": "follower", "reachable": false, "lag_entries": null }],
        }));
        for line in [
            "Retention:      7d, at most 1.0 KiB",
            "Tail:           5000 (last record at 1970-01-01T00:00:01.500Z)",
            "Records:        100 to 4999",
            "On disk:        100 to 199, 3000 to 4999",
            "In the tier:    none",
            "10.0.0.2:7070  follower  no         -",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}\n{text}");
        }
    }
}
