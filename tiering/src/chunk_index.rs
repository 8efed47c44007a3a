//! The chunk list of one group, as the read path searches it.
//!
//! A group can have millions of chunks, and a read holds a snapshot of the list while it waits for the bucket. The list
//! is therefore split into shared pages, each with the range of its arrival times and chunk IDs. A search skips pages
//! by these ranges, and an update copies only the page table and the pages that it changes.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::chunk::{Chunk, ChunkId};

/// Chunks in the order in which they were added.
#[derive(Debug, Clone, Default)]
pub struct ChunkIndex {
    pages: Vec<Page>,
}

/// Consecutive chunks. The ranges cover all of them, and do not shrink when a chunk is removed.
#[derive(Debug, Clone)]
struct Page {
    chunks: Arc<Vec<Chunk>>,
    arrived_s: (u32, u32),
    ids: RangeInclusive<ChunkId>,
}

impl ChunkIndex {
    /// Returns all chunks.
    pub fn iter(&self) -> impl Iterator<Item = &Chunk> {
        self.pages.iter().flat_map(|page| page.chunks.iter())
    }

    pub(crate) fn push(&mut self, chunk: Chunk) {
        let Chunk { id, arrived_s, .. } = chunk;
        match self.pages.last_mut().filter(|page| page.chunks.len() < PAGE_CHUNKS) {
            Some(page) => {
                page.arrived_s = (page.arrived_s.0.min(arrived_s.0), page.arrived_s.1.max(arrived_s.1));
                page.ids = id.min(*page.ids.start())..=id.max(*page.ids.end());
                Arc::make_mut(&mut page.chunks).push(chunk);
            }
            None => self.pages.push(Page { chunks: Arc::new(vec![chunk]), arrived_s, ids: id..=id }),
        }
    }

    pub(crate) fn remove(&mut self, ids: &BTreeSet<ChunkId>) {
        for page in self.pages.iter_mut().filter(|page| ids.range(page.ids.clone()).next().is_some()) {
            Arc::make_mut(&mut page.chunks).retain(|chunk| !ids.contains(&chunk.id));
        }
        self.pages.retain(|page| !page.chunks.is_empty());
    }

    /// Returns the chunk `id` and all later chunks, or nothing if `id` is unknown.
    #[cfg(any(test, feature = "bucket"))]
    pub(crate) fn starting_at(&self, id: ChunkId) -> impl Iterator<Item = &Chunk> {
        let contains_id = |page: &Page| page.ids.contains(&id) && page.chunks.iter().any(|chunk| chunk.id == id);
        let pages = &self.pages[self.pages.iter().rposition(contains_id).unwrap_or(self.pages.len())..];
        pages.iter().flat_map(|page| page.chunks.iter()).skip_while(move |chunk| chunk.id != id)
    }

    /// Returns the chunks that cover any of these arrival times.
    pub(crate) fn covering(&self, arrivals_s: &[u32]) -> Vec<Chunk> {
        let mut sorted = arrivals_s.to_vec();
        sorted.sort_unstable();
        let covers = |(first_s, last_s): (u32, u32)| {
            sorted.get(sorted.partition_point(|at_s| *at_s < first_s)).is_some_and(|at_s| *at_s <= last_s)
        };
        let pages = self.pages.iter().filter(|page| covers(page.arrived_s));
        pages.flat_map(|page| page.chunks.iter()).filter(|chunk| covers(chunk.arrived_s)).copied().collect()
    }

    /// Returns all chunks with their distance in seconds from `arrived_s`: nearest first, then oldest first.
    pub(crate) fn nearest(&self, arrived_s: u32) -> Nearest<'_> {
        let entry = |(at, page): (usize, &Page)| Reverse((distance_s(page.arrived_s, arrived_s), at, None));
        Nearest { index: self, arrived_s, queue: self.pages.iter().enumerate().map(entry).collect() }
    }
}

/// A best-first search that opens a page only when it may hold the next chunk.
pub(crate) struct Nearest<'a> {
    index: &'a ChunkIndex,
    arrived_s: u32,
    /// The distance, the page, and the position in it. `None` stands for a page that is not opened yet.
    queue: BinaryHeap<Reverse<(u32, usize, Option<usize>)>>,
}

impl<'a> Iterator for Nearest<'a> {
    type Item = (u32, &'a Chunk);

    fn next(&mut self) -> Option<Self::Item> {
        let index = self.index;
        let arrived_s = self.arrived_s;
        loop {
            let Reverse((distance, page, position)) = self.queue.pop()?;
            let chunks = &index.pages[page].chunks;
            if let Some(position) = position {
                return Some((distance, &chunks[position]));
            }
            let entry =
                |(at, chunk): (usize, &Chunk)| Reverse((distance_s(chunk.arrived_s, arrived_s), page, Some(at)));
            self.queue.extend(chunks.iter().enumerate().map(entry));
        }
    }
}

/// Returns the seconds between `at_s` and a range of arrival times.
pub(crate) fn distance_s((first_s, last_s): (u32, u32), at_s: u32) -> u32 {
    first_s.saturating_sub(at_s).max(at_s.saturating_sub(last_s))
}

const PAGE_CHUNKS: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    const fn id(number: u32) -> ChunkId {
        ChunkId { term: 1, number }
    }

    fn index_of(arrivals: impl Iterator<Item = (u32, u32)>) -> ChunkIndex {
        let mut index = ChunkIndex::default();
        for (number, arrived_s) in (0..).zip(arrivals) {
            index.push(Chunk { id: id(number), bytes: 0, frames_bytes: 0, tail_bytes: 0, arrived_s });
        }
        index
    }

    #[test]
    fn search_order_matches_a_sort_of_the_whole_list() {
        let mut index = index_of((0..5000).map(|n| (n / 3, n / 3 + n * 7919 % 40)));
        index.remove(&(1000..2100).chain([7, 4999]).map(id).collect());
        assert_eq!(index.iter().count(), 5000 - 1102);
        for at_s in [0, 500, 1023, 9000] {
            let mut sorted: Vec<_> = index.iter().map(|chunk| (distance_s(chunk.arrived_s, at_s), chunk)).collect();
            sorted.sort_by_key(|(distance, _)| *distance);
            assert!(index.nearest(at_s).eq(sorted), "{at_s}");
        }
        assert!(index.starting_at(id(999)).take(2).map(|chunk| chunk.id).eq([id(999), id(2100)]));
        assert_eq!(index.starting_at(id(7)).count(), 0);
    }

    #[test]
    fn search_and_update_touch_one_page_of_a_million_chunks() {
        let snapshot = index_of((0..1_000_000).map(|n| (n, n)));
        let mut search = snapshot.nearest(654_321);
        assert_eq!(search.next().map(|(_, chunk)| chunk.id), Some(id(654_321)));
        assert!(search.queue.len() < snapshot.pages.len() + PAGE_CHUNKS);
        let mut updated = snapshot.clone();
        updated.remove(&[id(5)].into());
        let pages = updated.pages.iter().zip(&snapshot.pages);
        assert_eq!(pages.filter(|(new, old)| !Arc::ptr_eq(&new.chunks, &old.chunks)).count(), 1);
    }
}
