//! Exponential backoff without a clock, so that the deterministic core can use it.

/// The pause after repeated failures. It starts at `MIN`, and doubles up to `MAX`. Its user chooses the unit.
#[derive(Debug, Clone, Copy, Default)]
pub struct Backoff<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> Backoff<MIN, MAX> {
    /// Counts a failure, and returns the pause that must follow it.
    pub fn increase(&mut self) -> u64 {
        self.0 = self.0.saturating_mul(2).clamp(MIN, MAX);
        self.0
    }

    /// Forgets all failures.
    pub const fn reset(&mut self) {
        self.0 = 0;
    }

    /// Returns the pause after the latest failure, or 0 if there was none.
    #[must_use]
    pub const fn current(self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_within_its_bounds_until_it_is_reset() {
        let mut backoff = Backoff::<10, 50>::default();
        assert_eq!([(); 5].map(|()| backoff.increase()), [10, 20, 40, 50, 50]);
        backoff.reset();
        assert_eq!(backoff.current(), 0);
        assert_eq!(backoff.increase(), 10);
    }
}
