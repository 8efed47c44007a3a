//! The ratio of two sets of repetitions, with its 95 % confidence interval.
//!
//! Benchmark noise is multiplicative, so the method works on logarithms. The ratio is that of the geometric means, and
//! the interval is Welch's t interval for the difference of the mean logarithms. It assumes independent repetitions
//! with roughly log-normal values, but neither equal variances nor equal counts.

/// The estimate of B / A.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Ratio {
    pub(crate) a: f64,
    pub(crate) b: f64,
    /// The bounds of the ratio. Absent if a side has fewer than [`REPETITIONS_MIN`] values, or no value varies.
    pub(crate) interval: Option<(f64, f64)>,
}

impl Ratio {
    /// Estimates the ratio. Returns `None` unless both sides have values, and all are positive.
    pub(crate) fn estimate(a: &[f64], b: &[f64]) -> Option<Self> {
        let a = LogSample::of(a)?;
        let b = LogSample::of(b)?;
        let difference = b.mean - a.mean;
        let interval = margin(a, b).map(|margin| ((difference - margin).exp(), (difference + margin).exp()));
        Some(Self { a: a.mean.exp(), b: b.mean.exp(), interval })
    }

    pub(crate) fn value(&self) -> f64 {
        self.b / self.a
    }
}

/// Two repetitions can agree by chance, and would then give a narrow interval.
pub(crate) const REPETITIONS_MIN: usize = 3;

/// The logarithms of positive values.
#[derive(Debug, Clone, Copy)]
struct LogSample {
    count: usize,
    mean: f64,
    /// The estimated variance of `mean`.
    mean_variance: f64,
}

impl LogSample {
    fn of(values: &[f64]) -> Option<Self> {
        if values.is_empty() || !values.iter().all(|value| value.is_finite() && *value > 0.0) {
            return None;
        }
        let count = values.len() as f64;
        let mean = values.iter().map(|value| value.ln()).sum::<f64>() / count;
        let squares: f64 = values.iter().map(|value| (value.ln() - mean).powi(2)).sum();
        Some(Self { count: values.len(), mean, mean_variance: squares / (count - 1.0).max(1.0) / count })
    }
}

/// Returns half the width of the interval of the difference of the means.
fn margin(a: LogSample, b: LogSample) -> Option<f64> {
    let variance = a.mean_variance + b.mean_variance;
    if a.count.min(b.count) < REPETITIONS_MIN || variance < VARIANCE_MIN {
        return None;
    }
    // The Welch-Satterthwaite equation.
    let share = |sample: LogSample| sample.mean_variance.powi(2) / (sample.count - 1) as f64;
    Some(t_quantile(variance.powi(2) / (share(a) + share(b))) * variance.sqrt())
}

/// Returns the 97.5th percentile of Student's t distribution. It rounds `degrees` down, which widens the interval.
fn t_quantile(degrees: f64) -> f64 {
    let row = T_QUANTILES.iter().rfind(|(row_degrees, _)| *row_degrees <= degrees + 1e-9);
    row.unwrap_or(&T_QUANTILES[0]).1
}

/// A smaller variance is a rounding error of identical values.
const VARIANCE_MIN: f64 = 1e-24;
/// Degrees of freedom, and the percentile.
const T_QUANTILES: [(f64, f64); 16] = [
    (2.0, 4.303),
    (3.0, 3.182),
    (4.0, 2.776),
    (5.0, 2.571),
    (6.0, 2.447),
    (7.0, 2.365),
    (8.0, 2.306),
    (9.0, 2.262),
    (10.0, 2.228),
    (12.0, 2.179),
    (15.0, 2.131),
    (20.0, 2.086),
    (30.0, 2.042),
    (40.0, 2.021),
    (60.0, 2.000),
    (120.0, 1.980),
];

#[cfg(test)]
mod tests {
    use std::f64::consts::TAU;

    use super::*;

    #[test]
    fn the_interval_matches_a_calculation_by_hand() {
        // The means of the logarithms are 2 and 4, each with a variance of 1/3. There are 4 degrees of freedom.
        let ratio = Ratio::estimate(&[1.0, 2.0, 3.0].map(f64::exp), &[3.0, 4.0, 5.0].map(f64::exp)).expect("positive");
        let (low, high) = ratio.interval.expect("three repetitions");
        assert!((ratio.value().ln() - 2.0).abs() < 1e-9);
        assert!((low.ln() + 0.2666).abs() < 1e-3 && (high.ln() - 4.2666).abs() < 1e-3, "{low} {high}");
    }

    #[test]
    fn the_interval_contains_the_true_ratio_in_about_95_percent_of_experiments() {
        let mut state = 1u64;
        let mut uniform = move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            ((state >> 11) + 1) as f64 / (1u64 << 53) as f64
        };
        // The Box-Muller transform.
        let mut normal = move || (-2.0 * uniform().ln()).sqrt() * (TAU * uniform()).cos();
        for (count_a, count_b, sigma_b) in [(5, 5, 0.1), (3, 3, 0.1), (4, 12, 0.3), (50, 50, 0.02)] {
            let covers = |_: &u32| {
                let a: Vec<f64> = (0..count_a).map(|_| 100.0 * (0.1 * normal()).exp()).collect();
                let b: Vec<f64> = (0..count_b).map(|_| 120.0 * (sigma_b * normal()).exp()).collect();
                let (low, high) = Ratio::estimate(&a, &b).and_then(|ratio| ratio.interval).expect("an interval");
                (low..=high).contains(&1.2)
            };
            let covered = (0..4000).filter(covers).count();
            assert!((3760..=3940).contains(&covered), "{covered} of 4000 with {count_a} and {count_b} repetitions");
        }
    }

    #[test]
    fn too_few_or_identical_repetitions_have_a_ratio_but_no_interval() {
        for a in [&[10.0][..], &[5.0, 20.0], &[10.0, 10.0, 10.0]] {
            let ratio = Ratio::estimate(a, &[30.0, 30.0, 30.0]).expect("positive");
            assert!((ratio.value() - 3.0).abs() < 1e-9);
            assert_eq!(ratio.interval, None, "{a:?}");
        }
    }

    #[test]
    fn missing_or_zero_values_have_no_ratio() {
        assert_eq!(Ratio::estimate(&[], &[1.0]), None);
        assert_eq!(Ratio::estimate(&[1.0], &[1.0, 0.0]), None);
    }
}
