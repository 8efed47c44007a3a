//! Eviction policy for a full memory pool: close the largest connections whose clients are stalled, until enough memory
//! is free.

use std::rc::Rc;

use super::{Ledger, Party, Pool};

/// The memory that closing a connection would release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Holder {
    /// The connection ID.
    pub(crate) connection: u64,
    /// Bytes that the connection holds in the pool.
    pub(crate) held: usize,
    /// Bytes without progress for [`STALL_SECS`].
    pub(crate) still: u64,
    /// Bytes that wait for the client, regardless of age.
    pub(crate) waiting: u64,
}

impl Holder {
    /// Returns the candidate for a connection, or `None` if the connection holds nothing in `pool`.
    #[must_use]
    pub(crate) fn of(connection: u64, party: &Party, pool: Pool) -> Option<Self> {
        let account = party.account();
        let held = account.held.of(pool);
        if held == 0 {
            return None;
        }
        let now = party.ledger.seconds();
        let (still, waiting) = match pool {
            // A request stays open either because its body is incomplete or because its response is unread.
            Pool::Requests => {
                let both = [&account.coming, &account.leaving];
                let still = both.iter().map(|ages| ages.older_bytes(now, STILL_SECS)).sum();
                (still, both.iter().map(|ages| ages.all_bytes()).sum())
            }
            Pool::Received | Pool::In | Pool::Answers | Pool::Sessions => {
                let ages = account.ages(pool);
                (ages.older_bytes(now, STILL_SECS), ages.all_bytes())
            }
        };
        Some(Self { connection, held, still, waiting })
    }
}

/// Selects the connections to close in a pool that has `used` of `bytes_max` bytes in use.
///
/// Stalled connections go first, largest first, until three eighths of the pool are free. If the pool is then still
/// over its limit, any connection that waits for its client may be selected.
#[must_use]
pub(crate) fn victims(mut holders: Vec<Holder>, used: usize, bytes_max: usize) -> Vec<Holder> {
    let mut left = used;
    let mut victims = Vec::new();
    holders.sort_unstable_by_key(|holder| std::cmp::Reverse((holder.still, holder.held)));
    for holder in holders.iter().filter(|holder| holder.still > 0) {
        if left <= bytes_max / 8 * 5 {
            return victims;
        }
        left = left.saturating_sub(holder.held);
        victims.push(*holder);
    }
    holders.retain(|holder| holder.still == 0 && holder.waiting > 0);
    holders.sort_unstable_by_key(|holder| std::cmp::Reverse((holder.waiting, holder.held)));
    for holder in holders {
        if left <= bytes_max {
            break;
        }
        left = left.saturating_sub(holder.held);
        victims.push(holder);
    }
    victims
}

impl Ledger {
    /// Waits until pools need eviction, and returns those pools.
    pub(crate) async fn pressed(self: &Rc<Self>) -> Vec<Pool> {
        loop {
            let pressed: Vec<_> = Pool::ALL.into_iter().filter(|pool| self.at(*pool).is_pressed.take()).collect();
            if !pressed.is_empty() {
                return pressed;
            }
            self.pressed.notified().await;
        }
    }
}

/// A client without progress for this many seconds is stalled. The resolution is two seconds.
pub(crate) const STILL_SECS: u32 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(connection: u64, held: usize, still: u64, waiting: u64) -> Holder {
        Holder { connection, held, still, waiting }
    }

    fn cut(holders: &[Holder], used: usize) -> Vec<u64> {
        victims(holders.to_vec(), used, 1600).iter().map(|victim| victim.connection).collect()
    }

    #[test]
    fn the_largest_that_stand_still_are_cut_until_there_is_room() {
        let holders =
            [holder(1, 900, 0, 900), holder(2, 100, 100, 100), holder(3, 300, 300, 300), holder(4, 50, 50, 50)];
        assert_eq!(cut(&holders, 1300), [3]);
        assert_eq!(cut(&holders, 1350), [3, 2]);
        assert!(cut(&holders, 1000).is_empty(), "enough memory is free");
    }

    #[test]
    fn who_makes_progress_is_cut_only_beyond_the_limit() {
        let holders = [holder(1, 900, 0, 900), holder(2, 800, 0, 800), holder(3, 500, 0, 0)];
        assert!(cut(&holders, 1600).is_empty());
        assert_eq!(cut(&holders, 2200), [1]);
        assert!(cut(&[holder(3, 2500, 0, 0)], 2500).is_empty(), "the connection waits for the log, not for its client");
    }
}
