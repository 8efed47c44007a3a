//! Log usage monitoring: warnings when a drive's log fills up or recovers, and conditions for [`crate::health`].
//!
//! The shards of a drive share its log space, so usage is their sum. Each shard rejects appends by itself.

use std::collections::BTreeMap;

use engine::shard::ShardStats;

/// The statistics of the shards on one drive, by shard number.
pub(super) type Shards = BTreeMap<u16, ShardStats>;

/// The usage level of a drive's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum UsageLevel {
    /// The log has enough free space.
    #[default]
    Normal,
    /// The log has no tier, and is half full. That leaves time to order a disk, and is no health condition yet.
    HalfFull,
    /// The log is nearly full.
    NearlyFull,
    /// At least one shard rejects appends.
    Full,
}

impl UsageLevel {
    /// Returns the current level, with hysteresis: after a warning, usage must fall below a lower threshold.
    fn from_stats(shards: &Shards, previous: Self) -> Self {
        let has_reached = |level: Self, percent: u64| {
            usage_percent(shards) + if previous >= level { HYSTERESIS_PERCENT } else { 0 } >= percent
        };
        if shards.values().any(|stats| stats.log_full > 0) {
            Self::Full
        } else if has_reached(Self::NearlyFull, NEARLY_FULL_PERCENT) {
            Self::NearlyFull
        } else if has_reached(Self::HalfFull, HALF_FULL_PERCENT) && !has_tier(shards) {
            Self::HalfFull
        } else {
            Self::Normal
        }
    }
}

/// Returns a health condition if the log is full or nearly full.
#[must_use]
pub(crate) fn condition(shards: &Shards) -> Option<String> {
    match UsageLevel::from_stats(shards, UsageLevel::Normal) {
        UsageLevel::Normal | UsageLevel::HalfFull => None,
        level @ (UsageLevel::NearlyFull | UsageLevel::Full) => Some(describe_level(shards, level)),
    }
}

/// Detects changes in the usage level of the log.
#[derive(Debug, Default)]
pub(crate) struct LogUsageMonitor {
    /// The level that was reported last.
    level: UsageLevel,
    /// Time at which each level was last reported, in seconds since the process started.
    reported_at: [Option<u32>; 4],
}

impl LogUsageMonitor {
    /// Returns a message if the level has changed. `now` is in seconds since the process started.
    ///
    /// Messages are rate limited, so that a log near a threshold does not flood the server log.
    pub(crate) fn poll(&mut self, now: u32, shards: &Shards) -> Option<String> {
        let level = UsageLevel::from_stats(shards, self.level);
        let reported_at = &mut self.reported_at[level as usize];
        let is_recent = reported_at.is_some_and(|reported_at| now - reported_at < REPORT_INTERVAL_SECS);
        if level == self.level || is_recent {
            return None;
        }
        *reported_at = Some(now);
        let has_shrunk = level < std::mem::replace(&mut self.level, level);
        let has_recovered = has_shrunk && level == UsageLevel::HalfFull;
        Some(describe_level(shards, if has_recovered { UsageLevel::Normal } else { level }))
    }
}

fn describe_level(shards: &Shards, level: UsageLevel) -> String {
    let percent = usage_percent(shards);
    let mib = capacity_bytes(shards) >> 20;
    let has_tier = has_tier(shards);
    let full = shards.iter().filter(|(_, stats)| stats.log_full > 0);
    let full = full.map(|(shard, _)| shard.to_string()).collect::<Vec<_>>().join(", ");
    if let Some((shard, stats)) = shards.iter().find(|(_, it)| it.log_full > 0 && it.index_full > 0) {
        return format!(
            "shard {shard}: the in-memory index has reached its limit of {} MiB, and index tables cannot be \
             written. Appends are rejected; reads continue. Free space on the file system, or check it for \
             errors",
            stats.index_bytes_max >> 20
        );
    }
    match level {
        UsageLevel::Normal if has_tier => {
            format!("tier uploads have caught up; {percent} % of the {mib} MiB log is pending upload")
        }
        UsageLevel::NearlyFull if has_tier => format!(
            "{percent} % of the {mib} MiB log is pending upload, because the tier is slower than the appends. From \
             85 %, acks to the busiest streams are delayed (backpressure). When the log is full, appends are \
             rejected until uploads free space"
        ),
        UsageLevel::Full if has_tier => format!(
            "shard {full}: the {mib} MiB log is full, and {percent} % of it is pending upload. Appends are rejected \
             until uploads free space; reads continue"
        ),
        UsageLevel::Normal => format!("the log has free space again; {percent} % of {mib} MiB is used"),
        UsageLevel::HalfFull | UsageLevel::NearlyFull => format!(
            "{percent} % of the {mib} MiB log is used. When it is full, appends are rejected. Records stay until they \
             expire or are trimmed: give streams a retention, add a tier, or restart with a larger disk or \
             log-bytes-max"
        ),
        UsageLevel::Full => format!(
            "shard {full}: the log is full; {percent} % of its {mib} MiB is used or cannot be allocated. \
             Appends are rejected; reads continue. Trim or delete streams of any shard, give them a shorter retention, \
             add a tier, free space on the file system, or restart with a larger disk or log-bytes-max"
        ),
    }
}

fn has_tier(shards: &Shards) -> bool {
    shards.values().any(|stats| stats.has_tier)
}

fn capacity_bytes(shards: &Shards) -> u64 {
    shards.values().map(|stats| stats.log_bytes_max).sum()
}

/// Returns the log usage in percent. With a tier the log is always nearly full, so only bytes pending upload count.
fn usage_percent(shards: &Shards) -> u64 {
    let used = |stats: &ShardStats| if stats.has_tier { stats.tier_pending_upload_bytes } else { stats.log_bytes_used };
    shards.values().map(used).sum::<u64>().saturating_mul(100).checked_div(capacity_bytes(shards)).unwrap_or(0)
}

/// Usage at which a log is reported as nearly full.
const NEARLY_FULL_PERCENT: u64 = 80;
/// Usage at which a log without a tier causes a first warning.
const HALF_FULL_PERCENT: u64 = 50;
/// The amount by which usage must fall below a threshold before its warning ends.
const HYSTERESIS_PERCENT: u64 = 5;
/// Minimum time between two reports of the same level.
const REPORT_INTERVAL_SECS: u32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(used: u64, log_full: u64) -> ShardStats {
        ShardStats {
            log_bytes_max: 100 << 20,
            log_bytes_used: used << 20,
            log_full,
            index_bytes_max: 1,
            ..ShardStats::default()
        }
    }

    fn stats(used: u64, log_full: u64) -> Shards {
        [(0, shard(used, log_full))].into()
    }

    fn describe(shards: &[ShardStats]) -> String {
        condition(&(0..).zip(shards.iter().copied()).collect()).unwrap_or_default()
    }

    #[test]
    fn each_threshold_crossing_is_reported_once() {
        let mut monitor = LogUsageMonitor::default();
        let mut poll = |now, used, full| monitor.poll(now, &stats(used, full)).unwrap_or_default();
        assert_eq!(poll(0, 49, 0), "");
        assert!(poll(0, 50, 0).contains("give streams a retention, add a tier, or restart with a larger disk"));
        assert_eq!(poll(0, 79, 0), "");
        assert!(poll(1, 80, 0).starts_with("80 % of the 100 MiB log is used."));
        assert_eq!(poll(2, 85, 0), "");
        assert!(poll(3, 93, 1).starts_with("shard 0: the log is full; 93 %"));
        assert_eq!(poll(4, 93, 1), "");
        assert_eq!(poll(15, 74, 0), "the log has free space again; 74 % of 100 MiB is used");
    }

    #[test]
    fn reports_near_a_threshold_are_rate_limited() {
        let mut monitor = LogUsageMonitor::default();
        let lines: Vec<String> =
            (0..60).filter_map(|now| monitor.poll(now, &stats(93, u64::from(now % 2 == 0)))).collect();
        assert!((4..=12).contains(&lines.len()), "{lines:?}");
        let mut monitor = LogUsageMonitor::default();
        let lines = (0..60).filter_map(|now| monitor.poll(now, &stats(80 - u64::from(now % 2), 0))).count();
        assert_eq!(lines, 1, "usage must fall below the lower threshold first");
    }

    #[test]
    fn full_index_is_reported_as_the_cause() {
        let full = ShardStats { index_full: 1, index_bytes_max: 1 << 20, log_full: 1, ..ShardStats::default() };
        assert!(describe(&[full]).contains("the in-memory index"));
    }

    #[test]
    fn only_pending_uploads_count_with_a_tier() {
        let waiting = |mib: u64, log_full| {
            describe(&[ShardStats { has_tier: true, tier_pending_upload_bytes: mib << 20, ..shard(95, log_full) }])
        };
        assert_eq!(waiting(10, 0), "");
        assert!(waiting(80, 0).contains("80 % of the 100 MiB log is pending upload"));
        assert!(waiting(90, 1).contains("Appends are rejected until uploads free space"));
    }

    #[test]
    fn conditions_list_only_full_and_nearly_full_logs() {
        assert_eq!(describe(&[shard(79, 0)]), "");
        assert!(describe(&[shard(80, 0)]).starts_with("80 %"));
        assert!(describe(&[shard(10, 0), shard(95, 1)]).starts_with("shard 1: the log is full"));
    }

    #[test]
    fn a_shard_that_uses_most_of_its_grant_causes_no_warning_while_the_drive_has_space() {
        assert_eq!(describe(&[shard(95, 0), shard(5, 0)]), "");
        assert!(describe(&[shard(95, 0), shard(75, 0)]).starts_with("85 % of the 200 MiB log is used"));
    }
}
