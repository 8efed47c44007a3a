//! Retained entries: the log locations of applied entries that lagging followers may still need.
//!
//! Each entry takes a small, fixed amount of memory, however its frames are interleaved with those of other groups. A
//! shard retains up to half a million entries while a node is down.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use model::GroupId;
use replication::{Descriptor, EntryHeader};

use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::log::Lsn;

/// The most recently applied entries of a group, with consecutive indexes.
#[derive(Debug, Default)]
pub(crate) struct RetainedEntries {
    first_index: u64,
    entries: VecDeque<RetainedEntry>,
}

/// The header and location of a retained entry.
#[derive(Debug)]
pub(crate) struct RetainedEntry {
    pub(crate) term: u64,
    pub(crate) descriptor: Option<Descriptor>,
    /// The LSN of the entry's extent.
    pub(crate) lsn: Lsn,
    /// The range in the extent from the start of the entry's first frame to the end of its last. See
    /// [`extract_entry_frames`].
    pub(crate) frames_range: Range<u32>,
    /// The time at which the extent was submitted to the disk.
    pub(crate) submitted_us: u64,
}

impl RetainedEntries {
    /// Adds an entry, replacing any entries at or after `index`. Evicts the oldest entries beyond `entries_max`.
    pub(crate) fn push(&mut self, index: u64, entry: RetainedEntry, entries_max: usize) {
        // A gap means that a snapshot skipped the entries in between, so start over.
        let kept_count = self.position(index).filter(|kept_count| *kept_count <= self.entries.len());
        self.entries.truncate(kept_count.unwrap_or(0));
        self.entries.drain(..(self.entries.len() + 1).saturating_sub(entries_max.max(1)));
        self.first_index = index - self.entries.len() as u64;
        self.entries.push_back(entry);
        // Retention for a snapshot can grow the buffer far beyond its usual size.
        if self.entries.capacity() > 4 * self.entries.len().max(4096) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    pub(crate) fn get(&self, head: &EntryHeader) -> Option<&RetainedEntry> {
        self.entries.get(self.position(head.index)?).filter(|entry| entry.head(head.index) == *head)
    }

    /// Returns the entry with this index, or the first one after it.
    pub(crate) fn first_from(&self, index: u64) -> Option<&RetainedEntry> {
        self.entries.get(self.position(index).unwrap_or(0))
    }

    /// Returns the Raft headers of the entries, in order.
    pub(crate) fn heads(&self) -> impl DoubleEndedIterator<Item = EntryHeader> + '_ {
        self.entries.iter().enumerate().map(|(at, entry)| entry.head(self.first_index + at as u64))
    }

    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.first_index)?).ok()
    }
}

impl RetainedEntry {
    const fn head(&self, index: u64) -> EntryHeader {
        EntryHeader { term: self.term, index, descriptor: self.descriptor }
    }
}

/// Extracts an entry's frames, without copying, from log slices that start with its first frame and end with its last.
/// Returns `None` if a frame header is corrupt.
pub(crate) fn extract_entry_frames(pieces: Vec<Bytes>, group: GroupId, descriptor: Descriptor) -> Option<Vec<Bytes>> {
    if pieces.iter().map(Bytes::len).sum::<usize>() == descriptor.frames_bytes as usize {
        return Some(pieces);
    }
    let mut pieces = VecDeque::from(pieces);
    let mut own = Vec::new();
    while let Some(piece) = pieces.front() {
        let header = if piece.len() >= FRAME_HEADER_BYTES {
            FrameHeader::decode(piece)
        } else {
            FrameHeader::decode(&pieces.iter().flatten().copied().take(FRAME_HEADER_BYTES).collect::<Vec<_>>())
        };
        let header = header.ok()?;
        let is_own = header.group == group && matches!(header.kind, FrameKind::Batch | FrameKind::Control);
        let mut remaining = header.frame_bytes();
        while remaining > 0 {
            let piece = pieces.front_mut()?;
            let part = piece.split_to(remaining.min(piece.len()));
            remaining -= part.len();
            own.extend(is_own.then_some(part));
            if piece.is_empty() {
                pieces.pop_front();
            }
        }
    }
    Some(own)
}

const _: () = assert!(size_of::<RetainedEntry>() <= 48);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retained_entries_are_consecutive_and_bounded() {
        let mut retained = RetainedEntries::default();
        let mut push = |index, term| {
            retained.push(
                index,
                RetainedEntry { term, descriptor: None, lsn: Lsn(0), frames_range: 0..0, submitted_us: 0 },
                3,
            );
            retained.heads().map(|head| (head.index, head.term)).collect::<Vec<_>>()
        };
        assert_eq!([5, 6, 7, 8].map(|index| push(index, 1))[3], [(6, 1), (7, 1), (8, 1)]);
        assert_eq!(push(7, 2), [(6, 1), (7, 2)]);
        assert_eq!(push(9, 2), [(9, 2)]);
        assert_eq!(push(4, 3), [(4, 3)]);
    }

    #[test]
    fn entry_frames_are_extracted_across_slice_boundaries() {
        let frame = |kind, group| {
            let header = FrameHeader { payload_bytes: 9, ..FrameHeader::new(kind, GroupId(group)) };
            [&header.encode()[..], b"a payload"].concat()
        };
        let first = frame(FrameKind::Control, 1);
        let last = frame(FrameKind::Batch, 1);
        let others = [frame(FrameKind::Batch, 2), frame(FrameKind::Moved, 1), frame(FrameKind::HardState, 1)];
        let mut log = [&first[..], &others.concat(), &last].concat();
        let descriptor = Descriptor { frames_count: 2, frames_bytes: 146, frames_crc: 0, is_configuration: false };
        let extracted = |log: &[u8], piece_bytes| {
            let pieces = log.chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
            extract_entry_frames(pieces, GroupId(1), descriptor).map(|own| own.concat())
        };
        for piece_bytes in 1..=log.len() {
            assert_eq!(extracted(&log, piece_bytes), Some([&first[..], &last].concat()));
        }
        assert_eq!(extracted(&log[..log.len() - 1], 100), None);
        log[first.len() + 8] = 1;
        assert_eq!(extracted(&log, 100), None, "a corrupt header must not pass as a frame of the entry");
    }
}
