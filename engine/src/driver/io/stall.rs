//! Detection of disk operations that never finish.
//!
//! Time is divided into periods, and each unfinished operation is counted under the period in which it began. An
//! operation has stalled if it is still counted after [`STALL_PERIODS`] further periods. A period ends only when the
//! watchdog runs, so time in which the whole process was suspended does not count against a drive.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The unfinished disk operations of one shard. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct IoWatch(Arc<Periods>);

/// An operation that counts as unfinished until this guard is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct WatchedOperation {
    periods: Arc<Periods>,
    period: usize,
}

#[derive(Debug, Default)]
struct Periods {
    /// The position of the current period in `unfinished`, which is a ring buffer.
    current: AtomicUsize,
    unfinished: [AtomicUsize; STALL_PERIODS as usize + 1],
}

impl IoWatch {
    /// Records the start of an operation.
    pub(crate) fn begin(&self) -> WatchedOperation {
        let period = self.0.current.load(Ordering::Relaxed);
        self.0.unfinished[period].fetch_add(1, Ordering::Relaxed);
        WatchedOperation { periods: Arc::clone(&self.0), period }
    }

    /// Ends the current period, and returns true if an operation has stalled. Only one thread may call this.
    pub(crate) fn end_period(&self) -> bool {
        let next = (self.0.current.load(Ordering::Relaxed) + 1) % self.0.unfinished.len();
        let has_stalled = self.0.unfinished[next].load(Ordering::Relaxed) > 0;
        if !has_stalled {
            self.0.current.store(next, Ordering::Relaxed);
        }
        has_stalled
    }
}

impl Drop for WatchedOperation {
    fn drop(&mut self) {
        self.periods.unfinished[self.period].fetch_sub(1, Ordering::Relaxed);
    }
}

/// The number of whole periods after which an unfinished operation has stalled.
pub(crate) const STALL_PERIODS: u32 = 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_unfinished_operation_stalls_although_later_ones_finish() {
        let watch = IoWatch::default();
        let _stuck = watch.begin();
        for _ in 0..STALL_PERIODS {
            drop(watch.begin());
            assert!(!watch.end_period());
        }
        assert!(watch.end_period());
    }

    #[test]
    fn a_device_that_is_never_idle_does_not_stall() {
        let watch = IoWatch::default();
        let mut operations = std::collections::VecDeque::new();
        for _ in 0..4 * STALL_PERIODS {
            operations.push_back(watch.begin());
            assert!(!watch.end_period());
            if operations.len() == STALL_PERIODS as usize {
                drop(operations.pop_front());
            }
        }
    }
}
