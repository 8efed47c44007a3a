//! Detection of large steps of the system clock, by comparison with the monotonic clock.
//!
//! A forward step expires records, and moves the timestamps of streams into the future. After a backward step, new
//! records would expire when the clock returns. Either step is therefore trusted only once it has lasted.
//!
//! That includes a step that looks like a correction. A clock with two competing sources steps back and forth, and
//! nothing shows which of them is right.

use std::time::Duration;

/// The largest step of the system clock that takes effect at once, in milliseconds.
pub const STEP_MS_MAX: u64 = 60_000;
/// The time for which a larger step must last before it takes effect.
pub const STEP_DELAY: Duration = Duration::from_secs(600);
/// A clock that reads less than this, the start of 2025, has never been set. Its correction takes effect at once.
const PLAUSIBLE_MS_MIN: i64 = 1_735_689_600_000;

/// Decides which origin of the system clock to trust.
#[derive(Debug, Default)]
pub struct StepGuard {
    trusted_origin_ms: Option<i64>,
    step: Option<Step>,
}

#[derive(Debug, Clone, Copy)]
struct Step {
    origin_ms: i64,
    /// The uptime at which this origin was first seen.
    since_ms: i64,
}

impl StepGuard {
    /// Takes a reading of both clocks, and returns the trusted origin. A step must last for `delay`.
    pub(super) fn observe(&mut self, system_ms: i64, uptime_ms: i64, delay: Duration) -> Option<i64> {
        let origin_ms = system_ms - uptime_ms;
        let is_near = |other_ms: i64| other_ms.abs_diff(origin_ms) <= STEP_MS_MAX;
        let earlier = self.step.take().filter(|step| is_near(step.origin_ms));
        let step = earlier.unwrap_or(Step { origin_ms, since_ms: uptime_ms });
        let has_lasted = Duration::from_millis(uptime_ms.abs_diff(step.since_ms)) >= delay;
        if system_ms < PLAUSIBLE_MS_MIN {
            return self.trusted_origin_ms;
        }
        if has_lasted || self.trusted_origin_ms.is_none_or(is_near) {
            self.trusted_origin_ms = Some(origin_ms);
        } else {
            self.step = Some(step);
        }
        self.trusted_origin_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT_MS: i64 = 1_800_000_000_000;
    const DAY_MS: i64 = 86_400_000;

    /// Takes pairs of the uptime in minutes and the error of the system clock. Returns the error of the trusted clock.
    fn trusted_errors<const N: usize>(readings: [(i64, i64); N]) -> [i64; N] {
        let mut guard = StepGuard::default();
        readings.map(|(minutes, error_ms)| {
            let uptime_ms = minutes * 60_000;
            let trusted_ms = guard.observe(BOOT_MS + uptime_ms + error_ms, uptime_ms, STEP_DELAY);
            trusted_ms.map_or(error_ms, |origin_ms| origin_ms - BOOT_MS)
        })
    }

    #[test]
    fn a_step_in_either_direction_takes_effect_after_ten_minutes() {
        for step_ms in [DAY_MS, -DAY_MS] {
            assert_eq!(trusted_errors([(0, 0), (11, step_ms), (20, step_ms), (21, step_ms)]), [0, 0, 0, step_ms]);
        }
    }

    #[test]
    fn a_step_that_looks_like_a_correction_is_delayed_too() {
        assert_eq!(trusted_errors([(0, 0), (1, -DAY_MS), (2, 0)]), [0; 3]);
        assert_eq!(trusted_errors([(0, DAY_MS), (1, 0), (11, 0), (12, DAY_MS)]), [DAY_MS, DAY_MS, 0, 0]);
    }

    #[test]
    fn each_new_step_gets_the_whole_delay() {
        assert_eq!(trusted_errors([(0, 0), (1, DAY_MS), (2, 0), (12, DAY_MS)]), [0; 4]);
        assert_eq!(trusted_errors([(0, 0), (1, DAY_MS), (11, 30 * DAY_MS)]), [0; 3]);
    }

    #[test]
    fn small_corrections_and_a_suspension_are_no_steps() {
        assert_eq!(trusted_errors([(0, 0), (1, 50_000), (100_000, 100_000)]), [0, 50_000, 100_000]);
    }

    #[test]
    fn a_clock_that_was_never_set_is_never_trusted() {
        assert_eq!(trusted_errors([(0, -BOOT_MS), (1, 0), (2, -BOOT_MS), (20, -BOOT_MS)]), [-BOOT_MS, 0, 0, 0]);
    }
}
