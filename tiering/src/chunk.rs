//! The chunk format.
//!
//! A chunk is one object. It holds frames of one group, sorted by stream and sequence number, followed by an index
//! table.
//!
//! ```text
//! chunk   header 64 bytes | frames, identical to those in the log, in pages
//!         | table, in the local index format: 4 KiB blocks, fences, footer | page directory
//! header  0 magic "MRCHUNK1" | 8 term u64 | 16 number u32 | 20 group u32 | 24 applied_index u64
//!         | 32 purge mark (see `purge_mark`) | 44 zeros | 60 crc u32 (over bytes 0..60)
//! ```
//!
//! Table rows hold offsets into the uncompressed frames, and [`PageDirectory`] maps those offsets to positions in the object.
//! The frames of a stream are contiguous, so a read needs a single range. The table is never merged, so its `level`
//! field holds the number of entries in the [unit directory](crate::units) instead.

use std::ops::Range;
use std::sync::Arc;

use model::GroupId;
use table::{AddRowError, BLOCK_BYTES, FileId, FileOffset, Row, Table, TableBuilder, TableDecodeError, TableId};

use crate::pages::{BuiltPages, Compression, PageDirectory, PagesBuilder};
use crate::unit_encoding::directory_bytes;

/// Identifies a chunk within its group. IDs are unique because each term has at most one leader, which numbers its own
/// chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId {
    /// The term of the leader that created the chunk.
    pub term: u64,
    /// The number of the chunk within that term.
    pub number: u32,
}

/// The metadata that a group stores for each chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk {
    /// The chunk's ID.
    pub id: ChunkId,
    /// Size of the object in bytes.
    pub bytes: u64,
    /// Uncompressed size of the frames in bytes.
    pub frames_bytes: u32,
    /// Size in bytes of the metadata at the end of the object: fences, footer and page directory.
    pub tail_bytes: u32,
    /// Arrival times of the oldest and the newest frame, in seconds since the Unix epoch.
    pub arrived_s: (u32, u32),
}

/// Options for building chunks. Readers do not need them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkOptions {
    /// A chunk is closed once it holds this many bytes of frames.
    pub chunk_bytes: usize,
    /// The compression of the pages.
    pub compression: Compression,
}

impl ChunkOptions {
    /// Returns the number of bytes in a segment from which a stream gets dedicated chunks. When the stream is trimmed,
    /// such chunks can be deleted without rewriting the records of other streams.
    #[must_use]
    pub const fn dedicated_chunk_threshold_bytes(self) -> usize {
        self.chunk_bytes / 4
    }
}

impl Default for ChunkOptions {
    fn default() -> Self {
        Self { chunk_bytes: 32 << 20, compression: Compression::Zstd }
    }
}

/// Builds a chunk.
#[derive(Debug)]
pub struct ChunkBuilder {
    id: ChunkId,
    rows: TableBuilder,
    /// The row for the latest frames. It is not in `rows` yet because it may still grow.
    open_row: Option<Row>,
    arrived_s: (u32, u32),
    pages: PagesBuilder,
}

/// A chunk whose table and page directory have been loaded.
#[derive(Debug, Clone)]
pub struct OpenChunk {
    chunk: Chunk,
    /// The chunk's index table.
    pub table: Arc<Table>,
    pages: PageDirectory,
}

impl ChunkBuilder {
    /// Starts an empty chunk that no leader uploads, such as a chunk of a backup.
    #[must_use]
    pub fn new(group: GroupId, id: ChunkId, compression: Compression) -> Self {
        Self::of_leader(group, id, 0, compression)
    }

    /// Starts an empty chunk of a leader that has applied the entries up to `applied_index`.
    #[must_use]
    pub fn of_leader(group: GroupId, id: ChunkId, applied_index: u64, compression: Compression) -> Self {
        let rows = TableBuilder::new(TableId(id.number.into()), 0);
        let pages = PagesBuilder::appending_to(header(group, id, applied_index).to_vec(), compression);
        Self { id, rows, open_row: None, arrived_s: (u32::MAX, 0), pages }
    }

    /// Adds one or more frames. `frame` describes them (its location is ignored), and `parts` holds their bytes. Frames
    /// must be added in order of stream and sequence number.
    ///
    /// # Errors
    ///
    /// Fails if the frame is out of order or the table is full.
    pub fn push(&mut self, frame: &Row, parts: &[&[u8]]) -> Result<(), AddRowError> {
        if self.open_row.is_some_and(|row| row.key.stream != frame.key.stream) {
            self.pages.start_stream();
        }
        let place = FileOffset { file: FileId(self.id.number.into()), offset: self.pages.frames_bytes() as u64 };
        match self.open_row.as_mut().and_then(|open_row| extend_row(open_row, frame)) {
            Some(extended) => self.open_row = Some(extended),
            None => {
                let previous = self.open_row.replace(Row { location: place, ..*frame });
                previous.map_or(Ok(()), |row| self.rows.push(&row))?;
            }
        }
        self.arrived_s = (self.arrived_s.0.min(frame.arrived_s), self.arrived_s.1.max(frame.arrived_s));
        parts.iter().for_each(|part| self.pages.put(part));
        Ok(())
    }

    /// Reserves capacity for about `bytes` more bytes, to avoid repeated reallocation.
    pub fn reserve(&mut self, bytes: usize) {
        self.pages.reserve(bytes);
    }

    /// Returns the uncompressed size in bytes of the frames added so far.
    #[must_use]
    pub const fn frames_bytes(&self) -> usize {
        self.pages.frames_bytes()
    }

    /// Returns the chunk's metadata and object, or `None` if the chunk has no frames.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot accept the last row.
    pub fn finish(mut self) -> Result<Option<(Chunk, Vec<u8>)>, AddRowError> {
        let Some(last_row) = self.open_row else { return Ok(None) };
        self.rows.push(&last_row)?;
        let Self { id, mut rows, arrived_s, pages, .. } = self;
        let frames_bytes = u32::try_from(pages.frames_bytes()).expect("a chunk is far below 4 GiB");
        let BuiltPages { object: mut out, directory, units_count } = pages.finish();
        rows.set_level(units_count);
        let blocks = rows.take();
        let table = rows.finish().expect("the table has a row");
        let tail_bytes = table.info.image_bytes() - table.info.tail_offset() + directory.len() as u64;
        let tail_bytes = u32::try_from(tail_bytes).expect("a chunk has far fewer than 100 million rows");
        [blocks, table.bytes, directory].iter().for_each(|part| out.extend_from_slice(part));
        Ok(Some((Chunk { id, bytes: out.len() as u64, frames_bytes, tail_bytes, arrived_s }, out)))
    }
}

/// Returns `row` extended by `frame`, if the frame continues the row and together they fit in [`ROW_BYTES`].
///
/// A placeholder for lost records contains no records and keeps a separate row, because another chunk may have those
/// records.
#[must_use]
pub fn extend_row(row: &Row, frame: &Row) -> Option<Row> {
    let have_records = row.records_count > 0 && frame.records_count > 0;
    row.join(frame).filter(|joined| have_records && joined.span_bytes <= ROW_BYTES)
}

impl Chunk {
    /// Returns the byte range of the object that [`Chunk::open`] needs.
    #[must_use]
    pub const fn trailer_range(&self) -> Range<u64> {
        self.bytes.saturating_sub(self.tail_bytes as u64)..self.bytes
    }

    /// Parses the table and page directory from the chunk's tail.
    ///
    /// # Errors
    ///
    /// Fails if `tail` is corrupt or belongs to another chunk.
    pub fn open(self, tail: &[u8]) -> Result<OpenChunk, TableDecodeError> {
        let pages = PageDirectory::read(tail)?.ok_or(TableDecodeError::Corrupt("chunk page directory is truncated"))?;
        let table = Table::open(&tail[..tail.len() - pages.directory_len()])?;
        let bytes =
            HEADER_BYTES as u64 + pages.stored_bytes() + table.info().image_bytes() + pages.directory_len() as u64;
        let matches_chunk =
            table.info().id == TableId(self.id.number.into()) && pages.frames_bytes() == self.frames_bytes;
        if bytes == self.bytes && matches_chunk {
            Ok(OpenChunk { chunk: self, table: Arc::new(table), pages })
        } else {
            Err(TableDecodeError::Corrupt("chunk table belongs to a different chunk"))
        }
    }
}

impl OpenChunk {
    /// Opens a chunk given only its object size, `bytes`, and a suffix of the object, `end`. Returns `None` if a longer
    /// suffix is needed.
    ///
    /// # Errors
    ///
    /// Fails if the object is corrupt or not a chunk.
    pub fn from_suffix(id: ChunkId, bytes: u64, end: &[u8]) -> Result<Option<Self>, TableDecodeError> {
        let has_more = (end.len() as u64) < bytes;
        let Some(pages) = PageDirectory::read(end)? else {
            return if has_more {
                Ok(None)
            } else {
                Err(TableDecodeError::Corrupt("object is too short to be a chunk"))
            };
        };
        let table = match Table::open(&end[..end.len() - pages.directory_len()]) {
            Ok(table) => table,
            Err(_) if has_more => return Ok(None),
            Err(error) => return Err(error),
        };
        let tail_bytes = table.info().image_bytes() - table.info().tail_offset() + pages.directory_len() as u64;
        let tail_bytes =
            u32::try_from(tail_bytes).map_err(|_| TableDecodeError::Corrupt("chunk table is too large"))?;
        let arrived_s = (table.summary().min_arrived_s, table.summary().max_arrived_s);
        Chunk { id, bytes, frames_bytes: pages.frames_bytes(), tail_bytes, arrived_s }.open(end).map(Some)
    }

    /// Returns the chunk's metadata.
    #[must_use]
    pub const fn chunk(&self) -> &Chunk {
        &self.chunk
    }

    /// Returns the byte range of a table block in the object.
    #[must_use]
    pub fn block(&self, number: u32) -> Range<u64> {
        let end = self.chunk.bytes - self.pages.directory_len() as u64;
        let start = end - self.table.info().image_bytes() + self.table.offset(number);
        start..start + BLOCK_BYTES as u64
    }

    /// Returns the byte range of the unit directory in the object, or `None` if each page is one unit.
    pub(crate) fn unit_directory(&self) -> Option<Range<u64>> {
        let units_count = self.table.info().level;
        let end = HEADER_BYTES as u64 + self.pages.stored_bytes();
        (units_count > 0).then(|| end.saturating_sub(directory_bytes(units_count))..end)
    }

    pub(crate) const fn pages(&self) -> &PageDirectory {
        &self.pages
    }
}

/// Returns the applied index in the header of a chunk, which is 0 in the chunks of version 0.6.0. Returns `None` if the
/// header is corrupt.
#[must_use]
pub fn applied_index_in(header: &[u8]) -> Option<u64> {
    let (fields, crc) = header.get(..HEADER_BYTES)?.split_last_chunk()?;
    let index = fields[24..].first_chunk()?;
    (crc32c::crc32c(fields) == u32::from_le_bytes(*crc)).then(|| u64::from_le_bytes(*index))
}

/// Returns true if an object starts with the intact header of this chunk.
pub(crate) fn is_header_of(group: GroupId, id: ChunkId, object: &[u8]) -> bool {
    applied_index_in(object).is_some_and(|index| object[..32] == header(group, id, index)[..32])
}

fn header(group: GroupId, id: ChunkId, applied_index: u64) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(b"MRCHUNK1");
    header[8..16].copy_from_slice(&id.term.to_le_bytes());
    header[16..20].copy_from_slice(&id.number.to_le_bytes());
    header[20..24].copy_from_slice(&group.0.to_le_bytes());
    header[24..32].copy_from_slice(&applied_index.to_le_bytes());
    let crc = crc32c::crc32c(&header[..60]);
    header[60..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// The size of a chunk's header in bytes.
pub const HEADER_BYTES: usize = 64;
/// Maximum size of the frames that are merged into one row, which is the unit of a read.
pub const ROW_BYTES: u32 = 256 << 10;
