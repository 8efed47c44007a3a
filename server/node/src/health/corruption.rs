//! The conditions for corrupt records and index tables that have not been repaired.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use engine::driver::{Node, name_records, pluralize};
use engine::shard::{RepairState, merged};
use telemetry::metrics::catalog;
use telemetry::metrics::page::MetricsPage;

/// The problem of some records, in the order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    NoCopy,
    Unanswered,
    MissingFromTier,
    Repairing,
}

/// Consecutive records with the same problem.
struct NamedRange {
    problem: Problem,
    basin: String,
    stream: String,
    seq_nums: Range<u64>,
}

/// Writes a series for each of the first ranges without an intact copy, so that an alert can name them.
pub(super) fn collect(page: &mut MetricsPage<'_>, node: &Node) -> fmt::Result {
    let holes = named_ranges(node).into_iter().filter(|range| range.problem <= Problem::Unanswered);
    let series = holes.take(NAMED_RANGES_MAX).map(|NamedRange { basin, stream, seq_nums, .. }| {
        ([basin, stream, format!("{}-{}", seq_nums.start, seq_nums.end - 1)], seq_nums.end - seq_nums.start)
    });
    page.family(&catalog::RECORDS_WITHOUT_COPY, series)
}

/// Returns one line for each of the first unrepaired ranges, one for all others, and one for corrupt tables.
pub(super) fn conditions(node: &Node) -> Vec<String> {
    let mut lines: Vec<_> = named_ranges(node).into_iter().map(describe).collect();
    if lines.len() > NAMED_RANGES_MAX {
        let others = pluralize(lines.drain(NAMED_RANGES_MAX..).count() as u64, "further range");
        lines.push(format!("the log of this node names {others} of corrupt records"));
    }
    let chunks_count: u64 = node.stats().iter().map(|stats| stats.unrepaired_chunks_count).sum();
    if lines.is_empty() && chunks_count > 0 {
        lines.push(format!(
            "corrupt data in {} of the tier is being repaired. If this lasts, see {GUIDE}",
            pluralize(chunks_count, "chunk")
        ));
    }
    let tables_count: u64 = node.stats().iter().map(|stats| stats.tables_corrupt_count).sum();
    if tables_count > 0 {
        lines.push(format!(
            "this node is rebuilding {}, whose records may be unreadable until then. If this lasts, see {GUIDE}",
            pluralize(tables_count, "corrupt index table")
        ));
    }
    lines
}

/// Returns the unrepaired ranges, the most urgent ones first.
fn named_ranges(node: &Node) -> Vec<NamedRange> {
    let mut by_stream = BTreeMap::<_, Vec<Range<u64>>>::new();
    for range in node.corrupt_ranges() {
        let (problem, seq_nums) = match range.state {
            RepairState::NoCopy => (Problem::NoCopy, range.holes),
            RepairState::Unanswered => (Problem::Unanswered, range.holes),
            RepairState::MissingFromTier => (Problem::MissingFromTier, vec![range.seq_nums]),
            RepairState::Pending | RepairState::InTier => (Problem::Repairing, vec![range.seq_nums]),
            RepairState::Repaired => continue,
        };
        by_stream.entry((problem, range.basin, range.stream)).or_default().extend(seq_nums);
    }
    let mut named = Vec::new();
    for ((problem, basin, stream), mut ranges) in by_stream {
        let basin = node.basins().get_by_id(basin);
        let basin = basin.as_ref().map_or("(deleted)", |basin| basin.name.as_str());
        ranges.sort_by_key(|range| range.start);
        let name = |seq_nums| NamedRange { problem, basin: basin.to_owned(), stream: stream.to_string(), seq_nums };
        named.extend(merged(ranges).into_iter().map(name));
    }
    named
}

fn describe(NamedRange { problem, basin, stream, seq_nums }: NamedRange) -> String {
    let records = name_records(seq_nums.start..=seq_nums.end - 1);
    let subject = format!("{records}{BEFORE_STREAM}{stream}{BEFORE_BASIN}{basin}`");
    match problem {
        Problem::NoCopy => format!(
            "no intact copy exists of corrupt {subject}. {BLOCKED} `millrace cluster mark-lost` gives records up. \
             See {GUIDE}"
        ),
        Problem::Unanswered => format!(
            "no intact copy was found of corrupt {subject}, but a replica has not responded. {BLOCKED} Bring that \
             replica back. See {GUIDE}"
        ),
        Problem::MissingFromTier => format!(
            "the tier has no intact copy of some of {subject}, but a replica has. A restore from the tier would lack \
             them. See {GUIDE}"
        ),
        Problem::Repairing => format!("corrupt data in {subject} is being repaired. If this lasts, see {GUIDE}"),
    }
}

/// Returns a condition without the names of its stream and basin, or `None` if it names no stream. It takes text,
/// because the conditions of other nodes arrive as such.
#[must_use]
pub fn without_names(condition: &str) -> Option<String> {
    let (start, names) = condition.split_once(BEFORE_STREAM)?;
    // The name of a stream can contain any text, but that of a basin has no backtick.
    let end = names.rsplit_once(BEFORE_BASIN).and_then(|(_, rest)| rest.split_once('`')).map_or("", |(_, end)| end);
    Some(format!("{start} of a stream{end}"))
}

const BEFORE_STREAM: &str = " of stream `";
const BEFORE_BASIN: &str = "` in basin `";
const BLOCKED: &str = "Reads, consumers and key compaction stop there, backups have a hole, and new replicas of the \
                       stream's Raft group may not catch up.";
const GUIDE: &str = "docs/guides/restore.md#repair-corrupt-records";
/// The number of ranges that have a condition of their own.
const NAMED_RANGES_MAX: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_of_a_name_remains_in_a_condition() {
        let stream = "secret` in basin `secret` secret".to_owned();
        let range = NamedRange { problem: Problem::Repairing, basin: "secret".to_owned(), stream, seq_nums: 1..2 };
        let expected = format!("corrupt data in record 1 of a stream is being repaired. If this lasts, see {GUIDE}");
        assert_eq!(without_names(&describe(range)), Some(expected));
        assert_eq!(without_names("the log is full"), None);
    }
}
