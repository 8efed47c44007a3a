//! Log usage monitoring: warnings when a shard's log fills up or recovers, and conditions for [`crate::health`].

use engine::shard::ShardStats;

/// The usage level of a shard's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UsageLevel {
    /// The log has enough free space.
    Normal,
    /// The log is nearly full.
    NearlyFull,
    /// The log is full, and appends are rejected.
    Full,
}

impl UsageLevel {
    /// Returns the current level, with hysteresis: after a warning, usage must fall below a lower threshold.
    fn from_stats(stats: &ShardStats, previous: Self) -> Self {
        let threshold_percent = match previous {
            Self::Normal => NEARLY_FULL_PERCENT,
            Self::NearlyFull | Self::Full => NORMAL_PERCENT,
        };
        if stats.log_full > 0 {
            Self::Full
        } else if usage_percent(stats) >= threshold_percent {
            Self::NearlyFull
        } else {
            Self::Normal
        }
    }
}

/// Returns a health condition for each log that is full or nearly full.
#[must_use]
pub(crate) fn conditions(shards: &[ShardStats]) -> Vec<String> {
    let lines =
        (0..).zip(shards).filter_map(|(shard, stats)| match UsageLevel::from_stats(stats, UsageLevel::Normal) {
            UsageLevel::Normal => None,
            level @ (UsageLevel::NearlyFull | UsageLevel::Full) => Some(describe_level(shard, stats, level)),
        });
    lines.collect()
}

/// Detects changes in the usage level of each shard's log.
#[derive(Debug, Default)]
pub(crate) struct LogUsageMonitor(Vec<ReportedLevel>);

/// The last reported state of one shard.
#[derive(Debug, Clone, Copy)]
struct ReportedLevel {
    level: UsageLevel,
    /// Time at which each level was last reported, in seconds since the process started.
    reported_at: [Option<u32>; 3],
}

impl LogUsageMonitor {
    /// Returns a message for each shard whose level has changed. `now` is in seconds since the process started.
    ///
    /// Messages are rate limited, so that a log near a threshold does not flood the server log.
    pub(crate) fn poll(&mut self, now: u32, shards: &[ShardStats]) -> Vec<String> {
        self.0.resize(
            shards.len().max(self.0.len()),
            ReportedLevel { level: UsageLevel::Normal, reported_at: [None; 3] },
        );
        let mut lines = Vec::new();
        for (shard, (reported, stats)) in (0..).zip(self.0.iter_mut().zip(shards)) {
            let level = UsageLevel::from_stats(stats, reported.level);
            let reported_at = &mut reported.reported_at[level as usize];
            if level == reported.level
                || reported_at.is_some_and(|reported_at| now - reported_at < REPORT_INTERVAL_SECS)
            {
                continue;
            }
            *reported_at = Some(now);
            reported.level = level;
            lines.push(describe_level(shard, stats, level));
        }
        lines
    }
}

fn describe_level(shard: usize, stats: &ShardStats, level: UsageLevel) -> String {
    let mib = stats.log_bytes_max >> 20;
    match level {
        UsageLevel::Normal if stats.has_tier => {
            format!(
                "shard {shard}: tier uploads have caught up; {} % of the {mib} MiB log is pending upload",
                usage_percent(stats)
            )
        }
        UsageLevel::NearlyFull if stats.has_tier => format!(
            "shard {shard}: {} % of the {mib} MiB log is pending upload, because the tier is slower than the \
             appends. From 85 %, acks to the busiest streams are delayed (backpressure). When the log is full, \
             appends are rejected until uploads free space",
            usage_percent(stats)
        ),
        UsageLevel::Full if stats.has_tier && stats.index_full == 0 => format!(
            "shard {shard}: the {mib} MiB log is full, and {} % of it is pending upload. Appends are rejected \
             until uploads free space; reads continue",
            usage_percent(stats)
        ),
        UsageLevel::Normal => {
            format!("shard {shard}: the log has free space again; {} % of {mib} MiB is used", usage_percent(stats))
        }
        UsageLevel::NearlyFull => format!(
            "shard {shard}: {} % of the {mib} MiB log is used. When it is full, appends are rejected. Trim or \
             delete streams, shorten their retention, or restart with a larger log-bytes-max",
            usage_percent(stats)
        ),
        UsageLevel::Full if stats.index_full > 0 => format!(
            "shard {shard}: the in-memory index has reached its limit of {} MiB, and index tables cannot be \
             written. Appends are rejected; reads continue. Free space on the file system, or check it for \
             errors",
            stats.index_bytes_max >> 20
        ),
        UsageLevel::Full => format!(
            "shard {shard}: the log is full; {} % of {mib} MiB is used or cannot be allocated. Appends are \
             rejected; reads continue. Trim or delete streams, shorten their retention, free space on the file \
             system, or restart with a larger log-bytes-max",
            usage_percent(stats)
        ),
    }
}

/// Returns the log usage in percent. With a tier the log is always nearly full, so only bytes pending upload count.
fn usage_percent(stats: &ShardStats) -> u64 {
    let used = if stats.has_tier { stats.tier_pending_upload_bytes } else { stats.log_bytes_used };
    (used.saturating_mul(100)).checked_div(stats.log_bytes_max).unwrap_or(0)
}

/// Usage at which a log is reported as nearly full.
const NEARLY_FULL_PERCENT: u64 = 80;
/// Usage below which a log is reported as normal again.
const NORMAL_PERCENT: u64 = 75;
/// Minimum time between two reports of the same level for one shard.
const REPORT_INTERVAL_SECS: u32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(used: u64, log_full: u64) -> [ShardStats; 1] {
        [ShardStats {
            log_bytes_max: 100 << 20,
            log_bytes_used: used << 20,
            log_full,
            index_bytes_max: 1,
            ..ShardStats::default()
        }]
    }

    #[test]
    fn each_threshold_crossing_is_reported_once() {
        let mut monitor = LogUsageMonitor::default();
        let mut poll = |now, used, full| monitor.poll(now, &stats(used, full)).concat();
        assert_eq!(poll(0, 79, 0), "");
        assert!(poll(1, 80, 0).starts_with("shard 0: 80 % of the 100 MiB log is used."));
        assert_eq!(poll(2, 85, 0), "");
        assert!(poll(3, 93, 1).starts_with("shard 0: the log is full; 93 %"));
        assert_eq!(poll(4, 93, 1), "");
        assert_eq!(poll(5, 74, 0), "shard 0: the log has free space again; 74 % of 100 MiB is used");
    }

    #[test]
    fn reports_near_a_threshold_are_rate_limited() {
        let mut monitor = LogUsageMonitor::default();
        let lines: Vec<String> =
            (0..60).flat_map(|now| monitor.poll(now, &stats(93, u64::from(now % 2 == 0)))).collect();
        assert!((4..=12).contains(&lines.len()), "{lines:?}");
        let mut monitor = LogUsageMonitor::default();
        let lines: usize = (0..60).map(|now| monitor.poll(now, &stats(79 + u64::from(now % 2), 0)).len()).sum();
        assert_eq!(lines, 1, "usage must fall below the lower threshold first");
    }

    #[test]
    fn full_index_is_reported_as_the_cause() {
        let full = [ShardStats { index_full: 1, index_bytes_max: 1 << 20, log_full: 1, ..ShardStats::default() }];
        assert!(LogUsageMonitor::default().poll(0, &full).concat().contains("the in-memory index"));
    }

    #[test]
    fn only_pending_uploads_count_with_a_tier() {
        let waiting = |mib: u64, log_full| {
            [ShardStats { has_tier: true, tier_pending_upload_bytes: mib << 20, ..stats(95, log_full)[0] }]
        };
        assert!(conditions(&waiting(10, 0)).is_empty());
        assert!(conditions(&waiting(80, 0))[0].contains("80 % of the 100 MiB log is pending upload"));
        assert!(conditions(&waiting(90, 1))[0].contains("Appends are rejected until uploads free space"));
    }

    #[test]
    fn conditions_list_only_full_and_nearly_full_logs() {
        assert!(conditions(&stats(79, 0)).is_empty());
        assert!(conditions(&stats(80, 0))[0].starts_with("shard 0: 80 %"));
        let two = [stats(10, 0)[0], stats(95, 1)[0]];
        assert!(conditions(&two).concat().starts_with("shard 1: the log is full"));
    }
}
