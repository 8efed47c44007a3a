//! Incremental encoding of chunk lists for checkpoints and catalogs.
//!
//! A chunk list is a single piece of kind [`PieceKind::Tiered`], whose header holds the checksum of its payload. The
//! encoder makes two passes over an immutable version of the list: the first computes the checksum, and the second
//! emits the payload. Both advance by one page per call, so a long list needs neither a long step nor a new format.

use std::collections::VecDeque;

use model::GroupId;
use tiering::ChunkList;

use crate::format::checkpoint::{PieceChecksum, PieceKind};
use crate::format::chunk::put_chunk;
use crate::format::codec::Writer;

/// Chunks that are encoded in one step, or sent in one message: 64 KiB.
pub(crate) const PAGE_CHUNKS: usize = 2048;

/// Encodes the chunk lists of some groups, a page at a time.
#[derive(Debug, Default)]
pub(crate) struct ChunkListEncoder {
    /// Each list with its group, and the index up to which the group's records are in the tier.
    lists: VecDeque<(GroupId, u64, ChunkList)>,
    /// The position of the next chunk of the first list, in the current pass.
    position: usize,
    /// Length in bytes and checksum of the payload that the first pass has seen.
    payload: (usize, u32),
    is_second_pass: bool,
    checksum: PieceChecksum,
}

impl ChunkListEncoder {
    /// Returns an encoder without lists, whose pieces have this form of checksum.
    pub(crate) fn new(checksum: PieceChecksum) -> Self {
        Self { checksum, ..Self::default() }
    }

    /// Adds a list. A group that has never used the tier gets no piece.
    pub(crate) fn push(&mut self, group: GroupId, up_to: u64, chunks: ChunkList) {
        if up_to > 0 || !chunks.is_empty() {
            self.lists.push_back((group, up_to, chunks));
        }
    }

    /// Returns true once all lists have been emitted.
    pub(crate) fn is_done(&self) -> bool {
        self.lists.is_empty()
    }

    /// Processes up to [`PAGE_CHUNKS`] chunks. Returns the next bytes of the file, which are empty during most of a
    /// first pass, and the number of bytes processed. The file must get no other bytes until the encoder is done.
    pub(crate) fn next_part(&mut self) -> (Vec<u8>, usize) {
        let mut out = Writer::new();
        let mut budget = PAGE_CHUNKS;
        let mut processed_bytes = 0;
        while budget > 0
            && let Some((group, up_to, chunks)) = self.lists.front()
        {
            let len = chunks.len();
            let mut page = Writer::new();
            if self.position == 0 {
                page.u32(group.0).u64(*up_to).u32(u32::try_from(len).expect("fewer than four billion chunks"));
            }
            let count = budget.min(len - self.position);
            chunks.iter_from(self.position).take(count).for_each(|chunk| put_chunk(&mut page, chunk));
            let page = page.finish();
            budget -= count;
            processed_bytes += page.len();
            self.position += count;
            if self.is_second_pass {
                out.raw(&page);
            } else {
                self.payload = (self.payload.0 + page.len(), crc32c::crc32c_append(self.payload.1, &page));
            }
            if self.position == len {
                self.end_pass(&mut out);
            }
        }
        (out.finish(), processed_bytes)
    }

    fn end_pass(&mut self, out: &mut Writer) {
        if self.is_second_pass {
            self.lists.pop_front();
        } else {
            let (bytes, crc) = std::mem::take(&mut self.payload);
            let bytes = u32::try_from(bytes).expect("a group has fewer than 134 million chunks");
            let kind = PieceKind::Tiered as u8;
            out.u8(kind).u32(bytes).u32(self.checksum.crc(kind, crc));
        }
        self.position = 0;
        self.is_second_pass = !self.is_second_pass;
    }
}
