//! Pools: the bounded resources that all clients draw from, and the one rule by which they are shared
//! (docs/contributors/design/access.md#shares).
//!
//! The rule is a dynamic threshold. A *holder* may take a fixed percentage of what the other holders and the reserve
//! leave. One holder can therefore use nearly all of a pool, but the next one always finds room. Root has no share, and
//! can use the reserve.
//!
//! Each pool is declared in [`list`]. The code that owns the resource counts its use in a [`Usage`], and calls
//! [`Pool::room`] before it takes more.

mod holder;
pub mod list;

use std::collections::BTreeMap;

pub use self::holder::Holder;
pub use self::list::Pool;

/// The amounts of one resource that the holders have.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// No amount is 0.
    held: BTreeMap<Holder, usize>,
    total: usize,
}

/// The state of a pool, as it concerns one holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Occupancy {
    /// The size of the pool.
    pub capacity: usize,
    /// The amount that all holders have together.
    pub used: usize,
    /// The part of `used` that this holder has.
    pub held: usize,
}

impl Pool {
    /// Returns how much more `holder` may take.
    #[must_use]
    pub fn room(self, holder: Holder, Occupancy { capacity, used, held }: Occupancy) -> usize {
        let free = capacity.saturating_sub(used);
        if !holder.has_share() {
            return free;
        }
        let free = free.saturating_sub(self.reserve(capacity));
        let share = percent_of(held.saturating_add(free), self.declaration().share_percent);
        // Rounding must not keep a new holder from the last unit.
        share.max(1).saturating_sub(held).min(free)
    }

    /// Returns the amount that only root can take.
    fn reserve(self, capacity: usize) -> usize {
        let reserve_percent = self.declaration().reserve_percent;
        if capacity < RESERVING_CAPACITY_MIN || reserve_percent == 0 {
            return 0;
        }
        percent_of(capacity, reserve_percent).max(1)
    }
}

impl Usage {
    /// Returns the usage of a resource that is entirely free.
    #[must_use]
    pub const fn new() -> Self {
        Self { held: BTreeMap::new(), total: 0 }
    }

    /// Returns the amount that all holders have together.
    #[must_use]
    pub const fn total(&self) -> usize {
        self.total
    }

    /// Returns the amount that one holder has.
    #[must_use]
    pub fn held(&self, holder: Holder) -> usize {
        self.held.get(&holder).copied().unwrap_or(0)
    }

    /// Returns how much more `holder` may take, if this is the whole usage of a pool of size `capacity`.
    #[must_use]
    pub fn room(&self, pool: Pool, holder: Holder, capacity: usize) -> usize {
        pool.room(holder, Occupancy { capacity, used: self.total, held: self.held(holder) })
    }

    /// Records that a holder has taken an amount.
    pub fn take(&mut self, holder: Holder, amount: usize) {
        self.set(holder, self.held(holder) + amount);
    }

    /// Records that a holder has returned an amount that it took.
    pub fn release(&mut self, holder: Holder, amount: usize) {
        self.set(holder, self.held(holder) - amount);
    }

    /// Records that all of `part`, which this usage includes, has been returned.
    pub fn release_all(&mut self, part: &Self) {
        for (holder, amount) in &part.held {
            self.release(*holder, *amount);
        }
    }

    fn set(&mut self, holder: Holder, amount: usize) {
        let before = if amount == 0 { self.held.remove(&holder) } else { self.held.insert(holder, amount) };
        self.total = self.total - before.unwrap_or(0) + amount;
    }
}

impl Occupancy {
    /// Returns the state of a pool whose usage is counted in several parts.
    #[must_use]
    pub fn of<'a>(parts: impl IntoIterator<Item = &'a Usage>, holder: Holder, capacity: usize) -> Self {
        let mut occupancy = Self { capacity, used: 0, held: 0 };
        for part in parts {
            occupancy.used += part.total();
            occupancy.held += part.held(holder);
        }
        occupancy
    }
}

/// Counts one unit for each item.
impl FromIterator<Holder> for Usage {
    fn from_iter<I: IntoIterator<Item = Holder>>(holders: I) -> Self {
        let mut usage = Self::new();
        for holder in holders {
            usage.take(holder, 1);
        }
        usage
    }
}

/// Rounds down, and does not overflow for a pool without a limit.
const fn percent_of(amount: usize, percent: usize) -> usize {
    amount / 100 * percent + amount % 100 * percent / 100
}

/// A smaller pool has no reserve.
const RESERVING_CAPACITY_MIN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn principal(number: usize) -> Holder {
        Holder::of_principal(&format!("team-{number}").parse().expect("valid"))
    }

    /// Takes one unit at a time until there is no room, and returns their number.
    fn fill(usage: &mut Usage, pool: Pool, holder: Holder, capacity: usize) -> usize {
        let expected = usage.room(pool, holder, capacity);
        while usage.room(pool, holder, capacity) > 0 {
            usage.take(holder, 1);
        }
        assert_eq!(usage.held(holder), expected, "{pool:?}");
        expected
    }

    #[test]
    fn in_every_pool_a_principal_leaves_room_for_the_next_and_all_of_them_for_root() {
        for pool in Pool::ALL.iter().copied() {
            for capacity in [4, 10, 32, 200, 1_000] {
                let mut usage = Usage::new();
                let taken: Vec<_> = (0..200).map(|n| fill(&mut usage, pool, principal(n), capacity)).collect();
                assert!(taken[0] > 0 && taken[1] > 0, "{pool:?} of {capacity}: {taken:?}");
                let of_root = fill(&mut usage, pool, Holder::ROOT, capacity);
                assert!(of_root > 0 || pool.declaration().reserve_percent == 0, "{pool:?} of {capacity}");
                assert_eq!(usage.total(), capacity);
            }
        }
    }

    #[test]
    fn a_single_user_can_take_nearly_everything() {
        let room = |holder, capacity| Usage::new().room(Pool::Streams, holder, capacity);
        assert_eq!([Holder::ROOT, Holder::ANONYMOUS, principal(0)].map(|it| room(it, 1_000)), [1_000, 1_000, 911]);
        assert_eq!(room(principal(0), 1), 1);
        assert!(room(principal(0), usize::MAX) > usize::MAX / 10 * 9);
    }

    #[test]
    fn a_pool_above_a_lowered_limit_has_no_room() {
        let occupancy = Occupancy { capacity: 10, used: 50, held: 0 };
        assert_eq!([Holder::ROOT, principal(0)].map(|holder| Pool::Streams.room(holder, occupancy)), [0, 0]);
    }
}
