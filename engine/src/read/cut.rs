//! Makes a chunk for the tier of what a group has in a segment: the rows of its table say where that is.

use bytes::Bytes;
use model::mutation::planted;
use table::{Block, BlockAt, FileId, Key, Place, Row, Step, Table, Union};
use tiering::{Chunk, ChunkBuilder, merge};

use crate::format::extent::prove_from;
use crate::format::frame::{FrameHeader, LOST};
use crate::log::tier::{Cut, Merge, Stored, WriteThrough};
use crate::log::{BLOCK_BYTES, Lsn};
use crate::read::whole::{frames_of, remains_of};

impl Merge {
    /// Makes the new chunk of the objects of the old ones, each of them whole.
    ///
    /// # Errors
    /// What is damaged.
    pub fn perform(&self, objects: impl IntoIterator<Item = Bytes>) -> Result<(Chunk, Vec<u8>), String> {
        let parts = self.chunks.iter().copied().zip(objects);
        let wants = |row: &Row| {
            self.kept.as_ref().is_none_or(|kept| {
                let at = kept.binary_search_by_key(&row.key.stream, |(stream, _)| *stream);
                at.is_ok_and(|at| kept[at].1 < row.end_seq_num)
            })
        };
        let made = merge(self.group, self.id, parts, wants, |frames| prove_from(frames, 0).is_ok());
        made.map_err(|failure| failure.to_string())
    }
}

impl WriteThrough {
    /// Makes the chunk of its frames, if there are any.
    ///
    /// # Errors
    /// When they do not belong together.
    pub fn perform(&self) -> Result<Option<(Chunk, Vec<u8>)>, String> {
        let mut frames: Vec<_> = self.frames.iter().collect();
        frames.sort_unstable_by_key(|(row, _)| row.key);
        let mut chunk = ChunkBuilder::new(self.group, self.id);
        for (row, frame) in frames {
            chunk.push(row, &[frame]).map_err(|error| error.to_string())?;
        }
        chunk.finish().map_err(|error| error.to_string())
    }
}

impl Cut {
    /// Gathers the frames, with the blocks of tables that `block` gives and the parts of the segment that `log` gives: an offset and a
    /// length, both whole blocks; none when the device does not give it back. Returns what its group is to be told once the object is stored,
    /// and the object.
    ///
    /// # Errors
    /// What `block` and `log` say.
    pub fn perform(
        &self,
        mut block: impl FnMut(&Table, BlockAt) -> Result<Block, String>,
        mut log: impl FnMut(u64, u32) -> Result<Option<Bytes>, String>,
    ) -> Result<(Stored, Vec<u8>), String> {
        let begin = self.after.unwrap_or(Key { group: self.group, ..Key::MIN });
        let mut rows = Union::from(self.tables.iter().cloned(), &begin);
        let mut chunk = ChunkBuilder::new(self.group, self.id);
        let mut fetched = None::<(BlockAt, Block)>;
        let (mut last, mut next, mut damaged, mut lacks_damaged) = (self.after, None, None, false);
        loop {
            let has = |at: BlockAt| fetched.as_ref().filter(|(here, _)| *here == at).map(|(_, block)| block.clone());
            let mut looks_left = LOOKS;
            match rows.step(has, |row| row.key.group > self.group || self.wants(row), &mut looks_left) {
                Step::Need(at) => {
                    let table = self.tables.iter().find(|table| table.info().id == at.table);
                    fetched = Some((at, block(table.expect("it asks for its own tables"), at)?));
                }
                Step::Paused => {}
                Step::Found(row) if row.key.group == self.group => {
                    let lent = self.lent.as_ref().filter(|(key, _)| *key == row.key).map(|(_, frames)| frames);
                    for (row, frame) in lent.into_iter().flat_map(|frames| frames.iter()) {
                        chunk.push(row, &[frame]).map_err(|error| error.to_string())?;
                    }
                    // What nobody has is looked for here once more.
                    if lent.is_none_or(|frames| frames.is_empty())
                        && !self.put(&mut chunk, &row, lent.is_some(), &mut log)?
                    {
                        if lent.is_none() {
                            (next, damaged) = (last, Some(row));
                            break;
                        }
                        lacks_damaged = true;
                    }
                    last = Some(row.key);
                    if chunk.frames_bytes() >= CHUNK_BYTES {
                        next = Some(row.key);
                        break;
                    }
                }
                Step::Found(_) | Step::Nothing => break,
            }
        }
        let made: Option<(Chunk, Vec<u8>)> = chunk.finish().map_err(|error| error.to_string())?;
        let (chunk, object) = made.map_or((None, Vec::new()), |(chunk, object)| (Some(chunk), object));
        Ok((Stored { chunk, next, damaged, lacks_damaged }, object))
    }

    fn wants(&self, row: &Row) -> bool {
        row.key.group == self.group
            && row.place.file == FileId(self.segment.0)
            && self.after.is_none_or(|after| row.key > after)
    }

    /// False when records of the row are damaged. Then it puts nothing, or, where nobody has them, what is left with gaps in between.
    fn put(
        &self,
        chunk: &mut ChunkBuilder,
        row: &Row,
        is_lost: bool,
        log: &mut impl FnMut(u64, u32) -> Result<Option<Bytes>, String>,
    ) -> Result<bool, String> {
        let start = row.place.offset - row.place.offset % BLOCK_BYTES as u64;
        let end = (row.place.offset + u64::from(row.span_bytes)).next_multiple_of(BLOCK_BYTES as u64);
        let piece = log(start, u32::try_from(end - start).expect("a row is a few MiB"))?;
        let base = Lsn(self.segment.0 * self.geometry.segment_bytes + start);
        let piece = piece.map(|piece| (base, piece));
        let frames = piece.clone().and_then(|piece| frames_of(row, piece, self.geometry, &mut u32::MAX.clone()));
        let is_whole = frames.is_some();
        let frames = frames.or_else(|| is_lost.then(|| remains_of(row, piece, self.geometry)));
        let Some(frames) = frames else { return Ok(false) };
        let frames = planted!(&frames[..], ChunkLacksFrame => &frames[usize::from(frames.len() > 1)..]);
        // What is in the tier already is not stored again.
        for (header, payload) in frames.iter().filter(|(header, _)| !header.is_tiered()) {
            chunk.push(&row_of(header), &[&header.encode(), payload]).map_err(|error| error.to_string())?;
        }
        Ok(is_whole)
    }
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

/// A chunk takes no more rows once it has so many bytes.
const CHUNK_BYTES: usize = 32 << 20;
/// Rows between two looks at what was found.
const LOOKS: u32 = 4096;
