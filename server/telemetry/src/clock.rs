//! The wall clock, for timestamps that clients and operators see. Intervals use a monotonic clock instead.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use engine::driver::cluster_clock::{self, STEP_DELAY, StepGuard, WallClock};
pub use engine::driver::cluster_clock::{latest_ms, now_ms};

/// Follows the system clock, and logs its large steps.
#[derive(Debug, Default)]
pub struct ClockMonitor {
    guard: StepGuard,
    is_step_logged: bool,
}

impl ClockMonitor {
    /// Reads the system clock. A server calls this several times per second.
    pub fn update(&mut self) {
        cluster_clock::follow_system_clock(&mut self.guard);
        let condition = step_condition();
        match &condition {
            Some(detail) if !self.is_step_logged => tracing::warn!(%detail, "clock step detected"),
            None if self.is_step_logged => tracing::info!("clock step ended; using the system clock again"),
            Some(_) | None => {}
        }
        self.is_step_logged = condition.is_some();
    }
}

/// Returns the same time as [`now_ms`].
#[must_use]
pub fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(now_ms())
}

/// Returns a health condition while a large step of the system clock is being delayed.
#[must_use]
pub fn step_condition() -> Option<String> {
    let step_ms = cluster_clock::delayed_step_ms()?;
    Some(format!(
        "the system clock has jumped {} s {}. Timestamps and retention follow a jump once it has lasted for {} \
         minutes. If the new time is wrong, correct it before then, and do not restart the server. If it is right, \
         restart the server now, or most nodes of a cluster",
        step_ms.unsigned_abs() / 1000,
        if step_ms > 0 { "ahead" } else { "back" },
        STEP_DELAY.as_secs() / 60,
    ))
}

/// Returns a health condition if the system clock is skewed from the cluster clock.
#[must_use]
pub fn skew_condition() -> Option<String> {
    let cluster_ms = WallClock::System.cluster_ms()?;
    let machine_ms = WallClock::System.local_ms();
    let skew_ms = Some(machine_ms.abs_diff(cluster_ms)).filter(|skew_ms| *skew_ms > cluster_clock::SKEW_MS_MAX)?;
    let seconds = skew_ms / 1000;
    let direction = if machine_ms > cluster_ms { "ahead of" } else { "behind" };
    Some(format!(
        "the system clock is {seconds} s {direction} the other nodes, so this node uses the cluster clock instead. \
         Synchronize the system clock with NTP"
    ))
}

/// Returns a warning for the operator if `now` is before the Unix epoch.
#[must_use]
pub fn pre_epoch_warning(now: SystemTime) -> Option<String> {
    let before = UNIX_EPOCH.duration_since(now).ok().filter(|before| !before.is_zero())?;
    Some(format!(
        "the system clock is {} s before 1970: no requests are served until the clock is set",
        before.as_secs()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_before_1970_produces_a_warning() {
        assert_eq!(pre_epoch_warning(UNIX_EPOCH), None);
        let text = pre_epoch_warning(UNIX_EPOCH - Duration::from_secs(90)).expect("a warning");
        assert!(text.starts_with("the system clock is 90 s before 1970"), "{text}");
    }
}
