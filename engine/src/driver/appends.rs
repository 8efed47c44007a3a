//! Whether appends go on: then the next one should find disk and threads free, and who reads old records steps back (docs/adr/0029).
//!
//! They go on for some times as long as the pauses between them were. So a trickle counts all the time, and a load that has ended soon no more.

use std::sync::atomic::{AtomicU64, Ordering};

/// Those of one shard, which alone writes here. Times are on the clock of the node.
#[derive(Debug, Default)]
pub(super) struct Appends {
    last_us: AtomicU64,
    until_us: AtomicU64,
    written_bytes: AtomicU64,
}

impl Appends {
    /// The shard has taken one, of a client or of another node.
    pub(super) fn came(&self, now_us: u64) {
        let pause_us = now_us.saturating_sub(self.last_us.load(Ordering::Relaxed));
        self.last_us.store(now_us, Ordering::Relaxed);
        let expected_us = if pause_us < GO_ON_US_MAX { PAUSES * pause_us } else { 0 };
        let until_us = now_us + expected_us.clamp(GO_ON_US_MIN, GO_ON_US_MAX);
        self.until_us.store(until_us.max(self.until_us.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Its log has grown by so much.
    pub(super) fn wrote(&self, bytes: usize) {
        self.written_bytes.store(self.written_bytes() + bytes as u64, Ordering::Relaxed);
    }

    /// By how much, since the node began.
    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Whether another one is expected.
    pub(super) fn go_on(&self, now_us: u64) -> bool {
        now_us < self.until_us.load(Ordering::Relaxed)
    }
}

const PAUSES: u64 = 4;
/// A client that stands still for a moment has not ended.
const GO_ON_US_MIN: u64 = 50_000;
/// A longer pause lets nothing expect: such rare appends hold nobody back.
const GO_ON_US_MAX: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// The last millisecond in which they go on, after appends at these.
    fn end_ms(times_ms: impl IntoIterator<Item = u64>) -> Option<u64> {
        let appends = Appends::default();
        times_ms.into_iter().for_each(|at_ms| appends.came(at_ms * 1000));
        (0..20_000).rfind(|at_ms| appends.go_on(at_ms * 1000))
    }

    #[test]
    fn appends_go_on_for_as_long_as_their_pauses_let_expect() {
        assert_eq!(end_ms([]), None);
        assert_eq!(end_ms(5000..=5100), Some(5149), "a load that has ended");
        assert_eq!(end_ms((5000..=9000).step_by(100)), Some(9399), "a trickle");
        assert_eq!(end_ms([5000, 5001, 5500, 5501]), Some(6499), "bursts");
        assert_eq!(end_ms([5000, 7000, 9000]), Some(9049), "too rare");
    }
}
