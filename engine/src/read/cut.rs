//! Makes a chunk for the tier of what a group has in a segment: the rows of its table say where that is.

mod rows;
mod sorted;

use std::ops::Range;

use bytes::Bytes;
use model::mutation::planted;
use table::{Block, BlockAt, FileId, Key, Place, Row, Table};
use tiering::{Chunk, ChunkBuilder, ChunkId, Compression, Packing, merge, name, note_name};

use crate::format::extent::prove_from;
use crate::format::frame::{FrameHeader, LOST};
use crate::log::tier::{Cut, Merge, Piece, Stored, WriteThrough};
use crate::log::{BLOCK_BYTES, Lsn};
use crate::read::cut::rows::Rows;
use crate::read::cut::sorted::{Sorted, span_of};
use crate::read::whole::{frames_of, remains_of};

impl Merge {
    /// Makes the new chunk of the objects of the old ones, each of them whole.
    ///
    /// # Errors
    /// What is damaged.
    pub fn perform(
        &self,
        compression: Compression,
        objects: impl IntoIterator<Item = Bytes>,
    ) -> Result<(Chunk, Vec<u8>), String> {
        let parts = self.chunks.iter().copied().zip(objects);
        let wanted = |row: Row, frames: &[u8]| {
            let Some(kept) = &self.kept else { return Some(row) };
            let (_, floor) = kept[kept.binary_search_by_key(&row.key.stream, |(stream, _)| *stream).ok()?];
            (floor < row.end_seq_num).then(|| without_frames_below(row, frames, floor))
        };
        let made = merge((self.group, self.id), compression, parts, wanted, |frames| prove_from(frames, 0).is_ok());
        made.map_err(|failure| failure.to_string())
    }
}

impl WriteThrough {
    /// Makes its objects, each with its name: the chunk of its frames, and its note, as far as it has these.
    ///
    /// # Errors
    /// When they do not belong together.
    pub fn perform(&self, compression: Compression) -> Result<Vec<(String, Bytes)>, String> {
        let mut frames: Vec<_> = self.frames.iter().collect();
        frames.sort_unstable_by_key(|(row, _)| row.key);
        let mut chunk = ChunkBuilder::new(self.group, self.id, compression);
        for (row, frame) in frames {
            chunk.push(row, &[frame]).map_err(|error| error.to_string())?;
        }
        let chunk = chunk.finish().map_err(|error| error.to_string())?;
        let chunk = chunk.map(|(_, object)| (name(self.group, self.id), object.into()));
        let note = self.note.as_ref().map(|note| (note_name(self.group, note.index, self.id), note.bytes.clone()));
        Ok(chunk.into_iter().chain(note).collect())
    }
}

impl Cut {
    /// Gathers the frames, with the blocks of tables that `block` gives and the parts of the segment that `log` gives,
    /// or none when the device does not give it back. Returns what its group is to be told once the object is stored,
    /// and the object.
    ///
    /// # Errors
    /// What `block` and `log` say.
    pub fn perform(
        &self,
        packing: Packing,
        block: impl FnMut(&Table, BlockAt) -> Result<Block, String>,
        mut log: impl FnMut(Piece) -> Result<Option<Bytes>, String>,
    ) -> Result<(Stored, Vec<u8>), String> {
        let mut rows = Rows::new(self, packing, block);
        let mut chunk = ChunkBuilder::new(self.group, self.id, packing.compression);
        let (mut last, mut damaged, mut lacks_damaged) = (self.after, None, false);
        'rows: while let Some(some) = Some(rows.take(SORTED_BYTES)?).filter(|some| !some.is_empty()) {
            if rows.are_large() && last == self.after {
                chunk.reserve(packing.chunk_bytes + packing.large_bytes());
            }
            let sorted = if rows.are_large() { Sorted::default() } else { Sorted::of(self, &some, &mut log)? };
            for row in some {
                match self.put(&mut chunk, &row, &sorted, &mut log)? {
                    Put::All => {}
                    Put::Remains => lacks_damaged = true,
                    Put::Nothing => {
                        damaged = Some(row);
                        break 'rows;
                    }
                }
                last = Some(row.key);
            }
        }
        let next = last.filter(|_| damaged.is_some() || rows.has_more());
        let made: Option<(Chunk, Vec<u8>)> = chunk.finish().map_err(|error| error.to_string())?;
        let (chunk, object) = made.map_or((None, Vec::new()), |(chunk, object)| (Some(chunk), object));
        Ok((Stored { chunk, next, damaged, lacks_damaged }, object))
    }

    /// The next chunk of the same job, unless this one meets damage: both may be made at the same time. See [`Cut::perform`] for `block`.
    ///
    /// # Errors
    /// What that says.
    pub fn following(
        &self,
        packing: Packing,
        block: impl FnMut(&Table, BlockAt) -> Result<Block, String>,
    ) -> Result<Option<Self>, String> {
        let (mut rows, mut last) = (Rows::new(self, packing, block), None);
        while let Some(row) = rows.take(SORTED_BYTES)?.last() {
            last = Some(row.key);
        }
        Ok(last.filter(|_| rows.has_more()).and_then(|last| self.behind(last)))
    }

    fn behind(&self, last: Key) -> Option<Self> {
        let id = ChunkId { number: self.id.number + 1, ..self.id };
        (self.names_count > 1).then(|| Self {
            after: Some(last),
            id,
            names_count: self.names_count - 1,
            lent: None,
            ..self.clone()
        })
    }

    /// Does all of the job, one chunk after the other: `store` makes one and stores it. What was stored before a failure counts.
    ///
    /// # Errors
    /// When the first one fails.
    pub fn one_by_one(&self, mut store: impl FnMut(&Self) -> Result<Stored, String>) -> Result<Vec<Stored>, String> {
        let behind = |cut: &Self, stored: &Stored| cut.behind(stored.next.filter(|_| stored.damaged.is_none())?);
        let mut all = vec![store(self)?];
        let mut next = behind(self, &all[0]);
        while let Some((cut, Ok(stored))) = next.as_ref().map(|cut| (cut, store(cut))) {
            all.push(stored);
            next = behind(cut, &stored);
        }
        Ok(all)
    }

    fn put(
        &self,
        chunk: &mut ChunkBuilder,
        row: &Row,
        sorted: &Sorted,
        log: &mut impl FnMut(Piece) -> Result<Option<Bytes>, String>,
    ) -> Result<Put, String> {
        let lent = self.lent.as_ref().filter(|(key, _)| *key == row.key).map(|(_, frames)| frames);
        // What nobody has is looked for here once more.
        if let Some(frames) = lent.filter(|frames| !frames.is_empty()) {
            let pushed = frames.iter().try_for_each(|(row, frame)| chunk.push(row, &[frame]));
            return pushed.map(|()| Put::All).map_err(|error| error.to_string());
        }
        let (frames, put) = match sorted.frames_of(row) {
            Some(frames) => (frames, Put::All),
            None => {
                let piece = self.piece(span_of(row), is_by_itself(row), log)?;
                match piece.clone().and_then(|piece| frames_of(row, piece, self.geometry, &mut u32::MAX.clone())) {
                    Some(frames) => (frames, Put::All),
                    None if lent.is_some() => (remains_of(row, piece, self.geometry), Put::Remains),
                    None => return Ok(Put::Nothing),
                }
            }
        };
        let frames = planted!(&frames[..], ChunkLacksFrame => &frames[usize::from(frames.len() > 1)..]);
        // What is in the tier already is not stored again.
        for (header, payload) in frames.iter().filter(|(header, _)| !header.is_tiered()) {
            chunk.push(&row_of(header), &[&header.encode(), payload]).map_err(|error| error.to_string())?;
        }
        Ok(put)
    }

    /// Where the segment begins in the log.
    const fn base(&self) -> Lsn {
        Lsn(self.segment.0 * self.geometry.segment_bytes)
    }

    /// The blocks of the segment that have a part of it, and where they are in the log.
    fn piece(
        &self,
        part: Range<u64>,
        is_read_once: bool,
        log: &mut impl FnMut(Piece) -> Result<Option<Bytes>, String>,
    ) -> Result<Option<(Lsn, Bytes)>, String> {
        let (start, end) =
            (part.start - part.start % BLOCK_BYTES as u64, part.end.next_multiple_of(BLOCK_BYTES as u64));
        let piece =
            log(Piece { offset: start, len: usize::try_from(end - start).expect("a row is a few MiB"), is_read_once })?;
        Ok(piece.map(|piece| (self.base().plus(start), piece)))
    }
}

/// Removes from a chunk's row the leading frames whose records are all below `floor`.
fn without_frames_below(mut row: Row, frames: &[u8], floor: u64) -> Row {
    let first_frame = |row: &Row| FrameHeader::decode(frames.get(usize::try_from(row.place.offset).ok()?..)?).ok();
    // A frame that cannot be decoded stays in the row, and fails verification later.
    while let Some(frame) = first_frame(&row).as_ref().map(row_of) {
        (row.key.first_seq_num, row.first_timestamp) = (frame.key.first_seq_num, frame.first_timestamp);
        if frame.end_seq_num > floor || frame.span_bytes >= row.span_bytes {
            break;
        }
        row.place.offset += u64::from(frame.span_bytes);
        row.span_bytes -= frame.span_bytes;
        row.frames_bytes = row.span_bytes;
        row.frames_count = row.frames_count.saturating_sub(1);
        row.records_count = row.records_count.saturating_sub(frame.records_count);
        row.metered_bytes = row.metered_bytes.saturating_sub(frame.metered_bytes);
    }
    row
}

/// Whether a row is long, and has hardly anything of others in between.
const fn is_by_itself(row: &Row) -> bool {
    row.frames_bytes >= BY_ITSELF_BYTES_MIN && row.frames_bytes >= row.span_bytes - row.span_bytes / 8
}

/// What has gone into a chunk of a row.
enum Put {
    All,
    /// Records of it are damaged, and nobody has them: what is left, with gaps in between.
    Remains,
    /// Records of it are damaged, and others may have them.
    Nothing,
}

/// What a row says that stands for one frame. Its place is the chunk's to know.
pub(crate) fn row_of(frame: &FrameHeader) -> Row {
    let bytes = u32::try_from(frame.frame_bytes()).expect("a frame is a few MiB");
    Row {
        key: Key { group: frame.group, stream: frame.stream, first_seq_num: frame.first_seq_num },
        end_seq_num: frame.end_seq_num(),
        first_timestamp: frame.first_timestamp,
        last_timestamp: frame.last_timestamp,
        place: Place { file: FileId(0), offset: 0 },
        span_bytes: bytes,
        frames_bytes: bytes,
        frames_count: 1,
        records_count: if frame.payload_kind == LOST || frame.is_gap() { 0 } else { frame.numbers_count },
        metered_bytes: frame.metered_bytes,
        arrived_s: frame.arrived_s,
    }
}

/// Frames of small streams that are picked out of the log in one pass. With what says where they belong they take up to four times as much.
const SORTED_BYTES: usize = 8 << 20;
/// Shorter pieces take so long one by one that it is better to have them read ahead.
const BY_ITSELF_BYTES_MIN: u32 = 512 << 10;
