//! The tier service: runs the shards' tier jobs (uploads, reads, catalogs, compaction, deletion) against object
//! storage, on dedicated threads.

mod behind;
mod check;
mod claim;
pub(crate) mod contents;
mod health_probe;
mod journal;
pub(crate) mod rebuild;
mod store;
mod turns;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use engine::driver::{JournalDesk, TierDesk, TierOrder};
use engine::event::{CatalogPart, Listing, Looked, Merge, Proved, TierDone, TierJob, WriteThrough};
use model::config::MeteredClass;
use model::{GroupId, ShardId, StreamId};
use rustix::fs::{FallocateFlags, fallocate};
use tiering::bucket::{Bucket, BufWriter, Unfit};
use tiering::disk_cache::DiskCache;
use tiering::failures::Operation;
use tiering::inventory::superseded_catalogs;
use tiering::journal::{FETCH_BYTES_MAX, Place};
use tiering::lineage::{awaits_confirmation, restores_between};
use tiering::progress::{self, Progress};
use tiering::shelf::Shelf;
use tiering::zones::{LATE_MIB_MAX, Zones};
use tiering::{Change, Chunk, ChunkId, Failure, Packing, Sink as _, Wanted, name};
use tokio::io::AsyncWriteExt;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::rustls::crypto::ring::default_provider;

use crate::settings::Settings;
use crate::tier::behind::{Sender, aside};
use crate::tier::check::BucketCheck;
pub(crate) use crate::tier::claim::Claim;
use crate::tier::contents::{PARTS, for_each};
use crate::tier::health_probe::LastProbe;
use crate::tier::store::Cutting;
use crate::tier::turns::Turns;
use crate::trouble::{Trouble, Way};

/// The catalog upload in progress for each shard, with its term.
///
/// The term identifies late parts from an earlier incarnation of a storage-class shard.
type Writers = Mutex<BTreeMap<ShardId, (u64, BufWriter)>>;

/// A runtime that shuts down without waiting for requests to an unresponsive bucket.
struct Threads(Option<Runtime>);

impl Threads {
    /// Starts the runtime. Each thread first calls `on_thread_start`.
    fn start(name: &str, begin: fn()) -> Result<Self, String> {
        let mut threads = Builder::new_multi_thread();
        let started = threads.worker_threads(THREADS).thread_name(name).on_thread_start(begin).enable_all().build();
        started
            .map(|runtime| Self(Some(runtime)))
            .map_err(|error| format!("cannot start the tier threads: {error}"))
    }

    const fn runtime(&self) -> &Runtime {
        self.0.as_ref().expect("the runtime is taken only on drop")
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// The configured buckets with their checks, and the threads that access them.
pub(crate) struct Tier {
    tier: Arc<BucketCheck>,
    express: Vec<Arc<BucketCheck>>,
    threads: Threads,
    sender: Sender,
    trouble: Arc<Trouble>,
}

impl Tier {
    /// Opens the configured buckets, if any, and starts their checks.
    ///
    /// Waits for the first probes only while a bucket responds. The checks continue in the background, and record the
    /// tier's identity in `health`.
    ///
    /// # Errors
    ///
    /// A setting is invalid, or a bucket is unsafe to use.
    pub(crate) fn open(settings: &Settings, trouble: &Arc<Trouble>) -> Result<Option<Self>, String> {
        if settings.tier.is_empty() {
            trouble.set_place(String::new());
            return Ok(None);
        }
        // This fails if the provider is already installed, which is harmless because the program has only one.
        let _ = default_provider().install_default();
        let refused = |why: String| format!("tier is `{}`: {why}", settings.tier);
        let bucket = Bucket::open(&settings.tier).map_err(refused)?;
        let express = open_express(&settings.tier_express)?;
        if express.iter().enumerate().any(|(at, zone)| express[..at].iter().any(|other| zone.is_same_as(other))) {
            return Err(format!(
                "tier-express is `{}`, which lists a bucket twice, so it would count as two zones. List three \
                 different buckets, or a single one",
                settings.tier_express
            ));
        }
        let tier = BucketCheck::new(bucket, trouble);
        let express: Vec<_> = express.into_iter().map(|zone| BucketCheck::new(zone, trouble)).collect();
        let (threads, sender) = (Threads::start("tier", || ())?, Sender::open(&tier.gated()).map_err(refused)?);
        let zones = express.iter().map(|zone| (zone, "tier-express", None));
        let checks: Vec<_> = zones.chain([(&tier, "tier", Some(settings.class_shards))]).collect();
        let (runtime, probes) = (threads.runtime(), Progress::default());
        for (check, _, class_shards) in &checks {
            drop(runtime.spawn(probes.observe(Arc::clone(check).probe(*class_shards))));
        }
        runtime.block_on(probes.timeout(START_STALL_LIMIT, async {
            for (check, ..) in &checks {
                check.first_probe().await;
            }
        }));
        for (check, setting, _) in checks {
            let bucket = check.bucket.monitor().url();
            let error = match check.probe_result() {
                Some(Ok(())) => continue,
                Some(Err(Unfit::Lies(why))) => return Err(format!("{setting} is `{bucket}`: {why}")),
                Some(Err(Unfit::Unreachable(why))) => why,
                None => format!("no response for {START_STALL_LIMIT:?}"),
            };
            tracing::warn!(%bucket, %error, "tier bucket unreachable; starting without it and retrying");
        }
        Ok(Some(Self { tier, express, threads, sender, trouble: Arc::clone(trouble) }))
    }

    /// Refuses the start if the tier is reachable and is the wrong one. Every later write repeats the check.
    async fn check_owner(&self, claim: &Claim, is_alone: bool) -> Result<(), String> {
        let bucket = &self.tier.bucket;
        // A cluster claims an unowned bucket later, after its nodes have compared their buckets.
        let must_compare = !is_alone && !claim.is_used() && !matches!(bucket.owner().await, Ok(Some(_)));
        if must_compare {
            return Ok(());
        }
        // Only the origin of a cluster can take a tier over, because only its directory can come from a restore.
        let is_final = is_alone || !claim.has_predecessor();
        match claim.check(bucket).await {
            Err(Failure::Lost(why)) if is_final || claim.was_ours(bucket).await.unwrap_or(false) => return Err(why),
            Err(Failure::Lost(why)) => tracing::warn!(reason = %why, "tier uploads are blocked until this cluster owns the tier"),
            Err(Failure::NotNow(why)) if claim.is_elsewhere(bucket).await.unwrap_or(false) => return Err(why),
            Ok(()) | Err(Failure::NotNow(_)) => {}
        }
        Ok(())
    }

    /// Starts the service, and returns the handles for the shards' tier jobs and for the storage-class journals.
    ///
    /// # Errors
    ///
    /// If the tier has another owner, and either this node is standalone or that owner took the tier over from this
    /// cluster. Otherwise another node of the cluster may still be about to take it over.
    pub(crate) fn desk(
        self,
        settings: &Settings,
        claim: Claim,
        is_alone: bool,
    ) -> Result<(TierDesk, JournalDesk), String> {
        if self.tier.probe_result() == Some(Ok(())) {
            let checked = progress::timeout(START_STALL_LIMIT, self.check_owner(&claim, is_alone));
            let checked = self.threads.runtime().block_on(checked).unwrap_or(Ok(()));
            checked.map_err(|why| format!("tier is `{}`: {why}", settings.tier))?;
        }
        let Self { tier, express: zones, threads, sender, trouble } = self;
        if is_alone {
            trouble.confirm_place();
        }
        let (bucket, express) = (tier.gated(), zones.iter().map(|zone| zone.gated()).collect::<Vec<_>>());
        let room = Arc::new(Room {
            journals: journal::places(&bucket, &express, settings.class_shards),
            standard: Zones::new(vec![bucket.clone()]),
            shelf: Arc::new(Shelf::new(bucket, settings.tier_cache_bytes_max.0, disk_cache(settings))),
            express: Zones::new(express),
            packing: settings.tier_packing(),
            claim,
            trouble,
            strays_age: Duration::from_secs(settings.tier_strays_age_secs),
            notes_age: Duration::from_secs(2 * settings.tier_flush_secs) + NOTES_AGE_MIN,
            readers: Semaphore::new(READS_MIB_MAX),
            sender,
            stores: Turns::new(STORES_MAX),
            cutting: Cutting::default(),
            writers: Writers::default(),
            last_probe: LastProbe::default(),
        });
        drop(threads.runtime().spawn(tier.admit_tier()));
        for zone in zones {
            let room = Arc::clone(&room);
            drop(threads.runtime().spawn(async move { zone.admit_express(&room.claim, room.shelf.bucket()).await }));
        }
        let threads = Arc::new(threads);
        let journals = JournalDesk::new(room.journals.keys().copied().collect(), {
            let (room, threads) = (Arc::clone(&room), Arc::clone(&threads));
            move |group, begin, dir| room.open_journal(threads.runtime(), (group, begin), dir)
        });
        let desk = TierDesk::new(move |order| {
            let (runtime, room) = (threads.runtime(), Arc::clone(&room));
            match order.job.clone() {
                TierJob::Know(group, change) => {
                    let has_records = match &change {
                        Change::All(all) => !all.is_empty(),
                        Change::Put(_) => true,
                        Change::Dropped(_) => false,
                    };
                    if has_records && !room.claim.is_used() {
                        let room = Arc::clone(&room);
                        drop(runtime.spawn_blocking(move || room.claim.use_it()));
                    }
                    room.shelf.apply(group, change);
                }
                TierJob::Probe => drop(runtime.spawn(room.probe_health(order))),
                TierJob::Store(cut) => drop(runtime.spawn(room.store(cut, order))),
                TierJob::Read(id, wanted) => drop(runtime.spawn(room.read(id, wanted, order))),
                TierJob::Look(group, chunk, after) => drop(runtime.spawn(room.look(group, chunk, after, order))),
                TierJob::List(group) => drop(runtime.spawn(room.list(group, order))),
                TierJob::Catalog(part) => drop(runtime.spawn(room.catalog(part, order))),
                TierJob::Merge(merge) => drop(runtime.spawn(room.merge(merge, order))),
                TierJob::WriteThrough(job) => drop(runtime.spawn(room.write_through(job, order))),
                TierJob::Delete(group, chunks) => drop(runtime.spawn(room.delete(group, chunks))),
            }
        });
        Ok((desk, journals))
    }
}

/// The state that all tier jobs share.
struct Room {
    shelf: Arc<Shelf>,
    journals: BTreeMap<GroupId, Arc<Place>>,
    /// The destination of write-through uploads for the Native and Standard classes.
    standard: Zones,
    express: Zones,
    packing: Packing,
    claim: Claim,
    trouble: Arc<Trouble>,
    strays_age: Duration,
    /// Minimum age at which a group's notes may be deleted. By then the metadata group has written a later catalog.
    notes_age: Duration,
    /// Bounds the memory of concurrent reads, with one permit for each MiB.
    readers: Semaphore,
    sender: Sender,
    /// Limits the number of concurrent chunk uploads, which are large.
    stores: Turns,
    cutting: Cutting,
    writers: Writers,
    last_probe: LastProbe,
}

impl Room {
    /// Runs an upload if this server owns the tier, and records the result in the tier's health.
    async fn storing<T>(&self, store: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        if self.trouble.is_elsewhere() {
            return Err(Failure::NotNow("other nodes of the cluster use a different tier bucket".to_owned()));
        }
        let stored = self.claim.storing(self.shelf.bucket(), store).await;
        self.trouble.note(Way::In, &stored);
        stored
    }

    async fn merge(self: Arc<Self>, merge: Merge, order: TierOrder) {
        // Do not record the result in the tier's health: an unreadable chunk must not block uploads.
        let merged = self.claim.storing(self.shelf.bucket(), self.make_one(merge, &order)).await;
        order.done(TierDone::Merged(merged.map_err(|failure| failure.to_string())));
    }

    async fn make_one(&self, merge: Merge, order: &TierOrder) -> Result<Chunk, Failure> {
        let (group, id, bucket) = (merge.group, merge.id, self.shelf.bucket());
        let mut objects = Vec::new();
        for chunk in &merge.chunks {
            objects.push(bucket.whole(&name(group, chunk.id)).await?);
        }
        let compression = self.packing.compression;
        let made = aside(move || merge.perform(compression, objects)).await;
        let (chunk, object) = made.ok_or_else(|| Failure::NotNow("the chunk merge thread failed".to_owned()))?.map_err(Failure::Lost)?;
        self.stores.take(self.sender.create(name(group, id), object.into(), order.throttle.clone())).await?;
        Ok(chunk)
    }

    async fn read(self: Arc<Self>, id: u64, wanted: Wanted, order: TierOrder) {
        let reading = async {
            let _turn = self.readers.acquire_many(1 + (wanted.bytes_max >> 20)).await;
            self.shelf.read(wanted, Proved::of).await
        };
        // A read that waits for another reader's download starts its own download if that one is abandoned.
        let late = || Err(Failure::NotNow("the tier read timed out".to_owned()));
        let mut read = self.shelf.progress().timeout(READ_STALL_LIMIT, reading).await.unwrap_or_else(late);
        // If this bucket is not the real tier, as with an unmounted directory, a missing object is not lost.
        if let Err(Failure::Lost(why)) = &read
            && self.claim.is_elsewhere(self.shelf.bucket()).await.unwrap_or(true)
        {
            read = Err(Failure::NotNow(format!("the tier is unavailable: {why}")));
        }
        self.trouble.note(Way::Out, &read);
        if let Err(failure) = &read {
            tracing::info!(error = %failure, "tier read failed");
        }
        order.done(TierDone::Read(id, read));
    }

    async fn look(self: Arc<Self>, group: GroupId, chunk: Chunk, after: Option<StreamId>, order: TierOrder) {
        let looked = self.shelf.streams_of((group, &chunk), after, LOOKED_MAX).await;
        let looked = looked.map(|(streams, has_more)| Looked { streams, has_more });
        order.done(TierDone::Looked(looked.map_err(|failure| failure.to_string())));
    }

    async fn list(self: Arc<Self>, group: GroupId, order: TierOrder) {
        let mut listed = self.shelf.bucket().chunks(group, self.strays_age).await;
        if let Ok(chunks) = &mut listed {
            for zone in self.express.buckets() {
                // The chunks of an unreachable zone are found by a later listing.
                chunks.extend(zone.chunks(group, self.strays_age).await.unwrap_or_default());
            }
            chunks.sort_unstable();
            chunks.dedup();
        }
        let confirmed_term = self.shelf.bucket().confirmed_term(group).await;
        let listed = listed.and_then(|chunks| Ok(Listing { chunks, confirmed_term: confirmed_term? }));
        order.done(TierDone::Listed(listed.map_err(|failure| failure.to_string())));
    }

    async fn catalog(self: Arc<Self>, part: CatalogPart, order: TierOrder) {
        let CatalogPart { group, index, term, is_last, .. } = part;
        let written = self.storing(self.write_catalog(order.shard, part)).await;
        let is_there = is_last && written.is_ok();
        order.done(TierDone::Written(written.map_err(|failure| failure.to_string())));
        if is_there {
            // If this fails, the clean-up after the next catalog deletes the objects.
            let _ = self.claim.storing(self.shelf.bucket(), self.tidy(group, index, term)).await;
        }
    }

    /// Uploads the next part of a catalog. The last part completes the upload.
    async fn write_catalog(&self, shard: ShardId, part: CatalogPart) -> Result<(), Failure> {
        let CatalogPart { group, index, term, bytes, is_first, is_last } = part;
        let bucket = self.shelf.bucket();
        let begun = self.writers.lock().unwrap_or_else(PoisonError::into_inner).remove(&shard);
        let mut writer = match begun.filter(|(of, _)| !is_first && *of == term) {
            Some((_, writer)) => writer,
            None if is_first => bucket.write_catalog(group, index, term),
            None => return Err(Failure::NotNow("the earlier parts of the catalog upload are missing".to_owned())),
        };
        let put = writer.put(bytes).await.inspect_err(|error| bucket.monitor().failed(Operation::Put, error));
        put.map_err(|error| Failure::NotNow(error.to_string()))?;
        if !is_last {
            self.writers.lock().unwrap_or_else(PoisonError::into_inner).insert(shard, (term, writer));
            return Ok(());
        }
        bucket
            .monitor()
            .record(Operation::Put, writer.shutdown().await)
            .map_err(|error| Failure::NotNow(error.to_string()))
    }

    /// Deletes a group's superseded catalogs, and the notes that the newest catalog covers.
    ///
    /// Covered notes are kept for a while, because they refer to basins that the metadata group's catalog may not have
    /// yet.
    async fn tidy(&self, group: GroupId, index: u64, term: u64) -> Result<(), Failure> {
        for bucket in self.buckets() {
            // Skip a zone that is unreachable.
            let Ok((catalogs, notes)) = bucket.catalogs(group).await else { continue };
            let was_restored = catalogs.iter().chain(&notes).any(|old| restores_between(old.term, term) > 0);
            let confirmed_term = if was_restored { self.shelf.bucket().confirmed_term(group).await? } else { 0 };
            let notes = notes.into_iter().filter(|note| {
                note.index <= index
                    && note.age >= self.notes_age
                    && !awaits_confirmation(note.term, term, confirmed_term)
            });
            let old = superseded_catalogs(catalogs, term, confirmed_term).chain(notes).map(|old| old.name).collect();
            let delete = |name: String| {
                let bucket = bucket.clone();
                // Ignore a failed deletion, because a leftover object is harmless.
                async move { bucket.delete(&name).await.or(Ok(())) }
            };
            for_each(old, PARTS, delete).await.map_err(Failure::NotNow)?;
        }
        Ok(())
    }

    fn buckets(&self) -> impl Iterator<Item = &Bucket> {
        self.standard.buckets().iter().chain(self.express.buckets())
    }

    async fn write_through(self: Arc<Self>, job: WriteThrough, order: TierOrder) {
        let (group, id) = (job.group, job.id);
        let written = self.storing(self.put_through(job)).await;
        if written.is_ok() {
            self.claim.use_it();
        }
        let written = written.map_err(|failure| failure.to_string());
        if let Err(why) = &written {
            tracing::info!(error = %why, "write-through to the tier failed; retrying");
        }
        order.done(TierDone::WrittenThrough(group, id, written));
    }

    async fn put_through(&self, job: WriteThrough) -> Result<(), Failure> {
        let zones = match job.class {
            MeteredClass::Native | MeteredClass::Standard => &self.standard,
            MeteredClass::Express => &self.express,
        };
        zones.create(&job.perform(self.packing.compression).map_err(Failure::Lost)?).await
    }

    /// Deletes chunks after a delay that lets current readers finish. Chunks that remain are later found as orphans.
    async fn delete(self: Arc<Self>, group: GroupId, chunks: Vec<ChunkId>) {
        tokio::time::sleep(DELETE_PAUSE).await;
        let bucket = self.shelf.bucket();
        if let Err(failure) = self.claim.check(bucket).await {
            return tracing::info!(error = %failure, "skipped deleting tier objects: ownership check failed");
        }
        // Delete in all buckets concurrently, so that a hanging zone does not block the others.
        let delete = |bucket: Bucket| {
            let chunks = chunks.clone();
            async move {
                let mut failures_left = FAILURES_MAX;
                for chunk in chunks {
                    if bucket.delete(&name(group, chunk)).await.is_err() {
                        failures_left -= 1;
                    }
                    if failures_left == 0 {
                        return;
                    }
                }
            }
        };
        self.buckets().cloned().map(delete).collect::<JoinSet<_>>().join_all().await;
    }
}

/// Returns the disk cache for tier reads, if configured. It is backed by an unlinked file.
fn disk_cache(settings: &Settings) -> Option<DiskCache> {
    let (path, bytes) = (settings.data.join("tier-cache.tmp"), settings.tier_disk_cache_bytes_max.0);
    let open = move || {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        fs::remove_file(&path)?;
        // Preallocate the file, so that the cache cannot later take space that the log needs.
        fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        Ok(file)
    };
    (bytes > 0).then(|| DiskCache::new(bytes, open))
}

/// Opens the Express buckets in a comma-separated list of URLs.
///
/// # Errors
///
/// A message for the operator, if the number of URLs or one of the URLs is invalid.
pub(crate) fn open_express(urls: &str) -> Result<Vec<Bucket>, String> {
    let urls: Vec<_> = urls.split(',').map(str::trim).filter(|url| !url.is_empty()).collect();
    if !matches!(urls.len(), 0 | 1 | 3) {
        return Err(format!(
            "tier-express lists {} buckets, but must list either one, or three in different zones",
            urls.len()
        ));
    }
    urls.into_iter().map(|url| Bucket::open(url).map_err(|why| format!("invalid bucket `{url}` in tier-express: {why}"))).collect()
}

/// Returns the tier's worst-case memory in bytes: the read cache, the disk cache's index, reads in progress, and each
/// shard's chunks in progress.
pub(crate) fn bytes_max(settings: &Settings, shards: u16) -> u64 {
    if settings.tier.is_empty() {
        return 0;
    }
    let disk_cache = DiskCache::memory_bytes(settings.tier_disk_cache_bytes_max.0);
    let late = if settings.tier_express.is_empty() { 0 } else { (2 * LATE_MIB_MAX as u64) << 20 };
    let classes = (1 + u64::from(!settings.tier_express.is_empty())) * u64::from(settings.class_shards);
    let chunks = Cutting::bytes_max(settings.tier_packing()) + OTHER_CHUNKS_BYTES;
    settings.tier_cache_bytes_max.0
        + disk_cache
        + late
        + ((READS_MIB_MAX as u64) << 20)
        + (u64::from(shards) + classes) * chunks
        + classes * FETCH_BYTES_MAX
}

/// Threads per tier runtime. They mostly wait for the bucket, and otherwise only compare and copy data.
const THREADS: usize = 2;
/// Memory for tier reads in progress across all shards, in MiB: their frames and one page each. Further reads wait.
const READS_MIB_MAX: usize = 128;
/// All waiting reads fail when no download has made progress for this long. A single download has 10 s.
const READ_STALL_LIMIT: Duration = Duration::from_secs(12);
/// Start-up continues without a bucket that has not responded for this long.
const START_STALL_LIMIT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent chunk uploads across all shards.
const STORES_MAX: usize = 32;
/// Allows for a large catalog, which takes several minutes to write.
const NOTES_AGE_MIN: Duration = Duration::from_secs(600);
/// A shard's memory in addition to the chunks built from its log: a merged chunk with its inputs, and write-through
/// data.
const OTHER_CHUNKS_BYTES: u64 = (64 + 64) << 20;
/// Maximum number of a chunk's streams in one reply.
const LOOKED_MAX: usize = 4096;
/// Delay before an unreferenced object is deleted. By then, all reads that had started on it have ended.
const DELETE_PAUSE: Duration = Duration::from_secs(60);
/// Number of failed deletions after which the remaining objects are left to be found as orphans.
const FAILURES_MAX: usize = 8;
