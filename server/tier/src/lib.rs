//! The tier service: runs the shards' tier jobs (uploads, reads, catalogs, chunk merges, deletion) against object
//! storage, on dedicated threads.

mod catalog;
mod check;
mod cleanup;
mod concurrency;
mod examine;
pub mod feature_level;
mod health_probe;
mod journal;
mod lineage;
pub mod listing;
pub mod low_priority;
mod memory;
mod ownership;
pub mod rebuild;
pub mod takeover;
mod upload;
mod verify;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use engine::driver::{JournalHandle, TierHandle, TierRequest};
use engine::event::{CatalogNote, ChunkMergeJob, ChunkStreams, Listing, SurveyJob, TierDone, TierJob, VerifiedFrames};
use model::{GroupId, StreamId};
use node::settings::Settings;
use rustix::fs::{FallocateFlags, fallocate};
use telemetry::clock::now_ms;
use telemetry::tier_health::{TierHealth, TierOperation};
use tiering::bucket::{Bucket, BucketCheckError, OpenBucketError};
use tiering::catalog_upload::OpenUploads;
use tiering::disk_cache::DiskCache;
use tiering::fetch_pool::FETCH_POOL_BYTES;
use tiering::journal::{FETCH_BYTES_MAX, JournalLocation};
use tiering::progress::{self, Progress};
use tiering::read_cache::ReadCache;
use tiering::retries::{ChangeCheck, Retries};
use tiering::zones::{STRAGGLER_MIB_MAX, Zones};
use tiering::{Chunk, ChunkId, ChunkListUpdate, ChunkOptions, Sink as _, TierError, TierRead, chunk_name, note_name};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::catalog::CatalogWriters;
use crate::check::BucketCheck;
pub use crate::cleanup::TierCleanup;
use crate::concurrency::ConcurrencyLimiter;
use crate::feature_level::watch_level;
use crate::health_probe::LastProbe;
use crate::listing::SMALL_READ_CONCURRENCY;
use crate::low_priority::{ChunkUploader, run_at_low_priority};
use crate::memory::ChunkMemory;
pub use crate::ownership::TierClaim;

/// A runtime that shuts down without waiting for requests to an unresponsive bucket.
struct TierRuntime(Option<Runtime>);

impl TierRuntime {
    /// Starts the runtime of a node with `workers_count` workers. Each thread first calls `on_thread_start`.
    fn start(name: &str, workers_count: u16, on_thread_start: fn()) -> anyhow::Result<Self> {
        let count = usize::from(workers_count / WORKERS_PER_THREAD).max(THREADS_MIN);
        let mut threads = Builder::new_multi_thread();
        let started =
            threads.worker_threads(count).thread_name(name).on_thread_start(on_thread_start).enable_all().build();
        started.map(|runtime| Self(Some(runtime))).context("cannot start the tier threads")
    }

    const fn runtime(&self) -> &Runtime {
        self.0.as_ref().expect("the runtime is taken only on drop")
    }

    /// Runs a job in the background. Boxing lets all jobs share one copy of Tokio's code for a task.
    fn spawn(&self, job: impl Future<Output = ()> + Send + 'static) {
        let job: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(job);
        drop(self.runtime().spawn(job));
    }
}

impl Drop for TierRuntime {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// The configured buckets with their checks, and the threads that access them.
pub struct Tier {
    tier: Arc<BucketCheck>,
    express: Vec<Arc<BucketCheck>>,
    cleanup: Arc<TierCleanup>,
    uploader: ChunkUploader,
    health: Arc<TierHealth>,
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
    pub fn open(settings: &Settings, health: &Arc<TierHealth>) -> anyhow::Result<Option<Self>> {
        if settings.tier.is_empty() {
            health.set_bucket_identity(String::new());
            return Ok(None);
        }
        peers::install_tls_provider();
        let setting = || format!("tier is `{}`", settings.tier);
        let bucket = open_bucket(&settings.tier, "tier is invalid", setting)?;
        let express = open_express(&settings.tier_express)?;
        if Bucket::share_a_zone(&express) {
            bail!(
                "tier-express is `{}`, which lists a bucket twice, or two directory buckets in one zone. List three \
                 buckets in different zones, or a single one",
                settings.tier_express
            );
        }
        health.watch_express_buckets(express.clone());
        let tier = BucketCheck::new(bucket, health);
        let express: Vec<_> = express.into_iter().map(|zone| BucketCheck::new(zone, health)).collect();
        let threads = Arc::new(TierRuntime::start("tier", settings.workers, || ())?);
        let cleanup = Arc::new(TierCleanup {
            threads: Arc::clone(&threads),
            checks: express.iter().chain([&tier]).cloned().collect(),
            open_uploads: OpenUploads::default(),
        });
        let uploader = ChunkUploader::open(&tier.gated(), settings.workers).with_context(setting)?;
        let zones = express.iter().map(|zone| (zone, "tier-express", None));
        let checks: Vec<_> = zones.chain([(&tier, "tier", Some(settings.class_shards))]).collect();
        let probes = Progress::default();
        for (check, _, class_shards) in &checks {
            threads.spawn(probes.observe(Arc::clone(check).probe(*class_shards)));
        }
        threads.runtime().block_on(probes.timeout(START_STALL_LIMIT, async {
            for (check, ..) in &checks {
                check.first_probe().await;
            }
        }));
        for (check, setting, _) in checks {
            let bucket = check.bucket.monitor().url();
            let error = match check.probe_result() {
                Some(Ok(())) => continue,
                Some(Err(BucketCheckError::Incompatible(reason))) => {
                    bail!("{setting} is `{bucket}`: {reason}");
                }
                Some(Err(BucketCheckError::Unreachable(reason))) => reason,
                None => format!("no response for {START_STALL_LIMIT:?}"),
            };
            tracing::warn!(%bucket, %error, "tier bucket unreachable; starting without it and retrying");
        }
        Ok(Some(Self { tier, express, cleanup, uploader, health: Arc::clone(health) }))
    }

    /// Returns the guard that the process must keep until its shards have stopped.
    #[must_use]
    pub fn cleanup(&self) -> Arc<TierCleanup> {
        Arc::clone(&self.cleanup)
    }

    /// Refuses the start if the tier is reachable and is the wrong one. Every later write repeats the check.
    async fn check_owner(&self, claim: &TierClaim, is_standalone: bool) -> Result<(), TierError> {
        let bucket = &self.tier.bucket;
        // A cluster claims an unowned bucket later, after its nodes have compared their buckets.
        let must_compare = !is_standalone && !claim.is_used() && !matches!(bucket.owner().await, Ok(Some(_)));
        if must_compare {
            return Ok(());
        }
        // Only the origin of a cluster can take a tier over, because only its directory can come from a restore.
        let is_final = is_standalone || !claim.has_predecessor();
        match claim.check(bucket).await {
            // A superseded server starts halted, so that the records on its disks can be read.
            Err(TierError::Lost(_)) if claim.is_superseded() => {}
            Err(error @ TierError::Lost(_)) if is_final => return Err(error),
            Err(TierError::Lost(reason)) => {
                tracing::warn!(reason = %reason, "tier uploads are blocked until this cluster owns the tier")
            }
            Err(error @ TierError::Unavailable(_)) if claim.is_wrong_bucket(bucket).await.unwrap_or(false) => {
                return Err(error);
            }
            Ok(()) | Err(TierError::Unavailable(_)) => {}
        }
        Ok(())
    }

    /// Starts the service, and returns the handles for the shards' tier jobs and for the storage-class journals.
    ///
    /// # Errors
    ///
    /// If the tier has never belonged to this deployment, and no other node of the cluster may still take it over.
    pub fn start_service(
        self,
        settings: &Settings,
        claim: TierClaim,
        is_standalone: bool,
    ) -> anyhow::Result<(TierHandle, JournalHandle)> {
        if self.tier.probe_result() == Some(Ok(())) {
            let checked = progress::timeout(START_STALL_LIMIT, self.check_owner(&claim, is_standalone));
            let checked = self.cleanup.threads.runtime().block_on(checked).unwrap_or(Ok(()));
            checked.with_context(|| format!("tier is `{}`", settings.tier))?;
        }
        let Self { tier, express: zones, cleanup, uploader, health } = self;
        let threads = Arc::clone(&cleanup.threads);
        if is_standalone {
            health.confirm_bucket();
        }
        let bucket = tier.gated();
        let express = zones.iter().map(|zone| zone.gated()).collect::<Vec<_>>();
        let claim = Arc::new(claim);
        let owner_checks = bucket.with_repeats().with_retries(Retries::for_server(OWNER_CHECK_RETRY_LIMIT));
        let context = Arc::new(TierContext {
            journals: journal::journal_locations(&bucket, &express, settings.class_shards),
            standard: Zones::new(vec![bucket.with_repeats()]),
            background: bucket.with_retries(background_retries(&claim, &owner_checks)),
            uploader: uploader.with_retries(background_retries(&claim, &owner_checks)),
            owner_checks,
            read_cache: Arc::new(ReadCache::new(bucket, settings.tier_cache_bytes_max.0, disk_cache(settings))),
            express: Zones::new(express),
            packing: settings.tier_packing(),
            claim,
            health,
            orphan_age: settings.tier_orphan_age.0,
            notes_age: 2 * settings.tier_flush.0 + NOTES_AGE_MIN,
            read_permits: Semaphore::new(READS_MIB_MAX),
            check_permits: Semaphore::new(SMALL_READ_CONCURRENCY),
            upload_limiter: ConcurrencyLimiter::new(UPLOADS_MAX),
            chunk_memory: chunk_memory(settings),
            catalog_writers: CatalogWriters::default(),
            open_uploads: cleanup.open_uploads.clone(),
            last_probe: LastProbe::default(),
        });
        threads.spawn(tier.admit_tier());
        let poll_interval = settings.tier_flush.0.clamp(OWNER_POLL_INTERVAL_MIN, OWNER_POLL_INTERVAL_MAX);
        threads.spawn(Arc::clone(&context).poll_owner(poll_interval));
        threads.spawn(Arc::clone(&context).store_recovery_points());
        threads.spawn(Arc::clone(&context).abort_abandoned_catalogs());
        threads.spawn(watch_level(context.read_cache.bucket().clone(), Arc::clone(&context.health)));
        for zone in zones {
            let context = Arc::clone(&context);
            threads.spawn(async move { zone.admit_express(&context.claim, context.read_cache.bucket()).await });
        }
        let journals = JournalHandle::new(context.journals.keys().copied().collect(), {
            let context = Arc::clone(&context);
            let threads = Arc::clone(&threads);
            move |group, begin, dir| context.open_journal(threads.runtime(), group, begin, dir)
        });
        let health = Arc::clone(&context.health);
        let halt = move || health.halt();
        let health = Arc::clone(&context.health);
        let level = move || health.marked_level();
        let submit = move |request: TierRequest| {
            let context = Arc::clone(&context);
            match request.job.clone() {
                TierJob::UpdateChunks(group, change) => {
                    let has_records = match &change {
                        ChunkListUpdate::Replace(all) => !all.is_empty(),
                        ChunkListUpdate::Add(_) => true,
                        ChunkListUpdate::Remove(_) => false,
                    };
                    if has_records && !context.claim.is_used() {
                        let context = Arc::clone(&context);
                        drop(threads.runtime().spawn_blocking(move || context.claim.mark_used()));
                    }
                    context.read_cache.apply(request.shard, group, change);
                }
                TierJob::Probe => threads.spawn(context.probe_health(request)),
                TierJob::Upload(upload) => threads.spawn(context.upload_segment(upload, request)),
                TierJob::Read(id, wanted) => threads.spawn(context.read(id, wanted, request)),
                TierJob::Survey(job) => threads.spawn(context.survey(job, request)),
                TierJob::ListStreams(group, chunk, after) => {
                    threads.spawn(context.list_chunk_streams(group, chunk, after, request))
                }
                TierJob::Verify(group, chunk) => threads.spawn(context.verify(group, chunk, request)),
                TierJob::Examine(job) => threads.spawn(context.examine(job, request)),
                TierJob::ReadHeader(group, chunk) => threads.spawn(context.read_header(group, chunk, request)),
                TierJob::ListGcCandidates(group) => threads.spawn(context.list(group, request)),
                TierJob::Catalog(part) => threads.spawn(context.catalog(part, request)),
                TierJob::Merge(merge) => threads.spawn(context.merge(merge, request)),
                TierJob::CheckHistory(check) => threads.spawn(context.check_history(check, request)),
                TierJob::SetDiverged(is_diverged) => context.health.set_diverged(is_diverged),
                TierJob::ReadAbandonment(leader) => threads.spawn(context.read_abandonment(leader, request)),
                TierJob::Adopt(job) => threads.spawn(context.adopt(job, request)),
                TierJob::Note(job) => threads.spawn(context.write_note(job, request)),
                TierJob::Delete(group, chunks) => threads.spawn(context.delete(group, chunks)),
            }
        };
        Ok((TierHandle::new(submit, halt, level), journals))
    }
}

/// The state that all tier jobs share.
struct TierContext {
    read_cache: Arc<ReadCache>,
    journals: BTreeMap<GroupId, Arc<JournalLocation>>,
    /// The tier's own bucket, which also holds the Standard class. Clients wait for its requests, so it repeats those
    /// without a response.
    standard: Zones,
    /// The same bucket for the work that no client waits for. It outlasts a period of throttling.
    background: Bucket,
    /// The same bucket for the checks of its owner, which need both.
    owner_checks: Bucket,
    express: Zones,
    packing: ChunkOptions,
    claim: Arc<TierClaim>,
    health: Arc<TierHealth>,
    orphan_age: Duration,
    /// Minimum age at which a group's notes may be deleted. By then the metadata group has written a later catalog.
    notes_age: Duration,
    /// Bounds the memory of concurrent reads, with one permit for each MiB.
    read_permits: Semaphore,
    /// Bounds the number of concurrent history checks. Every group has one at a start.
    check_permits: Semaphore,
    uploader: ChunkUploader,
    /// Limits the number of concurrent chunk uploads, which are large.
    upload_limiter: ConcurrencyLimiter,
    chunk_memory: ChunkMemory,
    catalog_writers: CatalogWriters,
    open_uploads: OpenUploads,
    last_probe: LastProbe,
}

impl TierContext {
    /// Runs an upload if this server owns the tier, and records the result in the tier's health.
    async fn checked_upload<T>(&self, store: impl Future<Output = Result<T, TierError>>) -> Result<T, TierError> {
        self.checked_through(&self.owner_checks, store).await
    }

    /// Like [`Self::checked_upload`], with the retries of `bucket` for the check of the owner.
    async fn checked_through<T>(
        &self,
        bucket: &Bucket,
        store: impl Future<Output = Result<T, TierError>>,
    ) -> Result<T, TierError> {
        if self.health.has_bucket_mismatch() {
            return Err(TierError::Unavailable("other nodes of the cluster use a different tier bucket".to_owned()));
        }
        let stored = self.claim.guard_upload(bucket, store).await;
        self.health.record_result(TierOperation::Upload, &stored);
        stored
    }

    /// Runs an operation that changes a bucket, if this node owns the tier and is not halted.
    fn guarded<T>(
        &self,
        change: impl Future<Output = Result<T, TierError>>,
    ) -> impl Future<Output = Result<T, TierError>> {
        self.claim.guard_upload(&self.owner_checks, change)
    }

    /// Deletes an object, if this node owns the tier and is not halted. Each deletion needs a check of its own, because
    /// a series of them can outlast the wait of a takeover.
    async fn delete_object(&self, bucket: &Bucket, name: &str) -> Result<(), TierError> {
        self.claim.check_may_change(&self.owner_checks).await?;
        bucket.delete(name).await
    }

    async fn poll_owner(self: Arc<Self>, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            if !self.health.has_bucket_mismatch() {
                // The bucket reports its failures, and the claim a change of the owner.
                let _ = progress::timeout(interval, self.claim.poll(self.read_cache.bucket())).await;
            }
        }
    }

    async fn merge(self: Arc<Self>, merge: ChunkMergeJob, request: TierRequest) {
        let _memory = self.chunk_memory.acquire_for_merge().await;
        // Do not record the result in the tier's health: an unreadable chunk must not block uploads.
        let merged = self.guarded(self.merge_chunks(merge, &request)).await;
        if let Err(error @ TierError::Lost(_)) = &merged {
            tracing::error!(%error, "cannot merge chunks of the tier; examining them for a repair");
        }
        request.complete(TierDone::Merged(merged));
    }

    async fn merge_chunks(&self, merge: ChunkMergeJob, request: &TierRequest) -> Result<Chunk, TierError> {
        let group = merge.group;
        let id = merge.id;
        let bucket = &self.background;
        let mut objects = Vec::new();
        for chunk in &merge.chunks {
            objects.push(bucket.get_object(&chunk_name(group, chunk.id)).await?);
        }
        let compression = self.packing.compression;
        let merged = run_at_low_priority(move || merge.perform(compression, objects)).await;
        let (chunk, object) =
            merged.ok_or_else(|| TierError::Unavailable("the chunk merge thread failed".to_owned()))??;
        self.upload_limiter
            .run(self.uploader.create(chunk_name(group, id), object.into(), request.io_limit.clone()))
            .await?;
        Ok(chunk)
    }

    async fn read(self: Arc<Self>, id: u64, wanted: TierRead, request: TierRequest) {
        let reading = async {
            let _permit = self.read_permits.acquire_many(1 + (wanted.query.bytes_max >> 20)).await;
            self.read_cache.read(request.shard, &wanted, VerifiedFrames::verify).await.map(VerifiedFrames::concat)
        };
        // A read that waits for another reader's download starts its own download if that one is abandoned.
        let timed_out = || Err(TierError::Unavailable("the tier read timed out".to_owned()));
        let mut read = self.read_cache.progress().timeout(READ_STALL_LIMIT, reading).await.unwrap_or_else(timed_out);
        // If this bucket is not the real tier, as with an unmounted directory, a missing object is not lost.
        if let Err(TierError::Lost(reason)) = &read
            && self.claim.is_wrong_bucket(self.read_cache.bucket()).await.unwrap_or(true)
        {
            read = Err(TierError::Unavailable(format!("the tier is unavailable: {reason}")));
        }
        self.health.record_result(TierOperation::Read, &read);
        if let Err(failure) = &read {
            tracing::info!(error = %failure, "tier read failed");
        }
        request.complete(TierDone::Read(id, read));
    }

    async fn survey(self: Arc<Self>, SurveyJob { id, query, distant_max }: SurveyJob, request: TierRequest) {
        let mut coverage = self.read_cache.survey(request.shard, query, distant_max).await;
        // A survey takes missing objects for lost ones, which holds only in the real tier.
        if self.claim.is_wrong_bucket(self.read_cache.bucket()).await.unwrap_or(true) {
            coverage = Err(TierError::Unavailable("the bucket is not the tier of this deployment".to_owned()));
        }
        request.complete(TierDone::Surveyed(id, coverage));
    }

    async fn list_chunk_streams(
        self: Arc<Self>,
        group: GroupId,
        chunk: Chunk,
        after: Option<StreamId>,
        request: TierRequest,
    ) {
        let listing = self.read_cache.list_streams(group, &chunk, after, LISTED_STREAMS_MAX).await;
        let listing = listing.map(|(streams, has_more)| ChunkStreams { streams, has_more });
        request.complete(TierDone::StreamsListed(listing));
    }

    async fn read_header(self: Arc<Self>, group: GroupId, chunk: ChunkId, request: TierRequest) {
        let header =
            self.read_cache.bucket().get_range(&chunk_name(group, chunk), 0..tiering::HEADER_BYTES as u64).await;
        request.complete(TierDone::HeaderRead(header));
    }

    async fn list(self: Arc<Self>, group: GroupId, request: TierRequest) {
        let mut listed = self.background.list_chunks_older_than(group, self.orphan_age, now_ms()).await;
        if let Ok(chunks) = &mut listed {
            for zone in self.express.buckets() {
                // The chunks of an unreachable zone are found by a later listing.
                chunks.extend(zone.list_chunks_older_than(group, self.orphan_age, now_ms()).await.unwrap_or_default());
            }
            chunks.sort_unstable();
            chunks.dedup();
        }
        let confirmed_term = self.background.confirmed_term(group).await;
        let listed = listed.and_then(|chunks| Ok(Listing { chunks, confirmed_term: confirmed_term? }));
        request.complete(TierDone::GcCandidatesListed(listed));
    }

    fn buckets(&self) -> impl Iterator<Item = &Bucket> {
        std::iter::once(&self.background).chain(self.express.buckets())
    }

    /// Returns the tier's bucket for the requests that clients wait for.
    fn foreground(&self) -> &Bucket {
        &self.standard.buckets()[0]
    }

    async fn write_note(self: Arc<Self>, note: CatalogNote, request: TierRequest) {
        let CatalogNote { group, id, index, bytes } = note;
        let written = self.checked_upload(self.standard.create(&note_name(group, index, id), bytes)).await;
        if written.is_ok() {
            self.claim.mark_used();
        }

        if let Err(reason) = &written {
            tracing::info!(error = %reason, "upload of a note to the tier failed; retrying");
        }
        request.complete(TierDone::NoteWritten(group, id, written));
    }

    /// Deletes chunks after a delay that lets current readers finish. Chunks that remain are later found as orphans.
    async fn delete(self: Arc<Self>, group: GroupId, chunks: Vec<ChunkId>) {
        tokio::time::sleep(DELETE_DELAY).await;
        if let Err(failure) = self.claim.check(&self.owner_checks).await {
            return tracing::info!(error = %failure, "skipped deleting tier objects: ownership check failed");
        }
        // Delete in all buckets concurrently, so that a hanging zone does not block the others.
        let delete = |bucket: Bucket| {
            let context = Arc::clone(&self);
            let chunks = chunks.clone();
            async move {
                let mut failures_left = FAILURES_MAX;
                for chunk in chunks {
                    if context.delete_object(&bucket, &chunk_name(group, chunk)).await.is_err() {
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

/// Returns the retries of background work. They can outlast the wait of a takeover, so each change needs a new check.
fn background_retries(claim: &Arc<TierClaim>, owner_checks: &Bucket) -> Retries {
    let claim = Arc::clone(claim);
    let bucket = owner_checks.clone();
    let check: ChangeCheck = Arc::new(move || {
        let claim = Arc::clone(&claim);
        let bucket = bucket.clone();
        Box::pin(async move { claim.check_may_change(&bucket).await })
    });
    Retries::for_server(BACKGROUND_RETRY_LIMIT).with_check(check)
}

/// Returns the disk cache for tier reads, if configured. It is backed by an unlinked file.
fn disk_cache(settings: &Settings) -> Option<DiskCache> {
    let path = settings.data.join("tier-cache.tmp");
    let bytes = settings.tier_disk_cache_bytes_max.0;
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
pub fn open_express(urls: &str) -> anyhow::Result<Vec<Bucket>> {
    let urls: Vec<_> = urls.split(',').map(str::trim).filter(|url| !url.is_empty()).collect();
    if !matches!(urls.len(), 0 | 1 | 3) {
        bail!("tier-express lists {} buckets, but must list either one, or three in different zones", urls.len());
    }
    let open = |url| open_bucket(url, "tier-express is invalid", || format!("invalid bucket `{url}` in tier-express"));
    urls.into_iter().map(open).collect()
}

/// Opens a bucket. An invalid URL may contain a secret, so its error gets a context that does not repeat it.
fn open_bucket(url: &str, invalid_url: &'static str, context: impl FnOnce() -> String) -> anyhow::Result<Bucket> {
    match Bucket::open(url) {
        Err(OpenBucketError::Url(error)) => Err(error).context(invalid_url),
        opened => opened.with_context(context),
    }
}

/// Returns the tier's worst-case memory in bytes: the read cache, the disk cache's index, and reads and chunks in
/// progress.
pub fn bytes_max(settings: &Settings, shards: u16) -> u64 {
    if settings.tier.is_empty() {
        return 0;
    }
    let disk_cache = DiskCache::memory_bytes(settings.tier_disk_cache_bytes_max.0);
    let late = if settings.tier_express.is_empty() { 0 } else { (2 * STRAGGLER_MIB_MAX as u64) << 20 };
    let classes = (1 + u64::from(!settings.tier_express.is_empty())) * u64::from(settings.class_shards);

    settings.tier_cache_bytes_max.0
        + disk_cache
        + late
        + ((READS_MIB_MAX as u64) << 20)
        + FETCH_POOL_BYTES as u64
        + chunk_memory(settings).bytes_max(shards.into(), classes)
        + classes * FETCH_BYTES_MAX
}

fn chunk_memory(settings: &Settings) -> ChunkMemory {
    ChunkMemory::new(settings.tier_packing(), settings.drives.0.len())
}

/// Each tier runtime has one thread for this many workers. The threads mostly wait for the bucket, and otherwise only
/// encrypt, compare and copy data.
const WORKERS_PER_THREAD: u16 = 4;
const THREADS_MIN: usize = 2;
/// Memory for tier reads in progress across all shards, in MiB: their frames and one page each. Further reads wait.
const READS_MIB_MAX: usize = 96;
/// All waiting reads fail when no download has made progress for this long. A single download has 10 s.
const READ_STALL_LIMIT: Duration = Duration::from_secs(12);
/// Start-up continues without a bucket that has not responded for this long.
const START_STALL_LIMIT: Duration = Duration::from_secs(5);
/// Bounds of the interval at which a node looks for a new owner of the tier. It is `tier-flush` in between.
const OWNER_POLL_INTERVAL_MIN: Duration = Duration::from_secs(10);
const OWNER_POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The time for which a request of background work is retried.
const BACKGROUND_RETRY_LIMIT: Duration = Duration::from_secs(15);
/// The same for a check of the owner. An append waits that long for the commit of a journal too.
const OWNER_CHECK_RETRY_LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent chunk uploads across all shards.
const UPLOADS_MAX: usize = 32;
/// Allows for a large catalog, which takes several minutes to write.
const NOTES_AGE_MIN: Duration = Duration::from_secs(600);
/// Maximum number of a chunk's streams in one reply.
const LISTED_STREAMS_MAX: usize = 4096;
/// Delay before an unreferenced object is deleted. By then, all reads that had started on it have ended.
const DELETE_DELAY: Duration = Duration::from_secs(60);
/// Number of failed deletions after which the remaining objects are left to be found as orphans.
const FAILURES_MAX: usize = 8;
