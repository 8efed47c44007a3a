//! The conditions for corrupt records that have not been repaired.

use engine::driver::{Node, pluralize};
use engine::shard::CorruptRange;

/// Returns one line for each of the first unrepaired ranges, and one for all others.
pub(super) fn conditions(node: &Node) -> Vec<String> {
    let mut ranges = node.corrupt_ranges();
    ranges.retain(|range| range.replacement.is_none());
    let mut lines: Vec<_> = ranges.iter().take(NAMED_RANGES_MAX).map(|range| describe(node, range)).collect();
    if ranges.len() > lines.len() {
        let others = pluralize((ranges.len() - lines.len()) as u64, "further range");
        lines.push(format!("the log of this node names {others} of corrupt records"));
    }
    lines
}

fn describe(node: &Node, range: &CorruptRange) -> String {
    let basin = node.basins().get_by_id(range.basin);
    let basin = basin.as_ref().map_or("(deleted)", |basin| basin.name.as_str());
    format!(
        "stream `{}` in basin `{basin}` has corrupt records in the sequence numbers {} to {}. Unless another replica \
         has them, they block reads, backups, uploads and new replicas of their Raft group. See \
         docs/guides/restore.md#repair-corrupt-records",
        range.stream,
        range.seq_nums.start,
        range.seq_nums.end - 1
    )
}

/// The number of ranges that have a condition of their own.
const NAMED_RANGES_MAX: usize = 5;
