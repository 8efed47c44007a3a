//! A worker's limit on its outstanding requests to all shards, with a dynamic threshold for each shard.
//!
//! A fixed limit for each pair of a worker and a shard would need memory that grows with their product. With one limit
//! for the worker, a stalled shard would take all of it. A pool therefore has two halves. One is divided equally among
//! the shards. From the other, a shard may borrow as much as remains free (Choudhury and Hahne, "Dynamic queue length
//! thresholds for shared-memory packet switches", 1998). The reserved half is needed because all shards of a drive
//! stall together, and each of them halves what is left to borrow. See docs/contributors/design/runtime.md#many-cores.

use model::ShardId;

/// The slots of one worker for one kind of request.
#[derive(Debug)]
pub(super) struct SlotPool {
    /// The slots that each shard holds.
    held: Vec<usize>,
    /// The slots that each shard can take whatever the others hold.
    reserved: usize,
    /// The slots that the shards can borrow.
    shared: usize,
    /// The sum of the slots that the shards hold beyond `reserved`.
    borrowed: usize,
}

impl SlotPool {
    pub(super) fn new(shards_count: usize) -> Self {
        let shared = Self::capacity(shards_count) - RESERVED_SLOTS;
        Self { held: vec![0; shards_count], reserved: RESERVED_SLOTS / shards_count, shared, borrowed: 0 }
    }

    /// Returns the number of slots in a pool. A single shard does not share it.
    pub(super) const fn capacity(shards_count: usize) -> usize {
        if shards_count > 1 { 2 * RESERVED_SLOTS } else { RESERVED_SLOTS }
    }

    /// Returns the number of slots that `shard` can take, if the other shards take none meanwhile.
    pub(super) fn free(&self, shard: ShardId) -> usize {
        let held = self.held[usize::from(shard.0)];
        let headroom = self.shared.saturating_sub(self.borrowed + held.saturating_sub(self.reserved));
        // Each borrowed slot adds one to what the shard has, and takes one from what remains.
        self.reserved.saturating_sub(held) + headroom.div_ceil(2)
    }

    /// Takes `count` slots, even if fewer are free.
    pub(super) fn take(&mut self, shard: ShardId, count: usize) {
        self.set_held(shard, self.held[usize::from(shard.0)] + count);
    }

    pub(super) fn release(&mut self, shard: ShardId, count: usize) {
        self.set_held(shard, self.held[usize::from(shard.0)] - count);
    }

    fn set_held(&mut self, shard: ShardId, held: usize) {
        let before = std::mem::replace(&mut self.held[usize::from(shard.0)], held);
        self.borrowed = self.borrowed + held.saturating_sub(self.reserved) - before.saturating_sub(self.reserved);
    }
}

/// The slots of a pool that are divided equally among the shards.
const RESERVED_SLOTS: usize = 8192;

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes slots one at a time until none is free, and returns their number.
    fn fill(pool: &mut SlotPool, shard: u16) -> usize {
        let expected = pool.free(ShardId(shard));
        let mut count = 0;
        while pool.free(ShardId(shard)) > 0 {
            pool.take(ShardId(shard), 1);
            count += 1;
        }
        assert_eq!(count, expected);
        count
    }

    #[test]
    fn a_busy_shard_borrows_half_of_what_remains() {
        let mut pool = SlotPool::new(64);
        assert_eq!([fill(&mut pool, 0), fill(&mut pool, 1)], [128 + 4096, 128 + 2048]);
        pool.release(ShardId(0), 128 + 4096);
        assert_eq!(fill(&mut pool, 2), 128 + 3072);
    }

    #[test]
    fn stalled_shards_leave_the_others_their_reserve_and_stay_within_the_capacity() {
        for shards_count in [1, 2, 64, 256] {
            let mut pool = SlotPool::new(shards_count.into());
            let taken: Vec<_> = (0..shards_count).map(|shard| fill(&mut pool, shard)).collect();
            assert!(taken.iter().all(|count| *count >= RESERVED_SLOTS / usize::from(shards_count)), "{taken:?}");
            assert!(taken.iter().sum::<usize>() <= SlotPool::capacity(shards_count.into()), "{taken:?}");
        }
    }
}
