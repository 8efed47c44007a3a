//! Listing and verification of a tier's objects without a data directory, for `millrace restore` and `millrace tier`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine::event::Proved;
use engine::format::catalog;
use model::GroupId;
use table::Row;
use tiering::bucket::Bucket;
use tiering::inventory::{CatalogSummary, Dated, Store, missing_catalog};
use tiering::{Chunk, ChunkId, Failure, Memory, OpenChunk, Sink as _, Source, journal, name, rows_of};
use tokio::task::JoinSet;

/// Checks that no server has written to the bucket recently.
pub(crate) async fn has_been_left(bucket: &Bucket) -> Result<(), String> {
    for id in bucket.groups().await.map_err(told)? {
        let (catalogs, notes) = bucket.catalogs(id).await.map_err(told)?;
        let age = catalogs.iter().chain(&notes).map(|dated| dated.age).min().unwrap_or(ALIVE);
        if age < ALIVE {
            return Err(format!(
                "the tier was last written {} s ago, so a server may still be using it. Stop that server, make \
                 sure that it never starts again, and then pass --force",
                age.as_secs()
            ));
        }
    }
    Ok(())
}

/// Reads the inventory of a bucket with concurrent requests.
pub(crate) struct BucketStore<'a>(pub(crate) &'a Arc<Bucket>);

impl Store for BucketStore<'_> {
    async fn list_groups(&self) -> Result<Vec<GroupId>, Failure> {
        self.0.groups().await
    }

    async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<Dated>, Vec<Dated>), Failure> {
        self.0.catalogs(group).await
    }

    async fn list_chunks(&self, group: GroupId) -> Result<Vec<(ChunkId, u64)>, Failure> {
        self.0.objects(group).await
    }

    async fn read(&self, names: Vec<String>) -> Result<Vec<(String, Bytes)>, Failure> {
        let read = |name: String| {
            let bucket = Arc::clone(self.0);
            async move { bucket.whole(&name).await.map(|bytes| (name, bytes)) }
        };
        Ok(for_each(names, PARTS, read).await.map_err(Failure::NotNow)?.0)
    }

    async fn read_indexes(
        &self,
        group: GroupId,
        chunks: Vec<(ChunkId, u64)>,
    ) -> Result<Vec<(Chunk, Vec<Row>)>, Failure> {
        let read = |(id, bytes): (ChunkId, u64)| {
            let bucket = Arc::clone(self.0);
            async move { look_into(&bucket, group, id, bytes).await }
        };
        Ok(for_each(chunks, PARTS, read).await.map_err(Failure::NotNow)?.0)
    }
}

/// The newest catalog of a group and the chunk objects that existed while it was the newest.
pub(crate) struct GroupListing {
    id: GroupId,
    /// The catalog, if there is one.
    pub(crate) catalog: Option<(Dated, CatalogSummary)>,
    /// The chunk objects with their sizes in bytes.
    pub(crate) objects: Vec<(ChunkId, u64)>,
}

impl GroupListing {
    /// Lists a group. A server may be using the tier at the same time.
    pub(crate) async fn read(bucket: &Bucket, id: GroupId) -> Result<Self, String> {
        let newest = async || Ok::<_, String>(bucket.catalogs(id).await.map_err(told)?.0.into_iter().next());
        loop {
            let mut catalog = None;
            if let Some(dated) = newest().await? {
                let bytes = bucket.whole(&dated.name).await.map_err(told)?;
                let summary = catalog::summarize(&bytes).ok_or_else(|| format!("catalog {} is corrupt", dated.name))?;
                catalog = Some((dated, summary));
            }
            let objects = bucket.objects(id).await.map_err(told)?;
            // A listed chunk is deleted only after a later catalog has been written.
            if newest().await?.map(|later| later.name).as_ref() == catalog.as_ref().map(|(dated, _)| &dated.name) {
                return Ok(Self { id, catalog, objects });
            }
        }
    }

    /// Returns the chunks that the catalog lists.
    pub(crate) fn listed(&self) -> &[Chunk] {
        self.catalog.as_ref().map_or(&[], |(_, summary)| &summary.chunks)
    }

    /// Prints each missing object, which is the catalog or a chunk that it lists, and returns their number.
    pub(crate) fn report_missing(&self) -> usize {
        if self.catalog.is_none() {
            eprintln!("{}", missing_catalog(self.id));
            return 1;
        }
        let found: BTreeSet<_> = self.objects.iter().map(|(id, _)| *id).collect();
        let missing = self.listed().iter().filter(|chunk| !found.contains(&chunk.id));
        missing.inspect(|chunk| eprintln!("{} is missing", name(self.id, chunk.id))).count()
    }
}

/// Downloads a whole chunk, and verifies all its checksums.
pub(crate) async fn prove(bucket: &Bucket, group: GroupId, id: ChunkId) -> Result<(), Failure> {
    let mut memory = Memory::default();
    memory.put(group, id, bucket.whole(&name(group, id)).await?);
    let damaged = || Failure::Lost(format!("{}: frame checksum mismatch", name(group, id)));
    for (chunk, _) in memory.chunks_of(group)? {
        Proved::of(&memory.frames_of((group, &chunk))?).ok_or_else(damaged)?;
    }
    Ok(())
}

/// Returns the groups of the storage-class shards that have journals in a bucket.
pub(crate) async fn classes(bucket: &Bucket) -> Result<Vec<GroupId>, String> {
    let names = journal::tools::names(bucket).await.map_err(told)?;
    Ok(names.iter().filter_map(|name| GroupId::named(name)).collect())
}

/// Returns the number of shards per class that is needed to serve all journals in a bucket.
pub(crate) async fn class_shards_count(bucket: &Bucket) -> Result<u8, String> {
    classes(bucket).await.map(GroupId::shards_count)
}

/// Returns the names and sizes in bytes of all journal objects in a bucket.
pub(crate) async fn journals(bucket: &Bucket) -> Result<Vec<(String, u64)>, String> {
    let names = classes(bucket).await?.into_iter().filter_map(GroupId::class_name);
    journal::tools::objects(bucket, names).await.map_err(told)
}

/// Verifies the checksums of all journal objects. Returns the numbers of valid and of corrupt objects.
pub(crate) async fn prove_journals(bucket: &Bucket) -> Result<(usize, usize), String> {
    let read = |(name, _): (String, u64)| {
        let bucket = bucket.clone();
        async move { journal::tools::prove(&bucket, &name).await }
    };
    for_each(journals(bucket).await?, 2 * WHOLE, read).await.map(|(whole, damaged)| (whole.len(), damaged))
}

/// Runs `operation` on every item, at most `concurrency` at a time.
///
/// Returns the results, and the number of missing or corrupt objects, each of which is also printed to stderr.
pub(crate) async fn for_each<T, R: Send + 'static, F: Future<Output = Result<R, Failure>> + Send + 'static>(
    mut todo: Vec<T>,
    at_a_time: usize,
    each: impl Fn(T) -> F,
) -> Result<(Vec<R>, usize), String> {
    let (mut under_way, mut done, mut lost) = (JoinSet::new(), Vec::new(), 0);
    loop {
        while under_way.len() < at_a_time
            && let Some(next) = todo.pop()
        {
            under_way.spawn(each(next));
        }
        match under_way.join_next().await {
            None => return Ok((done, lost)),
            Some(Ok(Ok(result))) => done.push(result),
            Some(Ok(Err(Failure::Lost(why)))) => {
                lost += 1;
                eprintln!("corrupt or missing: {why}");
            }
            Some(Ok(Err(Failure::NotNow(why)))) => return Err(why),
            Some(Err(error)) => return Err(error.to_string()),
        }
    }
}

pub(crate) fn told(failure: Failure) -> String {
    failure.to_string()
}

async fn look_into(bucket: &Bucket, group: GroupId, id: ChunkId, bytes: u64) -> Result<(Chunk, Vec<Row>), Failure> {
    let open = bucket.find_out(group, id, bytes).await?;
    let chunk = *open.chunk();
    Ok((chunk, rows_of(&Direct(bucket, open), (group, &chunk)).await?))
}

/// A source that reads one chunk directly from the bucket, without a cache.
struct Direct<'a>(&'a Bucket, OpenChunk);

impl Source for Direct<'_> {
    async fn open(&self, _: GroupId, _: &Chunk) -> Result<OpenChunk, Failure> {
        Ok(self.1.clone())
    }

    async fn bytes(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, Failure> {
        self.0.part(&name(group, chunk.id), range).await
    }
}

/// A server that has written to the tier within this time may still be running.
const ALIVE: Duration = Duration::from_secs(300);
/// Concurrency for small objects and for small ranges of objects.
pub(crate) const PARTS: usize = 32;
/// Concurrency for whole chunks. Together they must fit in memory, and must not time out on a slow network.
pub(crate) const WHOLE: usize = 4;
