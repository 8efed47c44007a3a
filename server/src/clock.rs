//! The wall clock, for what is compared with times of clients and operators. Intervals are measured by other means.

use std::time::{SystemTime, UNIX_EPOCH};

use engine::driver::wall;
pub(crate) use engine::driver::wall::now_ms;

/// What to tell an operator while the machine's clock is not that of its cluster.
#[must_use]
pub(crate) fn condition() -> Option<String> {
    let (agreed_ms, machine_ms) = (wall::agreed_ms()?, wall::machine_ms());
    let apart_ms = Some(machine_ms.abs_diff(agreed_ms)).filter(|apart_ms| *apart_ms > wall::APART_MS_MAX)?;
    let (seconds, way) = (apart_ms / 1000, if machine_ms > agreed_ms { "ahead of" } else { "behind" });
    Some(format!(
        "the clock of its machine is {seconds} s {way} the other nodes, and it goes by theirs: have NTP set it"
    ))
}

/// What to tell an operator whose clock says `now`.
#[must_use]
pub(crate) fn notice(now: SystemTime) -> Option<String> {
    let before = UNIX_EPOCH.duration_since(now).ok().filter(|before| !before.is_zero())?;
    Some(format!(
        "the clock of this machine stands {} s before 1970: until it is set, nobody is served",
        before.as_secs()
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_clock_before_1970_is_told_of() {
        assert_eq!(notice(UNIX_EPOCH), None);
        let text = notice(UNIX_EPOCH - Duration::from_secs(90)).expect("a notice");
        assert!(text.starts_with("the clock of this machine stands 90 s before 1970"), "{text}");
    }
}
