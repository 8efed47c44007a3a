//! Checks of the bounds of a duration. Their messages begin with `<setting> is `, like those of `check`.

use std::ops::RangeInclusive;

use anyhow::ensure;
use commands::duration::Period;

/// Checks that the value of the setting `name` is within `allowed`.
pub(super) fn check_within(name: &str, value: Period, allowed: RangeInclusive<Period>) -> anyhow::Result<()> {
    ensure!(allowed.contains(&value), "{name} is {value}, but must be from {} to {}", allowed.start(), allowed.end());
    Ok(())
}

/// Checks that the value of the setting `name` is at least `min`.
pub(super) fn check_at_least(name: &str, value: Period, min: Period) -> anyhow::Result<()> {
    ensure!(value >= min, "{name} is {value}, but must be at least {min}");
    Ok(())
}
