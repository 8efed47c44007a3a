//! Restore of a backup that is larger than the local log: copies it into an empty tier
//! (docs/contributors/design/backups.md).
//!
//! The result is the tier of a server that has uploaded everything. A restore from the tier then builds the data
//! directory, and aborts the open transactions. The same backup always gives the same objects, so an interrupted copy
//! can be repeated.

use std::io;

use bytes::Bytes;
use model::FeatureLevel;
use tiering::{ChunkId, ChunkOptions, catalog_name, chunk_name};

use crate::format::catalog::{self, Deployment};
use crate::format::checkpoint::{PieceKind, PieceWriter};
use crate::shard::backup::objects::{BackupGroup, build_chunk};
use crate::shard::backup::reader::RestoreError;
use crate::shard::backup::restore::RestoringGroup;
use crate::shard::checkpoint::rows::put_tiered;
use crate::shard::recovery::restore::RowEncoder;

/// The source and the destination of [`copy_to_tier`].
pub trait TierCopyIo {
    /// Reads an object of the backup.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if the object does not exist.
    fn read(&mut self, name: &str) -> io::Result<Bytes>;

    /// Creates an object in the tier durably. It may already exist with the same contents.
    ///
    /// # Errors
    ///
    /// If the object cannot be written.
    fn write(&mut self, name: &str, object: Bytes) -> io::Result<()>;
}

/// Writes the chunks and catalogs of `groups`, which are the metadata group and all data groups. The tier
/// gets the segment size and the feature level of the backup.
///
/// # Errors
///
/// See [`RestoreError`].
pub fn copy_to_tier(
    groups: &[BackupGroup],
    segment_bytes: u64,
    feature_level: FeatureLevel,
    io: &mut dyn TierCopyIo,
) -> Result<(), RestoreError> {
    let deployment = Deployment { groups_count: groups.len() - 1, segment_bytes, feature_level };
    let mut catalogs = Vec::new();
    for group in groups {
        let mut pieces = PieceWriter::default();
        let mut restoring = RestoringGroup::open(&mut |name| io.read(name), group, &mut pieces)?;
        let term = restoring.row.hard_state.term;
        let index = restoring.row.applied_index;
        let mut chunks = Vec::new();
        let mut id = ChunkId { term, number: 0 };
        while let Some(frames) = restoring.next_frames(&mut |name| io.read(name))? {
            let built = build_chunk(group.id, id, ChunkOptions::default().compression, frames);
            if let Some((chunk, object)) = built.map_err(|error| RestoreError::Corrupt(error.to_string()))? {
                io.write(&chunk_name(group.id, id), object.into())?;
                chunks.push(chunk);
                id.number += 1;
            }
        }
        pieces.push(PieceKind::Group, restoring.row.encode());
        put_tiered(&mut pieces, group.id, index, &chunks);
        let mut encoder = RowEncoder::new(group.id, index, feature_level);
        restoring.streams.values().for_each(|stream| encoder.push(&stream.row, &mut pieces));
        encoder.end(&mut pieces);
        let catalog = catalog::wrap(&pieces.finish(), deployment, group.id, index);
        catalogs.push((catalog_name(group.id, index, term), catalog));
    }
    // Without catalogs, an incomplete copy does not pass for a tier.
    Ok(catalogs.into_iter().try_for_each(|(name, catalog)| io.write(&name, catalog))?)
}
