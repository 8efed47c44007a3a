//! Adoption: the survivor of a lost quorum takes over the chunks that the lost replicas have left in the bucket.
//!
//! A survivor that fell behind lists chunks that have since been merged, rewritten or deleted. A leader deletes an
//! object only after it has written a catalog without it, so the newest catalog shows where those records are now:
//!
//! - **In other chunks.** These can also hold later records, whose sequence numbers the survivor will issue again. Such
//!   a chunk is copied without them. The original stays in the bucket until an operator confirms the recovery.
//! - **In a newer base**, after key compaction. Its records are copied into the survivor's streams.
//! - **Nowhere**, because they were trimmed, or their stream was deleted. The survivor repeats the trim.
//!
//! See ADR 0088.

mod copy;
mod plan;

use std::collections::BTreeSet;

use model::lineage::restores_between;
use table::Row;
use tiering::inventory::InventoryStore;
use tiering::{Chunk, ChunkId, Compression, TierError};

use self::copy::copy_chunk;
use self::plan::Plan;
use crate::log::tier_job::{Adoption, AdoptionJob};
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::recovery::restore::decode_catalog;

impl AdoptionJob {
    /// Performs the job. It holds one catalog and two chunks in memory, and passes each new object to `upload`.
    ///
    /// # Errors
    ///
    /// If the bucket is unavailable, or a chunk that must be copied is corrupt. The job can be repeated.
    pub async fn perform<F: Future<Output = Result<(), TierError>>>(
        &self,
        store: &impl InventoryStore,
        compression: Compression,
        mut upload: impl FnMut(ChunkId, Vec<u8>) -> F,
    ) -> Result<Adoption, TierError> {
        let Some(catalog) = self.newer_catalog(store).await? else { return Ok(Adoption::default()) };
        let current: BTreeSet<_> = catalog.chunks.iter().map(|chunk| chunk.id).collect();
        let own: BTreeSet<_> = self.chunks.iter().map(|chunk| chunk.id).collect();
        if own.is_subset(&current) {
            return Ok(Adoption::default());
        }
        let plan = Plan::new(&self.streams, &catalog.rows);
        let unknown = catalog.chunks.iter().filter(|chunk| plan.has_newer_base() || !own.contains(&chunk.id));
        let unknown: Vec<_> = unknown.map(|chunk| (chunk.id, chunk.bytes)).collect();
        drop(catalog);

        let mut next_id = self.first_unused_id(store).await?;
        let mut adopted = Vec::new();
        let mut has_found_all = true;
        for wanted in unknown.chunks(INDEXES_MAX) {
            let found = store.read_indexes(self.group, wanted.to_vec()).await?;
            has_found_all &= found.len() == wanted.len();
            for (chunk, rows) in found {
                let is_own = own.contains(&chunk.id);
                let is_kept = is_own || plan.may_keep(&rows);
                adopted.extend((is_kept && !is_own).then_some(chunk));
                if !needs_copy(&plan, &rows, is_kept) {
                    continue;
                }
                let frames = store.read_frames(self.group, chunk).await?;
                let Some((copy, object)) = copy_chunk(self.group, next_id, compression, &frames, &plan, is_kept)?
                else {
                    continue;
                };
                upload(next_id, object).await?;
                adopted.push(copy);
                next_id.number += 1;
            }
        }
        // If a replacement is missing, the old chunks may still exist. Otherwise `millrace tier verify` reports them.
        let kept = self.chunks.iter().filter(|chunk| current.contains(&chunk.id) || !has_found_all);
        let mut chunks: Vec<Chunk> = kept.copied().chain(adopted).collect();
        chunks.sort_by_key(|chunk| chunk.arrived_s);
        Ok(Adoption { chunks: Some(chunks), trims: plan.into_trims() })
    }

    /// Returns the newest intact catalog of the survivor's history, if the survivor has not reached it.
    async fn newer_catalog(&self, store: &impl InventoryStore) -> Result<Option<SnapshotPage>, TierError> {
        let (catalogs, _) = store.list_catalogs(self.group).await?;
        for catalog in catalogs {
            let restores_count =
                restores_between(catalog.term.min(self.applied_term), catalog.term.max(self.applied_term));
            if restores_count > 0 || catalog.index <= self.applied_index {
                continue;
            }
            let bytes = store.read(vec![catalog.name]).await?.pop();
            if let Some(page) = bytes.and_then(|(_, bytes)| decode_catalog(self.group, &bytes).ok()) {
                return Ok(Some(page));
            }
        }
        Ok(None)
    }

    /// Returns a chunk ID above those that earlier attempts have used.
    async fn first_unused_id(&self, store: &impl InventoryStore) -> Result<ChunkId, TierError> {
        let objects = store.list_chunks(self.group).await?;
        let used = objects.iter().filter(|(id, _)| id.term == self.recovery_term).map(|(id, _)| id.number);
        Ok(ChunkId { term: self.recovery_term, number: used.max().unwrap_or(0) + 1 })
    }
}

fn needs_copy(plan: &Plan, rows: &[Row], is_kept: bool) -> bool {
    rows.iter().any(|row| plan.copies_of(row.key.stream, row.key.first_seq_num..row.end_seq_num, is_kept).count() > 0)
}

/// The number of chunks whose indexes are in memory at once.
const INDEXES_MAX: usize = 32;
