//! Value types for stream leases: holder, duration and status.

use std::fmt;
use std::ops::RangeInclusive;

/// The name that a lease holder chooses for itself: 1 to 64 bytes without control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseHolder(Box<str>);

impl LeaseHolder {
    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<&str> for LeaseHolder {
    type Error = InvalidLease;

    fn try_from(text: &str) -> Result<Self, InvalidLease> {
        if (1..=HOLDER_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control) {
            Ok(Self(text.into()))
        } else {
            Err(InvalidLease("lease holder must be 1 to 64 bytes of text without control characters"))
        }
    }
}

/// Time for which a lease stays valid without renewal, in milliseconds. Ranges from one second to one hour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseDuration(u32);

impl LeaseDuration {
    /// Returns the duration in milliseconds.
    #[must_use]
    pub const fn as_ms(self) -> u32 {
        self.0
    }
}

impl TryFrom<u64> for LeaseDuration {
    type Error = InvalidLease;

    fn try_from(ms: u64) -> Result<Self, InvalidLease> {
        let error = InvalidLease("lease duration must be between 1000 and 3600000 ms");
        if !DURATION_MS.contains(&ms) {
            return Err(error);
        }
        u32::try_from(ms).map(Self).map_err(|_| error)
    }
}

/// Status of a stream's lease. It does not reveal the fencing token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseInfo {
    /// Current holder.
    pub holder: LeaseHolder,
    /// Time for which the lease stays valid without renewal.
    pub duration: LeaseDuration,
    /// A number that grows with each grant of this stream's lease, also across a restore. It is not consecutive.
    pub generation: u64,
    /// Time until the lease expires, in milliseconds.
    pub expires_in_ms: u64,
}

/// The reason why a lease request is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidLease(&'static str);

impl fmt::Display for InvalidLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for InvalidLease {}

const HOLDER_BYTES_MAX: usize = 64;
const DURATION_MS: RangeInclusive<u64> = 1000..=3_600_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_and_duration_bounds_are_enforced() {
        let long = "x".repeat(65);
        for (holder, ok) in
            [("w", true), (&long[..64], true), ("é", true), ("", false), (&long, false), ("a\nb", false)]
        {
            assert_eq!(LeaseHolder::try_from(holder).is_ok(), ok, "{holder:?}");
        }
        for (ms, ok) in
            [(999, false), (1000, true), (3_600_000, true), (3_600_001, false), (u64::MAX, false), (0, false)]
        {
            assert_eq!(LeaseDuration::try_from(ms).map(|d| u64::from(d.as_ms())).ok(), ok.then_some(ms));
        }
    }
}
