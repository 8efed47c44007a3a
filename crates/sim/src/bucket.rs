//! Simulated object storage: the tier's bucket. Node crashes do not affect it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use engine::event::{
    Abandonment, AdoptedChange, AdoptionJob, CatalogNote, CatalogPart, History, HistoryCheck, Listing,
};
use engine::format::catalog;
use engine::shard::{CATALOG_FORMAT, Shard, TieredGroup, load_recent_batches};
use model::{FeatureLevel, GroupId};
use table::Row;
use tiering::catalogs::{
    CatalogKind, CatalogObject, oldest_object, split_catalogs_and_notes, superseded_catalogs, superseded_notes,
};
use tiering::inventory::{InventoryStore, load_group, read_newest_catalog};
use tiering::{
    Chunk, ChunkId, ChunkOptions, Compression, MemoryChunkStore, TierError, chunk_name, expect_ready, note_name,
};

use crate::faulty_put;
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

/// The objects that shards have stored.
#[derive(Debug, Default, Clone)]
pub(crate) struct Bucket {
    pub(crate) chunks: MemoryChunkStore,
    /// Complete catalogs, by group and object name.
    pub(crate) catalogs: BTreeMap<(GroupId, String), Bytes>,
    /// Catalogs whose last part has not been written yet.
    partial_catalogs: BTreeMap<(GroupId, u64, u64), Vec<u8>>,
    /// Notes written after a catalog. Unless the clock runs, they are kept even once a newer catalog covers them.
    pub(crate) notes: BTreeMap<(GroupId, String), Bytes>,
    /// The bucket's clock, which runs only in the restore scenario, and the time of each catalog and note by name.
    pub(crate) now_us: u64,
    written_us: BTreeMap<String, u64>,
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
    /// The catalogs that were stored as deltas.
    pub(crate) deltas: u64,
    /// The size of all chunks and catalogs that were stored, in bytes.
    pub(crate) uploaded_bytes: u64,
}

/// Chunks are small enough that streams count as large and a segment yields several chunks.
pub(crate) const PACKING: ChunkOptions = ChunkOptions { chunk_bytes: 2 << 20, compression: Compression::Zstd };

/// The age at which a note may be deleted.
const NOTE_AGE_MIN: Duration = Duration::from_secs(600);

/// Returns the error of a request that the simulated bucket rejects.
pub(crate) fn slow_down_error() -> TierError {
    TierError::Unavailable("503 slow down (simulated)".to_owned())
}

impl Bucket {
    /// Appends one part to a catalog, and publishes the catalog after its last part.
    pub(crate) fn write_catalog(&mut self, part: &CatalogPart) -> Result<Option<CatalogObject>, TierError> {
        let CatalogPart { group, index, term, kind, is_first, is_last, .. } = *part;
        if is_first {
            part.check_order(&self.catalogs_of(group).0)?;
        }
        self.counts.uploaded_bytes += (part.bytes.len() * part.objects().len()) as u64;
        let partial = self.partial_catalogs.remove(&(group, index, term)).filter(|_| !is_first);
        let mut catalog = partial.unwrap_or_default();
        catalog.extend_from_slice(&part.bytes);
        if !is_last {
            self.partial_catalogs.insert((group, index, term), catalog);
            return Ok(None);
        }
        let (catalogs, notes) = self.catalogs_of(group);
        let catalog = Bytes::from(catalog);
        for object in part.objects() {
            self.written_us.insert(object.name.clone(), self.now_us);
            self.catalogs.insert((group, object.name), catalog.clone());
        }
        self.counts.deltas += u64::from(matches!(kind, CatalogKind::Delta { .. }));
        self.delete_superseded(group, (term, index));
        Ok(oldest_object(&catalogs, &notes))
    }

    /// Deletes the objects that the catalog with this term and index supersedes.
    fn delete_superseded(&mut self, group: GroupId, (term, index): (u64, u64)) {
        let (catalogs, notes) = self.catalogs_of(group);
        let confirmed_term = self.confirmed_term(group);
        let notes = superseded_notes(notes, (term, index), confirmed_term, NOTE_AGE_MIN);
        let old: Vec<_> = superseded_catalogs(catalogs, term, confirmed_term).chain(notes).collect();
        for object in &old {
            let key = (group, object.name.clone());
            self.catalogs.remove(&key);
            self.notes.remove(&key);
            self.written_us.remove(&object.name);
        }
        for name in self.catalogs_of(group).0.iter().filter_map(|object| object.base_names(group)).flatten() {
            assert!(old.iter().all(|object| object.name != name), "{name} is deleted, but a retained delta needs it");
        }
    }

    /// Verifies that the group whose catalog a shard is writing has recorded all changes since its base catalog.
    pub(crate) fn check_catalog_delta(&self, shard: &Shard) -> Result<(), ScenarioViolation> {
        let read = |name: &str| self.catalogs.iter().find(|((_, other), _)| other == name).map(|(_, it)| it.clone());
        shard.check_catalog_delta(read).map_err(ScenarioViolation)
    }

    /// Returns the name of a catalog or a note that contains `text`.
    pub(crate) fn find_in_catalogs(&self, text: &str) -> Option<&str> {
        let has_text = |bytes: &Bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes());
        self.catalogs.iter().chain(&self.notes).find(|(_, bytes)| has_text(bytes)).map(|((_, name), _)| &name[..])
    }

    /// Stores a note. If the request `fails`, the note may still be stored.
    pub(crate) fn write_note(&mut self, note: &CatalogNote, fails: bool) {
        let name = note_name(note.group, note.index, note.id);
        // Use a separate generator so that bucket faults do not consume random numbers from the rest of the run.
        let mut rng = Rng::new(note.id.term << 40 | u64::from(note.group.0) << 32 | u64::from(note.id.number));
        if faulty_put::put(&name, note.bytes.clone(), fails, &mut rng) {
            self.written_us.insert(name.clone(), self.now_us);
            self.notes.insert((note.group, name), note.bytes.clone());
        }
    }

    /// Looks for objects that a leader's log lacks.
    pub(crate) fn check_history(&self, check: &HistoryCheck) -> Result<History, TierError> {
        expect_ready(check.perform(&RestoreView { bucket: self, omissions: None }))
    }

    /// Performs the adoption of a rewound group, and stores its copies of chunks.
    pub(crate) fn adopt(&mut self, job: &AdoptionJob) -> Result<Vec<AdoptedChange>, TierError> {
        let view = AdoptionView(RefCell::new(self));
        let upload = |id, object| {
            let mut bucket = view.0.borrow_mut();
            bucket.counts.adopted += 1;
            bucket.chunks.put(job.leader.group, id, object);
            std::future::ready(Ok(()))
        };
        expect_ready(job.perform(&view, PACKING.compression, upload))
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
            let mut group = load_group(&view, id, CATALOG_FORMAT).await?;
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
        let view = RestoreView { bucket: self, omissions: None };
        let newest = expect_ready(read_newest_catalog(&view, group, self.catalogs_of(group).0, CATALOG_FORMAT));
        let newest = newest.expect("a simulated bucket is always available");
        newest.intact.map(|(.., summary)| summary.chunks).unwrap_or_default()
    }

    /// Deletes all catalogs of a group.
    pub(crate) fn delete_catalogs(&mut self, group: GroupId) {
        self.catalogs.retain(|(owner, _), _| *owner != group);
    }

    fn confirmed_term(&self, group: GroupId) -> u64 {
        self.confirmed_terms.get(&group).copied().unwrap_or(0)
    }

    /// Lists the catalogs and the notes of a group, each newest first.
    pub(crate) fn catalogs_of(&self, group: GroupId) -> (Vec<CatalogObject>, Vec<CatalogObject>) {
        let objects = self.catalogs.iter().chain(&self.notes).filter(|((owner, _), _)| *owner == group);
        let files = objects.filter_map(|((_, name), bytes)| {
            let age = Duration::from_micros(self.now_us - self.written_us[name]);
            Some((name.rsplit_once('/')?.1, age, bytes.len() as u64))
        });
        split_catalogs_and_notes(group, files)
    }
}

/// A bucket as an adoption uses it, which reads some of its own copies again.
struct AdoptionView<'a>(RefCell<&'a mut Bucket>);

impl AdoptionView<'_> {
    fn with_view<T>(&self, read: impl FnOnce(&RestoreView<'_>) -> T) -> T {
        read(&RestoreView { bucket: &self.0.borrow(), omissions: None })
    }
}

impl InventoryStore for AdoptionView<'_> {
    async fn list_groups(&self) -> Result<Vec<GroupId>, TierError> {
        self.with_view(|view| expect_ready(view.list_groups()))
    }

    async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
        self.with_view(|view| expect_ready(view.list_catalogs(group)))
    }

    async fn list_chunks(&self, group: GroupId) -> Result<Vec<(ChunkId, u64)>, TierError> {
        self.with_view(|view| expect_ready(view.list_chunks(group)))
    }

    async fn read(&self, names: Vec<String>) -> Result<Vec<(String, Bytes)>, TierError> {
        self.with_view(|view| expect_ready(view.read(names)))
    }

    async fn read_indexes(
        &self,
        group: GroupId,
        chunks: Vec<(ChunkId, u64)>,
    ) -> Result<Vec<(Chunk, Vec<Row>)>, TierError> {
        self.with_view(|view| expect_ready(view.read_indexes(group, chunks)))
    }

    async fn read_header(&self, group: GroupId, id: ChunkId) -> Result<Bytes, TierError> {
        self.with_view(|view| expect_ready(view.read_header(group, id)))
    }

    async fn read_frames(&self, group: GroupId, chunk: Chunk) -> Result<Bytes, TierError> {
        self.with_view(|view| expect_ready(view.read_frames(group, chunk)))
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
