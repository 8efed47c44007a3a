//! Detection of a disk that completes no writes, for the operator.
//!
//! The engine has its own detector, which moves leadership within 150 ms. That one works only on a leader, and reacts
//! to every hiccup. This one also covers followers and single servers, and reports only stalls of seconds. Neither can
//! detect a stall while there is nothing to write.

use std::time::Duration;

use engine::shard::ShardStats;

/// Time between two calls of [`StallDetector::update`].
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Compares samples of the statistics of one drive's shards. It counts samples instead of time, so that a pause of the
/// whole process is not mistaken for a stall.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    shards: Vec<WriteProgress>,
    /// The number of further samples for which the latest stall is reported.
    reported_samples: u32,
}

#[derive(Debug, Clone, Copy, Default)]
struct WriteProgress {
    extents_total: u64,
    /// Consecutive samples in which a write was pending and none had completed.
    stuck_samples: u32,
}

impl StallDetector {
    /// Takes a sample, and returns true if the disk counts as stalled.
    pub(super) fn update<'a>(&mut self, shards: impl ExactSizeIterator<Item = &'a ShardStats>) -> bool {
        self.shards.resize(shards.len(), WriteProgress::default());
        self.reported_samples = self.reported_samples.saturating_sub(1);
        for (progress, stats) in self.shards.iter_mut().zip(shards) {
            // A write that waits for space has a condition of its own.
            let is_stuck =
                stats.pending_bytes > 0 && stats.log_full == 0 && stats.extents_total == progress.extents_total;
            let stuck_samples = if is_stuck { progress.stuck_samples.saturating_add(1) } else { 0 };
            *progress = WriteProgress { extents_total: stats.extents_total, stuck_samples };
            if stuck_samples >= STALL_SAMPLES {
                self.reported_samples = REPORT_SAMPLES;
            }
        }
        self.reported_samples > 0
    }
}

/// The health condition of a node with a stalled disk.
pub(super) const CONDITION: &str =
    "the disk is stalled: a write to the log was pending for more than 2 s. Check the device and the kernel log";

/// Two seconds.
const STALL_SAMPLES: u32 = 8;
/// Five seconds, so that a disk that completes a write now and then stays reported.
const REPORT_SAMPLES: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn shards(pending_bytes: u64, extents_total: u64) -> [ShardStats; 2] {
        [ShardStats::default(), ShardStats { pending_bytes, extents_total, ..ShardStats::default() }]
    }

    #[test]
    fn idle_and_busy_disks_are_not_stalled() {
        let mut detector = StallDetector::default();
        assert!(!(0..100).any(|_| detector.update(shards(0, 0).iter())));
        assert!(!(0..100).any(|sample| detector.update(shards(4096, sample / 4).iter())));
    }

    #[test]
    fn stall_is_reported_until_writes_have_completed_for_a_while() {
        let mut detector = StallDetector::default();
        assert_eq!((1..100).find(|_| detector.update(shards(4096, 0).iter())), Some(STALL_SAMPLES));
        assert_eq!((1..100).find(|_| !detector.update(shards(0, 1).iter())), Some(REPORT_SAMPLES));
    }
}
