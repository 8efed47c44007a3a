//! The wall clock, for timestamps that clients and operators see. Intervals use a monotonic clock instead.

use std::time::{SystemTime, UNIX_EPOCH};

use engine::driver::cluster_clock;
pub use engine::driver::cluster_clock::now_ms;

/// Returns a health condition if the system clock is skewed from the cluster clock.
#[must_use]
pub fn skew_condition() -> Option<String> {
    let cluster_ms = cluster_clock::cluster_ms()?;
    let machine_ms = cluster_clock::system_ms();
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
    use std::time::Duration;

    use super::*;

    #[test]
    fn clock_before_1970_produces_a_warning() {
        assert_eq!(pre_epoch_warning(UNIX_EPOCH), None);
        let text = pre_epoch_warning(UNIX_EPOCH - Duration::from_secs(90)).expect("a warning");
        assert!(text.starts_with("the system clock is 90 s before 1970"), "{text}");
    }
}
