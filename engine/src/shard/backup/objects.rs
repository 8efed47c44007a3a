//! The objects of one group in a backup: chunks, an index, and numbered catalogs that each hold a part of its rows.

use bytes::Bytes;
use model::GroupId;
use table::AddRowError;
use tiering::{Chunk, ChunkBuilder, ChunkId, Compression, chunk_name};

use crate::format::frame::FrameHeader;
use crate::read::raw_frames::row_for_frame;

/// The entry of a group in the manifest of a backup. A restore reads objects by name, and never lists them.
///
/// Names are relative to the backup's folder. Those of an earlier backup start with `../` and its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupGroup {
    /// The group.
    pub id: GroupId,
    /// The number of catalogs.
    pub catalogs_count: u32,
    /// The chunks, oldest first.
    pub chunks: Vec<BackupChunk>,
    /// The number of streams.
    pub streams_count: u64,
    /// The uncompressed size of the streams' frames in bytes.
    pub records_bytes: u64,
}

/// A chunk that a backup needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupChunk {
    /// The name of the earlier backup whose folder has the chunk, or `None` for the backup's own folder.
    pub backup: Option<String>,
    /// The chunk's number within its group and folder.
    pub number: u32,
    /// The size of the object in bytes.
    pub bytes: u64,
    /// The uncompressed size of its frames in bytes.
    pub frames_bytes: u32,
}

impl BackupGroup {
    /// Returns the names of the catalogs, followed by that of the index if the group has one.
    #[must_use]
    pub fn state_objects(&self) -> Vec<String> {
        let catalogs = (0..self.catalogs_count).map(|number| self.catalog_name(number));
        catalogs.chain(self.index_name()).collect()
    }

    /// Returns the name of a catalog. It is outside the tier's catalog folder, so a backup never passes for a tier.
    pub(super) fn catalog_name(&self, number: u32) -> String {
        format!("{:08x}/{number:08x}.catalog.zst", self.id.0)
    }

    pub(super) fn index_name(&self) -> Option<String> {
        (!self.chunks.is_empty()).then(|| format!("{:08x}/index.zst", self.id.0))
    }
}

impl BackupChunk {
    /// Returns the name of the object, given the chunk's group.
    #[must_use]
    pub fn name(&self, group: GroupId) -> String {
        let name = chunk_name(group, chunk_id(self.number));
        self.backup.as_ref().map_or_else(|| name.clone(), |backup| in_earlier_backup(backup, &name))
    }
}

/// Returns the name by which a backup refers to an object of the earlier `backup`.
pub(super) fn in_earlier_backup(backup: &str, name: &str) -> String {
    format!("../{backup}/{name}")
}

/// Returns the ID of a chunk. No leader wrote it, so it has no term.
pub(super) const fn chunk_id(number: u32) -> ChunkId {
    ChunkId { term: 0, number }
}

/// Builds a chunk from frames in any order. Returns `None` if there are none.
pub(crate) fn build_chunk(
    group: GroupId,
    id: ChunkId,
    compression: Compression,
    mut frames: Vec<(FrameHeader, Bytes)>,
) -> Result<Option<(Chunk, Vec<u8>)>, AddRowError> {
    let mut chunk = ChunkBuilder::new(group, id, compression);
    chunk.reserve(frames.iter().map(|(header, _)| header.frame_bytes()).sum());
    frames.sort_unstable_by_key(|(header, _)| (header.stream, header.first_seq_num));
    for (header, payload) in frames {
        chunk.push(&row_for_frame(&header, &payload), &[&header.encode(), &payload])?;
    }
    chunk.finish()
}
