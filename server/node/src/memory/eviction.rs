//! Eviction policy for a full memory pool: close the largest connections whose clients are stalled, until enough memory
//! is free.

use std::rc::Rc;

use super::{BudgetClient, MemoryPool, WorkerMemoryBudget};

/// The memory that closing a connection would release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EvictionCandidate {
    /// The connection ID.
    pub(crate) connection: u64,
    /// Bytes that the connection holds in the pool.
    pub(crate) held: usize,
    /// Bytes without progress for [`STALL_SECS`].
    pub(crate) stalled: u64,
    /// Bytes that wait for the client, regardless of age.
    pub(crate) waiting: u64,
}

impl EvictionCandidate {
    /// Returns the candidate for a connection, or `None` if the connection holds nothing in `pool`.
    #[must_use]
    pub(crate) fn for_connection(connection: u64, budget_client: &BudgetClient, pool: MemoryPool) -> Option<Self> {
        let account = budget_client.account();
        let held = account.held.get(pool);
        if held == 0 {
            return None;
        }
        let now = budget_client.budget.seconds();
        let (stalled, waiting) = match pool {
            // A request stays open either because its body is incomplete or because its response is unread.
            MemoryPool::Requests => {
                let both = [&account.inbound_stalls, &account.outbound_stalls];
                let stalled = both.iter().map(|ages| ages.older_bytes(now, STALL_SECS)).sum();
                (stalled, both.iter().map(|ages| ages.all_bytes()).sum())
            }
            MemoryPool::Received | MemoryPool::Inbound | MemoryPool::Responses | MemoryPool::Sessions => {
                let ages = account.stall_ages(pool);
                (ages.older_bytes(now, STALL_SECS), ages.all_bytes())
            }
        };
        Some(Self { connection, held, stalled, waiting })
    }
}

/// Selects the connections to close in a pool that has `used` of `bytes_max` bytes in use.
///
/// Stalled connections go first, largest first, until three eighths of the pool are free. If the pool is then still
/// over its limit, any connection that waits for its client may be selected.
#[must_use]
pub(crate) fn select_victims(
    mut candidates: Vec<EvictionCandidate>,
    used: usize,
    bytes_max: usize,
) -> Vec<EvictionCandidate> {
    let mut remaining = used;
    let mut victims = Vec::new();
    candidates.sort_unstable_by_key(|candidate| std::cmp::Reverse((candidate.stalled, candidate.held)));
    for candidate in candidates.iter().filter(|candidate| candidate.stalled > 0) {
        if remaining <= bytes_max - bytes_freed_by_eviction(bytes_max) {
            return victims;
        }
        remaining = remaining.saturating_sub(candidate.held);
        victims.push(*candidate);
    }
    candidates.retain(|candidate| candidate.stalled == 0 && candidate.waiting > 0);
    candidates.sort_unstable_by_key(|candidate| std::cmp::Reverse((candidate.waiting, candidate.held)));
    for candidate in candidates {
        if remaining <= bytes_max {
            break;
        }
        remaining = remaining.saturating_sub(candidate.held);
        victims.push(candidate);
    }
    victims
}

/// Returns the part of a pool of `bytes_max` that stalled clients cannot keep from others, in bytes.
pub(super) const fn bytes_freed_by_eviction(bytes_max: usize) -> usize {
    bytes_max / 8 * 3
}

impl WorkerMemoryBudget {
    /// Waits until pools need eviction, and returns those pools.
    pub(crate) async fn wait_for_pressure(self: &Rc<Self>) -> Vec<MemoryPool> {
        loop {
            let pools: Vec<_> =
                MemoryPool::ALL.into_iter().filter(|pool| self.pool_state(*pool).needs_eviction.take()).collect();
            if !pools.is_empty() {
                return pools;
            }
            self.eviction_requested.notified().await;
        }
    }
}

/// A client without progress for this many seconds is stalled. The resolution is two seconds.
pub(crate) const STALL_SECS: u32 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(connection: u64, held: usize, stalled: u64, waiting: u64) -> EvictionCandidate {
        EvictionCandidate { connection, held, stalled, waiting }
    }

    fn evicted(candidates: &[EvictionCandidate], used: usize) -> Vec<u64> {
        select_victims(candidates.to_vec(), used, 1600).iter().map(|victim| victim.connection).collect()
    }

    #[test]
    fn largest_stalled_connections_are_evicted_until_enough_is_free() {
        let candidates = [
            candidate(1, 900, 0, 900),
            candidate(2, 100, 100, 100),
            candidate(3, 300, 300, 300),
            candidate(4, 50, 50, 50),
        ];
        assert_eq!(evicted(&candidates, 1300), [3]);
        assert_eq!(evicted(&candidates, 1350), [3, 2]);
        assert!(evicted(&candidates, 1000).is_empty(), "enough memory is free");
    }

    #[test]
    fn progressing_connections_are_evicted_only_over_the_limit() {
        let candidates = [candidate(1, 900, 0, 900), candidate(2, 800, 0, 800), candidate(3, 500, 0, 0)];
        assert!(evicted(&candidates, 1600).is_empty());
        assert_eq!(evicted(&candidates, 2200), [1]);
        assert!(
            evicted(&[candidate(3, 2500, 0, 0)], 2500).is_empty(),
            "the connection waits for the log, not for its client"
        );
    }
}
