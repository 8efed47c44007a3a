//! The bound on a worker's requests that wait for other members of their consumer group.
//!
//! A waiting request holds its permit until the other members have obtained theirs, so a bound that connected members
//! can reach is a deadlock. A connection has at most one such request, and there are permits for all connections. Only
//! the requests of clients that have disconnected can use up a basin's share.

use std::cell::RefCell;
use std::rc::Rc;

use coordinators::share::BasinUsage;
use model::BasinId;

/// A worker's waiting requests.
#[derive(Default)]
pub(super) struct WaitPermits(RefCell<BasinUsage>);

/// The right of one request to wait.
pub(super) struct WaitPermit {
    permits: Rc<WaitPermits>,
    basin: BasinId,
}

impl WaitPermits {
    /// Returns a permit, unless the basin has used up its share.
    pub(super) fn try_acquire(self: &Rc<Self>, basin: BasinId, connections_max: usize) -> Option<WaitPermit> {
        let mut usage = self.0.borrow_mut();
        usage.may_take(basin, connections_max.saturating_mul(PERMITS_PER_CONNECTION)).then(|| {
            usage.take(basin, 1);
            WaitPermit { permits: Rc::clone(self), basin }
        })
    }
}

impl Drop for WaitPermit {
    fn drop(&mut self) {
        self.permits.0.borrow_mut().release(self.basin, 1);
    }
}

const PERMITS_PER_CONNECTION: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_basin_has_room_for_all_connections_and_leaves_room_for_others() {
        let permits = Rc::new(WaitPermits::default());
        let held: Vec<_> = std::iter::from_fn(|| permits.try_acquire(BasinId(1), 100)).collect();
        assert!(held.len() >= 100 && permits.try_acquire(BasinId(2), 100).is_some());
        drop(held);
        assert_eq!(permits.0.borrow().total(), 0);
    }
}
