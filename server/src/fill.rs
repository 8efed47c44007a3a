//! Log usage monitoring: warnings when a shard's log fills up or recovers, and conditions for [`crate::health`].

use engine::shard::ShardStats;

/// The usage level of a shard's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fill {
    /// The log has enough free space.
    Fine,
    /// The log is nearly full.
    Filling,
    /// The log is full, and appends are rejected.
    Full,
}

impl Fill {
    /// Returns the current level, with hysteresis: after a warning, usage must fall below a lower threshold.
    fn of(stats: &ShardStats, before: Self) -> Self {
        let filling_percent = match before {
            Self::Fine => FILLING_PERCENT,
            Self::Filling | Self::Full => FINE_PERCENT,
        };
        if stats.log_full > 0 {
            Self::Full
        } else if percent(stats) >= filling_percent {
            Self::Filling
        } else {
            Self::Fine
        }
    }
}

/// Returns a health condition for each log that is full or nearly full.
#[must_use]
pub(crate) fn conditions(shards: &[ShardStats]) -> Vec<String> {
    let lines = (0..).zip(shards).filter_map(|(shard, stats)| match Fill::of(stats, Fill::Fine) {
        Fill::Fine => None,
        fill @ (Fill::Filling | Fill::Full) => Some(line(shard, stats, fill)),
    });
    lines.collect()
}

/// Detects changes in the usage level of each shard's log.
#[derive(Debug, Default)]
pub(crate) struct FillWatch(Vec<Told>);

/// The last reported state of one shard.
#[derive(Debug, Clone, Copy)]
struct Told {
    fill: Fill,
    /// Time at which each level was last reported, in seconds since the process started.
    at: [Option<u32>; 3],
}

impl FillWatch {
    /// Returns a message for each shard whose level has changed. `now` is in seconds since the process started.
    ///
    /// Messages are rate limited, so that a log near a threshold does not flood the server log.
    pub(crate) fn look(&mut self, now: u32, shards: &[ShardStats]) -> Vec<String> {
        self.0.resize(shards.len().max(self.0.len()), Told { fill: Fill::Fine, at: [None; 3] });
        let mut lines = Vec::new();
        for (shard, (told, stats)) in (0..).zip(self.0.iter_mut().zip(shards)) {
            let fill = Fill::of(stats, told.fill);
            let at = &mut told.at[fill as usize];
            if fill == told.fill || at.is_some_and(|at| now - at < QUIET_SECS) {
                continue;
            }
            *at = Some(now);
            told.fill = fill;
            lines.push(line(shard, stats, fill));
        }
        lines
    }
}

fn line(shard: usize, stats: &ShardStats, fill: Fill) -> String {
    let mib = stats.log_bytes_max >> 20;
    match fill {
        Fill::Fine if stats.has_tier => {
            format!("shard {shard}: tier uploads have caught up; {} % of the {mib} MiB log is pending upload", percent(stats))
        }
        Fill::Filling if stats.has_tier => format!(
            "shard {shard}: {} % of the {mib} MiB log is pending upload, because the tier is slower than the \
             appends. From 85 %, acks to the busiest streams are delayed (backpressure). When the log is full, \
             appends are rejected until uploads free space",
            percent(stats)
        ),
        Fill::Full if stats.has_tier && stats.index_full == 0 => format!(
            "shard {shard}: the {mib} MiB log is full, and {} % of it is pending upload. Appends are rejected \
             until uploads free space; reads continue",
            percent(stats)
        ),
        Fill::Fine => format!("shard {shard}: the log has free space again; {} % of {mib} MiB is used", percent(stats)),
        Fill::Filling => format!(
            "shard {shard}: {} % of the {mib} MiB log is used. When it is full, appends are rejected. Trim or \
             delete streams, shorten their retention, or restart with a larger log-bytes-max",
            percent(stats)
        ),
        Fill::Full if stats.index_full > 0 => format!(
            "shard {shard}: the in-memory index has reached its limit of {} MiB, and index tables cannot be \
             written. Appends are rejected; reads continue. Free space on the file system, or check it for \
             errors",
            stats.index_bytes_max >> 20
        ),
        Fill::Full => format!(
            "shard {shard}: the log is full; {} % of {mib} MiB is used or cannot be allocated. Appends are \
             rejected; reads continue. Trim or delete streams, shorten their retention, free space on the file \
             system, or restart with a larger log-bytes-max",
            percent(stats)
        ),
    }
}

/// Returns the log usage in percent. With a tier the log is always nearly full, so only bytes pending upload count.
fn percent(stats: &ShardStats) -> u64 {
    let used = if stats.has_tier { stats.tier_waiting_bytes } else { stats.log_bytes_used };
    (used.saturating_mul(100)).checked_div(stats.log_bytes_max).unwrap_or(0)
}

/// Usage at which a log is reported as nearly full.
const FILLING_PERCENT: u64 = 80;
/// Usage below which a log is reported as normal again.
const FINE_PERCENT: u64 = 75;
/// Minimum time between two reports of the same level for one shard.
const QUIET_SECS: u32 = 10;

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
    fn each_crossing_is_told_once() {
        let mut watch = FillWatch::default();
        let mut told = |now, used, full| watch.look(now, &stats(used, full)).concat();
        assert_eq!(told(0, 79, 0), "");
        assert!(told(1, 80, 0).starts_with("shard 0: 80 % of the 100 MiB log is used."));
        assert_eq!(told(2, 85, 0), "");
        assert!(told(3, 93, 1).starts_with("shard 0: the log is full; 93 %"));
        assert_eq!(told(4, 93, 1), "");
        assert_eq!(told(5, 74, 0), "shard 0: the log has free space again; 74 % of 100 MiB is used");
    }

    #[test]
    fn a_log_at_the_edge_is_told_of_now_and_then() {
        let mut watch = FillWatch::default();
        let lines: Vec<String> = (0..60).flat_map(|now| watch.look(now, &stats(93, u64::from(now % 2 == 0)))).collect();
        assert!((4..=12).contains(&lines.len()), "{lines:?}");
        let mut watch = FillWatch::default();
        let lines: usize = (0..60).map(|now| watch.look(now, &stats(79 + u64::from(now % 2), 0)).len()).sum();
        assert_eq!(lines, 1, "usage must fall below the lower threshold first");
    }

    #[test]
    fn a_full_index_is_named() {
        let full = [ShardStats { index_full: 1, index_bytes_max: 1 << 20, log_full: 1, ..ShardStats::default() }];
        assert!(FillWatch::default().look(0, &full).concat().contains("the in-memory index"));
    }

    #[test]
    fn with_a_tier_what_waits_for_it_counts() {
        let waiting = |mib: u64, log_full| {
            [ShardStats { has_tier: true, tier_waiting_bytes: mib << 20, ..stats(95, log_full)[0] }]
        };
        assert!(conditions(&waiting(10, 0)).is_empty());
        assert!(conditions(&waiting(80, 0))[0].contains("80 % of the 100 MiB log is pending upload"));
        assert!(conditions(&waiting(90, 1))[0].contains("Appends are rejected until uploads free space"));
    }

    #[test]
    fn health_names_what_is_full_and_nothing_else() {
        assert!(conditions(&stats(79, 0)).is_empty());
        assert!(conditions(&stats(80, 0))[0].starts_with("shard 0: 80 %"));
        let two = [stats(10, 0)[0], stats(95, 1)[0]];
        assert!(conditions(&two).concat().starts_with("shard 1: the log is full"));
    }
}
