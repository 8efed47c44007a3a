//! The examination of a reported chunk: which records it had, which of them are intact, and which are in other
//! chunks too.
//!
//! A missing or truncated object does not name its records. They are those that the group's streams must have in the
//! tier, and that no other chunk has. The job then reads the tables of all chunks, as a restore does, so that its
//! result depends neither on the local index nor on clocks.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{GroupId, StreamId};
use table::Row;
use tiering::{Chunk, MemoryChunkStore, OpenChunk, PurgeMark, applied_index_in};

use crate::format::frame::{FrameHeader, FrameKind};
use crate::log::chunk_check::check_chunk;
use crate::log::examination::{Examination, ExaminationJob, Piece, PieceState};
use crate::log::tier_job::TierDone;
use crate::read::chunk_pieces::ChunkPieces;
use crate::read::raw_frames::row_for_frame;
use crate::stream::holes::Holes;

impl ExaminationJob {
    /// Starts the examination with the whole object, which is empty if it is missing. The caller then passes the rows
    /// of [`Self::other_chunks`] to [`Examination::subtract`], and calls [`Self::finish`].
    #[must_use]
    pub fn begin(&self, object: &Bytes) -> Examination {
        let ChunkPieces { pieces, is_complete } = ChunkPieces::read(self.group, &self.chunk, object);
        let is_intact = object.len() as u64 == self.chunk.bytes
            && applied_index_in(object).is_some()
            && is_complete
            && pieces.iter().all(|piece| matches!(piece.state, PieceState::Intact | PieceState::Omitted))
            && check_chunk(self.group, &self.chunk, object.clone()).is_ok();
        let mut unreadable = Holes::default();
        let mut unnamed = Holes::default();
        for (stream, seq_nums) in self.expected.iter().filter(|_| !is_complete).flat_map(|all| all.iter()) {
            unnamed.push(*stream, seq_nums.clone());
        }
        pieces.iter().for_each(|piece| unnamed.fill(piece.row.key.stream, &piece.seq_nums()));
        let mut rows: Vec<_> = pieces.iter().filter(|it| it.state != PieceState::Intact).map(|it| it.row).collect();
        rows.sort_unstable_by_key(|row| row.key);
        let mut covered = (StreamId(0), 0);
        for Row { key, end_seq_num, .. } in rows {
            // The rows of a chunk overlap if two leaders have uploaded the same records.
            let (stream, start) = covered.max((key.stream, key.first_seq_num));
            unreadable.push(stream, start..end_seq_num);
            covered = (stream, start.max(end_seq_num));
        }
        let purged_s = PurgeMark::of(&self.chunk, object).at_s;
        Examination { is_intact, purged_s, arrived_s: self.chunk.arrived_s, is_complete, pieces, unreadable, unnamed }
    }

    /// Returns the chunks that may have records of the examined one.
    #[must_use]
    pub fn other_chunks(&self, examination: &Examination) -> Vec<Chunk> {
        let (first_s, last_s) = self.chunk.arrived_s;
        let is_relevant = |other: &&Chunk| {
            let overlaps = other.arrived_s.0 <= last_s && first_s <= other.arrived_s.1;
            let is_needed = if examination.is_complete { overlaps } else { self.expected.is_some() };
            is_needed && !examination.is_intact && other.id != self.chunk.id && !self.reported.contains(&other.id)
        };
        self.chunks.iter().filter(is_relevant).copied().collect()
    }

    /// Adds a corrupt piece for each range of the expected records that no chunk has.
    #[must_use]
    pub fn finish(&self, mut examination: Examination) -> Examination {
        let Examination { pieces, unnamed, .. } = &mut examination;
        for (stream, expected) in self.expected.iter().flat_map(|all| all.iter()) {
            let empty = FrameHeader { stream: *stream, ..FrameHeader::new(FrameKind::Batch, self.group) };
            let piece = |seq_nums| Piece::corrupt(&row_for_frame(&empty, &[]), seq_nums, Bytes::new());
            pieces.extend(unnamed.within(*stream, expected.clone()).map(piece));
        }
        examination
    }

    /// Performs the whole job on chunks in memory.
    #[must_use]
    pub fn perform_in_memory(&self, memory: &MemoryChunkStore) -> TierDone {
        let stored = memory.objects().find(|(group, id, _)| (*group, *id) == (self.group, self.chunk.id));
        let mut examination = self.begin(stored.map_or(&Bytes::new(), |(.., object)| object));
        for other in self.other_chunks(&examination) {
            examination.subtract(self.group, &memory.read_rows(self.group, &other).unwrap_or_default());
        }
        let mut examination = self.finish(examination);
        if self.wants_leftovers(&examination) {
            let objects = memory.objects().filter(|(group, ..)| *group == self.group);
            let objects: BTreeMap<_, _> = objects.map(|(_, id, object)| (id, object)).collect();
            let read_table = |(id, bytes)| {
                let chunk = *OpenChunk::from_suffix(id, bytes, objects[&id]).ok()??.chunk();
                Some((chunk, memory.read_rows(self.group, &chunk).ok()?))
            };
            let leftovers = self.leftovers(objects.iter().map(|(id, object)| (*id, object.len() as u64)).collect());
            for chunk in examination.useful_leftovers(leftovers.into_iter().filter_map(read_table).collect()) {
                self.repair_from(&mut examination, &chunk, objects[&chunk.id]);
            }
        }
        TierDone::Examined(self.group, self.chunk.id, Ok(Box::new(examination)))
    }
}

impl Examination {
    /// Takes note of the rows of another chunk of `group`.
    pub fn subtract(&mut self, group: GroupId, rows: &[Row]) {
        for row in rows.iter().filter(|row| row.key.group == group) {
            let seq_nums = row.key.first_seq_num..row.end_seq_num;
            // A row without records may be a `LOST` frame. A repeated upload can write one for this chunk's records.
            let has_records = row.records_count > 0;
            if has_records {
                self.unreadable.fill(row.key.stream, &seq_nums);
            }
            if has_records || !(self.arrived_s.0..=self.arrived_s.1).contains(&row.arrived_s) {
                self.unnamed.fill(row.key.stream, &seq_nums);
            }
        }
    }

    /// Returns true if reads cannot get all sequence numbers of a row from the tier.
    pub(crate) fn lacks(&self, row: &Row) -> bool {
        self.unreadable.needs(row) || self.unnamed.needs(row)
    }
}
