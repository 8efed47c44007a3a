//! The bound on the downloads that scatter-gather reads make beyond their first chunk.
//!
//! Nothing waits for the pool. A read without room covers fewer chunks, and at least one.

use std::sync::{Mutex, MutexGuard, PoisonError};

use model::Holder;
use model::pool::Usage;

/// The memory in bytes of all such downloads of a process.
pub const FETCH_POOL_BYTES: usize = 32 << 20;

/// The bytes that each holder's downloads take.
#[derive(Debug, Default)]
pub(crate) struct FetchPool(Mutex<Usage>);

/// The part of the pool that one read has. Dropping it returns that part.
pub(crate) struct Reservation<'a> {
    pool: &'a FetchPool,
    holder: Holder,
    bytes: usize,
}

impl FetchPool {
    /// Returns an empty reservation.
    pub(crate) const fn reserve(&self, holder: Holder) -> Reservation<'_> {
        Reservation { pool: self, holder, bytes: 0 }
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reservation<'_> {
    /// Adds a download of `bytes`, unless the holder would have more than three quarters of what the others leave.
    pub(crate) fn try_add(&mut self, bytes: u64) -> bool {
        let bytes = usize::try_from(bytes).unwrap_or(FETCH_POOL_BYTES).max(DOWNLOAD_BYTES_MIN);
        let mut usage = self.pool.usage();
        let held = usage.held(self.holder);
        let fits = held + bytes <= (FETCH_POOL_BYTES + held - usage.total()) / 4 * 3;
        if fits {
            usage.take(self.holder, bytes);
            self.bytes += bytes;
        }
        fits
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.pool.usage().release(self.holder, self.bytes);
    }
}

/// The least that a download takes, so that the pool also bounds the number of requests.
const DOWNLOAD_BYTES_MIN: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use model::BasinId;

    use super::*;

    fn fill(reservation: &mut Reservation<'_>) -> usize {
        std::iter::repeat_with(|| reservation.try_add(0)).take_while(|fits| *fits).count()
    }

    #[test]
    fn a_holder_leaves_room_for_the_next_one() {
        let pool = FetchPool::default();
        let other = Holder::ANONYMOUS.or_basin(BasinId(1));
        let mut greedy = pool.reserve(Holder::ROOT);
        assert_eq!(fill(&mut greedy), 192);
        assert_eq!(fill(&mut pool.reserve(Holder::ROOT)), 0);
        assert_eq!(fill(&mut pool.reserve(other)), 48);
        drop(greedy);
        assert_eq!(fill(&mut pool.reserve(other)), 192);
    }
}
