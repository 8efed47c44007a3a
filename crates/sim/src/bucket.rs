//! Simulated object storage: the tier's bucket. Node crashes do not affect it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use engine::event::{
    Abandonment, AdoptedChange, AdoptionJob, CatalogNote, CatalogPart, History, HistoryCheck, Listing,
};
use engine::format::catalog;
use engine::shard::{TieredGroup, load_recent_batches};
use model::{FeatureLevel, GroupId};
use table::Row;
use tiering::inventory::{CatalogObject, InventoryStore, load_group, split_catalogs_and_notes, superseded_catalogs};
use tiering::{
    Chunk, ChunkId, ChunkOptions, Compression, MemoryChunkStore, TierError, chunk_name, expect_ready, note_name,
};

use crate::faulty_put;
use crate::rng::Rng;

/// The objects that shards have stored.
#[derive(Debug, Default, Clone)]
pub(crate) struct Bucket {
    pub(crate) chunks: MemoryChunkStore,
    /// Complete catalogs, by group and object name.
    catalogs: BTreeMap<(GroupId, String), Bytes>,
    /// Catalogs whose last part has not been written yet.
    partial_catalogs: BTreeMap<(GroupId, u64, u64), Vec<u8>>,
    /// Notes written after a catalog. They are kept even once a newer catalog covers them.
    notes: BTreeMap<(GroupId, String), Bytes>,
    /// The term of each group when an operator last confirmed a restore.
    pub(crate) confirmed_terms: BTreeMap<GroupId, u64>,
    /// The order of `millrace tier abandon`.
    pub(crate) abandonment: Option<Abandonment>,
    pub(crate) counts: TierCounts,
}

/// Operation counts of all shards that share the bucket.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct TierCounts {
    pub(crate) chunks: u64,
    pub(crate) reads: u64,
    pub(crate) deleted: u64,
    pub(crate) merged: u64,
    /// The chunks that survivors have copied.
    pub(crate) adopted: u64,
    /// The size of all chunks and catalogs that were stored, in bytes.
    pub(crate) uploaded_bytes: u64,
}

/// Chunks are small enough that streams count as large and a segment yields several chunks.
pub(crate) const PACKING: ChunkOptions = ChunkOptions { chunk_bytes: 2 << 20, compression: Compression::Zstd };

/// Returns the error of a request that the simulated bucket rejects.
pub(crate) fn slow_down_error() -> TierError {
    TierError::Unavailable("503 slow down (simulated)".to_owned())
}

impl Bucket {
    /// Appends one part to a catalog, and publishes the catalog after its last part.
    pub(crate) fn write_catalog(&mut self, part: CatalogPart) -> Result<(), TierError> {
        if part.is_first {
            part.check_order(&self.catalogs_of(part.group).0)?;
        }
        let CatalogPart { group, index, term, bytes, is_first, is_last, predecessor: _ } = part;
        self.counts.uploaded_bytes += bytes.len() as u64;
        let partial = self.partial_catalogs.remove(&(group, index, term)).filter(|_| !is_first);
        let mut catalog = partial.unwrap_or_default();
        catalog.extend_from_slice(&bytes);
        if !is_last {
            self.partial_catalogs.insert((group, index, term), catalog);
            return Ok(());
        }
        self.catalogs.insert((group, format!("catalog/{:08x}/{index:016x}-{term:016x}", group.0)), catalog.into());
        for old in superseded_catalogs(self.catalogs_of(group).0, term, self.confirmed_term(group)) {
            self.catalogs.remove(&(group, old.name));
        }
        Ok(())
    }

    /// Stores a note. If the request `fails`, the note may still be stored.
    pub(crate) fn write_note(&mut self, note: &CatalogNote, fails: bool) {
        let name = note_name(note.group, note.index, note.id);
        // Use a separate generator so that bucket faults do not consume random numbers from the rest of the run.
        let mut rng = Rng::new(note.id.term << 40 | u64::from(note.group.0) << 32 | u64::from(note.id.number));
        if faulty_put::put(&name, note.bytes.clone(), fails, &mut rng) {
            self.notes.insert((note.group, name), note.bytes.clone());
        }
    }

    /// Looks for objects that a leader's log lacks.
    pub(crate) fn check_history(&self, check: &HistoryCheck) -> Result<History, TierError> {
        expect_ready(check.perform(&RestoreView { bucket: self, omissions: None }))
    }

    /// Performs the adoption of a rewound group, and stores its copies of chunks.
    pub(crate) fn adopt(&mut self, job: &AdoptionJob) -> Result<Vec<AdoptedChange>, TierError> {
        let mut copies = Vec::new();
        let upload = |id, object| {
            copies.push((id, object));
            std::future::ready(Ok(()))
        };
        let view = RestoreView { bucket: self, omissions: None };
        let adoption = expect_ready(job.perform(&view, PACKING.compression, upload));
        self.counts.adopted += copies.len() as u64;
        copies.into_iter().for_each(|(id, object)| self.chunks.put(job.leader.group, id, object));
        adoption
    }

    /// Lists a group's chunks, including chunks that no replica references.
    pub(crate) fn list(&self, group: GroupId) -> Listing {
        Listing { chunks: self.chunks.chunk_ids(group).collect(), confirmed_term: self.confirmed_term(group) }
    }

    /// Deletes the chunks.
    pub(crate) fn delete(&mut self, group: GroupId, ids: &[ChunkId]) {
        ids.iter().for_each(|id| self.chunks.delete(group, *id));
    }

    /// Returns the names of all objects.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        let chunks = self.chunks.objects().map(|(group, id, _)| chunk_name(group, id));
        chunks.chain(self.catalogs.keys().chain(self.notes.keys()).map(|(_, name)| name.clone())).collect()
    }

    /// Returns true if the group has a catalog.
    pub(crate) fn has_catalog(&self, group: GroupId) -> bool {
        self.catalogs.keys().any(|(owner, ..)| *owner == group)
    }

    /// Loads everything that the tier holds for a group.
    pub(crate) fn group(&self, id: GroupId) -> TieredGroup {
        let view = RestoreView { bucket: self, omissions: None };
        let loaded = expect_ready(async {
            let mut group = load_group(&view, id, catalog::summarize).await?;
            load_recent_batches(&view, &mut group).await.map(|()| group)
        });
        loaded.expect("a simulated bucket is always available")
    }

    /// Returns the term of the newest catalog of a group, or 0.
    pub(crate) fn catalog_term(&self, group: GroupId) -> u64 {
        self.catalogs_of(group).0.first().map_or(0, |newest| newest.term)
    }

    /// Returns the level that the tier is marked with, which is that of the newest catalog of group 0.
    pub(crate) fn feature_level(&self) -> FeatureLevel {
        let Some(newest) = self.catalogs_of(GroupId::METADATA).0.into_iter().next() else { return FeatureLevel::BASE };
        catalog::feature_level(&self.catalogs[&(GroupId::METADATA, newest.name)])
    }

    /// Returns the highest term of a catalog or a chunk of these groups.
    pub(crate) fn highest_term(&self, groups: impl Iterator<Item = GroupId>) -> u64 {
        let of_group = |group| self.chunks.chunk_ids(group).map(|id| id.term).fold(self.catalog_term(group), u64::max);
        groups.map(of_group).max().unwrap_or(0)
    }

    /// Returns the chunks that the newest catalog of a group lists.
    pub(crate) fn listed_chunks(&self, group: GroupId) -> Vec<Chunk> {
        let newest = self.catalogs_of(group).0.into_iter().next();
        newest.and_then(|newest| catalog::chunks(&self.catalogs[&(group, newest.name)]).ok()).unwrap_or_default()
    }

    /// Deletes all catalogs of a group.
    pub(crate) fn delete_catalogs(&mut self, group: GroupId) {
        self.catalogs.retain(|(owner, _), _| *owner != group);
    }

    fn confirmed_term(&self, group: GroupId) -> u64 {
        self.confirmed_terms.get(&group).copied().unwrap_or(0)
    }

    fn catalogs_of(&self, group: GroupId) -> (Vec<CatalogObject>, Vec<CatalogObject>) {
        let names = self.catalogs.keys().chain(self.notes.keys()).filter(|(owner, _)| *owner == group);
        split_catalogs_and_notes(group, names.filter_map(|(_, name)| Some((name.rsplit_once('/')?.1, Duration::ZERO))))
    }
}

/// A bucket as a restore reads it.
pub(crate) struct RestoreView<'a> {
    pub(crate) bucket: &'a Bucket,
    /// If set, listings of groups and chunks silently lose entries, chosen by this seed.
    pub(crate) omissions: Option<u64>,
}

impl RestoreView<'_> {
    /// Truncates a listing, or removes single entries from it.
    fn omit<T>(&self, mut entries: Vec<T>) -> Vec<T> {
        if let Some(mut rng) = self.omissions.map(|seed| Rng::new(seed ^ entries.len() as u64)) {
            if rng.one_in(2) {
                entries.truncate(rng.index(entries.len() + 1));
            } else {
                entries.retain(|_| rng.percent(70));
            }
        }
        entries
    }
}

impl InventoryStore for RestoreView<'_> {
    async fn list_groups(&self) -> Result<Vec<GroupId>, TierError> {
        let groups: BTreeSet<_> = self.bucket.catalogs.keys().map(|(group, _)| *group).collect();
        Ok(self.omit(groups.into_iter().collect()))
    }

    async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
        Ok(self.bucket.catalogs_of(group))
    }

    async fn list_chunks(&self, group: GroupId) -> Result<Vec<(ChunkId, u64)>, TierError> {
        let objects = self.bucket.chunks.objects().filter(|(owner, ..)| *owner == group);
        Ok(self.omit(objects.map(|(_, id, object)| (id, object.len() as u64)).collect()))
    }

    async fn read(&self, names: Vec<String>) -> Result<Vec<(String, Bytes)>, TierError> {
        let names: BTreeSet<_> = names.into_iter().collect();
        let objects =
            self.bucket.catalogs.iter().chain(&self.bucket.notes).filter(|((_, name), _)| names.contains(name));
        Ok(objects.map(|((_, name), bytes)| (name.clone(), bytes.clone())).collect())
    }

    async fn read_indexes(
        &self,
        group: GroupId,
        chunks: Vec<(ChunkId, u64)>,
    ) -> Result<Vec<(Chunk, Vec<Row>)>, TierError> {
        let wanted: BTreeSet<_> = chunks.into_iter().map(|(id, _)| id).collect();
        Ok(self.bucket.chunks.load_chunks(group)?.into_iter().filter(|(chunk, _)| wanted.contains(&chunk.id)).collect())
    }

    async fn read_header(&self, group: GroupId, id: ChunkId) -> Result<Bytes, TierError> {
        self.bucket.chunks.get_range(group, id, 0..tiering::HEADER_BYTES as u64)
    }

    async fn read_frames(&self, group: GroupId, chunk: Chunk) -> Result<Bytes, TierError> {
        self.bucket.chunks.read_frames(group, &chunk)
    }
}
