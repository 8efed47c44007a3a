//! Statistics for the report: latency histograms, and the median and range of repeated results.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// An HDR histogram of latencies with three significant digits, from 1 ns to [`LATENCY_MAX`]. Longer latencies are
/// clamped.
#[derive(Debug, Clone)]
pub(crate) struct Latencies(Histogram<u64>);

impl Latencies {
    pub(crate) fn new() -> Self {
        Self(Histogram::new_with_bounds(1, nanos(LATENCY_MAX), 3).expect("the bounds are valid"))
    }

    /// Creates a histogram with two significant digits, which takes an eighth of the memory.
    pub(crate) fn coarse() -> Self {
        Self(Histogram::new_with_bounds(1, nanos(LATENCY_MAX), 2).expect("the bounds are valid"))
    }

    /// Returns the histogram of all samples of several distributions.
    pub(crate) fn merged<'a>(distributions: impl IntoIterator<Item = &'a Distribution>) -> Self {
        let mut merged = Self::new();
        for (nanos, count) in distributions.into_iter().flat_map(|distribution| &distribution.0) {
            merged.0.saturating_record_n(*nanos, *count);
        }
        merged
    }

    pub(crate) fn record(&mut self, latency: Duration) {
        self.0.saturating_record(nanos(latency));
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.0.add(&other.0).expect("all histograms have the same bounds");
    }

    /// Returns the quantiles, or `None` if nothing was recorded.
    pub(crate) fn summary(&self) -> Option<LatencySummary> {
        if self.0.is_empty() {
            return None;
        }
        let at = |quantile| micros(self.0.value_at_quantile(quantile));
        Some(LatencySummary {
            count: self.0.len(),
            p50_us: at(0.5),
            p99_us: at(0.99),
            p999_us: at(0.999),
            p9999_us: at(0.9999),
            max_us: micros(self.0.max()),
        })
    }

    /// Returns the curve from the minimum to p99.99, with 20 points for each additional nine. The curve ends earlier if
    /// there are too few samples: p99.9 needs 1,000.
    pub(crate) fn percentiles(&self) -> Vec<Percentile> {
        let one_in = (0..=80).map(|step| 10f64.powf(f64::from(step) / 20.0));
        let point = |one_in: f64| {
            let quantile = 1.0 - 1.0 / one_in;
            Percentile(quantile * 100.0, micros(self.0.value_at_quantile(quantile)))
        };
        one_in.take_while(|one_in| one_in.round() <= self.0.len() as f64).map(point).collect()
    }

    /// Returns a compact copy that can be merged later without loss.
    pub(crate) fn distribution(&self) -> Distribution {
        Distribution(
            self.0.iter_recorded().map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value())).collect(),
        )
    }
}

/// The buckets of a histogram that have samples, each as a latency in nanoseconds and a count.
#[derive(Debug, Clone, Default)]
pub(crate) struct Distribution(Vec<(u64, u64)>);

#[cfg(test)]
impl Distribution {
    pub(crate) fn constant(latency_us: u64, count: u64) -> Self {
        Self(vec![(latency_us * 1000, count)])
    }
}

/// A percentile, and its latency in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Percentile(f64, f64);

/// The reported latency quantiles, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct LatencySummary {
    pub(crate) count: u64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
    pub(crate) p9999_us: f64,
    pub(crate) max_us: f64,
}

/// The median, minimum and maximum of several repetitions.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Summarizes `values`. Returns `None` if there are none.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<f64> = values.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let min = *sorted.first()?;
        let max = *sorted.last()?;
        let middle = sorted.len() / 2;
        let median =
            if sorted.len() % 2 == 1 { sorted[middle] } else { f64::midpoint(sorted[middle - 1], sorted[middle]) };
        assert!(min <= median && median <= max, "the median lies between the extremes");
        Some(Self { median, min, max })
    }

    /// Returns the range as a fraction of the median: 0.1 means 10%.
    pub(crate) fn relative(&self) -> f64 {
        if self.median == 0.0 { 0.0 } else { (self.max - self.min) / self.median }
    }
}

/// Returns `numerator / denominator`, or `None` if the result is not finite.
pub(crate) fn ratio(numerator: f64, denominator: f64) -> Option<f64> {
    let ratio = numerator / denominator;
    ratio.is_finite().then_some(ratio)
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX).max(1)
}

fn micros(nanos: u64) -> f64 {
    nanos as f64 / 1e3
}

/// The upper bound of the histogram. Requests are abandoned long before this.
const LATENCY_MAX: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_of_an_odd_count_is_the_middle_and_of_an_even_count_the_mean() {
        assert_eq!(Spread::of([3.0, 1.0, 9.0]), Some(Spread { median: 3.0, min: 1.0, max: 9.0 }));
        assert_eq!(Spread::of([4.0, 1.0, 2.0, 9.0]), Some(Spread { median: 3.0, min: 1.0, max: 9.0 }));
        assert_eq!(Spread::of([]), None);
    }

    #[test]
    fn the_spread_is_relative_to_the_median() {
        let spread = Spread::of([90.0, 100.0, 110.0]).expect("three values");
        assert!((spread.relative() - 0.2).abs() < 1e-9);
    }

    #[test]
    fn ratio_with_a_zero_denominator_is_none() {
        assert_eq!(ratio(6.0, 3.0), Some(2.0));
        assert_eq!(ratio(6.0, 0.0), None);
        assert_eq!(ratio(0.0, 0.0), None);
    }

    #[test]
    fn a_distribution_loses_nothing() {
        let mut latencies = Latencies::new();
        (1..=5000).for_each(|n| latencies.record(Duration::from_nanos(n * n * n)));
        assert_eq!(Latencies::merged([&latencies.distribution()]).percentiles(), latencies.percentiles());
    }

    #[test]
    fn the_percentile_curve_ends_at_p99_99_or_where_the_samples_end() {
        for (count, last) in [(0, None), (1000, Some(99.9)), (10_000, Some(99.99)), (1_000_000, Some(99.99))] {
            let curve = Latencies::merged([&Distribution::constant(5, count)]).percentiles();
            assert_eq!(curve.last().map(|point| (point.0 * 1e4).round() / 1e4), last, "{count} samples");
        }
    }

    #[test]
    fn quantiles_have_three_significant_digits() {
        let mut latencies = Latencies::new();
        assert_eq!(latencies.summary(), None);
        for us in 1..=1000 {
            latencies.record(Duration::from_micros(us));
        }
        let mut twice = latencies.clone();
        twice.merge(&latencies);
        let summary = twice.summary().expect("recorded");
        assert_eq!(summary.count, 2000);
        for (got, want) in [(summary.p50_us, 500.0), (summary.p99_us, 990.0), (summary.p999_us, 999.0)] {
            assert!((got - want).abs() <= want * 2e-3, "{got} is not {want}");
        }
    }
}
