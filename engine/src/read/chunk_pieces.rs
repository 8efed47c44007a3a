//! Divides a chunk into its intact and its corrupt parts, for merges and for the repair of chunks.
//!
//! The rows of the chunk's table tell which records a corrupt part had. Without the table, the frames are read from the
//! front, and the records after the first corrupt one are unknown.

use std::ops::Range;

use bytes::Bytes;
use model::GroupId;
use model::planted_bugs::planted;
use table::{Key, Row};
use tiering::{Chunk, DecodedChunk, extend_row};

use crate::format::extent::verify_frames_from;
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::log::examination::{Piece, PieceState};
use crate::read::raw_frames::{encode_frame, row_for_frame, without_records_below};

/// The contents of a chunk.
#[derive(Debug)]
pub(crate) struct ChunkPieces {
    /// In the order of the chunk.
    pub(crate) pieces: Vec<Piece>,
    /// False if the chunk has had further records, which neither its table nor its frames name.
    pub(crate) is_complete: bool,
}

impl ChunkPieces {
    pub(crate) fn read(group: GroupId, chunk: &Chunk, object: &Bytes) -> Self {
        let decoded = DecodedChunk::new(group, chunk, object);
        let Some(rows) = &decoded.rows else {
            let (pieces, end) = read_without_table(group, &decoded.frames);
            let is_complete = planted!(end == chunk.frames_bytes as usize, TruncatedChunkTakenAsWhole => end > 0);
            return Self { pieces, is_complete };
        };
        Self { pieces: rows.iter().flat_map(|row| read_row(&decoded, row)).collect(), is_complete: true }
    }
}

impl Piece {
    pub(crate) const fn seq_nums(&self) -> Range<u64> {
        self.row.key.first_seq_num..self.row.end_seq_num
    }

    /// Returns a piece for the records of `row` with these sequence numbers.
    pub(crate) fn corrupt(row: &Row, seq_nums: Range<u64>, bytes: Bytes) -> Self {
        let key = Key { first_seq_num: seq_nums.start, ..row.key };
        Self { row: Row { key, end_seq_num: seq_nums.end, ..*row }, bytes, state: PieceState::Corrupt }
    }

    /// Returns verified frames without the records below `live_from`, in runs that each have a row.
    pub(crate) fn into_live_runs(self, live_from: u64) -> Vec<(Row, Bytes)> {
        if live_from <= self.row.key.first_seq_num {
            return vec![(self.row, self.bytes)];
        }
        let mut runs = Vec::new();
        let mut at = 0;
        while let Ok(frame) = FrameHeader::decode(&self.bytes[at..]) {
            let whole = self.bytes.slice(at..at + frame.frame_bytes());
            at += whole.len();
            if frame.end_seq_num() <= live_from {
                continue;
            }
            let payload = whole.slice(FRAME_HEADER_BYTES..);
            let cut = planted!(without_records_below(&frame, &payload, live_from), RewriteKeepsTrimmedRecords => None);
            let kept = cut.map(|(rest, payload)| encode_frame(&rest, &payload));
            runs.push(kept.unwrap_or_else(|| (row_for_frame(&frame, &payload), whole)));
        }
        runs
    }

    fn verified(row: Row, bytes: Bytes, is_readable: bool) -> Self {
        let state = if FrameHeader::decode(&bytes).is_ok_and(|frame| frame.is_lost()) {
            PieceState::Omitted
        } else if is_readable {
            PieceState::Intact
        } else {
            PieceState::Stranded
        };
        Self { row, bytes, state }
    }
}

/// Returns the pieces of a row, which cover all of its sequence numbers.
fn read_row(decoded: &DecodedChunk, row: &Row) -> Vec<Piece> {
    let start = usize::try_from(row.location.offset).unwrap_or(usize::MAX).min(decoded.frames.len());
    let bytes = decoded.frames.slice(start..(start + row.span_bytes as usize).min(decoded.frames.len()));
    if bytes.len() == row.span_bytes as usize && verify_frames_from(&bytes, 0).is_ok() {
        return vec![Piece::verified(*row, bytes, decoded.has_metadata)];
    }
    let stored = |part: Range<usize>| {
        let is_undecoded = |zeros: &Range<usize>| zeros.start < start + part.end && start + part.start < zeros.end;
        let is_stored = decoded.has_metadata && !decoded.undecoded.iter().any(is_undecoded);
        if is_stored { bytes.slice(part) } else { Bytes::new() }
    };
    let mut pieces = Vec::new();
    let mut next_seq_num = row.key.first_seq_num;
    let mut intact_end = 0;
    let mut at = 0;
    while let Some((frame, found_at)) = next_header(row, &bytes, at) {
        at = found_at + frame.frame_bytes();
        let Some(frame_row) = intact_frame(&bytes[found_at..]) else { continue };
        if next_seq_num < frame.first_seq_num {
            pieces.push(Piece::corrupt(row, next_seq_num..frame.first_seq_num, stored(intact_end..found_at)));
        }
        pieces.push(Piece::verified(frame_row, bytes.slice(found_at..at), false));
        next_seq_num = frame.end_seq_num();
        intact_end = at;
    }
    if next_seq_num < row.end_seq_num {
        pieces.push(Piece::corrupt(row, next_seq_num..row.end_seq_num, stored(intact_end..bytes.len())));
    }
    pieces
}

/// Returns the first intact header of a row from offset `from` on, with its offset.
///
/// A payload may contain bytes that look like a frame. After a corrupt header, the next one therefore counts only if
/// consecutive headers lead from it to the end of the row.
fn next_header(row: &Row, bytes: &[u8], from: usize) -> Option<(FrameHeader, usize)> {
    let header_at = |at: usize| {
        let frame = FrameHeader::decode(bytes.get(at..)?).ok()?;
        row.key.belongs_to(frame.group, frame.stream).then_some((frame, at))
    };
    let reaches_end = |first: &(FrameHeader, usize)| {
        let successor = |(frame, at): &(FrameHeader, usize)| {
            header_at(at + frame.frame_bytes()).filter(|(next, _)| next.first_seq_num == frame.end_seq_num())
        };
        let (last, at) = std::iter::successors(Some(*first), successor).last().unwrap_or(*first);
        at + last.frame_bytes() == bytes.len() && last.end_seq_num() == row.end_seq_num
    };
    header_at(from).or_else(|| (from..bytes.len()).filter_map(header_at).find(reaches_end))
}

/// Returns the frames up to the first corrupt one, and the offset of their end.
fn read_without_table(group: GroupId, frames: &Bytes) -> (Vec<Piece>, usize) {
    let mut pieces = Vec::<Piece>::new();
    let mut end = 0;
    while let Some(frame) = intact_frame(&frames[end..]).filter(|row| row.key.group == group) {
        end += frame.span_bytes as usize;
        let extended = pieces.last().and_then(|last| extend_row(&last.row, &frame));
        pieces.truncate(pieces.len() - usize::from(extended.is_some()));
        let row = extended.unwrap_or(frame);
        pieces.push(Piece::verified(row, frames.slice(end - row.span_bytes as usize..end), false));
    }
    (pieces, end)
}

/// Returns the row of the frame at the start of `bytes`, if that is intact.
fn intact_frame(bytes: &[u8]) -> Option<Row> {
    let whole = bytes.get(..FrameHeader::decode(bytes).ok()?.frame_bytes())?;
    let (frames, _) = verify_frames_from(whole, 0).ok()?;
    frames.first().map(|(frame, payload, _)| row_for_frame(frame, payload))
}
