//! The log lines for corrupt records and index tables, their repair and the scrubber's passes.

use std::collections::HashMap;
use std::sync::PoisonError;

use table::TableId;

use super::context::ShardContext;
use crate::log::SegmentNo;
use crate::shard::{CorruptRange, FoundIn, RepairState, ScrubStatus};

/// Publishes the corrupt ranges of a shard, and logs those that are new or have changed.
pub(super) fn publish_corrupt_ranges(context: &ShardContext, ranges: Vec<CorruptRange>) {
    let mut published = context.published_stats().corrupt_ranges.lock().unwrap_or_else(PoisonError::into_inner);
    let known: HashMap<_, _> = published.iter().map(|it| ((it.basin, &it.stream, it.seq_nums.start), it)).collect();
    for range in &ranges {
        let before = known.get(&(range.basin, &range.stream, range.seq_nums.start)).copied();
        if before != Some(range) {
            log_change(context, before, range);
        }
    }
    *published = ranges;
}

/// Logs the start and the end of a pass, and the corrupt segment headers that it finds.
pub(super) fn log_scrub_progress(context: &ShardContext, before: ScrubStatus, status: ScrubStatus) {
    let shard = context.shard.0;
    if before.started_ms != 0 && status.verified_ms == before.started_ms {
        let seconds = status.completed_ms.saturating_sub(status.verified_ms) / 1000;
        tracing::info!(shard, seconds, "the scrubber has completed a pass");
    } else if status.started_ms != 0 && status.started_ms != before.started_ms {
        tracing::info!(shard, "the scrubber is verifying the log");
    }
    if let Some(segment) = status.corrupt_header.filter(|_| status.corrupt_header != before.corrupt_header) {
        tracing::error!(
            shard,
            file = file_name(segment),
            "found a corrupt segment header; the segment will be replaced"
        );
    }
}

/// Logs the index tables that have become corrupt, and those that no longer are.
pub(super) fn log_corrupt_tables(context: &ShardContext, before: &[TableId], corrupt: &[TableId]) {
    let shard = context.shard.0;
    for table in corrupt.iter().filter(|table| !before.contains(table)) {
        tracing::error!(shard, file = table_name(*table), "found a corrupt index table; it will be rebuilt");
    }
    for table in before.iter().filter(|table| !corrupt.contains(table)) {
        tracing::info!(shard, file = table_name(*table), "repaired a corrupt index table");
    }
}

fn log_change(context: &ShardContext, before: Option<&CorruptRange>, range: &CorruptRange) {
    let shard = context.shard.0;
    let basin = context.shared.basins.get_by_id(range.basin);
    let basin = basin.as_ref().map_or("(deleted)", |basin| basin.name.as_str());
    let stream = range.stream.as_str();
    let first_seq_num = range.seq_nums.start;
    let last_seq_num = range.seq_nums.end - 1;
    if before.is_none_or(|before| before.state == RepairState::Repaired || before.found_in != range.found_in) {
        let (copy, segment) = match range.found_in {
            FoundIn::Disk => ("disk", range.segment),
            FoundIn::Tier => ("tier", None),
            FoundIn::Index => ("index", None),
            FoundIn::Unknown => ("unknown", range.segment),
        };
        let file = segment.map(file_name);
        tracing::error!(shard, basin, stream, first_seq_num, last_seq_num, copy, file, "found corrupt records");
    }
    match range.state {
        RepairState::Pending | RepairState::InTier => {}
        RepairState::Repaired => {
            tracing::info!(shard, basin, stream, first_seq_num, last_seq_num, "repaired corrupt records");
        }
        RepairState::MissingFromTier => {
            tracing::error!(shard, basin, stream, first_seq_num, last_seq_num, "the tier lacks records of a replica");
        }
        RepairState::Unanswered | RepairState::NoCopy => {
            let has_silent_replica = range.state == RepairState::Unanswered;
            for hole in &range.holes {
                let (first_seq_num, last_seq_num) = (hole.start, hole.end - 1);
                tracing::error!(
                    shard,
                    basin,
                    stream,
                    first_seq_num,
                    last_seq_num,
                    has_silent_replica,
                    "found no intact copy of corrupt records"
                );
            }
        }
    }
}

fn file_name(segment: SegmentNo) -> String {
    format!("{:016x}.seg", segment.0)
}

fn table_name(table: TableId) -> String {
    format!("{:016x}.tbl", table.0)
}
