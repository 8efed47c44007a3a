//! Listing and verification of a tier's objects without a data directory, for `millrace restore` and `millrace tier`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use engine::log::chunk_check::check_chunk;
use engine::shard::{CATALOG_FORMAT, load_recent_batches};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use model::GroupId;
use model::claim::CLASS_SHARDS_MAX;
use table::Row;
use tiering::bucket::Bucket;
use tiering::catalogs::{CatalogObject, base_names};
use tiering::inventory::{
    CatalogSummary, InventoryStore, TieredGroup, is_orphan, load, load_group_up_to, load_up_to, missing_catalog,
    read_newest_catalog,
};
use tiering::recovery_point::RecoveryPoint;
use tiering::{
    Chunk, ChunkId, ChunkSource, MemoryChunkStore, OpenChunk, Sink as _, TierError, chunk_name, journal, read_rows,
};
use tokio::task::JoinSet;

use super::journal::journal_locations;

/// Checks that no server has written to the bucket recently.
pub async fn check_not_in_use(bucket: &Bucket) -> anyhow::Result<()> {
    for id in bucket.list_groups().await? {
        let (catalogs, notes) = bucket.list_catalogs(id).await?;
        let age = catalogs.iter().chain(&notes).map(|dated| dated.age).min().unwrap_or(RECENT_WRITE_WINDOW);
        if age < RECENT_WRITE_WINDOW {
            bail!(
                "the tier was last written {} s ago, so a server may still be using it. To halt that server and \
                 replace it, pass --take-over. To rehearse, pass --dry-run",
                age.as_secs()
            );
        }
    }
    Ok(())
}

/// Loads all that a restore needs of the metadata group and the data groups. `point` must have been read earlier.
pub async fn load_tier(bucket: &Arc<Bucket>, point: Option<&RecoveryPoint>) -> Result<Vec<TieredGroup>, TierError> {
    let store = BucketStore(bucket);
    let mut groups = load_up_to(&store, CATALOG_FORMAT, point).await?;
    let loads = stream::iter(&mut groups).map(|group| load_recent_batches(&store, group));
    loads.buffer_unordered(CHUNK_READ_CONCURRENCY).try_collect::<()>().await?;
    Ok(groups)
}

/// Like [`load_tier`], while a server may be using the tier. It can delete an object between the listing and the read,
/// so a loss counts only if it persists.
pub async fn load_live_tier(
    bucket: &Arc<Bucket>,
    point: Option<&RecoveryPoint>,
) -> Result<Vec<TieredGroup>, TierError> {
    let store = BucketStore(bucket);
    let mut groups = load_tier(bucket, point).await?;
    for group in &mut groups {
        for _ in 0..RELOADS_MAX {
            if group.losses().is_empty() {
                break;
            }
            *group = load_group_up_to(&store, group.id, CATALOG_FORMAT, point).await?;
            load_recent_batches(&store, group).await?;
        }
    }
    Ok(groups)
}

/// Loads only the catalogs and notes of the metadata group and the data groups. All chunks appear to be missing.
pub async fn load_catalogs(bucket: &Arc<Bucket>) -> Result<Vec<TieredGroup>, TierError> {
    load(&WithoutChunks(BucketStore(bucket)), CATALOG_FORMAT).await
}

struct WithoutChunks<'a>(BucketStore<'a>);

impl InventoryStore for WithoutChunks<'_> {
    async fn list_groups(&self) -> Result<Vec<GroupId>, TierError> {
        self.0.list_groups().await
    }

    async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
        self.0.list_catalogs(group).await
    }

    async fn list_chunks(&self, _: GroupId) -> Result<Vec<(ChunkId, u64)>, TierError> {
        Ok(Vec::new())
    }

    async fn read(&self, names: Vec<String>) -> Result<Vec<(String, Bytes)>, TierError> {
        self.0.read(names).await
    }

    async fn read_indexes(&self, _: GroupId, _: Vec<(ChunkId, u64)>) -> Result<Vec<(Chunk, Vec<Row>)>, TierError> {
        Ok(Vec::new())
    }

    async fn read_header(&self, group: GroupId, id: ChunkId) -> Result<Bytes, TierError> {
        self.0.read_header(group, id).await
    }

    async fn read_frames(&self, group: GroupId, chunk: Chunk) -> Result<Bytes, TierError> {
        self.0.read_frames(group, chunk).await
    }
}

/// Reads the inventory of a bucket with concurrent requests. The caller reports the losses.
pub struct BucketStore<'a>(pub &'a Arc<Bucket>);

impl InventoryStore for BucketStore<'_> {
    async fn list_groups(&self) -> Result<Vec<GroupId>, TierError> {
        self.0.list_groups().await
    }

    async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
        self.0.list_catalogs(group).await
    }

    async fn list_chunks(&self, group: GroupId) -> Result<Vec<(ChunkId, u64)>, TierError> {
        self.0.list_chunk_objects(group).await
    }

    async fn read(&self, names: Vec<String>) -> Result<Vec<(String, Bytes)>, TierError> {
        let read = |name: String| {
            let bucket = Arc::clone(self.0);
            async move { TierError::unless_lost(bucket.get_object(&name).await.map(|bytes| (name, bytes))) }
        };
        Ok(for_each_concurrently(names, SMALL_READ_CONCURRENCY, read).await?.0.into_iter().flatten().collect())
    }

    async fn read_indexes(
        &self,
        group: GroupId,
        chunks: Vec<(ChunkId, u64)>,
    ) -> Result<Vec<(Chunk, Vec<Row>)>, TierError> {
        let read = |(id, bytes): (ChunkId, u64)| {
            let bucket = Arc::clone(self.0);
            async move { TierError::unless_lost(read_chunk_index(&bucket, group, id, bytes).await) }
        };
        Ok(for_each_concurrently(chunks, SMALL_READ_CONCURRENCY, read).await?.0.into_iter().flatten().collect())
    }

    async fn read_header(&self, group: GroupId, id: ChunkId) -> Result<Bytes, TierError> {
        self.0.get_range(&chunk_name(group, id), 0..tiering::HEADER_BYTES as u64).await
    }

    async fn read_frames(&self, group: GroupId, chunk: Chunk) -> Result<Bytes, TierError> {
        let mut memory = MemoryChunkStore::default();
        memory.put(group, chunk.id, self.0.get_object(&chunk_name(group, chunk.id)).await?);
        memory.read_frames(group, &chunk)
    }

    fn report_corrupt(&self, name: &str) {
        eprintln!("corrupt or missing: {name}");
    }
}

/// The newest catalog of a group and the chunk objects that existed while it was the newest.
pub struct GroupListing {
    id: GroupId,
    /// The catalog, if there is one.
    pub catalog: Option<(CatalogObject, CatalogSummary)>,
    /// The chunk objects with their sizes in bytes.
    pub objects: Vec<(ChunkId, u64)>,
}

impl GroupListing {
    /// Lists a group. A server may be using the tier at the same time.
    pub async fn read(bucket: &Bucket, id: GroupId) -> anyhow::Result<Self> {
        let shared = Arc::new(bucket.clone());
        loop {
            let (mut catalogs, _) = bucket.list_catalogs(id).await?;
            let position = catalogs.first().map(CatalogObject::position);
            catalogs.retain(|object| Some(object.position()) == position);
            let newest = read_newest_catalog(&BucketStore(&shared), id, catalogs, CATALOG_FORMAT).await?;
            let objects = bucket.list_chunk_objects(id).await?;
            // A listed chunk is deleted only after a later catalog has been written.
            if bucket.list_catalogs(id).await?.0.first().map(CatalogObject::position) != position {
                continue;
            }
            ensure!(
                newest.lost.is_empty(),
                "cannot read the newest catalog of Raft group {}; missing or corrupt: {}. A restore would use an \
                 earlier catalog. If the deployment still runs, `millrace cluster scrub` writes a new one",
                id.0,
                newest.lost.join(", ")
            );
            let catalog = newest.intact.map(|(object, _, summary)| (object, summary));
            return Ok(Self { id, catalog, objects });
        }
    }

    /// Verifies both copies of the base catalog, if the newest catalog is or needs one. Prints each copy that is
    /// missing or corrupt, and returns their number.
    pub async fn verify_base_catalog(&self, bucket: &Bucket) -> Result<usize, TierError> {
        let Some((newest, _)) = &self.catalog else { return Ok(0) };
        let own = base_names(self.id, newest.index, newest.term);
        let is_base = bucket.list_catalogs(self.id).await?.0.iter().any(|object| object.name == own[1]);
        let verify = |name: String| {
            let bucket = bucket.clone();
            async move {
                let summary = (CATALOG_FORMAT.summarize)(&bucket.get_object(&name).await?);
                summary.map(drop).ok_or(TierError::Lost(name))
            }
        };
        let names = newest.base_names(self.id).or(is_base.then_some(own));
        Ok(for_each_concurrently(names.into_iter().flatten().collect(), 1, verify).await?.1)
    }

    /// Prints the catalog that `point` names, if the group has only older ones. Returns the number of such catalogs.
    /// `point` must have been read before the listing.
    pub fn report_outdated(&self, point: Option<&RecoveryPoint>) -> usize {
        let newest = self.catalog.as_ref().map(|(newest, _)| newest.position());
        let expected = point.and_then(|point| point.group(self.id)).map(|saved| saved.catalog());
        let missing = expected.filter(|expected| newest.is_some_and(|newest| newest < expected.position()));
        missing.inspect(|expected| eprintln!("{} is missing", expected.name)).into_iter().count()
    }

    /// Returns the chunks that the catalog lists.
    pub fn listed(&self) -> &[Chunk] {
        self.catalog.as_ref().map_or(&[], |(_, summary)| &summary.chunks)
    }

    /// Returns true if neither this catalog nor a later one needs the chunk.
    pub fn is_orphan(&self, id: ChunkId) -> bool {
        self.catalog.as_ref().is_some_and(|(newest, _)| is_orphan(id, newest.term))
            && !self.listed().iter().any(|chunk| chunk.id == id)
    }

    /// Prints each missing object, which is the catalog or a chunk that it lists, and returns their number.
    pub fn report_missing(&self) -> usize {
        if self.catalog.is_none() {
            eprintln!("{}", missing_catalog(self.id));
            return 1;
        }
        let found: BTreeSet<_> = self.objects.iter().map(|(id, _)| *id).collect();
        let missing = self.listed().iter().filter(|chunk| !found.contains(&chunk.id));
        missing.inspect(|chunk| eprintln!("{} is missing", chunk_name(self.id, chunk.id))).count()
    }
}

/// Downloads a whole chunk, and verifies all its checksums.
///
/// Returns the number of records that the chunk lacks because they had no intact copy when it was uploaded.
pub async fn verify_chunk(bucket: &Bucket, group: GroupId, id: ChunkId) -> Result<u64, TierError> {
    let name = chunk_name(group, id);
    let object = bucket.get_object(&name).await?;
    let open = OpenChunk::from_suffix(id, object.len() as u64, &object).ok().flatten();
    let open = open.ok_or_else(|| TierError::Lost(format!("{name}: object is not a valid chunk")))?;
    let omitted = check_chunk(group, open.chunk(), object)?;
    Ok(omitted.iter().map(|(_, seq_nums)| seq_nums.end - seq_nums.start).sum())
}

/// Returns the groups of the storage-class shards that have journals in a bucket.
pub async fn class_groups(bucket: &Bucket) -> Result<Vec<GroupId>, TierError> {
    let names = journal::admin::list_journals(bucket).await?;
    Ok(names.iter().filter_map(|name| GroupId::from_class_name(name)).collect())
}

/// Returns the number of shards per class that is needed to serve all journals in a bucket.
pub(crate) async fn class_shards_count(bucket: &Bucket) -> Result<u8, TierError> {
    class_groups(bucket).await.map(GroupId::shards_count)
}

/// Returns the names and sizes in bytes of all journal objects in a bucket.
pub async fn journal_objects(bucket: &Bucket) -> Result<Vec<(String, u64)>, TierError> {
    let names = class_groups(bucket).await?.into_iter().filter_map(GroupId::class_name);
    journal::admin::list_objects(bucket, names).await
}

/// Verifies the checksums of all journal objects. Returns the numbers of valid and of corrupt objects.
pub async fn verify_journals(bucket: &Bucket) -> Result<(usize, usize), TierError> {
    let read = |(name, _): (String, u64)| {
        let bucket = bucket.clone();
        async move { journal::admin::verify_object(&bucket, &name).await }
    };
    for_each_concurrently(journal_objects(bucket).await?, 2 * CHUNK_READ_CONCURRENCY, read)
        .await
        .map(|(valid, corrupt)| (valid.len(), corrupt))
}

/// Describes each object without an intact copy that the journal of a Standard shard needs. The commits of Express are
/// in other buckets.
pub async fn standard_journal_losses(bucket: &Bucket) -> Result<Vec<String>, TierError> {
    let locations = journal_locations(bucket, &[], CLASS_SHARDS_MAX);
    let mut losses = Vec::new();
    for group in class_groups(bucket).await? {
        let (Some(location), Some(class)) = (locations.get(&group), group.class_name()) else { continue };
        let describe = |name| {
            format!(
                "{name} is missing or corrupt, and has no intact copy: the storage class is unavailable until the \
                 object is put back, or until `millrace tier rebuild --class {class}`"
            )
        };
        losses.extend(journal::admin::find_lost_objects(location).await?.into_iter().map(describe));
    }
    Ok(losses)
}

/// Runs `operation` on every item, at most `concurrency` at a time.
///
/// Returns the results, and the number of missing or corrupt objects, each of which is also printed to stderr.
pub async fn for_each_concurrently<T, R: Send + 'static, F: Future<Output = Result<R, TierError>> + Send + 'static>(
    mut items: Vec<T>,
    concurrency: usize,
    operation: impl Fn(T) -> F,
) -> Result<(Vec<R>, usize), TierError> {
    let mut in_flight = JoinSet::new();
    let mut done = Vec::new();
    let mut lost = 0;
    loop {
        while in_flight.len() < concurrency
            && let Some(next) = items.pop()
        {
            in_flight.spawn(operation(next));
        }
        match in_flight.join_next().await {
            None => return Ok((done, lost)),
            Some(Ok(Ok(result))) => done.push(result),
            Some(Ok(Err(TierError::Lost(reason)))) => {
                lost += 1;
                eprintln!("corrupt or missing: {reason}");
            }
            Some(Ok(Err(error @ TierError::Unavailable(_)))) => return Err(error),
            Some(Err(error)) => return Err(TierError::Unavailable(error.to_string())),
        }
    }
}

pub(crate) async fn read_chunk_index(
    bucket: &Bucket,
    group: GroupId,
    id: ChunkId,
    bytes: u64,
) -> Result<(Chunk, Vec<Row>), TierError> {
    let (open, suffix) = bucket.open_unlisted_chunk(group, id, bytes).await?;
    let chunk = *open.chunk();
    let source = ChunkSuffix { bucket, open, suffix: Mutex::new(suffix) };
    Ok((chunk, read_rows(&source, group, &chunk).await?))
}

/// A source for the index of one chunk, which is at the end of the object. A read that starts before the known suffix
/// extends it, so the index takes at most one more request.
struct ChunkSuffix<'a> {
    bucket: &'a Bucket,
    open: OpenChunk,
    suffix: Mutex<Bytes>,
}

impl ChunkSource for ChunkSuffix<'_> {
    async fn open(&self, _: GroupId, _: &Chunk) -> Result<OpenChunk, TierError> {
        Ok(self.open.clone())
    }

    async fn read_range(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, TierError> {
        let name = chunk_name(group, chunk.id);
        let mut suffix = self.suffix.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if range.start < chunk.bytes - suffix.len() as u64 {
            suffix = self.bucket.get_range(&name, range.start..chunk.bytes).await?;
            *self.suffix.lock().unwrap_or_else(PoisonError::into_inner) = suffix.clone();
        }
        let suffix_start = chunk.bytes - suffix.len() as u64;
        let within = |offset: u64| usize::try_from(offset - suffix_start).ok().filter(|at| *at <= suffix.len());
        match (within(range.start), within(range.end)) {
            (Some(start), Some(end)) => Ok(suffix.slice(start..end)),
            (None, _) | (_, None) => Err(TierError::Lost(format!("{name}: object is shorter than expected"))),
        }
    }
}

/// A server that has written to the tier within this time may still be running.
const RECENT_WRITE_WINDOW: Duration = Duration::from_secs(300);
/// The number of times that a group with a loss is loaded again from a tier that is in use.
const RELOADS_MAX: usize = 2;
/// Concurrency for small objects and for small ranges of objects.
pub(crate) const SMALL_READ_CONCURRENCY: usize = 32;
/// Concurrency for whole chunks. Together they must fit in memory, and must not time out on a slow network.
pub const CHUNK_READ_CONCURRENCY: usize = 4;
