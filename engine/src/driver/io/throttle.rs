//! Throttling of catch-up reads and tier uploads while append latency suffers.
//!
//! The rule: a small append that takes much longer than the shard's recent best throttles its drive for
//! [`THROTTLE_US`]. A steady stream of slow appends therefore keeps the throttle on, while five slow appends per second
//! cost background work at most a tenth of its time. The baseline is a windowed minimum, as in LEDBAT (RFC 6817), so a
//! slow disk or a distant quorum does not count as interference.
//!
//! Throttling changes when work is done and never what is done, so it lives outside the deterministic core.
//! See ADR 0041.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::driver::clock::Clock;
use crate::event::AppendTimes;

/// The throttle of one drive, which all of its shards share.
#[derive(Debug, Clone)]
pub struct Throttle {
    clock: Clock,
    until_us: Arc<AtomicU64>,
}

impl Throttle {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, until_us: Arc::default() }
    }

    /// Returns true while background work should slow down.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.is_active_at(self.clock.mono_us())
    }

    /// Transfers `bytes` bytes by calling `transfer` for consecutive ranges, which are small while the throttle is
    /// active. Every range but the last consists of whole blocks.
    ///
    /// # Errors
    /// The first error that `transfer` returns.
    pub fn in_parts(&self, bytes: usize, mut transfer: impl FnMut(Range<usize>) -> io::Result<()>) -> io::Result<()> {
        let mut start = 0;
        while start < bytes {
            let end = bytes.min(start + if self.is_active() { THROTTLED_PART_BYTES } else { PART_BYTES });
            transfer(start..end)?;
            start = end;
        }
        Ok(())
    }

    fn is_active_at(&self, now_us: u64) -> bool {
        now_us < self.until_us.load(Ordering::Relaxed)
    }
}

/// Watches the append latency of one shard, and activates the throttle.
#[derive(Debug)]
pub(crate) struct LatencyMonitor {
    throttle: Throttle,
    /// Lowest latency in the previous and in the current window, in microseconds.
    minima_us: [u64; 2],
    window_end_us: u64,
    /// The latest write was large. Such appends are slow because of their own size or queue.
    is_bulk: bool,
}

impl LatencyMonitor {
    pub(crate) const fn new(throttle: Throttle) -> Self {
        Self { throttle, minima_us: [u64::MAX; 2], window_end_us: 0, is_bulk: false }
    }

    /// Records that the shard has begun to write an extent of this size.
    pub(crate) const fn record_write(&mut self, bytes: usize) {
        self.is_bulk = bytes > SMALL_WRITE_BYTES_MAX;
    }

    /// Records an acknowledged append.
    pub(crate) fn record_append(&mut self, times: &AppendTimes) {
        // A duplicate batch is acknowledged without a write, so its latency would become a baseline of zero.
        if self.is_bulk || times.submitted_us == times.durable_us {
            return;
        }
        let (now_us, latency_us) = (times.durable_us, times.durable_us.saturating_sub(times.arrived_us));
        if now_us >= self.window_end_us {
            (self.minima_us, self.window_end_us) = ([self.minima_us[1], u64::MAX], now_us + WINDOW_US);
        }
        self.minima_us[1] = self.minima_us[1].min(latency_us);
        let baseline_us = self.minima_us[0].min(self.minima_us[1]);
        if latency_us > 2 * baseline_us + TOLERANCE_US {
            self.throttle.until_us.fetch_max(now_us + THROTTLE_US, Ordering::Relaxed);
        }
    }
}

/// Size of one background transfer while throttled. A device needs about 0.1 ms for it.
pub(crate) const THROTTLED_PART_BYTES: usize = 256 << 10;
/// Size of one background transfer otherwise. A network file system sends the pieces of it in parallel.
const PART_BYTES: usize = 4 << 20;
/// The time for which one slow append throttles the drive.
const THROTTLE_US: u64 = 20_000;
/// An append is slow if it takes longer than twice the baseline plus this.
const TOLERANCE_US: u64 = 2_000;
/// The baseline follows a lasting rise in latency after one to two windows.
const WINDOW_US: u64 = 30_000_000;
const SMALL_WRITE_BYTES_MAX: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn monitor() -> LatencyMonitor {
        LatencyMonitor::new(Throttle::new(Clock::start()))
    }

    fn append(monitor: &mut LatencyMonitor, durable_us: u64, latency_us: u64) {
        monitor.record_append(&AppendTimes { arrived_us: durable_us - latency_us, durable_us, ..Default::default() });
    }

    /// Appends every `interval_ms` during these seconds, and returns the percentage of that time spent throttled.
    fn throttled_percent(monitor: &mut LatencyMonitor, seconds: Range<u64>, interval_ms: u64, latency_us: u64) -> u64 {
        let mut throttled_ms = 0;
        for now_ms in seconds.start * 1000..seconds.end * 1000 {
            if now_ms.is_multiple_of(interval_ms) {
                append(monitor, now_ms * 1000, latency_us);
            }
            throttled_ms += u64::from(monitor.throttle.is_active_at(now_ms * 1000));
        }
        throttled_ms / (10 * (seconds.end - seconds.start))
    }

    #[test]
    fn appends_at_their_usual_latency_throttle_nothing() {
        for usual_us in [200, 30_000] {
            let mut monitor = monitor();
            assert_eq!(throttled_percent(&mut monitor, 1..5, 1, usual_us), 0);
            assert_eq!(throttled_percent(&mut monitor, 5..9, 1, 2 * usual_us + 1000), 0);
        }
    }

    #[test]
    fn steady_slow_appends_throttle_until_latency_recovers() {
        let mut monitor = monitor();
        append(&mut monitor, 1000, 200);
        assert_eq!(throttled_percent(&mut monitor, 1..5, 5, 5000), 100);
        assert_eq!(throttled_percent(&mut monitor, 5..9, 5, 300), 0);
    }

    #[test]
    fn a_trickle_of_slow_appends_throttles_a_tenth_of_the_time() {
        let mut monitor = monitor();
        append(&mut monitor, 1000, 200);
        assert_eq!(throttled_percent(&mut monitor, 1..21, 200, 50_000), 10);
    }

    #[test]
    fn a_lasting_rise_in_latency_becomes_the_baseline() {
        let mut monitor = monitor();
        append(&mut monitor, 1000, 200);
        assert_eq!(throttled_percent(&mut monitor, 1..60, 5, 5000), 100);
        assert_eq!(throttled_percent(&mut monitor, 61..65, 5, 5000), 0);
    }

    #[test]
    fn a_duplicate_batch_does_not_lower_the_baseline() {
        let mut monitor = monitor();
        monitor.record_append(&AppendTimes { arrived_us: 900, admitted_us: 900, submitted_us: 900, durable_us: 900 });
        assert_eq!(throttled_percent(&mut monitor, 1..5, 5, 5000), 0);
    }

    #[test]
    fn bulk_appends_do_not_throttle() {
        let mut monitor = monitor();
        append(&mut monitor, 1000, 200);
        monitor.record_write(1 << 20);
        assert_eq!(throttled_percent(&mut monitor, 1..5, 5, 20_000), 0);
        monitor.record_write(4096);
        assert_eq!(throttled_percent(&mut monitor, 5..9, 5, 20_000), 100);
    }

    #[test]
    fn transfers_are_split_into_small_parts_only_while_throttled() {
        let throttle = Throttle::new(Clock::start());
        let part_ends_kib = || {
            let mut ends = Vec::new();
            let record = |part: Range<usize>| {
                ends.push(part.end >> 10);
                Ok(())
            };
            throttle.in_parts(600 << 10, record).expect("no transfer fails");
            ends
        };
        assert_eq!(part_ends_kib(), [600]);
        throttle.until_us.store(u64::MAX, Ordering::Relaxed);
        assert_eq!(part_ends_kib(), [256, 512, 600]);
    }
}
