//! The ordered list of a group's chunks.
//!
//! A group with 30 TiB in the tier has a million chunks, so no operation of a shard may copy or scan the whole list.
//! The list is stored in copy-on-write pages. A clone shares the pages, which gives checkpoints, catalogs and snapshots
//! a consistent version that they can encode over many steps while the group keeps changing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::chunk::{Chunk, ChunkId};

/// An immutable version of a chunk list. Cloning and positional access take time proportional to the number of pages.
#[derive(Clone, Default)]
pub struct ChunkList {
    /// Pages with their numbers, which ascend. No page is empty or longer than [`PAGE_CHUNKS`].
    pages: Vec<(u64, Arc<Vec<Chunk>>)>,
}

/// The current version of a chunk list, with an index by chunk ID.
#[derive(Default)]
pub struct IndexedChunkList {
    list: ChunkList,
    page_numbers: BTreeMap<ChunkId, u64>,
}

impl ChunkList {
    /// Returns the number of chunks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pages.iter().map(|(_, page)| page.len()).sum()
    }

    /// Returns true if the list has no chunks.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Returns the chunk at `position`, counted from zero.
    #[must_use]
    pub fn get(&self, position: usize) -> Option<&Chunk> {
        self.iter_from(position).next()
    }

    /// Returns the start of the *sweep* that includes an arrival time, in seconds since the Unix epoch. A sweep is the
    /// period of a few consecutive chunks, which a consumer reads together (docs/contributors/design/tier.md#sweeps).
    ///
    /// The list is only roughly in order of time. Any disorder makes reading less efficient, and has no other effect.
    #[must_use]
    pub fn sweep_start_s(&self, arrived_s: u32) -> u32 {
        let has_started = |chunk: &Chunk| chunk.arrived_s.0 <= arrived_s;
        let page_at = self.pages.partition_point(|(_, page)| has_started(&page[0])).saturating_sub(1);
        let Some((_, page)) = self.pages.get(page_at) else { return 0 };
        let started = &page[..page.partition_point(has_started)];
        let Some(recent) = started.chunks(SWEEP_CHUNKS_MAX).next_back() else { return 0 };
        let mut start_s = 0;
        let mut end_s = 0;
        let mut uploads_count = 0;
        for Chunk { arrived_s: (first_s, last_s), .. } in recent {
            // The chunks of one upload overlap in time, and a sweep must have all of them.
            if *first_s >= end_s {
                if uploads_count % SWEEP_UPLOADS == 0 {
                    start_s = *first_s;
                }
                uploads_count += 1;
            }
            end_s = end_s.max(*last_s);
        }
        start_s
    }

    /// Iterates over all chunks in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Chunk> {
        self.pages.iter().flat_map(|(_, page)| page.iter())
    }

    /// Iterates over the chunks from `position` on.
    pub fn iter_from(&self, mut position: usize) -> impl Iterator<Item = &Chunk> {
        self.pages.iter().flat_map(move |(_, page)| {
            let skipped = position.min(page.len());
            position -= skipped;
            &page[skipped..]
        })
    }
}

impl IndexedChunkList {
    /// Returns the current version. Later changes do not affect it.
    #[must_use]
    pub fn snapshot(&self) -> ChunkList {
        self.list.clone()
    }

    /// Returns true if the list has a chunk with this ID.
    #[must_use]
    pub fn contains(&self, id: ChunkId) -> bool {
        self.page_numbers.contains_key(&id)
    }

    /// Returns the chunk with this ID.
    #[must_use]
    pub fn find(&self, id: ChunkId) -> Option<&Chunk> {
        let number = self.page_numbers.get(&id)?;
        let at = self.list.pages.partition_point(|(other, _)| other < number);
        self.list.pages[at].1.iter().find(|chunk| chunk.id == id)
    }

    /// Removes the chunks in `removed`, and inserts `added` at the position of the first of them. If the list has none
    /// of them, `added` is appended.
    pub fn replace(&mut self, removed: &[ChunkId], mut added: Option<Chunk>) {
        let numbers: BTreeSet<u64> = removed.iter().filter_map(|id| self.page_numbers.remove(id)).collect();
        for number in numbers {
            let at = self.list.pages.partition_point(|(other, _)| *other < number);
            let page = Arc::make_mut(&mut self.list.pages[at].1);
            let first = page.iter().take_while(|chunk| !removed.contains(&chunk.id)).count();
            page.retain(|chunk| !removed.contains(&chunk.id));
            if let Some(chunk) = added.take() {
                page.insert(first, chunk);
                self.page_numbers.insert(chunk.id, number);
            }
            if page.is_empty() {
                self.list.pages.remove(at);
            }
        }
        self.extend(added);
    }
}

impl Extend<Chunk> for IndexedChunkList {
    fn extend<I: IntoIterator<Item = Chunk>>(&mut self, chunks: I) {
        let pages = &mut self.list.pages;
        for chunk in chunks {
            if pages.last().is_none_or(|(_, page)| page.len() >= PAGE_CHUNKS) {
                pages.push((pages.last().map_or(0, |(number, _)| number + 1), Arc::default()));
            }
            let (number, page) = pages.last_mut().expect("the last page exists and is not full");
            Arc::make_mut(page).push(chunk);
            self.page_numbers.insert(chunk.id, *number);
        }
    }
}

impl FromIterator<Chunk> for IndexedChunkList {
    fn from_iter<I: IntoIterator<Item = Chunk>>(chunks: I) -> Self {
        let mut list = Self::default();
        list.extend(chunks);
        list
    }
}

impl Deref for IndexedChunkList {
    type Target = ChunkList;

    fn deref(&self) -> &ChunkList {
        &self.list
    }
}

// Page boundaries depend on a replica's history, so neither comparison nor formatting may expose them.
impl PartialEq for ChunkList {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for ChunkList {}

impl fmt::Debug for ChunkList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl fmt::Debug for IndexedChunkList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.list.fmt(f)
    }
}

/// A change copies one page of 40 KiB at most, and a list of a million chunks has a thousand pages.
const PAGE_CHUNKS: usize = 1024;
/// The number of consecutive uploads in a sweep. Arrival times have whole seconds, so a sweep also touches the chunk
/// after it, and downloads up to a quarter more than its size.
const SWEEP_UPLOADS: usize = 4;
/// A sweep ends after this many chunks, however they overlap.
const SWEEP_CHUNKS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(number: u32) -> Chunk {
        Chunk { id: ChunkId { term: 1, number }, bytes: 0, frames_bytes: 0, tail_bytes: 0, arrived_s: (0, 0) }
    }

    fn numbers(list: &ChunkList) -> Vec<u32> {
        list.iter().map(|chunk| chunk.id.number).collect()
    }

    #[test]
    fn a_sweep_has_four_uploads_with_all_their_chunks() {
        let upload =
            |number: u32| [(0, 60), (2, 30), (1, 59)].map(|(first, last)| (60 * number + first, 60 * number + last));
        let chunk = |(number, arrived_s)| Chunk {
            id: ChunkId { term: 1, number },
            bytes: 0,
            frames_bytes: 0,
            tail_bytes: 0,
            arrived_s,
        };
        let list: IndexedChunkList = (0..).zip((1..10).flat_map(upload)).map(chunk).collect();
        assert_eq!([0, 100, 299, 310, 539, 9000].map(|at_s| list.sweep_start_s(at_s)), [0, 60, 60, 300, 300, 540]);
    }

    #[test]
    fn a_replacement_takes_the_position_of_the_first_removed_chunk_and_leaves_snapshots_unchanged() {
        let mut list: IndexedChunkList = (0..3000).map(chunk).collect();
        let before = list.snapshot();
        let removed: Vec<_> = (1000..2100).rev().map(|number| chunk(number).id).collect();
        list.replace(&removed, Some(chunk(5000)));
        list.replace(&removed, Some(chunk(5001)));
        assert!(numbers(&list).into_iter().eq((0..1000).chain([5000]).chain(2100..3000).chain([5001])));
        assert_eq!((list.len(), list.get(1001), list.get(1902)), (1902, Some(&chunk(2100)), None));
        assert!(list.contains(chunk(5000).id) && !list.contains(chunk(1500).id));
        assert!(numbers(&before).into_iter().eq(0..3000));
    }
}
