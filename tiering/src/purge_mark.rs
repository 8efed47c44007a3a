//! The purge mark in a chunk's header, from which every leader derives the same schedule for rewriting the chunk.
//!
//! ```text
//! header  ... | 32 at_s u32 | 36 live_records u64 | ...
//! ```
//!
//! Both fields are 0 in an uploaded chunk, and in all chunks of version 0.7.0, which ignores them.

use crate::chunk::{Chunk, HEADER_BYTES, applied_index_in};

/// The last time at which a chunk had no deleted records that a rewrite could remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PurgeMark {
    /// The time in Unix seconds. No record in the chunk was deleted earlier, except in a partly trimmed batch.
    pub at_s: u32,
    /// The number of live records at that time, or 0 if the chunk is not the result of a rewrite.
    pub live_records: u64,
}

impl PurgeMark {
    /// Returns the mark of a chunk whose object starts with `header`.
    ///
    /// If the header has no mark or is corrupt, the time is that of the oldest record, before which none was deleted.
    #[must_use]
    pub fn of(chunk: &Chunk, header: &[u8]) -> Self {
        let stored = || {
            applied_index_in(header)?;
            let (at_s, rest) = header[OFFSET..].split_first_chunk()?;
            Some(Self { at_s: u32::from_le_bytes(*at_s), live_records: u64::from_le_bytes(*rest.first_chunk()?) })
        };
        stored().filter(|mark| mark.at_s > 0).unwrap_or(Self { at_s: chunk.arrived_s.0, live_records: 0 })
    }

    /// Stores the mark in the header of a complete object.
    ///
    /// # Panics
    ///
    /// If the object is shorter than a header.
    pub fn write_to(self, object: &mut [u8]) {
        let (fields, crc) = object[..HEADER_BYTES].split_at_mut(HEADER_BYTES - size_of::<u32>());
        let mark = [&self.at_s.to_le_bytes()[..], &self.live_records.to_le_bytes()].concat();
        fields[OFFSET..][..mark.len()].copy_from_slice(&mark);
        crc.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
    }
}

const OFFSET: usize = 32;
