//! A cache of the pages of aborted ranges that readers have fetched from the log or the tier.
//!
//! A page is an immutable list of aborted ranges, stored in a transaction marker. A stream ID is never reused, so
//! entries need no invalidation. Readers move forward, so the oldest entry is evicted first.

use std::collections::{BTreeMap, VecDeque};

use coordinators::producers::AbortedRange;
use model::{GroupId, StreamId};

/// A stream, and the offset of the marker that holds the page.
type PageKey = ((GroupId, StreamId), u64);

/// Decoded pages, up to about [`PageCache::BYTES_MAX`].
#[derive(Debug, Default)]
pub struct PageCache {
    pages: BTreeMap<PageKey, Box<[AbortedRange]>>,
    /// The keys of `pages`, oldest first.
    order: VecDeque<PageKey>,
    bytes: usize,
}

impl PageCache {
    /// The size of the cached ranges in bytes, beyond which the oldest pages are evicted.
    pub const BYTES_MAX: usize = 2 << 20;

    pub(super) fn get(&self, stream: (GroupId, StreamId), offset: u64) -> Option<&[AbortedRange]> {
        self.pages.get(&(stream, offset)).map(AsRef::as_ref)
    }

    pub(super) fn insert(&mut self, stream: (GroupId, StreamId), offset: u64, ranges: Vec<AbortedRange>) {
        if self.get(stream, offset).is_some() {
            return;
        }
        self.bytes += size_of_val(&ranges[..]);
        self.pages.insert((stream, offset), ranges.into());
        self.order.push_back((stream, offset));
        while self.bytes > Self::BYTES_MAX
            && let Some(evicted) = self.order.pop_front().and_then(|key| self.pages.remove(&key))
        {
            self.bytes -= size_of_val(&*evicted);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_page_is_evicted_at_the_bound() {
        let mut cache = PageCache::default();
        let stream = (GroupId(1), StreamId(1));
        let range = AbortedRange { producer_id: 1, first_offset: 0, last_offset: 1 };
        for offset in [10, 20, 20, 30] {
            cache.insert(stream, offset, vec![range; PageCache::BYTES_MAX / 2 / size_of::<AbortedRange>()]);
        }
        assert_eq!([10, 20, 30].map(|offset| cache.get(stream, offset).is_some()), [false, true, true]);
        assert!(cache.get((GroupId(1), StreamId(2)), 30).is_none());
    }
}
