//! The rules that decide when a stream is due for a *pass*, which is one run of key compaction.
//!
//! Every pass rewrites the whole base, so the rules bound write amplification as well as delay.

use model::config::CompactionConfig;

use crate::event::ActiveSegment;
use crate::stream::base::BaseLink;

/// The stream's own records, which no pass has considered yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DirtyRecords {
    /// Their size, in metered bytes.
    pub(crate) bytes: u64,
    /// The size of the base, in metered bytes.
    pub(crate) base_bytes: u64,
    /// The arrival time of the oldest, in seconds since the Unix epoch.
    pub(crate) oldest_s: u32,
    /// The arrival time of the newest, in seconds since the Unix epoch.
    pub(crate) newest_s: u32,
}

/// The log's need for the space that a pass frees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The stream's settings decide.
    Normal,
    /// Appends will soon be rejected.
    SpaceShort,
    /// Appends are rejected.
    LogFull,
}

/// Returns true if the base needs a pass even without new records.
pub(crate) fn is_base_due(config: &CompactionConfig, base: &BaseLink, now_ms: u64) -> bool {
    // Waiting for the newest tombstone costs one extra pass for all of them. Other passes remove the older ones.
    let newest_ms = base.tombstones.last_value().filter(|at_ms| *at_ms != KEPT_TOMBSTONE_MS);
    let expiry_ms = newest_ms.map(|at_ms| at_ms.saturating_add(config.tombstone_retention_ms));
    base.unfinished.is_some()
        || base.clean_seq_num < base.end_seq_num()
        || base.key_header != config.key_header
        || expiry_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms)
}

/// Returns true if the dirty records justify a pass.
pub(crate) fn are_records_due(config: &CompactionConfig, dirty: DirtyRecords, now_ms: u64) -> bool {
    let age_ms = now_ms.saturating_sub(u64::from(dirty.oldest_s) * 1000);
    if config.max_lag_ms.is_some_and(|max_lag_ms| age_ms >= max_lag_ms) && is_eligible(config, dirty.oldest_s, now_ms) {
        return true;
    }
    let all_bytes = u128::from(dirty.bytes) + u128::from(dirty.base_bytes);
    let has_ratio = u128::from(dirty.bytes) * 1_000_000 >= all_bytes * u128::from(config.min_dirty_ratio);
    let is_worthwhile = dirty.bytes >= config.min_dirty_bytes || age_ms >= config.min_dirty_age_ms;
    has_ratio && is_worthwhile && is_mostly_eligible(config, dirty, now_ms)
}

/// Returns the part of the dirty records that a pass must leave, so that consumers that are a little behind see every
/// update. As in Kafka, the records form segments of `min_dirty_bytes` or `min_dirty_age_ms`, and the last is active.
pub(crate) fn active_segment(config: &CompactionConfig, dirty: DirtyRecords, now_ms: u64) -> ActiveSegment {
    let oldest_ms = u64::from(dirty.oldest_s) * 1000;
    let age_ms = now_ms.saturating_sub(oldest_ms);
    let segment_ms = config.min_dirty_age_ms.min(config.max_lag_ms.unwrap_or(u64::MAX));
    let Some(active_bytes) = dirty.bytes.checked_rem(config.min_dirty_bytes) else {
        return ActiveSegment::EMPTY;
    };
    let Some(active_ms) = age_ms.checked_rem(segment_ms) else {
        return ActiveSegment::EMPTY;
    };
    let since_s = if age_ms < segment_ms { 0 } else { (now_ms - active_ms) / 1000 };
    ActiveSegment { after_bytes: dirty.bytes - active_bytes, since_s: u32::try_from(since_s).unwrap_or(u32::MAX) }
}

/// Returns true if the lack of space justifies a pass over all dirty records. Only the minimum lag still applies.
pub(crate) fn is_space_needed(config: &CompactionConfig, dirty: DirtyRecords, urgency: Urgency, now_ms: u64) -> bool {
    match urgency {
        Urgency::Normal => false,
        Urgency::SpaceShort => {
            dirty.bytes >= EARLY_BYTES_MIN.max(dirty.base_bytes / EARLY_BASE_DIVISOR)
                && is_mostly_eligible(config, dirty, now_ms)
        }
        // Even a few tombstones can remove most of a base.
        Urgency::LogFull => is_eligible(config, dirty.oldest_s, now_ms),
    }
}

/// Returns the first second whose records may be within the minimum lag at `now_ms`, or `None` if there is no minimum.
pub(crate) fn min_lag_cutoff_s(config: &CompactionConfig, now_ms: u64) -> Option<u32> {
    let seconds = now_ms.saturating_sub(config.min_lag_ms) / 1000;
    (config.min_lag_ms > 0).then(|| u32::try_from(seconds).unwrap_or(u32::MAX))
}

fn is_eligible(config: &CompactionConfig, arrived_s: u32, at_ms: u64) -> bool {
    min_lag_cutoff_s(config, at_ms).is_none_or(|cutoff_s| arrived_s < cutoff_s)
}

/// The size includes records within the minimum lag. At a steady rate, they are at most half after twice the lag.
fn is_mostly_eligible(config: &CompactionConfig, dirty: DirtyRecords, now_ms: u64) -> bool {
    is_eligible(config, dirty.newest_s, now_ms)
        || is_eligible(config, dirty.oldest_s, now_ms.saturating_sub(config.min_lag_ms))
}

/// The time in the mark of an expired tombstone that stayed as the last record of its base. It starts no pass.
pub(crate) const KEPT_TOMBSTONE_MS: u64 = 0;
/// While space is short, a pass needs this many dirty bytes, and one for every `EARLY_BASE_DIVISOR` bytes of the base.
const EARLY_BYTES_MIN: u64 = 1 << 20;
const EARLY_BASE_DIVISOR: u64 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the first second at which the records, which arrived from second 100 to `newest_s`, are due.
    fn due_s(config: &CompactionConfig, (bytes, base_bytes): (u64, u64), newest_s: u32) -> Option<u64> {
        let dirty = DirtyRecords { bytes, base_bytes, oldest_s: 100, newest_s };
        (100..10_000).find(|now_s| are_records_due(config, dirty, now_s * 1000))
    }

    #[test]
    fn the_ratio_needs_enough_bytes_or_enough_age() {
        let config = CompactionConfig::default();
        assert_eq!(due_s(&config, (16 * MIB, 16 * MIB), 100), Some(100));
        assert_eq!(due_s(&config, (10, 10), 100), Some(700));
        assert_eq!(due_s(&config, (16 * MIB, 17 * MIB), 100), None);
    }

    #[test]
    fn the_maximum_lag_overrides_the_ratio_but_not_the_minimum_lag() {
        let config = CompactionConfig { max_lag_ms: Some(50_000), ..CompactionConfig::default() };
        assert_eq!(due_s(&config, (1, MIB), 100), Some(150));
        assert_eq!(due_s(&CompactionConfig { min_lag_ms: 50_000, ..config }, (1, MIB), 100), Some(151));
    }

    #[test]
    fn a_busy_stream_waits_for_twice_the_minimum_lag() {
        let config = CompactionConfig { min_lag_ms: 60_000, ..CompactionConfig::default() };
        assert_eq!(due_s(&config, (16 * MIB, 0), 110), Some(171));
        assert_eq!(due_s(&config, (16 * MIB, 0), 9000), Some(221));
    }
}
