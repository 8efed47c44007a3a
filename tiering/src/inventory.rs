//! The inventory of a tier: the catalogs and chunks from which a restore rebuilds each group.
//!
//! Listings are used to discover objects, never to establish that one is absent. Every catalog records the number of
//! groups and names its chunks, so these are looked up by name even if a listing omits them. The recovery point names
//! the newest catalogs in the same way.
//!
//! All I/O goes through an [`InventoryStore`], so the simulator runs these functions unchanged.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use model::GroupId;
use model::lineage::restores_between;
use model::planted_bugs::planted;
use table::Row;

use crate::catalogs::CatalogObject;
use crate::chunk::{Chunk, ChunkId};
use crate::lookup::{CATALOGS, TierError, chunk_name};
use crate::recovery_point::{RecoveryPoint, SavedGroup};

/// Read access to a tier. Every method fails if the bucket is unavailable.
pub trait InventoryStore {
    /// Lists the groups that have a catalog folder.
    fn list_groups(&self) -> impl Future<Output = Result<Vec<GroupId>, TierError>>;
    /// Lists the catalogs and the notes of a group, each newest first.
    fn list_catalogs(
        &self,
        group: GroupId,
    ) -> impl Future<Output = Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError>>;
    /// Lists the chunks of a group with their sizes in bytes.
    fn list_chunks(&self, group: GroupId) -> impl Future<Output = Result<Vec<(ChunkId, u64)>, TierError>>;
    /// Reads objects by name. Objects that do not exist are omitted from the result.
    fn read(&self, names: Vec<String>) -> impl Future<Output = Result<Vec<(String, Bytes)>, TierError>>;
    /// Reads the indexes of chunks. Chunks that are missing or corrupt are omitted from the result.
    fn read_indexes(
        &self,
        group: GroupId,
        chunks: Vec<(ChunkId, u64)>,
    ) -> impl Future<Output = Result<Vec<(Chunk, Vec<Row>)>, TierError>>;
    /// Reads the header of a chunk. Fails with [`TierError::Lost`] if the object does not exist.
    fn read_header(&self, group: GroupId, id: ChunkId) -> impl Future<Output = Result<Bytes, TierError>>;
    /// Reads all frames of a chunk.
    fn read_frames(&self, group: GroupId, chunk: Chunk) -> impl Future<Output = Result<Bytes, TierError>>;
    /// Reports a missing or corrupt object that is not among the [losses](TieredGroup::losses) to the operator.
    fn report_corrupt(&self, _name: &str) {}
}

/// The header fields of a catalog or a note.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogSummary {
    /// The number of data groups.
    pub groups_count: u32,
    /// The segment size of the writer in bytes, if the catalog records it.
    pub segment_bytes: Option<u64>,
    /// The chunks that the catalog lists.
    pub chunks: Vec<Chunk>,
}

/// Decodes a catalog or a note, or returns `None` if it is corrupt. The engine owns the format.
pub type Summarize = fn(&[u8]) -> Option<CatalogSummary>;

/// The functions that decode catalogs.
#[derive(Debug, Clone, Copy)]
pub struct CatalogFormat {
    /// Decodes a full catalog or a note.
    pub summarize: Summarize,
    /// Returns the full catalog that a base catalog and a delta describe together.
    pub apply_delta: fn(&[u8], &[u8]) -> Result<Bytes, CorruptInput>,
}

/// The argument of [`CatalogFormat::apply_delta`] that is corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorruptInput {
    /// The base catalog is corrupt, or is not the one that the delta names.
    Base,
    /// The delta is corrupt.
    Delta,
}

/// The result of [`read_catalog`].
#[derive(Debug)]
pub enum CatalogRead {
    /// The full catalog.
    Intact(Bytes, CatalogSummary),
    /// The names of the objects that are missing or corrupt.
    Unusable(Vec<String>),
}

/// The result of [`read_newest_catalog`].
#[derive(Debug)]
pub struct NewestCatalog {
    /// The newest intact catalog, with its contents as a full catalog.
    pub intact: Option<(CatalogObject, Bytes, CatalogSummary)>,
    /// The names of the missing and corrupt objects that make newer catalogs unusable.
    pub lost: Vec<String>,
}

/// The objects of one group.
#[derive(Debug, Clone)]
pub struct TieredGroup {
    /// The group.
    pub id: GroupId,
    /// The newest intact catalog, as a full one.
    pub catalog: Option<Bytes>,
    /// The time since that catalog was written.
    pub catalog_age: Option<Duration>,
    /// Intact notes. Each is a catalog of a few streams.
    pub notes: Vec<Bytes>,
    /// Intact notes from before a restore that `catalog` reflects. Their streams are superseded, but the catalog of the
    /// metadata group may still lack their basins.
    pub earlier_notes: Vec<Bytes>,
    /// Intact chunks with their rows, including chunks that the catalog does not list.
    pub chunks: Vec<(Chunk, Vec<Row>)>,
    /// Chunks that are listed in the catalog but missing, and corrupt chunks other than [orphans](is_orphan).
    pub missing: Vec<Chunk>,
    /// Names of corrupt notes that are newer than `catalog`, of the objects that make newer catalogs unusable, and of
    /// missing chunks that only the recovery point names.
    pub corrupt: Vec<String>,
    /// A term that no object of the group exceeds, including objects that are not used.
    pub term_max: u64,
    /// The headers of the Kafka batches that are newer than the catalog, by chunk. The engine loads and decodes them.
    pub batch_heads: Vec<(ChunkId, Vec<u8>)>,
}

impl TieredGroup {
    /// Describes each object of the group that is missing or corrupt.
    #[must_use]
    pub fn losses(&self) -> Vec<String> {
        let has_no_catalog = planted!(self.catalog.is_none(), MissingCatalogIgnored => false);
        let catalog = has_no_catalog.then(|| missing_catalog(self.id));
        let corrupt = self.corrupt.iter().map(|name| format!("{name} is missing or corrupt"));
        let chunks =
            self.missing.iter().map(|chunk| format!("{} is missing or corrupt", chunk_name(self.id, chunk.id)));
        catalog.into_iter().chain(corrupt).chain(chunks).collect()
    }

    /// Returns the summary of the catalog or, if there is none, of a note.
    #[must_use]
    pub fn summary(&self, summarize: Summarize) -> Option<CatalogSummary> {
        self.catalog.iter().chain(&self.notes).find_map(|bytes| summarize(bytes))
    }
}

/// Returns the message for a group without a catalog.
#[must_use]
pub fn missing_catalog(group: GroupId) -> String {
    format!("the catalog of Raft group {} is missing: {CATALOGS}/{:08x}/ contains no intact catalog", group.0, group.0)
}

/// Returns true if no later catalog can list a chunk that the group's newest catalog, of `catalog_term`, omits.
///
/// A leader writes a catalog only after it has applied the entries of all earlier terms. Such a chunk was therefore
/// replaced or deleted, or its records are uploaded again.
#[must_use]
pub const fn is_orphan(unlisted: ChunkId, catalog_term: u64) -> bool {
    unlisted.term < catalog_term
}

/// Loads the metadata group and all data groups. Storage classes are recovered from their journals instead.
///
/// # Errors
///
/// Fails if the bucket is unavailable or contains no catalog.
pub async fn load(store: &impl InventoryStore, format: CatalogFormat) -> Result<Vec<TieredGroup>, TierError> {
    load_up_to(store, format, None).await
}

/// Like [`load`], and also expects the objects of `point`, which must have been read before this call.
///
/// # Errors
///
/// Fails if the bucket is unavailable or contains no catalog.
pub async fn load_up_to(
    store: &impl InventoryStore,
    format: CatalogFormat,
    point: Option<&RecoveryPoint>,
) -> Result<Vec<TieredGroup>, TierError> {
    let load_one = |id| load_group_up_to(store, id, format, point);
    let listed: BTreeSet<_> = store.list_groups().await?.into_iter().filter(|id| !id.is_class_group()).collect();
    let loads = stream::iter(&listed | &BTreeSet::from([GroupId::METADATA])).map(load_one);
    let mut loaded: BTreeMap<_, _> =
        loads.buffered(CONCURRENT_GROUPS_MAX).map_ok(|group| (group.id, group)).try_collect().await?;
    let counts = loaded.values().filter_map(|group| Some(group.summary(format.summarize)?.groups_count));
    let no_catalog = || TierError::Lost("there is no catalog in this tier: check the URL".to_owned());
    let groups_count = most_frequent(counts, listed.last().map_or(0, |id| id.0)).ok_or_else(no_catalog)?;
    let mut groups = Vec::new();
    for id in (0..=groups_count).map(GroupId) {
        let group = match loaded.remove(&id) {
            Some(group) => group,
            None => planted!(load_one(id).await?, GroupListingTrusted =>
                TieredGroup { catalog: None, chunks: Vec::new(), ..load_one(id).await? }),
        };
        groups.push(group);
    }
    // A group whose objects were not found must still move past the terms that it may have used.
    let term_max = groups.iter().map(|group| group.term_max).max().unwrap_or(0);
    groups.iter_mut().for_each(|group| group.term_max = term_max);
    Ok(groups)
}

/// Returns the most frequent group count. Of equally frequent ones, it is the lowest that includes `listed_max`.
///
/// No checksum covers the count in a catalog's header, so a single catalog must not decide it.
pub fn most_frequent(counts: impl Iterator<Item = u32>, listed_max: u32) -> Option<u32> {
    let mut frequencies = BTreeMap::<u32, usize>::new();
    counts.for_each(|count| *frequencies.entry(count).or_default() += 1);
    let rank = |&(count, frequency): &(u32, usize)| (frequency, count >= listed_max, Reverse(count));
    frequencies.into_iter().max_by_key(rank).map(|(count, _)| count)
}

/// Loads one group, which may be a shard of a storage class.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub async fn load_group(
    store: &impl InventoryStore,
    id: GroupId,
    format: CatalogFormat,
) -> Result<TieredGroup, TierError> {
    load_group_up_to(store, id, format, None).await
}

/// Like [`load_group`], and also expects the objects of `point`, which must have been read before this call.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub async fn load_group_up_to(
    store: &impl InventoryStore,
    id: GroupId,
    format: CatalogFormat,
    point: Option<&RecoveryPoint>,
) -> Result<TieredGroup, TierError> {
    let saved = planted!(point.and_then(|point| point.group(id)), NewestCatalogNotExpected => None);
    let (mut catalogs, notes) = store.list_catalogs(id).await?;
    if let Some(expected) = saved.map(SavedGroup::catalog)
        && catalogs.first().is_none_or(|newest| newest.position() < expected.position())
    {
        catalogs.insert(0, expected);
    }
    let objects = store.list_chunks(id).await?;
    let terms = catalogs.iter().chain(&notes).map(|object| object.term).chain(objects.iter().map(|(id, _)| id.term));
    let term_max = terms.max().unwrap_or(0);

    let NewestCatalog { intact, lost: mut corrupt } = read_newest_catalog(store, id, catalogs, format).await?;
    let (newest, catalog, listed) = match intact {
        Some((object, bytes, summary)) => (Some(object), Some(bytes), summary.chunks),
        None => (None, None, Vec::new()),
    };
    // An earlier restore did not adopt the unlisted objects that predate it, and their sequence numbers may have been
    // reissued since.
    let (term, index) = newest.as_ref().map_or((0, 0), CatalogObject::position);
    let is_current = |object_term| planted!(restores_between(object_term, term) == 0, AbandonedChunksRestored => true);

    let note_objects: BTreeMap<_, _> = notes.into_iter().map(|note| (note.name.clone(), note)).collect();
    let mut notes = Vec::new();
    let mut earlier_notes = Vec::new();
    for (name, bytes) in store.read(note_objects.keys().cloned().collect()).await? {
        let object = &note_objects[&name];
        match ((format.summarize)(&bytes).is_some(), is_current(object.term)) {
            (true, true) => notes.push(bytes),
            (true, false) => earlier_notes.push(bytes),
            (false, true) if object.index > index => corrupt.push(name),
            (false, _) => {}
        }
    }

    // The time range of an unlisted chunk is unknown until its index has been read.
    let unlisted = |(id, bytes)| Chunk { id, bytes, frames_bytes: 0, tail_bytes: 0, arrived_s: (0, u32::MAX) };
    let sizes: BTreeMap<_, _> = objects.iter().copied().collect();
    // A rewound group uploads before its first catalog, but acknowledges nothing until then. Its chunks do not continue
    // the catalog of the history that it has left.
    let is_premature = |id: &ChunkId| newest.is_some() && corrupt.is_empty() && restores_between(term, id.term) > 0;
    let current = objects.into_iter().filter(|(id, _)| is_current(id.term) && !is_premature(id)).map(unlisted);
    let listed_ids: BTreeSet<_> = listed.iter().map(|chunk| chunk.id).collect();
    let mut expected: BTreeMap<_, _> = current.chain(listed).map(|chunk| (chunk.id, chunk)).collect();
    // An object with the wrong size is corrupt. Reading beyond its end would fail like an unavailable bucket.
    let wanted = expected.values().filter(|chunk| match sizes.get(&chunk.id) {
        Some(bytes) => *bytes == chunk.bytes,
        None => planted!(true, ChunkListingTrusted => false),
    });
    let chunks = store.read_indexes(id, wanted.map(|chunk| (chunk.id, chunk.bytes)).collect()).await?;
    for (chunk, _) in &chunks {
        expected.remove(&chunk.id);
    }
    // A lost catalog may be from after a rewind, and list any chunk.
    if corrupt.is_empty() {
        expected.retain(|id, _| listed_ids.contains(id) || !is_orphan(*id, term));
    }
    // A later catalog lists these chunks itself, or has replaced them.
    let unlisted_numbers = saved.filter(|saved| (saved.term, saved.index) == (term, index)).map(|saved| &saved.chunks);
    let found: BTreeSet<_> = chunks.iter().map(|(chunk, _)| chunk.id).chain(expected.keys().copied()).collect();
    let unlisted_ids = unlisted_numbers.into_iter().flatten().map(|number| ChunkId { term, number: *number });
    corrupt.extend(unlisted_ids.filter(|chunk| !found.contains(chunk)).map(|chunk| chunk_name(id, chunk)));
    let catalog_age = newest.map(|object| object.age);
    let missing = expected.into_values().collect();
    Ok(TieredGroup {
        id,
        catalog,
        catalog_age,
        notes,
        earlier_notes,
        chunks,
        missing,
        corrupt,
        term_max,
        batch_heads: Vec::new(),
    })
}

/// Reads a catalog. A delta is applied to its base catalog, so the result is always a full catalog.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub async fn read_catalog(
    store: &impl InventoryStore,
    group: GroupId,
    object: &CatalogObject,
    format: CatalogFormat,
) -> Result<CatalogRead, TierError> {
    let read = async |name: &String| Ok::<_, TierError>(store.read(vec![name.clone()]).await?.pop());
    let unusable = || CatalogRead::Unusable(vec![object.name.clone()]);
    let intact = |bytes: Bytes| (format.summarize)(&bytes).map_or_else(unusable, |it| CatalogRead::Intact(bytes, it));

    let Some((_, bytes)) = read(&object.name).await? else { return Ok(unusable()) };
    let Some(copies) = object.base_names(group) else { return Ok(intact(bytes)) };
    for (at, name) in planted!(&copies[..], BaseCopyIgnored => &copies[..1]).iter().enumerate() {
        let Some((_, base)) = read(name).await? else { continue };
        match (format.apply_delta)(&base, &bytes) {
            Ok(catalog) => {
                copies[..at].iter().for_each(|bad_copy| store.report_corrupt(bad_copy));
                return Ok(intact(catalog));
            }
            Err(CorruptInput::Base) => {}
            Err(CorruptInput::Delta) => return Ok(unusable()),
        }
    }
    Ok(CatalogRead::Unusable(planted!(copies.into(), MissingBaseIgnored => Vec::new())))
}

/// Reads the first intact one of a group's `catalogs`, which are sorted newest first.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub async fn read_newest_catalog(
    store: &impl InventoryStore,
    group: GroupId,
    catalogs: Vec<CatalogObject>,
    format: CatalogFormat,
) -> Result<NewestCatalog, TierError> {
    // The position of the newest catalog that needs each bad object.
    let mut needed_by = BTreeMap::<String, _>::new();
    for object in catalogs {
        match read_catalog(store, group, &object, format).await? {
            CatalogRead::Intact(bytes, summary) => {
                // The other copy of this catalog is no loss.
                for (name, _) in needed_by.extract_if(.., |_, position| *position <= object.position()) {
                    store.report_corrupt(&name);
                }
                let lost = needed_by.into_keys().collect();
                return Ok(NewestCatalog { intact: Some((object, bytes, summary)), lost });
            }
            CatalogRead::Unusable(names) => {
                for name in names {
                    needed_by.entry(name).or_insert(object.position());
                }
            }
        }
    }
    Ok(NewestCatalog { intact: None, lost: needed_by.into_keys().collect() })
}

/// The number of groups that are loaded at a time. The store also reads several objects of each at a time.
const CONCURRENT_GROUPS_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogs::split_catalogs_and_notes;
    use crate::expect_ready;

    /// The catalog folder of one group. Each file contains its own name. The group's [`CHUNKS`] are unreadable.
    struct Folder(&'static [&'static str]);

    const CHUNKS: [ChunkId; 3] =
        [ChunkId { term: 1, number: 1 }, ChunkId { term: 1, number: 2 }, ChunkId { term: 2, number: 1 }];

    impl InventoryStore for Folder {
        async fn list_groups(&self) -> Result<Vec<GroupId>, TierError> {
            Ok(vec![GroupId(1)])
        }

        async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
            Ok(split_catalogs_and_notes(group, self.0.iter().map(|file| (*file, Duration::ZERO, 0))))
        }

        async fn list_chunks(&self, _: GroupId) -> Result<Vec<(ChunkId, u64)>, TierError> {
            Ok(CHUNKS.map(|id| (id, 100)).into())
        }

        async fn read(&self, names: Vec<String>) -> Result<Vec<(String, Bytes)>, TierError> {
            Ok(names.into_iter().map(|name| (name.clone(), Bytes::from(name))).collect())
        }

        async fn read_indexes(&self, _: GroupId, _: Vec<(ChunkId, u64)>) -> Result<Vec<(Chunk, Vec<Row>)>, TierError> {
            Ok(Vec::new())
        }

        async fn read_header(&self, _: GroupId, _: ChunkId) -> Result<Bytes, TierError> {
            unreachable!("no chunk is readable")
        }

        async fn read_frames(&self, _: GroupId, _: Chunk) -> Result<Bytes, TierError> {
            unreachable!("no chunk is readable")
        }
    }

    #[test]
    fn notes_from_before_a_restore_are_loaded_apart_from_later_ones() {
        let format = CatalogFormat {
            summarize: |_| Some(CatalogSummary { groups_count: 1, segment_bytes: None, chunks: Vec::new() }),
            apply_delta: |_, _| Err(CorruptInput::Delta),
        };
        let folder = Folder(&["5-2", "8-2-1", "9-100002", "a-100002-1"]);
        let group = expect_ready(load_group(&folder, GroupId(1), format)).expect("the folder is available");
        assert_eq!(group.notes, [Bytes::from("catalog/00000001/a-100002-1")]);
        assert_eq!(group.earlier_notes, [Bytes::from("catalog/00000001/8-2-1")]);
    }

    #[test]
    fn an_unreadable_chunk_is_a_loss_unless_no_catalog_can_list_it() {
        let summarize: Summarize = |name| {
            let listed = Chunk { id: CHUNKS[0], bytes: 100, frames_bytes: 0, tail_bytes: 0, arrived_s: (0, 0) };
            name.ends_with(b"5-2").then(|| CatalogSummary {
                groups_count: 1,
                segment_bytes: None,
                chunks: vec![listed],
            })
        };
        let format = CatalogFormat { summarize, apply_delta: |_, _| Err(CorruptInput::Delta) };
        let missing = |catalogs| {
            let group = expect_ready(load_group(&Folder(catalogs), GroupId(1), format)).expect("it is available");
            group.missing.iter().map(|chunk| chunk.id).collect::<Vec<_>>()
        };
        assert_eq!(missing(&["5-2"]), [CHUNKS[0], CHUNKS[2]]);
        assert_eq!(missing(&["5-2", "9-3"]), CHUNKS, "the newest catalog is corrupt");
    }

    #[test]
    fn one_corrupt_catalog_header_does_not_change_the_group_count() {
        assert_eq!(most_frequent([16, 24, 24].into_iter(), 16), Some(24));
        assert_eq!(most_frequent([24, 1 << 30, 24].into_iter(), 16), Some(24));
        assert_eq!(most_frequent([1, 1 | 1 << 30].into_iter(), 1), Some(1));
        assert_eq!(most_frequent([0, 1].into_iter(), 1), Some(1));
    }
}
