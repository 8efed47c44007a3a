//! The harness's tier as the survivor of a lost quorum reads it.

use std::time::Duration;

use bytes::Bytes;
use model::GroupId;
use table::Row;
use tiering::inventory::{CatalogObject, InventoryStore};
use tiering::{Chunk, ChunkId, Compression, TierError, expect_ready};

use super::MemoryDisk;
use crate::event::{Adoption, AdoptionJob};

impl MemoryDisk {
    /// Performs an adoption, and stores its copies of chunks.
    pub(super) fn adopt(&mut self, job: &AdoptionJob, compression: Compression) -> Result<Adoption, TierError> {
        let mut copies = Vec::new();
        let upload = |id, object| {
            copies.push((id, object));
            std::future::ready(Ok(()))
        };
        let adoption = expect_ready(job.perform(self, compression, upload));
        copies.into_iter().for_each(|(id, object)| self.tier.put(job.group, id, object));
        adoption
    }
}

/// A group's only catalog is named after the group, and counts as newer than any replica.
impl InventoryStore for MemoryDisk {
    async fn list_groups(&self) -> Result<Vec<GroupId>, TierError> {
        Ok(self.catalogs.keys().copied().collect())
    }

    async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
        let catalog = CatalogObject { name: group.0.to_string(), index: u64::MAX, term: 1, age: Duration::ZERO };
        Ok((vec![catalog], Vec::new()))
    }

    async fn list_chunks(&self, group: GroupId) -> Result<Vec<(ChunkId, u64)>, TierError> {
        let objects = self.tier.objects().filter(|(owner, ..)| *owner == group);
        Ok(objects.map(|(_, id, object)| (id, object.len() as u64)).collect())
    }

    async fn read(&self, names: Vec<String>) -> Result<Vec<(String, Bytes)>, TierError> {
        let catalogs = self.catalogs.iter().map(|(group, bytes)| (group.0.to_string(), bytes.clone().into()));
        Ok(catalogs.filter(|(name, _)| names.contains(name)).collect())
    }

    async fn read_indexes(
        &self,
        group: GroupId,
        chunks: Vec<(ChunkId, u64)>,
    ) -> Result<Vec<(Chunk, Vec<Row>)>, TierError> {
        let mut found = self.tier.load_chunks(group)?;
        found.retain(|(chunk, _)| chunks.iter().any(|(id, _)| *id == chunk.id));
        Ok(found)
    }

    async fn read_frames(&self, group: GroupId, chunk: Chunk) -> Result<Bytes, TierError> {
        self.tier.read_frames(group, &chunk)
    }
}
