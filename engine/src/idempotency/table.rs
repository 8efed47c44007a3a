//! The applied idempotency keys of one group: a queue in the order of the log, with an index by hash.
//!
//! ```text
//! | stale: forgotten, but not freed yet | live: the numbers `first..end` |
//! ```
//!
//! One operation can expire millions of keys, so it only moves the boundary, and the memory is freed in slices. The
//! queue consists of blocks and the index is a B-tree, so neither is ever copied or rehashed as a whole.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use model::GroupId;
use model::pool::Usage;

use crate::idempotency::expiry::{KeyAges, Tick};
use crate::idempotency::op::KeyOp;
use crate::idempotency::page::KeyPage;
use crate::idempotency::stored_key::{KeyHash, StoredKey};

/// The keys of one replica.
///
/// Invariant: the end of the numbers is exact at the group's applied index, also after a fuzzy checkpoint or snapshot.
/// Their start and the ages may be newer, which replaying the ticks does not disturb.
#[derive(Debug, Default)]
pub(crate) struct KeyTable {
    /// The numbers of the live keys. They are the same on all replicas.
    numbers: Range<u64>,
    ages: KeyAges,
    /// The time at which this process applied `ages`, if it knows that.
    ticked_us: Option<u64>,
    /// All blocks but the last are full.
    blocks: VecDeque<Vec<StoredKey>>,
    /// The keys at the start of the first block that count as freed.
    freed_count: usize,
    stale_count: usize,
    /// The slot of the first key in the first block. Slots are local, consecutive, and wrap around.
    first_slot: u32,
    /// The hash prefix and the slot of each stale or live key.
    index: BTreeSet<IndexEntry>,
    /// The number of stale and live keys of each holder.
    usage: Usage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct IndexEntry {
    prefix: u32,
    slot: u32,
}

impl KeyTable {
    /// Returns the live key with this hash.
    pub(crate) fn get(&self, hash: KeyHash) -> Option<StoredKey> {
        let prefix = hash.prefix();
        let entries = self.index.range(IndexEntry { prefix, slot: 0 }..).take_while(|entry| entry.prefix == prefix);
        let offsets = entries.map(|entry| entry.slot.wrapping_sub(self.first_slot) as usize);
        let live = offsets.filter(|offset| *offset >= self.first_live_offset());
        live.map(|offset| self.at(offset)).find(|key| key.hash() == hash)
    }

    /// Returns the numbers of the live keys.
    pub(crate) fn numbers(&self) -> Range<u64> {
        self.numbers.clone()
    }

    /// Returns the number of keys that take memory, for each holder.
    pub(crate) const fn usage(&self) -> &Usage {
        &self.usage
    }

    /// Applies an operation. `now_us` is the current time, except during recovery.
    pub(crate) fn apply(&mut self, op: &KeyOp, now_us: Option<u64>) {
        match op {
            KeyOp::Add(key) => self.push(*key),
            KeyOp::Tick(Tick { expired_below, ages }) => {
                self.forget_below(*expired_below);
                self.ages = ages.below(self.numbers.end);
                self.ticked_us = now_us;
            }
        }
    }

    /// Returns the tick that a leader, which has led since `since_us`, may log at `now_us`.
    pub(crate) fn next_tick(&self, since_us: u64, now_us: u64, window_us: u64) -> Tick {
        let elapsed_us = now_us.saturating_sub(self.ticked_us.unwrap_or(since_us));
        self.ages.next_tick(self.numbers(), elapsed_us, window_us)
    }

    /// Returns true if a tick neither expires a key nor gives one its first age, so that a later tick can replace it.
    pub(crate) fn is_optional(&self, tick: &Tick) -> bool {
        tick.expired_below == self.numbers.start && tick.ages.end() == self.ages.end()
    }

    /// Forgets all keys. The next one gets the number `next`.
    pub(crate) fn restart_at(&mut self, next: u64) {
        self.forget_below(self.numbers.end);
        self.numbers = next..next;
        self.ages = KeyAges::default();
    }

    pub(crate) const fn has_stale(&self) -> bool {
        self.stale_count > 0
    }

    /// Frees up to `count_max` stale keys, and returns their number.
    pub(crate) fn free_stale(&mut self, count_max: usize) -> usize {
        let count = self.stale_count.min(count_max);
        for _ in 0..count {
            let key = self.at(self.freed_count);
            self.index.remove(&self.index_entry(key, self.freed_count));
            self.usage.release(key.holder(), 1);
            self.stale_count -= 1;
            self.freed_count += 1;
            if self.freed_count == BLOCK_KEYS {
                self.blocks.pop_front();
                self.first_slot = self.slot_at(BLOCK_KEYS);
                self.freed_count = 0;
            }
        }
        if count > 0 && self.index.is_empty() {
            self.blocks = VecDeque::new();
            self.freed_count = 0;
        }
        count
    }

    /// Returns the first page of the live keys among `wanted`, or `None` if this replica has not reached their end.
    pub(crate) fn page(&self, group: GroupId, wanted: Range<u64>) -> Option<KeyPage> {
        if wanted.end > self.numbers.end {
            return None;
        }
        let first = wanted.start.max(self.numbers.start).min(wanted.end);
        let keys = (first..wanted.end).take(PAGE_KEYS).map(|number| self.numbered(number)).collect();
        Some(KeyPage { group, first, ages: self.ages.below(wanted.end), keys })
    }

    /// Adds the next page of a checkpoint or a snapshot.
    pub(crate) fn install(&mut self, page: KeyPage) {
        if page.first != self.numbers.end {
            self.restart_at(page.first);
        }
        page.keys.into_iter().for_each(|key| self.push(key));
        self.ages = page.ages;
        self.ticked_us = None;
    }

    /// Returns the live keys in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = StoredKey> + '_ {
        self.numbers().map(|number| self.numbered(number))
    }

    /// Panics if the parts of the table disagree.
    pub(crate) fn check(&self) {
        let end_offset = self.end_offset();
        assert_eq!(end_offset - self.first_live_offset(), count_of(self.numbers()), "every live key has a number");
        assert_eq!(self.index.len(), end_offset - self.freed_count, "every key is in the index");
        assert_eq!(self.index.len(), self.usage.total(), "every key counts for a holder");
    }

    fn push(&mut self, key: StoredKey) {
        // Recovery has no timer, and under load the timer alone could fall behind.
        self.free_stale(1);
        let offset = self.end_offset();
        if offset.is_multiple_of(BLOCK_KEYS) {
            self.blocks.push_back(Vec::with_capacity(BLOCK_KEYS));
        }
        self.blocks[offset / BLOCK_KEYS].push(key);
        self.index.insert(self.index_entry(key, offset));
        self.usage.take(key.holder(), 1);
        self.numbers.end += 1;
    }

    fn forget_below(&mut self, number: u64) {
        let first = number.clamp(self.numbers.start, self.numbers.end);
        self.stale_count += count_of(self.numbers.start..first);
        self.numbers.start = first;
    }

    /// Returns the live key with this number.
    fn numbered(&self, number: u64) -> StoredKey {
        self.at(self.first_live_offset() + count_of(self.numbers.start..number))
    }

    /// Returns the key at this offset from the start of the first block.
    fn at(&self, offset: usize) -> StoredKey {
        self.blocks[offset / BLOCK_KEYS][offset % BLOCK_KEYS]
    }

    const fn first_live_offset(&self) -> usize {
        self.freed_count + self.stale_count
    }

    fn end_offset(&self) -> usize {
        self.blocks.back().map_or(0, |last| (self.blocks.len() - 1) * BLOCK_KEYS + last.len())
    }

    fn slot_at(&self, offset: usize) -> u32 {
        self.first_slot.wrapping_add(u32::try_from(offset).expect("a group has fewer than four billion keys"))
    }

    fn index_entry(&self, key: StoredKey, offset: usize) -> IndexEntry {
        IndexEntry { prefix: key.hash().prefix(), slot: self.slot_at(offset) }
    }
}

fn count_of(numbers: Range<u64>) -> usize {
    usize::try_from(numbers.end - numbers.start).expect("the keys are in memory")
}

/// The keys in one block of the queue. They nearly fill an allocation of 8 KiB.
const BLOCK_KEYS: usize = 163;
/// The keys in one page, which has about 50 KiB.
const PAGE_KEYS: usize = 1024;

#[cfg(test)]
#[path = "table_tests.rs"]
mod tests;
