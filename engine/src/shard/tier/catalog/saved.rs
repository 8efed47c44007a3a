//! The newest objects that a leader has stored, which the recovery point names
//! (docs/contributors/design/recovery.md#the-recovery-point).

use model::GroupId;
use tiering::ChunkId;
use tiering::catalogs::CatalogKind;
use tiering::recovery_point::SavedGroup;

/// The newest complete catalog that this process has written for a group, and the chunks that have followed it.
#[derive(Debug, Default)]
pub(in crate::shard::tier) struct SavedObjects {
    /// The term, the index and the kind.
    catalog: Option<(u64, u64, CatalogKind)>,
    /// The chunks that are still in the group's list, each with the applied index at which it was added.
    chunks: Vec<(u64, ChunkId)>,
}

impl SavedObjects {
    pub(super) fn on_catalog_written(&mut self, term: u64, index: u64, kind: CatalogKind) {
        self.catalog = Some((term, index, kind));
        self.chunks.retain(|(added_index, id)| *added_index >= index && id.term == term);
    }

    /// Records a change of the chunk list that the leader has applied.
    pub(super) fn on_chunks_changed(&mut self, applied_index: u64, put: Option<ChunkId>, removed: &[ChunkId]) {
        self.chunks.retain(|(_, id)| !removed.contains(id));
        let has_room = self.chunks.len() < CHUNKS_MAX;
        self.chunks.extend(put.filter(|_| has_room).map(|id| (applied_index, id)));
    }

    /// Returns `None` unless the leader of `term` has completed a catalog.
    pub(in crate::shard::tier) fn describe(&self, group: GroupId, term: u64) -> Option<SavedGroup> {
        let (_, index, kind) = self.catalog.filter(|(written_term, ..)| *written_term == term)?;
        let base_index = match kind {
            CatalogKind::Delta { base_index } => Some(base_index),
            CatalogKind::Full | CatalogKind::Base => None,
        };
        let chunks = self.chunks.iter().filter(|(_, id)| id.term == term).map(|(_, id)| id.number).collect();
        Some(SavedGroup { group, term, index, base_index, chunks })
    }
}

/// The number of chunks between two catalogs that the recovery point names. A restore takes a further one that is
/// missing for an unfinished upload.
const CHUNKS_MAX: usize = 1024;
