//! What there is in a tier, for whoever has nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine::event::Proved;
use engine::format::catalog;
use engine::shard::TieredGroup;
use model::GroupId;
use table::Row;
use tiering::bucket::{Bucket, Dated};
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

/// All groups that the tier has.
pub(crate) async fn load(bucket: &Arc<Bucket>) -> Result<Vec<TieredGroup>, String> {
    let (mut groups, mut count) = (BTreeMap::new(), None);
    // The classes go on from their journals.
    for id in bucket.groups().await.map_err(told)?.into_iter().filter(|id| !id.is_of_class()) {
        let group = load_group(bucket, id).await?;
        let catalogs = group.catalog.iter().chain(&group.notes);
        count =
            count.or_else(|| catalogs.filter_map(|catalog| catalog::open(catalog).ok()).map(|(count, _)| count).next());
        groups.insert(id, group);
    }
    let nothing = "there is no catalog: nothing was stored here, or not by a millrace that can be restored";
    let count = count.ok_or_else(|| nothing.to_owned())?;
    // Where there is neither catalog nor note, nothing had come there yet.
    let empty = |id| TieredGroup { id, catalog: None, notes: Vec::new(), chunks: Vec::new(), missing: Vec::new() };
    Ok((0..=count).map(GroupId).map(|id| groups.remove(&id).unwrap_or_else(|| empty(id))).collect())
}

/// One of them, or that of a storage class.
pub(super) async fn load_group(bucket: &Arc<Bucket>, id: GroupId) -> Result<TieredGroup, String> {
    let (catalogs, notes) = bucket.catalogs(id).await.map_err(told)?;
    let mut catalog = None;
    for dated in catalogs {
        let bytes = bucket.whole(&dated.name).await.map_err(told)?;
        if catalog::open(&bytes).is_ok() {
            catalog = Some(bytes);
            break;
        }
        eprintln!("{} is damaged: the one before it is used", dated.name);
    }
    let read = |note: Dated| {
        let bucket = Arc::clone(bucket);
        async move { bucket.whole(&note.name).await }
    };
    let (mut notes, _) = for_each(notes, PARTS, read).await?;
    notes.retain(|note| catalog::open(note).is_ok());
    let objects = bucket.objects(id).await.map_err(told)?;
    let look = |(chunk, bytes): (ChunkId, u64)| {
        let bucket = Arc::clone(bucket);
        async move { look_into(&bucket, id, chunk, bytes).await }
    };
    let listed = catalog.as_deref().and_then(|catalog| catalog::chunks(catalog).ok()).unwrap_or_default();
    tell_missing(id, &listed, &objects);
    // Of a damaged chunk nobody knows from when it is, unless the catalog says so.
    let (frames_bytes, tail_bytes, arrived_s) = (0, 0, (0, u32::MAX));
    let found = objects.iter().map(|(id, bytes)| Chunk { id: *id, bytes: *bytes, frames_bytes, tail_bytes, arrived_s });
    let mut missing: BTreeMap<_, _> = found.chain(listed).map(|chunk| (chunk.id, chunk)).collect();
    let (chunks, _) = for_each(objects, PARTS, look).await?;
    for (whole, _) in &chunks {
        missing.remove(&whole.id);
    }
    Ok(TieredGroup { id, catalog, notes, chunks, missing: missing.into_values().collect() })
}

/// Tells of each chunk that is listed and has no object. Returns how many there are.
pub(crate) fn tell_missing(group: GroupId, listed: &[Chunk], objects: &[(ChunkId, u64)]) -> usize {
    let there: BTreeSet<_> = objects.iter().map(|(chunk, _)| *chunk).collect();
    let missing = listed.iter().filter(|chunk| !there.contains(&chunk.id));
    missing.inspect(|chunk| eprintln!("{} is missing", name(group, chunk.id))).count()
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
