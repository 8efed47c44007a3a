//! The bound on a worker's requests that wait for other members of their consumer group.
//!
//! A waiting request holds its permit until the other members have obtained theirs, so a bound that connected members
//! can reach is a deadlock. A connection has at most one such request, and there are permits for all connections. Only
//! the requests of clients that have disconnected can use up a holder's share.

use std::cell::OnceCell;

use model::{Holder, Pool};
use node::pool::{Permit, Permits};

/// A worker's waiting requests.
#[derive(Default)]
pub(super) struct WaitPermits(OnceCell<Permits>);

impl WaitPermits {
    /// Returns the right of one request to wait, unless the holder has used up its share.
    pub(super) fn try_acquire(&self, holder: Holder, connections_max: usize) -> Option<Permit> {
        let capacity = connections_max.saturating_mul(PERMITS_PER_CONNECTION);
        self.0.get_or_init(|| Permits::new(Pool::GroupWaits, capacity)).try_acquire(holder)
    }
}

const PERMITS_PER_CONNECTION: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_holder_has_room_for_all_connections_and_leaves_room_for_others() {
        let permits = WaitPermits::default();
        let fill = || std::iter::from_fn(|| permits.try_acquire(Holder(2), 100)).collect::<Vec<_>>();
        let held = fill();
        let held_count = held.len();
        assert!(held_count >= 100 && permits.try_acquire(Holder(3), 100).is_some());
        drop(held);
        assert_eq!(fill().len(), held_count);
    }
}
