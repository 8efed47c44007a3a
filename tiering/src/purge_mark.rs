//! The purge mark in a chunk's header, from which every leader derives the same schedule for rewriting the chunk.
//!
//! ```text
//! header  ... | 32 at_s u32 | 36 live_records u64 | 44 is_exact u8 | ...
//! ```
//!
//! All fields are 0 in an uploaded chunk, and in all chunks of version 0.7.0, which ignores them. Version 0.8.0 ignores
//! `is_exact`, and leaves it 0. Its rewrites have kept the trimmed records of partly trimmed frames, so their count is
//! void.

use crate::chunk::{Chunk, HEADER_BYTES, applied_index_in};

/// The last time at which a chunk had no deleted records that a rewrite could remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PurgeMark {
    /// The time in Unix seconds. No record in the chunk was deleted earlier, except in a partly trimmed Kafka batch.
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
            let (count, rest) = rest.split_first_chunk()?;
            let live_records = if rest[0] == 1 { u64::from_le_bytes(*count) } else { 0 };
            Some(Self { at_s: u32::from_le_bytes(*at_s), live_records })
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
        let is_exact = u8::from(self.live_records > 0);
        let mark = [&self.at_s.to_le_bytes()[..], &self.live_records.to_le_bytes(), &[is_exact]].concat();
        fields[OFFSET..][..mark.len()].copy_from_slice(&mark);
        crc.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
    }
}

const OFFSET: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::ChunkId;

    #[test]
    fn a_rewrite_of_version_0_8_keeps_its_time_but_counts_as_none() {
        let id = ChunkId { term: 1, number: 1 };
        let chunk = Chunk { id, bytes: 0, frames_bytes: 0, tail_bytes: 0, arrived_s: (5, 6) };
        let mut header = [0; HEADER_BYTES];
        let mark = PurgeMark { at_s: 9, live_records: 3 };
        mark.write_to(&mut header);
        assert_eq!(PurgeMark::of(&chunk, &header), mark);
        header[44] = 0;
        let crc = crc32c::crc32c(&header[..60]);
        header[60..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(PurgeMark::of(&chunk, &header), PurgeMark { at_s: 9, live_records: 0 });
    }
}
