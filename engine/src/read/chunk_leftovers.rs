//! Repairs a chunk from *leftovers*: objects that its group does not list, and that are not deleted yet.
//!
//! The inputs of a merge or a rewrite are leftovers, and so is the upload of a leader that failed before it had
//! recorded it. They have only applied records, so their frames are valid copies unless a rewind has happened since.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::StreamId;
use model::lineage::restores_between;
use table::Row;
use tiering::{Chunk, ChunkId};

use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::log::examination::{Examination, ExaminationJob, Piece, PieceState};
use crate::read::chunk_pieces::ChunkPieces;
use crate::read::raw_frames::row_for_frame;

/// Intact frames with records, by their stream and the end of their sequence numbers.
type SpareFrames = BTreeMap<(StreamId, u64), Piece>;

impl ExaminationJob {
    /// Returns true if the caller should list the group's objects, and pass them to [`Self::leftovers`].
    #[must_use]
    pub fn wants_leftovers(&self, examination: &Examination) -> bool {
        self.leader_term.is_some() && examination.pieces.iter().any(|piece| piece.state == PieceState::Corrupt)
    }

    /// Returns the newest leftovers among `objects`, which are IDs with sizes.
    #[must_use]
    pub fn leftovers(&self, mut objects: Vec<(ChunkId, u64)>) -> Vec<(ChunkId, u64)> {
        let term = self.leader_term.unwrap_or(0);
        let listed: BTreeSet<_> = self.chunks.iter().map(|chunk| chunk.id).collect();
        objects.retain(|(id, _)| id.term <= term && restores_between(id.term, term) == 0 && !listed.contains(id));
        objects.sort_unstable();
        objects.split_off(objects.len().saturating_sub(TABLES_MAX))
    }

    /// Replaces the corrupt pieces of an examination with the frames of a leftover, as far as it has them.
    pub fn repair_from(&self, examination: &mut Examination, leftover: &Chunk, object: &Bytes) {
        let mut spare = SpareFrames::new();
        let pieces = ChunkPieces::read(self.group, leftover, object).pieces.into_iter();
        for piece in pieces.filter(|piece| matches!(piece.state, PieceState::Intact | PieceState::Stranded)) {
            let frames = split_into_frames(&piece.bytes).filter(|frame| examination.can_use(&frame.row));
            spare.extend(frames.map(|frame| ((frame.row.key.stream, frame.row.end_seq_num), frame)));
        }
        let pieces = std::mem::take(&mut examination.pieces);
        examination.pieces = pieces.into_iter().flat_map(|piece| repair_piece(piece, &spare)).collect();
    }
}

impl Examination {
    /// Returns the leftovers that are worth a download, given their rows.
    #[must_use]
    pub fn useful_leftovers(&self, leftovers: Vec<(Chunk, Vec<Row>)>) -> Vec<Chunk> {
        let useful = leftovers.into_iter().filter(|(_, rows)| rows.iter().any(|row| self.can_use(row)));
        useful.map(|(chunk, _)| chunk).take(DOWNLOADS_MAX).collect()
    }

    fn can_use(&self, row: &Row) -> bool {
        row.records_count > 0 && self.lacks(row)
    }
}

/// Returns one piece for each of these verified frames.
fn split_into_frames(mut frames: &[u8]) -> impl Iterator<Item = Piece> {
    std::iter::from_fn(move || {
        let header = FrameHeader::decode(frames).ok()?;
        let bytes = frames.split_off(..header.frame_bytes())?;
        let row = row_for_frame(&header, &bytes[FRAME_HEADER_BYTES..]);
        // A slice would keep the whole leftover in memory.
        Some(Piece { row, bytes: Bytes::copy_from_slice(bytes), state: PieceState::Intact })
    })
}

/// Divides a corrupt piece into the spare frames within it, and the ranges between them, which stay corrupt.
fn repair_piece(piece: Piece, spare: &SpareFrames) -> Vec<Piece> {
    if piece.state != PieceState::Corrupt || piece.seq_nums().is_empty() {
        return vec![piece];
    }
    let stream = piece.row.key.stream;
    let mut next_seq_num = piece.row.key.first_seq_num;
    let mut parts = Vec::new();
    for (_, frame) in spare.range((stream, next_seq_num + 1)..=(stream, piece.row.end_seq_num)) {
        // A rewrite may have removed the first records of the frame.
        for (row, bytes) in frame.clone().into_live_runs(next_seq_num) {
            if next_seq_num < row.key.first_seq_num {
                parts.push(Piece::corrupt(&piece.row, next_seq_num..row.key.first_seq_num, Bytes::new()));
            }
            next_seq_num = row.end_seq_num;
            parts.push(Piece { row, bytes, state: PieceState::Intact });
        }
    }
    if parts.is_empty() {
        return vec![piece];
    }
    if next_seq_num < piece.row.end_seq_num {
        parts.push(Piece::corrupt(&piece.row, next_seq_num..piece.row.end_seq_num, Bytes::new()));
    }
    parts
}

/// The number of leftovers whose tables one examination reads.
const TABLES_MAX: usize = 256;
/// The number of leftovers that one examination downloads, which covers the inputs of a merge.
const DOWNLOADS_MAX: usize = 8;
