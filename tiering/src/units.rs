//! The units of a chunk: the parts of its pages that a read downloads and decompresses separately
//! (docs/contributors/design/tier.md#reads).
//!
//! A unit ends only with a stream or a page. Small streams therefore share a unit, and a large stream has its own. A
//! compressed page is the concatenation of one zstd frame for each unit, and the directory is in a skippable frame at
//! the end of the last page. Version 0.7.0 decompresses such pages whole, as in zstd's seekable format.
//!
//! A chunk whose units are its pages has no directory.

use std::ops::Range;

use bytes::Bytes;
use table::TableDecodeError;

use crate::chunk::HEADER_BYTES;
use crate::pages::{PAGE_BYTES, PageDirectory};
use crate::unit_encoding::ENTRY_BYTES;

/// Frames that can be downloaded and decoded without any others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unit {
    /// The byte range within the chunk's uncompressed frames.
    pub(crate) frames: Range<u64>,
    /// The byte range in the object.
    pub(crate) stored: Range<u64>,
    is_compressed: bool,
}

/// Finds the units of a chunk.
#[derive(Debug, Clone)]
pub(crate) struct UnitDirectory {
    pages: PageDirectory,
    /// The encoded entries. Without any, each page is one unit.
    entries: Bytes,
}

impl Unit {
    pub(crate) const fn frames_bytes(&self) -> u64 {
        self.frames.end - self.frames.start
    }

    /// Decodes the stored bytes into frames.
    pub(crate) fn decode(&self, stored: Bytes) -> Result<Bytes, TableDecodeError> {
        let len = usize::try_from(self.frames_bytes()).expect("a unit is at most 1 MiB");
        let frames =
            if self.is_compressed { zstd::bulk::decompress(&stored, len).ok().map(Bytes::from) } else { Some(stored) };
        frames.filter(|frames| frames.len() == len).ok_or(TableDecodeError::Corrupt("chunk page is corrupt"))
    }
}

impl UnitDirectory {
    /// Returns a directory that treats each page as one unit. It suits every chunk.
    pub(crate) const fn of_whole_pages(pages: PageDirectory) -> Self {
        Self { pages, entries: Bytes::new() }
    }

    /// Verifies an encoded directory.
    pub(crate) fn parse(pages: PageDirectory, encoded: &Bytes) -> Result<Self, TableDecodeError> {
        let intact =
            encoded.split_last_chunk().filter(|(entries, crc)| crc32c::crc32c(entries) == u32::from_le_bytes(**crc));
        let (entries, _) = intact.ok_or(TableDecodeError::Corrupt("chunk unit directory is corrupt"))?;
        Ok(Self { pages, entries: encoded.slice_ref(entries) })
    }

    /// Returns true if some pages have several units.
    #[cfg(feature = "bucket")]
    pub(crate) const fn has_small_units(&self) -> bool {
        !self.entries.is_empty()
    }

    /// Returns the units that overlap a byte range of frames. They end early if the chunk does.
    pub(crate) fn covering(&self, frames: Range<u64>) -> impl Iterator<Item = Unit> {
        let units = std::iter::successors(self.unit_at(frames.start), |unit| self.unit_at(unit.frames.end));
        units.take_while(move |unit| unit.frames.start < frames.end)
    }

    /// Returns the unit that contains a byte of the frames.
    pub(crate) fn unit_at(&self, offset: u64) -> Option<Unit> {
        let page = self.page(offset / PAGE_BYTES)?;
        let unit = if self.entries.is_empty() { page.clone() } else { self.listed_unit(offset, page.is_compressed)? };
        let is_within = |part: &Range<u64>, whole: &Range<u64>| {
            whole.start <= part.start && part.start < part.end && part.end <= whole.end
        };
        let is_valid = is_within(&unit.frames, &page.frames) && is_within(&unit.stored, &page.stored);
        (is_valid && unit.frames.contains(&offset)).then_some(unit)
    }

    fn page(&self, number: u64) -> Option<Unit> {
        let stored = self.pages.page_range(number)?;
        let frames = number * PAGE_BYTES..((number + 1) * PAGE_BYTES).min(self.pages.frames_bytes().into());
        let is_compressed = stored.end - stored.start != frames.end - frames.start;
        Some(Unit { frames, stored: in_object(stored), is_compressed })
    }

    fn listed_unit(&self, offset: u64, is_compressed: bool) -> Option<Unit> {
        let (entries, _) = self.entries.as_chunks::<ENTRY_BYTES>();
        let frames_end = |entry: &[u8; ENTRY_BYTES]| u64::from_le_bytes(*entry) & u64::from(u32::MAX);
        let stored_end = |entry: &[u8; ENTRY_BYTES]| u64::from_le_bytes(*entry) >> 32;
        let at = entries.partition_point(|entry| frames_end(entry) <= offset);
        let entry = entries.get(at)?;
        let previous = entries[..at].last().unwrap_or(&[0; ENTRY_BYTES]);
        Some(Unit {
            frames: frames_end(previous)..frames_end(entry),
            stored: in_object(stored_end(previous)..stored_end(entry)),
            is_compressed,
        })
    }
}

const fn in_object(range: Range<u64>) -> Range<u64> {
    HEADER_BYTES as u64 + range.start..HEADER_BYTES as u64 + range.end
}
