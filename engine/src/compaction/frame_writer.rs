//! Key compaction: packs the surviving records into frames for a *part*, the hidden stream that stores them. The
//! frames are *sparse*: their records need not have consecutive sequence numbers. The restore of a stream uses them
//! too.
//!
//! The frames of a stream cover every sequence number. Each frame here starts where the previous one ended, so removed
//! records cost no frame, however many there are. Only the numbers after the last survivor become a gap frame. Runs of
//! S2 records are merged. Kafka batches are not, because each has its own producer and codec.

use std::collections::VecDeque;

use bytes::Bytes;
use model::stored::PayloadKind;
use model::{GroupId, Position};
use records::Survivors;

use crate::format::frame::{FLAG_SPARSE, FRAME_HEADER_BYTES, FrameHeader, FrameKind};

/// Surviving records in one encoding.
#[derive(Debug)]
pub(crate) struct Piece<P = Bytes> {
    pub(crate) payload: P,
    pub(crate) metered_bytes: u32,
    /// A position at or before the first record, with that record's timestamp.
    pub(crate) first: Position,
    /// The position of the last record.
    pub(crate) last: Position,
}

impl From<Survivors> for Piece {
    fn from(Survivors { payload, metered_bytes, first, last, .. }: Survivors) -> Self {
        Self { payload: payload.into(), metered_bytes, first, last }
    }
}

/// The frames of a part that have not been appended yet.
#[derive(Debug)]
pub(crate) struct FrameWriter {
    /// The end of the last complete frame.
    next: Position,
    /// S2 records that more may join.
    open: Option<Piece<Vec<u8>>>,
    complete: VecDeque<(FrameHeader, Bytes)>,
    complete_bytes: usize,
    /// The metered bytes of all records so far.
    metered_bytes: u64,
}

impl FrameWriter {
    pub(crate) const fn new(first_seq_num: u64) -> Self {
        Self::continuing(Position { seq_num: first_seq_num, timestamp: 0 })
    }

    /// Returns a writer for a stream whose tail is `next`.
    pub(crate) const fn continuing(next: Position) -> Self {
        Self { next, open: None, complete: VecDeque::new(), complete_bytes: 0, metered_bytes: 0 }
    }

    pub(crate) const fn metered_bytes(&self) -> u64 {
        self.metered_bytes
    }

    /// Adds records that follow all earlier ones.
    pub(crate) fn push(&mut self, kind: PayloadKind, piece: Piece) {
        self.metered_bytes += u64::from(piece.metered_bytes);
        let is_mergeable = kind == PayloadKind::Sequenced && piece.payload.len() < MERGED_BYTES_MAX;
        if let Some(open) = &mut self.open
            && is_mergeable
            && open.payload.len() + piece.payload.len() <= MERGED_BYTES_MAX
            && piece.last.seq_num - open.first.seq_num < NUMBERS_MAX
        {
            open.payload.extend_from_slice(&piece.payload);
            open.metered_bytes += piece.metered_bytes;
            open.last = piece.last;
            return;
        }
        self.complete_open();
        // A slice would keep the whole buffer of its read alive, so the records are copied in both cases.
        let Piece { payload, metered_bytes, first, last } = piece;
        let copy = Piece { payload: payload.to_vec(), metered_bytes, first, last };
        if is_mergeable {
            self.open = Some(copy);
        } else {
            self.complete_piece(kind, copy);
        }
    }

    /// Completes the frames up to `end_seq_num`.
    pub(crate) fn close(&mut self, end_seq_num: u64) {
        self.complete_open();
        self.add_gaps(end_seq_num);
    }

    /// Like [`Self::close`]. A final gap gets the timestamp of `tail`.
    pub(crate) fn close_at(&mut self, tail: Position) {
        self.complete_open();
        self.next.timestamp = self.next.timestamp.max(tail.timestamp);
        self.add_gaps(tail.seq_num);
    }

    /// Returns true if there are enough frames for an append.
    pub(crate) fn is_full(&self) -> bool {
        self.complete_bytes >= APPEND_BYTES || self.complete.len() >= APPEND_FRAMES_MAX
    }

    /// Takes the frames for one append: either a single frame, or at most [`APPEND_BYTES`].
    pub(crate) fn take(&mut self) -> Vec<(FrameHeader, Bytes)> {
        let mut frames = Vec::new();
        let mut bytes = 0;
        while let Some((header, _)) = self.complete.front()
            && (frames.is_empty() || (bytes + header.frame_bytes() <= APPEND_BYTES && frames.len() < APPEND_FRAMES_MAX))
        {
            bytes += header.frame_bytes();
            frames.extend(self.complete.pop_front());
        }
        self.complete_bytes -= bytes;
        frames
    }

    fn complete_open(&mut self) {
        if let Some(open) = self.open.take() {
            self.complete_piece(PayloadKind::Sequenced, open);
        }
    }

    fn complete_piece(&mut self, kind: PayloadKind, piece: Piece<Vec<u8>>) {
        if piece.last.seq_num - self.next.seq_num >= NUMBERS_MAX {
            self.add_gaps(piece.first.seq_num);
        }
        let end = Position { seq_num: piece.last.seq_num + 1, ..piece.last };
        let header = FrameHeader {
            metered_bytes: piece.metered_bytes,
            first_timestamp: piece.first.timestamp,
            payload_bytes: u32::try_from(piece.payload.len()).expect("a piece fits in an extent"),
            ..self.header(kind, end)
        };
        self.add(header, piece.payload.into());
    }

    fn add_gaps(&mut self, end_seq_num: u64) {
        while self.next.seq_num < end_seq_num {
            let seq_num = end_seq_num.min(self.next.seq_num.saturating_add(NUMBERS_MAX));
            self.add(self.header(PayloadKind::Sequenced, Position { seq_num, ..self.next }), Bytes::new());
        }
    }

    /// Returns the header of an empty frame from the end of the previous one to `end`.
    fn header(&self, kind: PayloadKind, end: Position) -> FrameHeader {
        FrameHeader {
            payload_kind: kind as u8,
            flags: FLAG_SPARSE,
            first_seq_num: self.next.seq_num,
            numbers_count: u32::try_from(end.seq_num - self.next.seq_num).expect("a longer range gets gap frames"),
            first_timestamp: self.next.timestamp,
            last_timestamp: end.timestamp,
            ..FrameHeader::new(FrameKind::Batch, GroupId::METADATA)
        }
    }

    fn add(&mut self, header: FrameHeader, payload: Bytes) {
        self.next = Position { seq_num: header.end_seq_num(), timestamp: header.last_timestamp };
        self.complete_bytes += FRAME_HEADER_BYTES + payload.len();
        self.complete.push_back((header, payload));
    }
}

/// S2 records are merged into frames of up to this many bytes. A read of one record fetches its whole frame.
const MERGED_BYTES_MAX: usize = 64 << 10;
/// The size of an append, in bytes. Clients' appends to the same shard wait for its write, so it is well below the size
/// of a full batch.
const APPEND_BYTES: usize = 256 << 10;
/// The frames in one append, all of which the shard applies in one step.
pub(crate) const APPEND_FRAMES_MAX: usize = 512;
/// The sequence numbers that one frame can cover.
const NUMBERS_MAX: u64 = u32::MAX as u64;

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(first: u64, last: u64, bytes: usize) -> Piece {
        let position = |seq_num| Position { seq_num, timestamp: seq_num };
        Piece { payload: vec![1; bytes].into(), metered_bytes: 1, first: position(first), last: position(last) }
    }

    /// Returns the range and the payload size of each frame of the next append.
    fn take(writer: &mut FrameWriter) -> Vec<(u64, u64, usize)> {
        writer
            .take()
            .iter()
            .map(|(header, payload)| (header.first_seq_num, header.end_seq_num(), payload.len()))
            .collect()
    }

    #[test]
    fn s2_runs_merge_and_removed_records_need_no_frame() {
        let mut writer = FrameWriter::new(10);
        writer.push(PayloadKind::Sequenced, piece(12, 13, 100));
        writer.push(PayloadKind::Sequenced, piece(500, 500, 50));
        writer.push(PayloadKind::Kafka, piece(900, 905, 70));
        writer.push(PayloadKind::Kafka, piece(906, 906, 80));
        writer.close(2000);
        assert_eq!(take(&mut writer), [(10, 501, 150), (501, 906, 70), (906, 907, 80), (907, 2000, 0)]);
    }

    #[test]
    fn a_range_beyond_32_bits_is_split() {
        let far = 2 * NUMBERS_MAX + 9;
        let mut writer = FrameWriter::new(0);
        writer.push(PayloadKind::Sequenced, piece(0, 0, 5));
        writer.push(PayloadKind::Sequenced, piece(far, far, 6));
        writer.close(far + 1);
        let second = 1 + NUMBERS_MAX;
        let third = 1 + 2 * NUMBERS_MAX;
        assert_eq!(
            take(&mut writer),
            [(0, 1, 5), (1, second, 0), (second, third, 0), (third, far, 0), (far, far + 1, 6)]
        );
    }

    #[test]
    fn a_large_frame_is_appended_alone() {
        let mut writer = FrameWriter::new(0);
        writer.push(PayloadKind::Kafka, piece(0, 0, 100));
        writer.push(PayloadKind::Kafka, piece(1, 1, 2 << 20));
        assert!(writer.is_full());
        assert_eq!([take(&mut writer), take(&mut writer)], [[(0, 1, 100)], [(1, 2, 2 << 20)]]);
        assert!(!writer.is_full());
    }
}
