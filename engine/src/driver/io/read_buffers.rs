//! The memory for reads of the log. Large buffers consist of transparent huge pages, and are reused.
//!
//! Direct I/O pins each page of its buffer, and fresh memory must be mapped and cleared first. With ordinary pages,
//! that costs more CPU time than all other work on a large read. If the kernel provides no huge pages, the buffers
//! consist of ordinary pages, and are still reused. See docs/contributors/design/log.md#catch-up-reads.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use memmap2::{Advice, MmapMut};

use crate::log::buffer::{AlignedBuf, HUGE_PAGE_BYTES, read_buffer_bytes};

/// The idle read buffers of one shard. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct ReadBuffers {
    /// Least recently used first.
    idle: Arc<Mutex<VecDeque<HugePages>>>,
    idle_bytes_max: usize,
}

/// Aligned memory of [`read_buffer_bytes`] bytes. It may be dropped on any thread.
#[derive(Debug)]
pub(crate) enum ReadBuffer {
    Small(AlignedBuf),
    Large(PooledPages),
}

/// Huge pages that return to their pool when they are dropped.
#[derive(Debug)]
pub(crate) struct PooledPages {
    /// `None` only during the drop.
    pages: Option<HugePages>,
    pool: ReadBuffers,
}

#[derive(Debug)]
struct HugePages {
    map: MmapMut,
    /// The aligned part of `map`. The rest is never touched, so it takes no memory.
    range: Range<usize>,
}

impl ReadBuffers {
    /// Returns a pool that keeps up to `idle_bytes_max` bytes for reuse.
    pub(crate) fn new(idle_bytes_max: usize) -> Self {
        Self { idle: Arc::default(), idle_bytes_max }
    }

    /// Returns a buffer for a read of `len` bytes. It may contain the data of an earlier read.
    pub(crate) fn take(&self, len: usize) -> ReadBuffer {
        let bytes = read_buffer_bytes(len);
        if bytes >= HUGE_PAGE_BYTES
            && let Some(pages) = self.take_idle(bytes).or_else(|| HugePages::map(bytes).ok())
        {
            return ReadBuffer::Large(PooledPages { pages: Some(pages), pool: self.clone() });
        }
        ReadBuffer::Small(AlignedBuf::zeroed(len))
    }

    fn take_idle(&self, bytes: usize) -> Option<HugePages> {
        let mut idle = self.lock();
        let at = idle.iter().rposition(|pages| pages.range.len() == bytes)?;
        idle.remove(at)
    }

    fn put(&self, pages: HugePages) {
        let mut idle = self.lock();
        idle.push_back(pages);
        let mut evicted = Vec::new();
        while idle.iter().map(|pages| pages.range.len()).sum::<usize>() > self.idle_bytes_max {
            evicted.extend(idle.pop_front());
        }
        // The shard must not wait for the lock while this thread unmaps memory.
        drop(idle);
        drop(evicted);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<HugePages>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HugePages {
    fn map(bytes: usize) -> io::Result<Self> {
        // Before Linux 6.7, a mapping need not start at a huge page.
        let map = MmapMut::map_anon(bytes + HUGE_PAGE_BYTES)?;
        let start = map.as_ptr().align_offset(HUGE_PAGE_BYTES);
        // A kernel without huge pages rejects the advice.
        let _ = map.advise_range(Advice::HugePage, start, bytes);
        Ok(Self { map, range: start..start + bytes })
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Small(buffer) => buffer.as_slice(),
            Self::Large(pooled) => {
                let HugePages { map, range } = pooled.pages.as_ref().expect("the pages have not been returned");
                &map[range.clone()]
            }
        }
    }
}

impl AsMut<[u8]> for ReadBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Small(buffer) => buffer.as_mut_slice(),
            Self::Large(pooled) => {
                let HugePages { map, range } = pooled.pages.as_mut().expect("the pages have not been returned");
                &mut map[range.clone()]
            }
        }
    }
}

impl Drop for PooledPages {
    fn drop(&mut self) {
        if let Some(pages) = self.pages.take() {
            self.pool.put(pages);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::BLOCK_BYTES;

    const MIB: usize = 1 << 20;

    /// Takes a buffer, and marks it so that its reuse can be recognized.
    fn take_marked(buffers: &ReadBuffers, len: usize) -> ReadBuffer {
        let mut buffer = buffers.take(len);
        buffer.as_mut()[0] = 7;
        buffer
    }

    fn is_reused(buffer: &ReadBuffer) -> bool {
        buffer.as_ref()[0] == 7
    }

    #[test]
    fn a_buffer_is_aligned_and_has_the_size_that_the_shard_charges() {
        let buffers = ReadBuffers::new(0);
        for (len, alignment) in [(MIB, BLOCK_BYTES), (MIB + BLOCK_BYTES, HUGE_PAGE_BYTES), (3 * MIB, HUGE_PAGE_BYTES)] {
            let buffer = buffers.take(len);
            assert_eq!(buffer.as_ref().len(), read_buffer_bytes(len));
            assert_eq!(buffer.as_ref().as_ptr().align_offset(alignment), 0);
        }
    }

    #[test]
    fn a_buffer_from_another_thread_is_reused_for_as_many_huge_pages() {
        let buffers = ReadBuffers::new(8 * MIB);
        let buffer = take_marked(&buffers, 3 * MIB);
        std::thread::spawn(move || drop(buffer)).join().unwrap();
        assert!(!is_reused(&buffers.take(2 * MIB)));
        assert!(is_reused(&buffers.take(4 * MIB)));
    }

    #[test]
    fn the_oldest_idle_buffers_are_freed_at_the_limit() {
        let buffers = ReadBuffers::new(6 * MIB);
        drop([take_marked(&buffers, 4 * MIB), take_marked(&buffers, 2 * MIB), take_marked(&buffers, 2 * MIB)]);
        let taken = [buffers.take(4 * MIB), buffers.take(2 * MIB), buffers.take(2 * MIB)];
        assert_eq!(taken.each_ref().map(is_reused), [false, true, true]);
    }
}
