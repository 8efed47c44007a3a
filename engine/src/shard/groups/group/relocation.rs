//! Relocation of a group's unapplied entries to the end of the log: writes the copies, and switches to them.
//!
//! A stream's records must be in log order, so all unapplied entries move together, with the last copy. Until then the
//! copies are dead frames, and applying or overwriting an entry abandons them. `raft::relocation` decides when to
//! relocate, and reads the frames.

use replication::EntryHeader;

use crate::format::entry::{ENTRY_BYTES, EntryPayload};
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::format::frame::{FLAG_FIRST_COPY, FLAG_LAST_COPY, FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::format::lsn::round_up;
use crate::log::Lsn;
use crate::shard::groups::group::{Group, GroupLog, LogEntry, UNPLACED};
use crate::shard::log::Log;
use crate::shard::log::stage::{Spans, StagedOp};

/// The position of an entry's copy.
#[derive(Debug)]
pub(super) struct EntryCopy {
    /// The LSN of the copy's extent, or [`UNPLACED`] until that extent is sealed.
    pub(super) lsn: Lsn,
    spans: Spans,
    /// The offset in that extent of the frame of each operation.
    offsets: Vec<u32>,
}

impl GroupLog {
    /// Returns true while the last copy of a relocation is being written.
    pub(crate) const fn is_relocating(&self) -> bool {
        self.relocated_from.is_some()
    }

    /// Returns the first unapplied entry that has no copy.
    pub(crate) fn next_to_copy(&self) -> Option<&LogEntry> {
        self.unapplied.get(self.copies.len())
    }

    /// Returns the log space that a relocation takes if every copy needs an extent of its own.
    pub(crate) fn relocation_bytes(&self) -> u64 {
        let overhead_bytes = EXTENT_HEADER_BYTES + FRAME_HEADER_BYTES + ENTRY_BYTES;
        self.unapplied.iter().map(|entry| round_up(entry.frames_bytes() + overhead_bytes) as u64).sum()
    }

    fn switch_to_copies(&mut self) {
        self.relocated_from = self.first_lsn();
        for (entry, copy) in self.unapplied.iter_mut().zip(std::mem::take(&mut self.copies)) {
            entry.lsn = copy.lsn;
            entry.spans = copy.spans;
            for (op, offset) in entry.ops.iter_mut().zip(copy.offsets) {
                if let StagedOp::Batch(op, ..) = op {
                    op.offset = offset;
                }
            }
        }
    }
}

impl LogEntry {
    /// Returns the size of the entry's frames.
    pub(crate) fn frames_bytes(&self) -> usize {
        self.descriptor.map_or(0, |descriptor| descriptor.frames_bytes as usize)
    }
}

impl Group {
    /// Writes a copy of [`GroupLog::next_to_copy`] to the open extent, which must have space for it. `frames` are the
    /// entry's verified frames, and `sizes` their sizes in bytes.
    ///
    /// # Panics
    /// Panics if the group has staged operations, whose entry would cover the copy, or a write in flight, whose
    /// completion would be mistaken for that of the relocation.
    pub(crate) fn copy_next_entry(&mut self, log: &mut Log, frames: &[u8], sizes: impl Iterator<Item = usize>) {
        assert!(!log.stage().has_part(self.slot) && !log.has_pending_persist(self.slot), "the group must be idle");
        let EntryHeader { term, index, descriptor } = self.log.next_to_copy().expect("an entry has no copy").head();
        let mut copy = EntryCopy { lsn: UNPLACED, spans: Spans::default(), offsets: Vec::new() };
        let mut offset = log.put_frames(frames);
        for bytes in sizes.map(|bytes| u32::try_from(bytes).expect("an extent is at most a few MiB")) {
            copy.spans.add(offset, bytes);
            copy.offsets.push(offset);
            offset += bytes;
        }
        self.log.copies.push(copy);
        let is_first = self.log.copies.len() == 1;
        let is_last = self.log.next_to_copy().is_none();
        let flags = (u16::from(is_first) * FLAG_FIRST_COPY) | (u16::from(is_last) * FLAG_LAST_COPY);
        let header = FrameHeader { flags, ..FrameHeader::new(FrameKind::Relocated, self.id) };
        log.put_frame(header, &EntryPayload { term, index, descriptor }.encode());
        // Either the copy or its original stays dead, and no index entry may span it.
        log.mark_orphaned(self.slot);
        log.request_seal();
        if is_last {
            self.log.switch_to_copies();
            // This calls `mark_durable` for the extent. Raft ignores the number 0.
            log.add_replicated_persist(self.slot, 0);
        }
    }
}
