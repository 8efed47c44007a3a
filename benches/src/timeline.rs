//! Latency over time: one histogram for each of a fixed number of equal intervals of a measurement window.
//!
//! An operation belongs to the interval in which it was scheduled, so a stall appears where it began.

use std::time::Duration;

use serde::Serialize;

use crate::stats::Latencies;

/// The latencies of a measurement window, by interval.
#[derive(Debug)]
pub(crate) struct Timeline {
    interval: Duration,
    intervals: Vec<Latencies>,
}

/// The latencies of the operations that were scheduled in one interval, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct TimelinePoint {
    /// Time from the start of the window to the middle of the interval.
    seconds: f64,
    count: u64,
    p50_us: f64,
    p99_us: f64,
    max_us: f64,
}

impl Timeline {
    /// Creates the timeline of a window that lasts for `duration`.
    pub(crate) fn new(duration: Duration) -> Self {
        let interval = (duration / INTERVALS).max(Duration::from_nanos(1));
        Self { interval, intervals: (0..INTERVALS).map(|_| Latencies::coarse()).collect() }
    }

    /// Records an operation that was scheduled `offset` after the start of the window.
    pub(crate) fn record(&mut self, offset: Duration, latency: Duration) {
        let index = usize::try_from(offset.as_nanos() / self.interval.as_nanos()).unwrap_or(usize::MAX);
        let last = self.intervals.len() - 1;
        self.intervals[index.min(last)].record(latency);
    }

    /// Adds another thread's timeline of the same window.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.intervals.iter_mut().zip(&other.intervals).for_each(|(own, other)| own.merge(other));
    }

    /// Summarizes each interval in which an operation was scheduled.
    pub(crate) fn points(&self) -> Vec<TimelinePoint> {
        let point = |(index, latencies): (usize, &Latencies)| {
            let summary = latencies.summary()?;
            Some(TimelinePoint {
                seconds: (index as f64 + 0.5) * self.interval.as_secs_f64(),
                count: summary.count,
                p50_us: summary.p50_us,
                p99_us: summary.p99_us,
                max_us: summary.max_us,
            })
        };
        self.intervals.iter().enumerate().filter_map(point).collect()
    }
}

/// Number of intervals in a window of any length. Together they take about 1.5 MiB for each thread.
const INTERVALS: u32 = 50;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_appears_in_the_interval_in_which_the_operation_was_scheduled() {
        let ms = Duration::from_millis;
        let mut first = Timeline::new(ms(5000));
        let mut second = Timeline::new(ms(5000));
        first.record(ms(10), ms(1));
        first.record(ms(1230), ms(1));
        second.record(ms(1299), ms(900));
        first.merge(&second);
        let points = first.points();
        assert_eq!(points.iter().map(|point| point.count).collect::<Vec<_>>(), [1, 2]);
        assert!((points[1].seconds - 1.25).abs() < 1e-9);
        assert!(points[0].max_us < 1020.0 && points[1].max_us >= 900_000.0, "{points:?}");
    }
}
