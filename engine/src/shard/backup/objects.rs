//! The objects of one group in a backup: numbered chunks, and numbered catalogs that each hold a part of its rows.

use bytes::Bytes;
use model::GroupId;
use table::AddRowError;
use tiering::{ChunkBuilder, ChunkId, ChunkOptions, chunk_name};

use crate::format::catalog;
use crate::format::frame::FrameHeader;
use crate::read::chunk_writer::row_for_frame;

/// The entry of a group in the manifest of a backup. A restore reads objects by name, and never lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupGroup {
    /// The group.
    pub id: GroupId,
    /// The number of catalogs.
    pub catalogs_count: u32,
    /// The number of chunks.
    pub chunks_count: u32,
    /// The number of streams.
    pub streams_count: u64,
}

/// An object's name within its backup, and its contents.
pub(super) type Object = (String, Bytes);

/// Collects the rows and frames of a group into objects of bounded size.
#[derive(Debug)]
pub(super) struct ObjectWriter {
    pub(super) group: BackupGroup,
    pieces: Vec<u8>,
    frames: Vec<(FrameHeader, Bytes)>,
    frames_bytes: usize,
}

impl ObjectWriter {
    pub(super) const fn new(id: GroupId) -> Self {
        let group = BackupGroup { id, catalogs_count: 0, chunks_count: 0, streams_count: 0 };
        Self { group, pieces: Vec::new(), frames: Vec::new(), frames_bytes: 0 }
    }

    /// Adds checkpoint pieces. Returns true if the catalog is full.
    pub(super) fn add_pieces(&mut self, pieces: &[u8]) -> bool {
        self.pieces.extend_from_slice(pieces);
        self.pieces.len() >= CATALOG_BYTES
    }

    /// Adds a frame that follows the earlier frames of its stream.
    pub(super) fn add_frame(&mut self, header: FrameHeader, payload: Bytes) {
        self.frames_bytes += header.frame_bytes();
        self.frames.push((header, payload));
    }

    pub(super) const fn has_frames_bytes(&self, bytes: usize) -> bool {
        self.frames_bytes >= bytes
    }

    /// Returns the pieces that were added as the next catalog, if there are any.
    pub(super) fn take_catalog(&mut self, groups_count: u32, segment_bytes: u64) -> Option<Object> {
        let pieces = Some(std::mem::take(&mut self.pieces)).filter(|pieces| !pieces.is_empty())?;
        let name = catalog_name(self.group.id, self.group.catalogs_count);
        self.group.catalogs_count += 1;
        Some((name, catalog::wrap(&pieces, groups_count as usize, self.group.id, 0, segment_bytes)))
    }

    /// Returns the frames that were added as the next chunk, if there are any.
    pub(super) fn take_chunk(&mut self, options: ChunkOptions) -> Result<Option<Object>, AddRowError> {
        let id = chunk_id(self.group.chunks_count);
        let mut chunk = ChunkBuilder::new(self.group.id, id, options.compression);
        chunk.reserve(std::mem::take(&mut self.frames_bytes));
        self.frames.sort_unstable_by_key(|(header, _)| (header.stream, header.first_seq_num));
        for (header, payload) in std::mem::take(&mut self.frames) {
            chunk.push(&row_for_frame(&header, &payload), &[&header.encode(), &payload])?;
        }
        let Some((_, object)) = chunk.finish()? else { return Ok(None) };
        self.group.chunks_count += 1;
        Ok(Some((chunk_name(self.group.id, id), object.into())))
    }
}

/// Returns the name of a catalog. It is outside the tier's catalog folder, so that a backup never passes for a tier.
pub(super) fn catalog_name(group: GroupId, number: u32) -> String {
    format!("{:08x}/{number:08x}.catalog", group.0)
}

/// Returns the ID of a chunk. No leader wrote it, so it has no term.
pub(super) const fn chunk_id(number: u32) -> ChunkId {
    ChunkId { term: 0, number }
}

/// A catalog takes no further page once it has this many bytes.
const CATALOG_BYTES: usize = 4 << 20;
