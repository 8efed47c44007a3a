//! What there is in a tier, for whoever has nothing else.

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

/// Refuses a bucket that somebody has written to a moment ago.
pub(crate) async fn has_been_left(bucket: &Bucket) -> Result<(), String> {
    for id in bucket.groups().await.map_err(told)? {
        let (catalogs, notes) = bucket.catalogs(id).await.map_err(told)?;
        let age = catalogs.iter().chain(&notes).map(|dated| dated.age).min().unwrap_or(ALIVE);
        if age < ALIVE {
            return Err(format!(
                "somebody has written to the tier {} s ago. Stop whatever uses it, and see to it that it never starts again; then say --force",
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
                let summary = catalog::summarize(&bytes).ok_or_else(|| format!("{} is damaged", dated.name))?;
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

/// Reads all of a chunk, and holds every byte of it against its checksum.
pub(crate) async fn prove(bucket: &Bucket, group: GroupId, id: ChunkId) -> Result<(), Failure> {
    let mut memory = Memory::default();
    memory.put(group, id, bucket.whole(&name(group, id)).await?);
    let damaged = || Failure::Lost(format!("{}: frames are damaged", name(group, id)));
    for (chunk, _) in memory.chunks_of(group)? {
        Proved::of(&memory.frames_of((group, &chunk))?).ok_or_else(damaged)?;
    }
    Ok(())
}

/// The groups of storage classes that have journals in a bucket.
pub(crate) async fn classes(bucket: &Bucket) -> Result<Vec<GroupId>, String> {
    let names = journal::tools::names(bucket).await.map_err(told)?;
    Ok(names.iter().filter_map(|name| GroupId::named(name)).collect())
}

/// Shards that a class has to have for all of them to be served.
pub(crate) async fn class_shards_count(bucket: &Bucket) -> Result<u8, String> {
    classes(bucket).await.map(GroupId::shards_count)
}

/// The objects of those journals, with their sizes.
pub(crate) async fn journals(bucket: &Bucket) -> Result<Vec<(String, u64)>, String> {
    let names = classes(bucket).await?.into_iter().filter_map(GroupId::class_name);
    journal::tools::objects(bucket, names).await.map_err(told)
}

/// Holds all of them against their checksums. Returns how many are whole, and how many are not.
pub(crate) async fn prove_journals(bucket: &Bucket) -> Result<(usize, usize), String> {
    let read = |(name, _): (String, u64)| {
        let bucket = bucket.clone();
        async move { journal::tools::prove(&bucket, &name).await }
    };
    for_each(journals(bucket).await?, 2 * WHOLE, read).await.map(|(whole, damaged)| (whole.len(), damaged))
}

/// Does the same for each, so many at a time. What is lost is left out, told and counted.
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
                eprintln!("damaged or missing: {why}");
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

/// One chunk, without a cache.
struct Direct<'a>(&'a Bucket, OpenChunk);

impl Source for Direct<'_> {
    async fn open(&self, _: GroupId, _: &Chunk) -> Result<OpenChunk, Failure> {
        Ok(self.1.clone())
    }

    async fn bytes(&self, group: GroupId, chunk: &Chunk, range: Range<u64>) -> Result<Bytes, Failure> {
        self.0.part(&name(group, chunk.id), range).await
    }
}

/// Who has written to the tier within this time may still be there.
const ALIVE: Duration = Duration::from_secs(300);
/// Objects of which a small part is read, or which are small, at a time,
pub(crate) const PARTS: usize = 32;
/// and those of which all is: together they are to come over a slow line before the first is given up, and to be in memory.
pub(crate) const WHOLE: usize = 4;
