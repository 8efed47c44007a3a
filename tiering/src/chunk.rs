//! A chunk: frames of one group, by stream and number, and behind them a table that says where each stream's are. One object.
//!
//! ```text
//! chunk   header 64 bytes | frames, byte for byte as in the log, in pages | table, as beside the log: blocks of 4 KiB, fences, footer
//!         | directory of the pages
//! header  0 magic "MRCHUNK1" | 8 term u64 | 16 number u32 | 20 group u32 | 24 zeros | 60 crc u32 (over bytes 0..60)
//! ```
//! Rows of the table say where among the frames something is, and [`Pages`] where that is in the object. Frames of one stream lie
//! together, so one range of them is a read.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::GroupId;
use table::{BLOCK_BYTES, Builder, FileId, NotAdded, Place, Row, Table, TableId, Unreadable};

use crate::pages::{Compression, Pages, PagesBuilder};

/// Names a chunk among those of its group. A leader counts its own, and no two lead in one term: so a name is given once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId {
    /// The term of the leader that made it.
    pub term: u64,
    /// Which of its chunks.
    pub number: u32,
}

/// What a group keeps of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk {
    /// Its name.
    pub id: ChunkId,
    /// Bytes of the object.
    pub bytes: u64,
    /// Bytes of its frames, before they were compressed.
    pub frames_bytes: u32,
    /// How many of them end it that say what is in it.
    pub tail_bytes: u32,
    /// When the oldest and the youngest of its frames arrived, in seconds since the Unix epoch.
    pub arrived_s: (u32, u32),
}

/// How chunks are made. Whoever reads one need not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packing {
    /// A chunk takes no more once it has so many bytes of frames.
    pub chunk_bytes: usize,
    /// Of its pages.
    pub compression: Compression,
}

impl Packing {
    /// A stream with so many bytes in a segment has chunks of its own: when they are trimmed, nothing of others keeps them or is written again.
    #[must_use]
    pub const fn large_bytes(self) -> usize {
        self.chunk_bytes / 4
    }
}

impl Default for Packing {
    fn default() -> Self {
        Self { chunk_bytes: 32 << 20, compression: Compression::Zstd }
    }
}

/// Makes a chunk.
#[derive(Debug)]
pub struct ChunkBuilder {
    id: ChunkId,
    rows: Builder,
    /// The last frames of one stream, which have no row yet.
    open: Option<Row>,
    arrived_s: (u32, u32),
    pages: PagesBuilder,
}

/// A chunk of which it is known where everything is.
#[derive(Debug, Clone)]
pub struct OpenChunk {
    chunk: Chunk,
    /// What its rows say.
    pub table: Arc<Table>,
    pages: Pages,
}

impl ChunkBuilder {
    /// Begins a chunk of a group.
    #[must_use]
    pub fn new(group: GroupId, id: ChunkId, compression: Compression) -> Self {
        let rows = Builder::new(TableId(id.number.into()), 0);
        let pages = PagesBuilder::behind(header(group, id).to_vec(), compression);
        Self { id, rows, open: None, arrived_s: (u32::MAX, 0), pages }
    }

    /// Adds a frame, or several: what a row would say of them alone, but for their place, and their bytes. They come by stream and number.
    ///
    /// # Errors
    /// When it does not belong behind the one before, or the chunk can have no more rows.
    pub fn push(&mut self, frame: &Row, parts: &[&[u8]]) -> Result<(), NotAdded> {
        let place = Place { file: FileId(self.id.number.into()), offset: self.pages.frames_bytes() as u64 };
        match self.open.as_mut().and_then(|open| joined(open, frame)) {
            Some(joined) => self.open = Some(joined),
            None => {
                let before = self.open.replace(Row { place, ..*frame });
                before.map_or(Ok(()), |row| self.rows.push(&row))?;
            }
        }
        self.arrived_s = (self.arrived_s.0.min(frame.arrived_s), self.arrived_s.1.max(frame.arrived_s));
        parts.iter().for_each(|part| self.pages.put(part));
        Ok(())
    }

    /// About so many more bytes will come: what is there is not moved for them again and again.
    pub fn reserve(&mut self, bytes: usize) {
        self.pages.reserve(bytes);
    }

    /// Bytes of frames so far.
    #[must_use]
    pub const fn frames_bytes(&self) -> usize {
        self.pages.frames_bytes()
    }

    /// Ends it: what its group keeps, and the object. `None` when there is no frame in it.
    ///
    /// # Errors
    /// When it has no room for its last row.
    pub fn finish(mut self) -> Result<Option<(Chunk, Vec<u8>)>, NotAdded> {
        self.open.take().map_or(Ok(()), |row| self.rows.push(&row))?;
        let blocks = self.rows.take();
        let Some(table) = self.rows.finish() else { return Ok(None) };
        let Self { id, arrived_s, pages, .. } = self;
        let frames_bytes = u32::try_from(pages.frames_bytes()).expect("a chunk is far below 4 GiB");
        let (mut out, directory) = pages.finish();
        let tail_bytes = table.info.image_bytes() - table.info.tail_offset() + directory.len() as u64;
        let tail_bytes = u32::try_from(tail_bytes).expect("a chunk has far fewer than 100 million rows");
        [blocks, table.bytes, directory].iter().for_each(|part| out.extend_from_slice(part));
        Ok(Some((Chunk { id, bytes: out.len() as u64, frames_bytes, tail_bytes, arrived_s }, out)))
    }
}

/// The row of both, if the frame goes on where the row ends and both are no more than a read takes at once. What stands for lost records has none,
/// and a row of its own: another chunk may have them.
fn joined(row: &Row, frame: &Row) -> Option<Row> {
    let goes_on = row.key.is_of(frame.key.group, frame.key.stream) && row.end_seq_num == frame.key.first_seq_num;
    let bytes = row.span_bytes + frame.frames_bytes;
    let have_records = row.records_count > 0 && frame.records_count > 0;
    (goes_on && have_records && bytes <= ROW_BYTES).then(|| Row {
        end_seq_num: frame.end_seq_num,
        last_timestamp: frame.last_timestamp,
        span_bytes: bytes,
        frames_bytes: bytes,
        frames_count: row.frames_count.saturating_add(frame.frames_count),
        records_count: row.records_count.saturating_add(frame.records_count),
        metered_bytes: row.metered_bytes.saturating_add(frame.metered_bytes),
        arrived_s: row.arrived_s.max(frame.arrived_s),
        ..*row
    })
}

impl Chunk {
    /// Where in it is what [`Chunk::open`] wants.
    #[must_use]
    pub const fn tail(&self) -> Range<u64> {
        self.bytes.saturating_sub(self.tail_bytes as u64)..self.bytes
    }

    /// Opens it.
    ///
    /// # Errors
    /// When the bytes are not those of its tail.
    pub fn open(self, tail: &[u8]) -> Result<OpenChunk, Unreadable> {
        let pages = Pages::read(tail)?.ok_or(Unreadable::Damaged("the directory of a chunk is cut off"))?;
        let table = Table::open(&tail[..tail.len() - pages.directory_len()])?;
        let bytes =
            HEADER_BYTES as u64 + pages.stored_bytes() + table.info().image_bytes() + pages.directory_len() as u64;
        let is_its_own = table.info().id == TableId(self.id.number.into()) && pages.frames_bytes() == self.frames_bytes;
        if bytes == self.bytes && is_its_own {
            Ok(OpenChunk { chunk: self, table: Arc::new(table), pages })
        } else {
            Err(Unreadable::Damaged("the table of a chunk is another one's"))
        }
    }
}

impl OpenChunk {
    /// A chunk of which only its object is known: so many bytes, and the last of them. `None` when those are too few.
    ///
    /// # Errors
    /// When it is no chunk, or damaged.
    pub fn found(id: ChunkId, bytes: u64, end: &[u8]) -> Result<Option<Self>, Unreadable> {
        let has_more = (end.len() as u64) < bytes;
        let Some(pages) = Pages::read(end)? else {
            return if has_more { Ok(None) } else { Err(Unreadable::Damaged("an object is too short for a chunk")) };
        };
        let table = match Table::open(&end[..end.len() - pages.directory_len()]) {
            Ok(table) => table,
            Err(_) if has_more => return Ok(None),
            Err(unreadable) => return Err(unreadable),
        };
        let tail_bytes = table.info().image_bytes() - table.info().tail_offset() + pages.directory_len() as u64;
        let tail_bytes = u32::try_from(tail_bytes).map_err(|_| Unreadable::Damaged("a chunk has no such table"))?;
        let arrived_s = (table.summary().min_arrived_s, table.summary().max_arrived_s);
        Chunk { id, bytes, frames_bytes: pages.frames_bytes(), tail_bytes, arrived_s }.open(end).map(Some)
    }

    /// What its group keeps of it.
    #[must_use]
    pub const fn chunk(&self) -> &Chunk {
        &self.chunk
    }

    /// Where a block of its table is.
    #[must_use]
    pub fn block(&self, number: u32) -> Range<u64> {
        let end = self.chunk.bytes - self.pages.directory_len() as u64;
        let start = end - self.table.info().image_bytes() + self.table.offset(number);
        start..start + BLOCK_BYTES as u64
    }

    /// Where a page of its frames is. `None` when it has fewer.
    #[must_use]
    pub fn page(&self, number: u64) -> Option<Range<u64>> {
        let place = self.pages.place(number)?;
        Some(HEADER_BYTES as u64 + place.start..HEADER_BYTES as u64 + place.end)
    }

    /// The frames of a page, of what is stored there.
    ///
    /// # Errors
    /// When it is damaged.
    pub fn unpack(&self, page: u64, stored: Bytes) -> Result<Bytes, Unreadable> {
        self.pages.unpack(page, stored)
    }
}

fn header(group: GroupId, id: ChunkId) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(b"MRCHUNK1");
    header[8..16].copy_from_slice(&id.term.to_le_bytes());
    header[16..20].copy_from_slice(&id.number.to_le_bytes());
    header[20..24].copy_from_slice(&group.0.to_le_bytes());
    let crc = crc32c::crc32c(&header[..60]);
    header[60..].copy_from_slice(&crc.to_le_bytes());
    header
}

const HEADER_BYTES: usize = 64;
/// Frames of one stream get another row behind so many bytes.
pub const ROW_BYTES: u32 = 256 << 10;
