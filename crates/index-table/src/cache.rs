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
use crate::cursor::BlockId;
use crate::footer::BLOCK_BYTES;

/// A deterministic cache of table blocks: the same sequence of calls always retains the same blocks.
#[derive(Debug)]
pub struct BlockCache {
    blocks_max: usize,
    entries: BTreeMap<BlockId, BlockCacheEntry>,
    /// The probation queue, oldest first.
    probation: VecDeque<BlockId>,
    protected: VecDeque<BlockId>,
    /// The ghost queue. It may contain keys of blocks that have since become protected.
    ghosts: VecDeque<BlockId>,
    hits_total: u64,
    misses_total: u64,
}

#[derive(Debug)]
enum BlockCacheEntry {
    Probation(Block),
    Protected {
        block: Block,
        was_hit: bool,
    },
    /// The block was recently evicted from the probation queue.
    Ghost,
}

impl BlockCache {
    /// Creates a cache that uses at most `bytes_max` bytes of memory.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self {
            blocks_max: bytes_max / COST_BYTES,
            entries: BTreeMap::new(),
            probation: VecDeque::new(),
            protected: VecDeque::new(),
            ghosts: VecDeque::new(),
            hits_total: 0,
            misses_total: 0,
        }
    }

    /// Returns the block if it is cached.
    pub fn get(&mut self, at: BlockId) -> Option<Block> {
        let found = match self.entries.get_mut(&at) {
            Some(BlockCacheEntry::Probation(block)) => Some(block.clone()),
            Some(BlockCacheEntry::Protected { block, was_hit }) => {
                *was_hit = true;
                Some(block.clone())
            }
            Some(BlockCacheEntry::Ghost) | None => None,
        };
        *if found.is_some() { &mut self.hits_total } else { &mut self.misses_total } += 1;
        found
    }

    /// Inserts a fetched block and evicts others as needed.
    pub fn insert(&mut self, at: BlockId, block: Block) {
        match self.entries.get(&at) {
            Some(BlockCacheEntry::Probation(_) | BlockCacheEntry::Protected { .. }) => return,
            Some(BlockCacheEntry::Ghost) => {
                self.entries.insert(at, BlockCacheEntry::Protected { block, was_hit: false });
                self.protected.push_back(at);
            }
            None => {
                self.entries.insert(at, BlockCacheEntry::Probation(block));
                self.probation.push_back(at);
            }
        }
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
        self.probation.len() + self.protected.len()
    }

    fn shrink(&mut self) {
        while self.blocks_count() > self.blocks_max {
            if self.probation.len() > self.blocks_max / PROBATION_DIVISOR || self.protected.is_empty() {
                self.evict_probation();
            } else {
                self.evict_protected();
            }
        }
        while self.ghosts.len() > self.blocks_max / GHOST_DIVISOR {
            let Some(at) = self.ghosts.pop_front() else { break };
            if matches!(self.entries.get(&at), Some(BlockCacheEntry::Ghost)) {
                self.entries.remove(&at);
            }
        }
    }

    fn evict_probation(&mut self) {
        let Some(at) = self.probation.pop_front() else { return };
        let before = self.entries.insert(at, BlockCacheEntry::Ghost);
        assert!(
            matches!(before, Some(BlockCacheEntry::Probation(_))),
            "the probation queue contains only blocks on probation"
        );
        self.ghosts.push_back(at);
    }

    fn evict_protected(&mut self) {
        while let Some(at) = self.protected.pop_front() {
            match self.entries.get_mut(&at) {
                Some(BlockCacheEntry::Protected { was_hit, .. }) if *was_hit => {
                    *was_hit = false;
                    self.protected.push_back(at);
                }
                Some(BlockCacheEntry::Protected { .. }) => {
                    self.entries.remove(&at);
                    return;
                }
                Some(BlockCacheEntry::Probation(_) | BlockCacheEntry::Ghost) | None => {
                    unreachable!("the protected queue contains only protected blocks")
                }
            }
        }
    }
}

/// Memory charged per block: the data, its map and queue entries, and its share of the ghost entries.
const COST_BYTES: usize = BLOCK_BYTES + 192;
/// The probation queue gets 1/`PROBATION_DIVISOR` of the capacity.
const PROBATION_DIVISOR: usize = 4;
/// The ghost queue holds keys for 1/`GHOST_DIVISOR` of the capacity.
const GHOST_DIVISOR: usize = 2;

#[cfg(test)]
mod tests {
    use model::{GroupId, StreamId};
    use proptest::prelude::*;

    use super::*;
    use crate::{FileId, FileOffset, Key, Row, Table, TableBuilder, TableId};

    /// Returns a block whose only row has the sequence number `number`.
    fn block(number: u32) -> Block {
        let row = Row {
            key: Key { group: GroupId(1), stream: StreamId(1), first_seq_num: number.into() },
            end_seq_num: u64::from(number) + 1,
            records_count: 1,
            frames_count: 1,
            frames_bytes: 1,
            span_bytes: 1,
            location: FileOffset { file: FileId(1), offset: 0 },
            ..Row::NONE
        };
        let mut builder = TableBuilder::new(TableId(1), 0);
        builder.push(&row).unwrap();
        let image = builder.finish().unwrap().bytes;
        Table::open(&image).unwrap().block(0, &image[..BLOCK_BYTES]).unwrap()
    }

    const fn at(block: u32) -> BlockId {
        BlockId { table: TableId(1), block }
    }

    /// Looks up a block and inserts it on a miss. Returns true on a hit.
    fn access(cache: &mut BlockCache, number: u32) -> bool {
        let Some(found) = cache.get(at(number)) else {
            cache.insert(at(number), block(number));
            return false;
        };
        assert_eq!(found.rows().next().unwrap().key.first_seq_num, u64::from(number));
        true
    }

    #[test]
    fn scan_does_not_evict_hot_blocks() {
        let mut cache = BlockCache::new(100 * COST_BYTES);
        for round in 1..4 {
            (0..60).for_each(|number| _ = access(&mut cache, number));
            (0..60).for_each(|number| _ = access(&mut cache, 10_000 * round + number));
        }
        let before = cache.hits_total();
        // A reader takes several rows from each block.
        (2000..3000).for_each(|number| (0..5).for_each(|_| _ = access(&mut cache, number)));
        assert_eq!(cache.hits_total() - before, 4000);
        assert_eq!((0..60).filter(|number| access(&mut cache, *number)).count(), 60);
        assert_eq!(cache.bytes(), 100 * COST_BYTES);
    }

    #[test]
    fn unused_protected_block_is_evicted() {
        let mut cache = BlockCache::new(8 * COST_BYTES);
        let mut others = 1000..2000;
        let mut promote = |cache: &mut BlockCache, number: u32| {
            access(cache, number);
            while cache.get(at(number)).is_some() {
                access(cache, others.next().expect("other blocks eventually evict the block"));
            }
            access(cache, number);
        };
        (0..6).for_each(|number| promote(&mut cache, number));
        assert_eq!(cache.protected, [0, 1, 2, 3, 4, 5].map(at));
        // The block that was hit gets a second chance. The others are evicted in FIFO order.
        assert!(access(&mut cache, 1));
        (10..13).for_each(|number| promote(&mut cache, number));
        assert_eq!(cache.protected, [4, 5, 10, 11, 1, 12].map(at));
    }

    #[test]
    fn blocks_beyond_the_limit_are_evicted() {
        let mut cache = BlockCache::new(7 * COST_BYTES);
        (0..200).for_each(|number| _ = access(&mut cache, number % 70));
        assert_eq!((cache.bytes(), cache.ghosts.len()), (7 * COST_BYTES, 3));
        let mut cache = BlockCache::new(0);
        assert!(!access(&mut cache, 1) && !access(&mut cache, 1));
        assert!(cache.bytes() == 0 && cache.entries.is_empty());
    }

    proptest! {
        #[test]
        fn cache_respects_its_limit_and_returns_the_inserted_blocks(
            blocks_max in 0usize..20,
            accesses in prop::collection::vec(0u32..40, 0..500),
        ) {
            let mut cache = BlockCache::new(blocks_max * COST_BYTES);
            let mut hits = 0;
            for number in &accesses {
                hits += u64::from(access(&mut cache, *number));
                prop_assert!(cache.bytes() <= blocks_max * COST_BYTES);
                prop_assert!(cache.ghosts.len() <= blocks_max / GHOST_DIVISOR);
                prop_assert!(cache.entries.len() <= cache.blocks_count() + cache.ghosts.len());
            }
            prop_assert_eq!((cache.hits_total(), cache.misses_total()), (hits, accesses.len() as u64 - hits));
        }
    }
}
