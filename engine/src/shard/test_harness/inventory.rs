//! The harness's tier as the jobs that compare it with a log read it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use model::GroupId;
use table::Row;
use tiering::catalogs::{CatalogKind, CatalogObject};
use tiering::inventory::InventoryStore;
use tiering::{Chunk, ChunkId, Compression, MemoryChunkStore, TierError, expect_ready};

use super::MemoryDisk;
use crate::event::{AdoptedChange, AdoptionJob};
use crate::format::catalog;
use crate::format::checkpoint::{GroupRow, next_piece};
use crate::format::codec::Reader;

impl MemoryDisk {
    pub(super) fn inventory(&mut self) -> Inventory<'_> {
        Inventory { catalogs: &self.catalogs, tier: RefCell::new(&mut self.tier) }
    }

    /// Performs an adoption, and stores its copies of chunks.
    pub(super) fn adopt(
        &mut self,
        job: &AdoptionJob,
        compression: Compression,
    ) -> Result<Vec<AdoptedChange>, TierError> {
        let inventory = self.inventory();
        let upload = |id, object| {
            inventory.tier.borrow_mut().put(job.leader.group, id, object);
            std::future::ready(Ok(()))
        };
        expect_ready(job.perform(&inventory, compression, upload))
    }
}

/// The catalogs and chunks of a [`MemoryDisk`]. A group's only catalog is named after the group.
pub(super) struct Inventory<'a> {
    catalogs: &'a BTreeMap<GroupId, Vec<u8>>,
    /// An adoption stores chunks, and reads some of them again.
    tier: RefCell<&'a mut MemoryChunkStore>,
}

impl InventoryStore for Inventory<'_> {
    async fn list_groups(&self) -> Result<Vec<GroupId>, TierError> {
        Ok(self.catalogs.keys().copied().collect())
    }

    async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
        let describe = |bytes: &Vec<u8>| {
            let (_, first) = next_piece(&mut Reader::new(catalog::open(bytes).ok()?.1)).ok()?;
            let row = GroupRow::decode(first).ok()?;
            let object = CatalogObject::new(group, row.applied_index, row.hard_state.term, CatalogKind::Full);
            Some(CatalogObject { name: group.0.to_string(), ..object })
        };
        Ok((self.catalogs.get(&group).and_then(describe).into_iter().collect(), Vec::new()))
    }

    async fn list_chunks(&self, group: GroupId) -> Result<Vec<(ChunkId, u64)>, TierError> {
        let tier = self.tier.borrow();
        let objects = tier.objects().filter(|(owner, ..)| *owner == group);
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
        let mut found = self.tier.borrow().load_chunks(group)?;
        found.retain(|(chunk, _)| chunks.iter().any(|(id, _)| *id == chunk.id));
        Ok(found)
    }

    async fn read_header(&self, group: GroupId, id: ChunkId) -> Result<Bytes, TierError> {
        self.tier.borrow().get_range(group, id, 0..tiering::HEADER_BYTES as u64)
    }

    async fn read_frames(&self, group: GroupId, chunk: Chunk) -> Result<Bytes, TierError> {
        self.tier.borrow().read_frames(group, &chunk)
    }
}
