//! Cached reads of the metadata at the end of a chunk.
//!
//! The object is divided into *windows* of equal size, counted from its end and aligned with the table's blocks. The
//! first one includes the trailer. For a small chunk, it also has the whole table and the frames.

use std::ops::Range;

use bytes::Bytes;
use model::GroupId;
use table::BLOCK_BYTES;

use super::{PageKind, ReadCache};
use crate::chunk::{Chunk, OpenChunk};
use crate::lookup::{ChunkSource, TierError, chunk_name, lost};

/// Reads metadata through the cache, in windows of one size.
pub(super) struct MetadataSource<'a> {
    cache: &'a ReadCache,
    window_bytes: u64,
}

impl<'a> MetadataSource<'a> {
    /// Returns a source for the rows of one stream.
    pub(super) const fn for_lookups(cache: &'a ReadCache) -> Self {
        Self { cache, window_bytes: 16 << 10 }
    }

    /// Returns a source for many consecutive rows.
    pub(super) const fn for_scans(cache: &'a ReadCache) -> Self {
        Self { cache, window_bytes: 256 << 10 }
    }

    /// Returns a copy of a range of the object, if it was downloaded with the trailer.
    pub(super) fn cached_with_trailer(
        cache: &'a ReadCache,
        group: GroupId,
        chunk: &Chunk,
        range: &Range<u64>,
    ) -> Option<Bytes> {
        [Self::for_lookups(cache), Self::for_scans(cache)].iter().find_map(|source| {
            let window = Some(source.last_window(chunk)).filter(|window| window.start <= range.start)?;
            let bytes = cache.pages.get(&(group, chunk.id, PageKind::Raw(window.clone())))?;
            Some(Bytes::copy_from_slice(&part_of(&bytes, &window, range)))
        })
    }

    /// Returns the window at the end of the object. A trailer takes about one block of it.
    const fn last_window(&self, chunk: &Chunk) -> Range<u64> {
        chunk.trailer_range().start.saturating_sub(self.window_bytes - BLOCK_BYTES as u64)..chunk.bytes
    }

    /// Returns the window that contains `range`, or else `range` itself.
    fn window_for(&self, chunk: &Chunk, range: &Range<u64>) -> Range<u64> {
        let last = self.last_window(chunk);
        if range.start >= last.start {
            return last;
        }
        let end = last.start - (last.start - range.start - 1) / self.window_bytes * self.window_bytes;
        let is_block = range.end - range.start == BLOCK_BYTES as u64 && range.end <= end;
        if is_block { end.saturating_sub(self.window_bytes)..end } else { range.clone() }
    }
}

impl ChunkSource for MetadataSource<'_> {
    async fn open(&self, group: GroupId, chunk: &Chunk) -> Result<OpenChunk, TierError> {
        let open = async {
            let tail = self.read_range(group, chunk, chunk.trailer_range()).await?;
            chunk.open(&tail).map_err(|reason| lost(group, chunk, reason))
        };
        self.cache.open_chunks.get_or_insert_async(&(group, chunk.id), open).await
    }

    async fn read_range(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, TierError> {
        let window = self.window_for(chunk, &range);
        let name = chunk_name(group, chunk.id);
        let fetch = self.cache.with_stall_timeout(self.cache.bucket.get_range(&name, window.clone()));
        let key = (group, chunk.id, PageKind::Raw(window.clone()));
        Ok(part_of(&self.cache.pages.get_or_insert_async(&key, fetch).await?, &window, &range))
    }
}

/// Returns a part of an object, given the bytes of a range that includes it.
pub(super) fn part_of(bytes: &Bytes, whole: &Range<u64>, part: &Range<u64>) -> Bytes {
    let to_offset = |at: u64| usize::try_from(at - whole.start).expect("the range is in memory");
    bytes.slice(to_offset(part.start)..to_offset(part.end))
}
