//! The tail cache. It keeps the newest extents in memory, so that tailing readers need no disk reads.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::log::Lsn;

/// A suffix of the log that uses at most `bytes_max` of memory. Older data is read from the device.
#[derive(Debug)]
pub struct TailCache {
    /// In LSN order, and contiguous except at the ends of segments.
    extents: VecDeque<(Lsn, Bytes)>,
    bytes: usize,
    bytes_max: usize,
    /// Size of a pooled buffer, which is the real memory cost of a large extent.
    buffer_bytes: usize,
}

impl TailCache {
    /// Returns an empty cache.
    #[must_use]
    pub const fn new(bytes_max: usize, buffer_bytes: usize) -> Self {
        Self { extents: VecDeque::new(), bytes: 0, bytes_max, buffer_bytes }
    }

    fn cost(&self, extent: &Bytes) -> usize {
        if extent.len() > crate::log::extent::COPY_BYTES_MAX {
            self.buffer_bytes
        } else {
            extent.len() + OVERHEAD_BYTES
        }
    }

    /// Adds the newest extent, and evicts the oldest ones if the cache is over its limit. The newest always stays.
    pub fn push(&mut self, lsn: Lsn, extent: Bytes) {
        assert!(self.extents.back().is_none_or(|(last, _)| *last < lsn), "extents come in order");
        self.bytes += self.cost(&extent);
        self.extents.push_back((lsn, extent));
        while self.bytes > self.bytes_max && self.extents.len() > 1 {
            let (_, oldest) = self.extents.pop_front().expect("more than one");
            self.bytes -= self.cost(&oldest);
        }
    }

    /// Returns the extent that contains `lsn`. `hint` is its likely position in the cache, or 0. A wrong hint costs a
    /// binary search.
    #[must_use]
    pub fn at(&self, lsn: Lsn, hint: usize) -> Option<CachedExtent<'_>> {
        let containing =
            |at: usize| self.extents.get(at).filter(|(start, e)| *start <= lsn && lsn.0 < start.0 + e.len() as u64);
        let (at, searched, found) = match containing(hint) {
            Some(found) => (hint, false, found),
            None => {
                let at = self.extents.partition_point(|(start, _)| *start <= lsn).checked_sub(1)?;
                (at, true, containing(at)?)
            }
        };
        let (start, extent) = found;
        Some(CachedExtent { position: at, searched, start: *start, extent, memory_bytes: self.cost(extent) })
    }

    /// Returns whether `lsn` is not older than the oldest cached extent.
    #[must_use]
    pub fn covers(&self, lsn: Lsn) -> bool {
        self.extents.front().is_some_and(|(oldest, _)| *oldest <= lsn)
    }

    /// Returns the memory used, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// An extent in the tail cache.
#[derive(Debug)]
pub struct CachedExtent<'a> {
    /// The extent's position in the cache.
    pub position: usize,
    /// True if the lookup needed a binary search.
    pub searched: bool,
    /// The LSN of the extent.
    pub start: Lsn,
    /// The encoded extent.
    pub extent: &'a Bytes,
    /// Bytes of memory that any slice of the extent pins.
    pub memory_bytes: usize,
}

/// Memory overhead per cached extent, in bytes.
pub const OVERHEAD_BYTES: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_keeps_the_newest_extents_within_its_limit() {
        let mut cache = TailCache::new(3 * (100 + OVERHEAD_BYTES), 0);
        for place in 1..=5u64 {
            cache.push(Lsn(place * 1000), Bytes::from(vec![0; 100]));
        }
        assert!(!cache.covers(Lsn(2999)));
        assert!(cache.covers(Lsn(3000)));
        let at = |lsn, hint| cache.at(Lsn(lsn), hint).map(|found| (found.start.0, found.searched));
        assert_eq!(at(4050, 1), Some((4000, false)));
        assert_eq!(at(4050, 0), Some((4000, true)));
        assert_eq!([at(10, 0), at(4100, 1), at(5100, 2)], [None; 3], "before, between and after the extents");
        assert!(cache.bytes() <= 3 * (100 + OVERHEAD_BYTES));
    }
}
