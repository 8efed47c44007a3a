//! The log lines for corrupt records and their repair.

use std::sync::PoisonError;

use super::context::ShardContext;
use crate::shard::{CorruptRange, Replacement};

/// Publishes the corrupt ranges of a shard, and logs those that are new or have been replaced.
pub(super) fn publish_corrupt_ranges(context: &ShardContext, ranges: Vec<CorruptRange>) {
    let mut published = context.published_stats().corrupt_ranges.lock().unwrap_or_else(PoisonError::into_inner);
    for range in ranges.iter().filter(|range| !published.contains(range)) {
        let shard = context.shard.0;
        let basin = context.shared.basins.get_by_id(range.basin);
        let basin = basin.as_ref().map_or("(deleted)", |basin| basin.name.as_str());
        let stream = range.stream.as_str();
        let first_seq_num = range.seq_nums.start;
        let last_seq_num = range.seq_nums.end - 1;
        let is_same = |it: &CorruptRange| CorruptRange { replacement: range.replacement, ..it.clone() } == *range;
        if !published.iter().any(is_same) {
            let file = format!("{:016x}.seg", range.segment.0);
            tracing::error!(shard, basin, stream, first_seq_num, last_seq_num, file, "found corrupt records");
        }
        let source = match range.replacement {
            Some(Replacement::Replica) => "another replica",
            Some(Replacement::Tier) => "the tier",
            None => continue,
        };
        tracing::info!(shard, basin, stream, first_seq_num, last_seq_num, source, "replaced corrupt records");
    }
    *published = ranges;
}
