//! A scan-resistant block cache that uses the 2Q algorithm (Johnson and Shasha, VLDB 1994).
//!
//! A new block enters the *probation* queue, a FIFO that gets a quarter of the capacity. When the block is evicted from
//! there, its key stays in a *ghost* queue. A block that is fetched again while it is a ghost becomes *protected*. Hits
//! during probation do not promote a block, because one reader takes many rows from a block in quick succession.
//!
//! Protected blocks are evicted with the CLOCK algorithm. Blocks of deleted tables are not removed explicitly; they
//! receive no more hits and age out.

use std::collections::{BTreeMap, VecDeque};

use crate::block::Block;
use crate::cursor::BlockAt;
use crate::layout::BLOCK_BYTES;

/// A deterministic cache of table blocks: the same sequence of calls always retains the same blocks.
#[derive(Debug)]
pub struct BlockCache {
    blocks_max: usize,
    entries: BTreeMap<BlockAt, Entry>,
    /// The probation queue, oldest first.
    fresh: VecDeque<BlockAt>,
    proven: VecDeque<BlockAt>,
    /// The ghost queue. It may contain keys of blocks that have since become protected.
    remembered: VecDeque<BlockAt>,
    hits_total: u64,
    misses_total: u64,
}

#[derive(Debug)]
enum Entry {
    Fresh(Block),
    Proven {
        block: Block,
        was_hit: bool,
    },
    /// The block was recently evicted from the probation queue.
    Remembered,
}

impl BlockCache {
    /// Creates a cache that uses at most `bytes_max` bytes of memory.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self {
            blocks_max: bytes_max / COST_BYTES,
            entries: BTreeMap::new(),
            fresh: VecDeque::new(),
            proven: VecDeque::new(),
            remembered: VecDeque::new(),
            hits_total: 0,
            misses_total: 0,
        }
    }

    /// Returns the block if it is cached.
    pub fn get(&mut self, at: BlockAt) -> Option<Block> {
        let found = match self.entries.get_mut(&at) {
            Some(Entry::Fresh(block)) => Some(block.clone()),
            Some(Entry::Proven { block, was_hit }) => {
                *was_hit = true;
                Some(block.clone())
            }
            Some(Entry::Remembered) | None => None,
        };
        *if found.is_some() { &mut self.hits_total } else { &mut self.misses_total } += 1;
        found
    }

    /// Inserts a fetched block and evicts others as needed.
    pub fn insert(&mut self, at: BlockAt, block: Block) {
        match self.entries.get(&at) {
            Some(Entry::Fresh(_) | Entry::Proven { .. }) => return,
            Some(Entry::Remembered) => {
                self.entries.insert(at, Entry::Proven { block, was_hit: false });
                self.proven.push_back(at);
            }
            None => {
                self.entries.insert(at, Entry::Fresh(block));
                self.fresh.push_back(at);
            }
        }
        self.shrink();
    }

    /// Sets the memory limit in bytes and evicts blocks as needed.
    pub fn set_bytes_max(&mut self, bytes_max: usize) {
        self.blocks_max = bytes_max / COST_BYTES;
        self.shrink();
    }

    /// Returns the accounted memory use in bytes, which never exceeds the limit.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.blocks_count() * COST_BYTES
    }

    /// Returns the number of cache hits.
    #[must_use]
    pub const fn hits_total(&self) -> u64 {
        self.hits_total
    }

    /// Returns the number of cache misses.
    #[must_use]
    pub const fn misses_total(&self) -> u64 {
        self.misses_total
    }

    fn blocks_count(&self) -> usize {
        self.fresh.len() + self.proven.len()
    }

    fn shrink(&mut self) {
        while self.blocks_count() > self.blocks_max {
            if self.fresh.len() > self.blocks_max / FRESH_PART || self.proven.is_empty() {
                self.drop_fresh();
            } else {
                self.drop_proven();
            }
        }
        while self.remembered.len() > self.blocks_max / REMEMBERED_PART {
            let Some(at) = self.remembered.pop_front() else { break };
            if matches!(self.entries.get(&at), Some(Entry::Remembered)) {
                self.entries.remove(&at);
            }
        }
    }

    fn drop_fresh(&mut self) {
        let Some(at) = self.fresh.pop_front() else { return };
        let before = self.entries.insert(at, Entry::Remembered);
        assert!(matches!(before, Some(Entry::Fresh(_))), "the probation queue contains only blocks on probation");
        self.remembered.push_back(at);
    }

    fn drop_proven(&mut self) {
        while let Some(at) = self.proven.pop_front() {
            match self.entries.get_mut(&at) {
                Some(Entry::Proven { was_hit, .. }) if *was_hit => {
                    *was_hit = false;
                    self.proven.push_back(at);
                }
                Some(Entry::Proven { .. }) => {
                    self.entries.remove(&at);
                    return;
                }
                Some(Entry::Fresh(_) | Entry::Remembered) | None => {
                    unreachable!("the protected queue contains only protected blocks")
                }
            }
        }
    }
}

/// Memory charged per block: the data, its map and queue entries, and its share of the ghost entries.
const COST_BYTES: usize = BLOCK_BYTES + 192;
/// The probation queue gets 1/`PROBATION_DIVISOR` of the capacity.
const FRESH_PART: usize = 4;
/// The ghost queue holds keys for 1/`GHOST_DIVISOR` of the capacity.
const REMEMBERED_PART: usize = 2;

#[cfg(test)]
mod tests {
    use model::{GroupId, StreamId};
    use proptest::prelude::*;

    use super::*;
    use crate::{Builder, FileId, Key, Place, Row, Table, TableId};

    /// Returns a block whose only row has the sequence number `number`.
    fn block(number: u32) -> Block {
        let row = Row {
            key: Key { group: GroupId(1), stream: StreamId(1), first_seq_num: number.into() },
            end_seq_num: u64::from(number) + 1,
            records_count: 1,
            frames_count: 1,
            frames_bytes: 1,
            span_bytes: 1,
            place: Place { file: FileId(1), offset: 0 },
            ..Row::NONE
        };
        let mut builder = Builder::new(TableId(1), 0);
        builder.push(&row).unwrap();
        let image = builder.finish().unwrap().bytes;
        Table::open(&image).unwrap().block(0, &image[..BLOCK_BYTES]).unwrap()
    }

    const fn at(block: u32) -> BlockAt {
        BlockAt { table: TableId(1), block }
    }

    /// Looks up a block and inserts it on a miss. Returns true on a hit.
    fn ask(cache: &mut BlockCache, number: u32) -> bool {
        let Some(found) = cache.get(at(number)) else {
            cache.insert(at(number), block(number));
            return false;
        };
        assert_eq!(found.rows().next().unwrap().key.first_seq_num, u64::from(number));
        true
    }

    #[test]
    fn a_scan_does_not_push_out_what_is_asked_for_again_and_again() {
        let mut cache = BlockCache::new(100 * COST_BYTES);
        for round in 1..4 {
            (0..60).for_each(|number| _ = ask(&mut cache, number));
            (0..60).for_each(|number| _ = ask(&mut cache, 10_000 * round + number));
        }
        let before = cache.hits_total();
        // A reader takes several rows from each block.
        (2000..3000).for_each(|number| (0..5).for_each(|_| _ = ask(&mut cache, number)));
        assert_eq!(cache.hits_total() - before, 4000);
        assert_eq!((0..60).filter(|number| ask(&mut cache, *number)).count(), 60);
        assert_eq!(cache.bytes(), 100 * COST_BYTES);
    }

    #[test]
    fn a_block_that_is_no_longer_asked_for_makes_room() {
        let mut cache = BlockCache::new(8 * COST_BYTES);
        let mut others = 1000..2000;
        let mut prove = |cache: &mut BlockCache, number: u32| {
            ask(cache, number);
            while cache.get(at(number)).is_some() {
                ask(cache, others.next().expect("other blocks eventually evict the block"));
            }
            ask(cache, number);
        };
        (0..6).for_each(|number| prove(&mut cache, number));
        assert_eq!(cache.proven, [0, 1, 2, 3, 4, 5].map(at));
        // The block that was hit gets a second chance. The others are evicted in FIFO order.
        assert!(ask(&mut cache, 1));
        (10..13).for_each(|number| prove(&mut cache, number));
        assert_eq!(cache.proven, [4, 5, 10, 11, 1, 12].map(at));
    }

    #[test]
    fn a_budget_that_shrinks_is_kept_to() {
        let mut cache = BlockCache::new(50 * COST_BYTES);
        (0..200).for_each(|number| _ = ask(&mut cache, number % 70));
        assert_eq!(cache.bytes(), 50 * COST_BYTES);
        cache.set_bytes_max(7 * COST_BYTES);
        assert_eq!((cache.bytes(), cache.remembered.len()), (7 * COST_BYTES, 3));
        cache.set_bytes_max(0);
        assert!(!ask(&mut cache, 1) && !ask(&mut cache, 1));
        assert!(cache.bytes() == 0 && cache.entries.is_empty());
    }

    proptest! {
        #[test]
        fn it_keeps_to_its_budget_and_gives_back_what_it_was_given(
            blocks_max in 0usize..20,
            asks in prop::collection::vec(0u32..40, 0..500),
        ) {
            let mut cache = BlockCache::new(blocks_max * COST_BYTES);
            let mut hits = 0;
            for number in &asks {
                hits += u64::from(ask(&mut cache, *number));
                prop_assert!(cache.bytes() <= blocks_max * COST_BYTES);
                prop_assert!(cache.remembered.len() <= blocks_max / REMEMBERED_PART);
                prop_assert!(cache.entries.len() <= cache.blocks_count() + cache.remembered.len());
            }
            prop_assert_eq!((cache.hits_total(), cache.misses_total()), (hits, asks.len() as u64 - hits));
        }
    }
}
