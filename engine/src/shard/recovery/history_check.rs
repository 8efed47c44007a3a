//! Detects a deployment that runs on old copies of its data directories, from the objects in its tier.
//!
//! A leader writes to the tier only after an entry has recorded its term. The group's lineage therefore bounds the terms
//! and indexes of its own objects, however far the log has advanced while the bucket was unreachable. Any object beyond
//! that bound is positive evidence of another history.
//! See docs/contributors/design/recovery.md#a-tier-with-another-history.

use model::planted_bugs::planted;
use tiering::inventory::InventoryStore;
use tiering::{ChunkId, TierError, applied_index_in};

use crate::log::tier_job::{History, HistoryCheck};

impl HistoryCheck {
    /// Performs the job. It lists the group's catalogs and chunks, and reads the header of at most one chunk.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable.
    pub async fn perform(&self, store: &impl InventoryStore) -> Result<History, TierError> {
        let (catalogs, notes) = store.list_catalogs(self.leader.group).await?;
        let newest_catalog = catalogs.first().map_or((0, 0), |catalog| (catalog.term, catalog.index));
        let newest_chunk = store.list_chunks(self.leader.group).await?.into_iter().map(|(id, _)| id).max();

        // A leader that checks for the second time knows every catalog of its own term.
        let has_unknown_catalog = newest_catalog.0 == self.leader.term && newest_catalog > self.newest_catalog;
        let objects = || catalogs.iter().chain(&notes);
        let mut is_foreign = has_unknown_catalog || objects().any(|it| self.writer.is_foreign(it.term, it.index));
        if let Some(id) = planted!(newest_chunk, ForeignChunkIgnored => None).filter(|_| !is_foreign) {
            is_foreign = self.is_foreign_chunk(store, id).await?;
        }
        let term = objects().map(|object| object.term).chain(newest_chunk.map(|id| id.term)).max().unwrap_or(0);
        Ok(if is_foreign { History::Foreign { term } } else { History::Own { newest_catalog } })
    }

    /// Decides on the chunk with the highest ID. No other chunk of its term has a higher applied index.
    async fn is_foreign_chunk(&self, store: &impl InventoryStore, id: ChunkId) -> Result<bool, TierError> {
        if id.term > self.writer.term || (id.term == self.leader.term && id.number > self.chunks_count) {
            return Ok(true);
        }
        if id.term < self.writer.term || self.chunks.iter().any(|chunk| chunk.id == id) {
            return Ok(false);
        }
        // A late upload of an earlier leader is in no chunk list either, but reflects only entries of this log.
        match store.read_header(self.leader.group, id).await {
            Ok(header) => Ok(applied_index_in(&header).is_some_and(|index| self.writer.is_foreign(id.term, index))),
            Err(TierError::Lost(_)) => Ok(false),
            Err(error @ TierError::Unavailable(_)) => Err(error),
        }
    }
}
