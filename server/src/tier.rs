//! The tier's part of the process: takes what shards ask of it, on threads of its own, and has the bucket do it.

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

/// By shard: the catalog that is being written, and its term. A part may come late, from a life that the shard of a class had before.
type Writers = Mutex<BTreeMap<ShardId, (u64, BufWriter)>>;

/// Ends its threads without waiting for a bucket that does not answer.
struct Threads(Option<Runtime>);

impl Threads {
    /// Each of them does `begin` first.
    fn start(name: &str, begin: fn()) -> Result<Self, String> {
        let mut threads = Builder::new_multi_thread();
        let started = threads.worker_threads(THREADS).thread_name(name).on_thread_start(begin).enable_all().build();
        started
            .map(|runtime| Self(Some(runtime)))
            .map_err(|error| format!("cannot start the threads of the tier: {error}"))
    }

    const fn runtime(&self) -> &Runtime {
        self.0.as_ref().expect("they end with this")
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// A bucket that was looked at, and the threads that speak to it.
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
    /// tier's identity in `trouble`.
    ///
    /// # Errors
    ///
    /// A setting is invalid, or a bucket is unsafe to use.
    pub(crate) fn open(settings: &Settings, trouble: &Arc<Trouble>) -> Result<Option<Self>, String> {
        if settings.tier.is_empty() {
            trouble.set_place(String::new());
            return Ok(None);
        }
        // The only one that this program has; another part of it may have said so before.
        let _ = default_provider().install_default();
        let refused = |why: String| format!("tier is `{}`: {why}", settings.tier);
        let bucket = Bucket::open(&settings.tier).map_err(refused)?;
        let express = open_express(&settings.tier_express)?;
        if express.iter().enumerate().any(|(at, zone)| express[..at].iter().any(|other| zone.is_same_as(other))) {
            return Err(format!(
                "tier-express is `{}`, which names a bucket twice: it would count for two zones. Name three, or a single one",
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
            tracing::warn!(%bucket, %error, "the tier does not answer; starting without this bucket and retrying");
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
            Err(Failure::Lost(why)) => tracing::warn!("the tier takes nothing yet: {why}"),
            Err(Failure::NotNow(why)) if claim.is_elsewhere(bucket).await.unwrap_or(false) => return Err(why),
            Ok(()) | Err(Failure::NotNow(_)) => {}
        }
        Ok(())
    }

    /// Takes what shards ask of it, and keeps the journals of storage classes.
    ///
    /// # Errors
    /// When it belongs to somebody else, and `is_alone` or that one has taken it over: in a cluster another node may be about to do that.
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

/// What all jobs share.
struct Room {
    shelf: Arc<Shelf>,
    journals: BTreeMap<GroupId, Arc<Place>>,
    /// Where what is written through goes.
    standard: Zones,
    express: Zones,
    packing: Packing,
    claim: Claim,
    trouble: Arc<Trouble>,
    strays_age: Duration,
    /// For so long notes stay: by then the metadata has a later catalog.
    notes_age: Duration,
    /// For reads, by their size.
    readers: Semaphore,
    sender: Sender,
    /// For chunks on their way there, which are large.
    stores: Turns,
    cutting: Cutting,
    writers: Writers,
    last_probe: LastProbe,
}

impl Room {
    /// Stores something, if the tier is ours.
    async fn storing<T>(&self, store: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        if self.trouble.is_elsewhere() {
            return Err(Failure::NotNow("other nodes of the cluster have another tier".to_owned()));
        }
        let stored = self.claim.storing(self.shelf.bucket(), store).await;
        self.trouble.note(Way::In, &stored);
        stored
    }

    async fn merge(self: Arc<Self>, merge: Merge, order: TierOrder) {
        // What cannot be read of the tier keeps nobody from storing.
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
        let (chunk, object) = made.ok_or_else(|| Failure::NotNow("no thread".to_owned()))?.map_err(Failure::Lost)?;
        self.stores.take(self.sender.create(name(group, id), object.into(), order.throttle.clone())).await?;
        Ok(chunk)
    }

    async fn read(self: Arc<Self>, id: u64, wanted: Wanted, order: TierOrder) {
        let reading = async {
            let _turn = self.readers.acquire_many(1 + (wanted.bytes_max >> 20)).await;
            self.shelf.read(wanted, Proved::of).await
        };
        // Who waits for what another one reads begins to read it when that one has given up.
        let late = || Err(Failure::NotNow("the tier does not answer in time".to_owned()));
        let mut read = self.shelf.progress().timeout(READ_STALL_LIMIT, reading).await.unwrap_or_else(late);
        // What is not in a place that is not the tier may well be in the tier.
        if let Err(Failure::Lost(why)) = &read
            && self.claim.is_elsewhere(self.shelf.bucket()).await.unwrap_or(true)
        {
            read = Err(Failure::NotNow(format!("the tier is away: {why}")));
        }
        self.trouble.note(Way::Out, &read);
        if let Err(failure) = &read {
            tracing::info!("a read of the tier failed: {failure}");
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
                // What one has that is away is found the next time.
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
            // What is not deleted now, the next one finds again.
            let _ = self.claim.storing(self.shelf.bucket(), self.tidy(group, index, term)).await;
        }
    }

    /// Writes the next part of a catalog. The last one ends it.
    async fn write_catalog(&self, shard: ShardId, part: CatalogPart) -> Result<(), Failure> {
        let CatalogPart { group, index, term, bytes, is_first, is_last } = part;
        let bucket = self.shelf.bucket();
        let begun = self.writers.lock().unwrap_or_else(PoisonError::into_inner).remove(&shard);
        let mut writer = match begun.filter(|(of, _)| !is_first && *of == term) {
            Some((_, writer)) => writer,
            None if is_first => bucket.write_catalog(group, index, term),
            None => return Err(Failure::NotNow("the beginning of a catalog is lost".to_owned())),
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

    /// Keeps only the newest catalogs of a group, and of its notes those that the newest does not have. Others stay for a while as well: the basins that
    /// they name are in the catalog of the metadata, which may be older.
    async fn tidy(&self, group: GroupId, index: u64, term: u64) -> Result<(), Failure> {
        for bucket in self.buckets() {
            // One zone may be away.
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
                // One that may not be deleted is in nobody's way.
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
            tracing::info!("what was to be written through to the tier comes later: {why}");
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

    /// Deletes objects, but for those who may be reading them. What stays is found as a stray.
    async fn delete(self: Arc<Self>, group: GroupId, chunks: Vec<ChunkId>) {
        tokio::time::sleep(DELETE_PAUSE).await;
        let bucket = self.shelf.bucket();
        if let Err(failure) = self.claim.check(bucket).await {
            return tracing::info!("objects of the tier are not deleted: {failure}");
        }
        // One zone may hang: the others need not wait for it.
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

/// What is kept of the tier on disk, in a file without a name.
fn disk_cache(settings: &Settings) -> Option<DiskCache> {
    let (path, bytes) = (settings.data.join("tier-cache.tmp"), settings.tier_disk_cache_bytes_max.0);
    let open = move || {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        fs::remove_file(&path)?;
        // All of it at once: it takes nothing later that the log may need.
        fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        Ok(file)
    };
    (bytes > 0).then(|| DiskCache::new(bytes, open))
}

/// The buckets of the class Express, as a setting names them.
///
/// # Errors
/// What is wrong with the setting.
pub(crate) fn open_express(urls: &str) -> Result<Vec<Bucket>, String> {
    let urls: Vec<_> = urls.split(',').map(str::trim).filter(|url| !url.is_empty()).collect();
    if !matches!(urls.len(), 0 | 1 | 3) {
        return Err(format!(
            "tier-express names {} buckets, and may name one, or one in each of three zones",
            urls.len()
        ));
    }
    urls.into_iter().map(|url| Bucket::open(url).map_err(|why| format!("tier-express names `{url}`: {why}"))).collect()
}

/// Memory that a tier takes at most: what is kept of it, and where on disk, what is read, and a chunk that each shard has under way.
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

/// They wait for the bucket most of the time, and otherwise compare and copy.
const THREADS: usize = 2;
/// What reads of the tier take at a time, over all shards: their frames, and a page. More of them wait.
const READS_MIB_MAX: usize = 128;
/// All waiting reads fail when no download has made progress for this long. A single download has 10 s.
const READ_STALL_LIMIT: Duration = Duration::from_secs(12);
/// Start-up continues without a bucket that has not responded for this long.
const START_STALL_LIMIT: Duration = Duration::from_secs(5);
/// Chunks on their way there at a time, over all shards.
const STORES_MAX: usize = 32;
/// To write a large catalog takes some minutes.
const NOTES_AGE_MIN: Duration = Duration::from_secs(600);
/// What a shard takes beside the chunks that it makes of its log: one that is made of others and those, and what is written through.
const OTHER_CHUNKS_BYTES: u64 = (64 + 64) << 20;
/// Streams of a chunk that are told at once.
const LOOKED_MAX: usize = 4096;
/// Before an object is deleted that nobody needs: by then whoever had begun to read it has ended.
const DELETE_PAUSE: Duration = Duration::from_secs(60);
/// When so many objects could not be deleted, the rest is left for later: they are found as strays.
const FAILURES_MAX: usize = 8;
