//! The report of `millrace restore`: the recovery point, and the records that each stream lacks.

use std::time::{Duration, SystemTime};

use api::json::rfc3339;
use engine::driver::pluralize;
use engine::shard::RestoredStream;

/// Prints the time up to which records and metadata are restored. `catalog_ages` starts with the metadata group.
pub(super) fn print_recovery_point(streams: &[RestoredStream], catalog_ages: &[Option<Duration>]) {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let written_at = |age: Option<Duration>| {
        age.map_or_else(|| "unknown".to_owned(), |age| rfc3339(now.saturating_sub(age).as_secs() * 1000))
    };
    let newest_s = streams.iter().map(|stream| stream.arrived_s).max().filter(|seconds| *seconds > 0);
    let newest = newest_s.map_or_else(|| "none".to_owned(), |seconds| rfc3339(u64::from(seconds) * 1000));
    println!(
        "recovery point: newest record {newest}, newest stream catalog {}, basins and access tokens {}",
        written_at(catalog_ages.iter().skip(1).flatten().min().copied()),
        written_at(catalog_ages.first().copied().flatten())
    );
    println!(
        "warning: access tokens that were revoked after the recovery point are valid again; repeat recent revocations"
    );
}

/// Prints how many records are missing and why. With `list_streams`, also prints a line for each affected stream.
pub(super) fn print_streams(streams: &[RestoredStream], list_streams: bool) {
    let truncated: Vec<_> = streams.iter().filter(|stream| stream.tail.seq_num < stream.catalog_tail).collect();
    let lost: u64 = truncated.iter().map(|stream| stream.catalog_tail - stream.tail.seq_num).sum();
    if truncated.is_empty() {
        println!("every stream reaches at least the tail that its catalog records");
    } else {
        println!(
            "{} had not reached the tier: they are missing at the end of {}",
            pluralize(lost, "record"),
            pluralize(truncated.len() as u64, "stream")
        );
    }
    let absent: u64 = streams.iter().map(|stream| stream.absent).sum();
    if absent > 0 {
        let affected_count = streams.iter().filter(|stream| stream.absent > 0).count();
        println!(
            "no records were restored for {}, which had up to {}: the records had expired or had not reached \
             the tier",
            pluralize(affected_count as u64, "stream"),
            pluralize(absent, "record")
        );
    }
    let with_losses: Vec<_> = streams.iter().filter(|stream| stream.lost > 0).collect();
    if !with_losses.is_empty() {
        let lost: u64 = with_losses.iter().map(|stream| stream.lost).sum();
        println!(
            "LOST: {} in {}, because objects are missing or corrupt. Reads of those records will fail",
            pluralize(lost, "record"),
            pluralize(with_losses.len() as u64, "stream")
        );
    }
    for stream in with_losses.iter().filter(|_| list_streams) {
        println!(
            "  {} is missing {} before sequence number {}",
            stream.name,
            pluralize(stream.lost, "record"),
            stream.tail.seq_num
        );
    }
    for stream in truncated.iter().filter(|_| list_streams) {
        println!(
            "  {} has next sequence number {}, but its tail had reached {}",
            stream.name, stream.tail.seq_num, stream.catalog_tail
        );
    }
    let unfinished: Vec<_> = streams.iter().filter_map(|stream| Some((stream, stream.abandoned_end?))).collect();
    if !unfinished.is_empty() {
        println!(
            "{} ended at an unfinished upload: later records in the tier follow a gap and are not restored",
            pluralize(unfinished.len() as u64, "stream")
        );
    }
    for (stream, end) in unfinished.iter().filter(|_| list_streams) {
        println!(
            "  {} has next sequence number {}; the unfinished upload reaches {end} and was not restored",
            stream.name, stream.tail.seq_num
        );
    }
}
