//! The log line for a consumer group whose unused offsets were evicted.

use coordinators::consumer_groups::Eviction;

use super::basins::BasinDirectory;

pub(super) fn log_eviction(basins: &BasinDirectory, Eviction { group, unused }: &Eviction) {
    let basin = basins.get_by_id(group.basin());
    let basin = basin.as_ref().map(|basin| basin.name.as_str());
    let removed =
        if unused.has_members { "the offsets of a consumer group's former topics" } else { "an idle consumer group" };
    tracing::warn!(
        basin,
        consumer_group = group.id(),
        unused_since_ms = unused.since_ms,
        "removed {removed}, because the memory for offsets is full; raise `kafka-state-bytes-max` to keep more"
    );
}
