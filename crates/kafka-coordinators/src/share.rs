//! Fair sharing of a bounded resource among basins, so that one tenant cannot take all of it.
//!
//! A basin may hold four times as much as remains free. One basin thus gets four fifths of the resource, and a second
//! one four fifths of the rest.

use std::collections::BTreeMap;

use model::BasinId;

/// Returns how much more a basin may take, if it holds `held` and `free` is unused.
#[must_use]
pub const fn share_left(held: usize, free: usize) -> usize {
    free.saturating_mul(HELD_PER_FREE).saturating_sub(held).div_ceil(HELD_PER_FREE + 1)
}

/// The amounts of one resource that the basins hold.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BasinUsage {
    /// No amount is 0.
    held: BTreeMap<BasinId, usize>,
    total: usize,
}

impl BasinUsage {
    /// Returns the usage of a resource that is entirely free.
    #[must_use]
    pub const fn new() -> Self {
        Self { held: BTreeMap::new(), total: 0 }
    }

    /// Returns the amount that all basins hold together.
    #[must_use]
    pub const fn total(&self) -> usize {
        self.total
    }

    /// Returns the amount that one basin holds.
    #[must_use]
    pub fn held(&self, basin: BasinId) -> usize {
        self.held.get(&basin).copied().unwrap_or(0)
    }

    /// Returns true if a basin may take more of a resource of size `total_max`.
    #[must_use]
    pub fn may_take(&self, basin: BasinId, total_max: usize) -> bool {
        share_left(self.held(basin), total_max.saturating_sub(self.total)) > 0
    }

    /// Records that a basin has taken an amount.
    pub fn take(&mut self, basin: BasinId, amount: usize) {
        self.set(basin, self.held(basin) + amount);
    }

    /// Records that a basin has returned an amount that it took.
    pub fn release(&mut self, basin: BasinId, amount: usize) {
        self.set(basin, self.held(basin) - amount);
    }

    fn set(&mut self, basin: BasinId, amount: usize) {
        let before = if amount == 0 { self.held.remove(&basin) } else { self.held.insert(basin, amount) };
        self.total = self.total - before.unwrap_or(0) + amount;
    }
}

const HELD_PER_FREE: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_basin_leaves_a_fifth_of_what_it_finds() {
        let mut usage = BasinUsage::new();
        for basin in [1, 2, 3].map(BasinId) {
            while usage.may_take(basin, 1_000) {
                usage.take(basin, 1);
            }
        }
        assert_eq!([1, 2, 3].map(|basin| usage.held(BasinId(basin))), [800, 160, 32]);
        usage.release(BasinId(1), 800);
        assert_eq!((usage.total(), usage.held.len()), (192, 2));
    }
}
