//! Object storage client.
//!
//! The tier requires three guarantees from a bucket: atomic create-if-absent (conditional PUT), range reads of an
//! object as soon as it exists, and listings that include every existing object. [`Bucket::probe`] checks them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path as FilePath;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use model::GroupId;
use object_store::path::Path;
use object_store::{
    BackoffConfig, Error, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
};
use tokio::task::JoinSet;

use crate::catalogs::{CatalogObject, split_catalogs_and_notes};
use crate::change_spacing::Change;
use crate::chunk::{ChunkId, OpenChunk};
use crate::conditional_put::{CreateOutcome, Sink, create};
pub use crate::connection::OpenBucketError;
use crate::connection::{self, Connection};
use crate::direct_io::Directory;
pub use crate::direct_io::WritePacer;
use crate::failures::{Monitor, Operation, error_chain};
use crate::gate::BucketGate;
use crate::hedge::LatencyEstimate;
use crate::lookup::{CATALOGS, TierError, chunk_name, parse_chunk_name};
use crate::pages::PAGE_BYTES;
use crate::recovery_point::{RECOVERY_POINT, StoredPoint};
use crate::request_policy::RequestPolicy;
use crate::retries::Retries;

/// Counters of billable object storage requests.
#[derive(Debug)]
pub struct RequestCounters {
    /// Number of PUT and LIST requests.
    pub writes: AtomicU64,
    /// Number of GET requests.
    pub reads: AtomicU64,
    /// Number of GET requests avoided by the disk cache.
    pub cache_hits: AtomicU64,
}

/// Request counters of this process, summed over all buckets.
pub static REQUESTS: RequestCounters =
    RequestCounters { writes: AtomicU64::new(0), reads: AtomicU64::new(0), cache_hits: AtomicU64::new(0) };

pub(crate) fn increment(requests: &AtomicU64) {
    requests.fetch_add(1, Ordering::Relaxed);
}

/// The object storage location (bucket and prefix, or directory) of one node or cluster.
#[derive(Debug, Clone)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    failure_domain: Arc<str>,
    read_latency: Arc<LatencyEstimate>,
    /// Direct I/O access, if the bucket is a local directory.
    directory: Option<Arc<Directory>>,
    /// Paces the writes of large objects to `directory`.
    write_pacer: Option<WritePacer>,
    monitor: Arc<Monitor>,
    gate: Option<BucketGate>,
    policy: RequestPolicy,
}

/// The reason why a bucket failed its checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BucketCheckError {
    /// A request failed. A later check may succeed.
    Unreachable(String),
    /// The bucket violates a guarantee that the tier depends on.
    Incompatible(String),
}

impl Bucket {
    /// Opens the bucket at a URL: `s3://bucket/prefix`, `gs://…`, `az://container/prefix` or `file:/directory`.
    ///
    /// Credentials, endpoints and similar options come from each provider's standard environment variables, unless the
    /// URL has [parameters](crate::bucket_url).
    ///
    /// # Errors
    ///
    /// Fails if the URL or the configuration is invalid, or if the directory cannot be used.
    pub fn open(text: &str) -> Result<Self, OpenBucketError> {
        Ok(Self { monitor: Arc::new(Monitor::new(text)), ..Self::connect(text)? })
    }

    /// Returns the same bucket with a connection pool of its own.
    ///
    /// # Errors
    ///
    /// The same as [`Bucket::open`].
    pub fn reconnect(&self) -> Result<Self, OpenBucketError> {
        let Self { monitor, gate, policy, .. } = self.clone();
        Ok(Self { monitor, gate, policy, ..Self::connect(self.monitor.url())? })
    }

    /// Returns the same bucket with its requests subject to `gate`.
    ///
    /// [`Bucket::get_range`] is exempt, so that known chunks stay readable while a probe cannot write to the bucket.
    #[must_use]
    pub fn with_gate(&self, gate: BucketGate) -> Self {
        Self { gate: Some(gate), ..self.clone() }
    }

    /// Returns the same bucket with longer retries after transient failures. A directory has none of those.
    #[must_use]
    pub fn with_retries(&self, retries: Retries) -> Self {
        let retries = (!self.is_directory()).then(|| Arc::new(retries));
        Self { policy: RequestPolicy { retries, ..self.policy.clone() }, ..self.clone() }
    }

    /// Returns the same bucket, which sends a read of a whole object, a listing or a conditional PUT again if it has no
    /// response after a multiple of the usual time. A directory loses no requests.
    #[must_use]
    pub fn with_repeats(&self) -> Self {
        let repeats = (!self.is_directory()).then(Arc::default);
        Self { policy: RequestPolicy { repeats, ..self.policy.clone() }, ..self.clone() }
    }

    /// Returns the monitor that counts and logs the failed requests of this bucket.
    #[must_use]
    pub fn monitor(&self) -> &Monitor {
        &self.monitor
    }

    /// Waits until the gate, if any, admits a request.
    async fn admit(&self, operation: Operation) -> Result<(), TierError> {
        let Some(gate) = &self.gate else { return Ok(()) };
        gate.pass().await.inspect_err(|failure| self.monitor.failed(operation, failure))
    }

    fn connect(text: &str) -> Result<Self, OpenBucketError> {
        let Connection { store, prefix, directory, failure_domain } = Connection::open(text, retry_config())?;
        let policy = RequestPolicy { spacing: directory.is_none().then(Arc::default), ..RequestPolicy::default() };
        Ok(Self { prefix, directory, failure_domain: failure_domain.into(), policy, ..Self::from_store(store) })
    }

    /// Returns the path of a `file:` URL, or `None` for any other URL.
    #[must_use]
    pub fn directory(text: &str) -> Option<&FilePath> {
        connection::directory(text)
    }

    /// Wraps an arbitrary object store. Intended for tests.
    #[must_use]
    pub fn from_store(store: Arc<dyn ObjectStore>) -> Self {
        Self {
            failure_domain: store.to_string().into(),
            store,
            prefix: Path::default(),
            read_latency: Arc::default(),
            directory: None,
            write_pacer: None,
            monitor: Arc::default(),
            gate: None,
            policy: RequestPolicy::default(),
        }
    }

    /// Returns the same bucket with paced writes of large objects. Only affects a directory.
    #[must_use]
    pub fn with_write_pacer(&self, write_pacer: WritePacer) -> Self {
        Self { write_pacer: Some(write_pacer), ..self.clone() }
    }

    /// Returns true if the bucket is a directory. A directory can suddenly appear empty if its volume is unmounted.
    #[must_use]
    pub const fn is_directory(&self) -> bool {
        self.directory.is_some()
    }

    /// Returns true if two of `buckets` cannot count as different zones. They are then the same bucket or directory
    /// with any prefixes, or S3 directory buckets in one availability zone.
    #[must_use]
    pub fn share_a_zone(buckets: &[Self]) -> bool {
        let domains: BTreeSet<_> = buckets.iter().map(|bucket| &bucket.failure_domain).collect();
        domains.len() < buckets.len()
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').filter(|part| !part.is_empty()).fold(self.prefix.clone(), |path, part| path.join(part))
    }

    /// Checks conditional PUT, range reads and listing, using a small test object. `name` must never have been used.
    ///
    /// If the checks pass, the caller must delete the object. That takes a second, for which it need not wait.
    ///
    /// # Errors
    ///
    /// Returns the first check that failed.
    pub async fn probe(&self, name: &str) -> Result<(), BucketCheckError> {
        let mut is_created = false;
        let result = self.probe_with(name, || is_created = true).await;
        if is_created && result.is_err() {
            // If the delete fails, a later listing of the bucket reports the leftover object.
            let _ = self.delete(name).await;
        }
        result
    }

    /// Like [`Bucket::probe`], but never deletes the test object.
    ///
    /// # Errors
    ///
    /// Returns the first check that failed.
    pub async fn probe_and_keep(&self, name: &str) -> Result<(), BucketCheckError> {
        self.probe_with(name, || ()).await
    }

    /// Runs the checks of a probe. Calls `on_creation` if the test object was created.
    async fn probe_with(&self, name: &str, on_creation: impl FnOnce()) -> Result<(), BucketCheckError> {
        let path = self.path(name);
        let unreachable = |operation, context: &str, error: &Error| {
            let reason = format!("{context}: {}", error_chain(error));
            self.monitor.failed(operation, &reason);
            BucketCheckError::Unreachable(reason)
        };
        let incompatible =
            |message: &str| Err(BucketCheckError::Incompatible(format!("{message} (test object: {path})")));
        // Some stores check for the name and then write, non-atomically. Only concurrent writes reveal this.
        let race = |writer: u8| {
            let store = Arc::clone(&self.store);
            let path = path.clone();
            let object = [&b"millrace"[..], &[writer]].concat();
            async move { store.put_opts(&path, object.into(), PutMode::Create.into()).await }
        };
        let results = (0..PROBE_WRITERS).map(race).collect::<JoinSet<_>>().join_all().await;
        let winners_count = results.iter().filter(|created| created.is_ok()).count();
        // A retried request may have conflicted with its own first attempt.
        let object_exists = |created: &Result<_, _>| matches!(created, Ok(_) | Err(Error::AlreadyExists { .. }));
        if let (false, Some(Err(error))) = (results.iter().any(object_exists), results.first()) {
            return Err(unreachable(Operation::Put, "cannot create an object", error));
        }
        on_creation();
        let repeated_put = race(PROBE_WRITERS).await;
        if let Some(spacing) = &self.policy.spacing {
            spacing.end(name, Change::Create);
        }
        let part = self.store.get_range(&path, 4..8).await;
        let listed = self.store.list_with_delimiter(Some(&self.path("probe"))).await;
        match repeated_put {
            Err(Error::AlreadyExists { .. }) if winners_count > 1 => {
                return incompatible(
                    "the object store does not enforce conditional PUT under concurrent writes, so two leaders \
                 could write the same object",
                );
            }
            Err(Error::AlreadyExists { .. }) => {}
            Ok(_) if winners_count == 0 => {
                return Err(BucketCheckError::Unreachable(
                    "concurrent conditional PUTs all failed with conflicts".to_owned(),
                ));
            }
            Ok(_) => {
                return incompatible(
                    "the object store ignores conditional PUT and overwrites existing objects, so two leaders \
                     could write the same object",
                );
            }
            Err(error) => {
                return Err(unreachable(
                    Operation::Put,
                    "conditional PUT of an existing object failed unexpectedly",
                    &error,
                ));
            }
        }
        match part {
            Ok(part) if part[..] == b"race"[..] => {}
            Ok(_) => return incompatible("the object store returned the wrong bytes for a range read"),
            Err(error) => return Err(unreachable(Operation::Get, "cannot read a range of an object", &error)),
        }
        match listed {
            Ok(listed) if listed.objects.iter().any(|object| object.location == path) => Ok(()),
            Ok(_) => incompatible("the object store omitted an existing object from a listing"),
            Err(error) => Err(unreachable(Operation::List, "cannot list objects", &error)),
        }
    }

    /// Lists the chunks of a group that are at least `age` old at `now_ms`, by the bucket's modification times.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn list_chunks_older_than(
        &self,
        group: GroupId,
        age: Duration,
        now_ms: u64,
    ) -> Result<Vec<ChunkId>, TierError> {
        let objects = self.list_folder(&format!("{:08x}", group.0)).await?.objects;
        let before = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms).saturating_sub(age);
        let old = objects.iter().filter(|object| SystemTime::from(object.last_modified) <= before);
        Ok(old.filter_map(|object| parse_chunk_name(object.location.filename()?)).collect())
    }

    /// Lists the ID and size in bytes of every object of a group that has a chunk name.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn list_chunk_objects(&self, group: GroupId) -> Result<Vec<(ChunkId, u64)>, TierError> {
        let objects = self.list_folder(&format!("{:08x}", group.0)).await?.objects;
        Ok(objects
            .iter()
            .filter_map(|object| Some((parse_chunk_name(object.location.filename()?)?, object.size)))
            .collect())
    }

    /// Opens a chunk given only its ID and object size, without an entry from the group's chunk list. Also returns the
    /// suffix of the object that it has read, which usually contains the whole index.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is corrupt or the bucket is unavailable.
    pub async fn open_unlisted_chunk(
        &self,
        group: GroupId,
        id: ChunkId,
        bytes: u64,
    ) -> Result<(OpenChunk, Bytes), TierError> {
        let name = chunk_name(group, id);
        if bytes == 0 {
            return Err(TierError::Lost(format!("{name} is empty")));
        }
        let mut end_bytes = INITIAL_TAIL_BYTES;
        loop {
            let end = self.get_range(&name, bytes.saturating_sub(end_bytes)..bytes).await?;
            match OpenChunk::from_suffix(id, bytes, &end) {
                Ok(Some(open)) => return Ok((open, end)),
                Ok(None) => end_bytes *= 8,
                Err(reason) => return Err(TierError::Lost(format!("{name}: {reason}"))),
            }
        }
    }

    /// Fails unless this user of the bucket may change an object now.
    pub(crate) async fn check_change(&self) -> Result<(), Error> {
        self.policy.check_change().await
    }

    /// Starts a multipart upload, which is invisible until it completes.
    pub(crate) async fn start_multipart(&self, name: &str) -> Result<Box<dyn MultipartUpload>, Error> {
        let path = self.path(name);
        let start = || {
            increment(&REQUESTS.writes);
            self.store.put_multipart(&path)
        };
        self.policy.retry(self.monitor.url(), start).await
    }

    /// Lists the groups that have catalogs or notes.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn list_groups(&self) -> Result<Vec<GroupId>, TierError> {
        let folders = self.list_subfolders(CATALOGS).await?;
        Ok(folders.iter().filter_map(|name| u32::from_str_radix(name, 16).ok().map(GroupId)).collect())
    }

    /// Lists the names of the subfolders of `folder`.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn list_subfolders(&self, folder: &str) -> Result<Vec<String>, TierError> {
        let name = |folder: &Path| Some(folder.parts().next_back()?.as_ref().to_owned());
        Ok(self.list_folder(folder).await?.common_prefixes.iter().filter_map(name).collect())
    }

    /// Lists the catalogs of a group and the notes about its streams, newest first.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn list_catalogs(&self, group: GroupId) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
        self.list_catalogs_at(group, SystemTime::now()).await
    }

    /// Like [`Bucket::list_catalogs`], with the ages that the objects have at `now`.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn list_catalogs_at(
        &self,
        group: GroupId,
        now: SystemTime,
    ) -> Result<(Vec<CatalogObject>, Vec<CatalogObject>), TierError> {
        let folder = format!("{CATALOGS}/{:08x}", group.0);
        let age = |object: &ObjectMeta| now.duration_since(object.last_modified.into());
        let objects = self.list_folder(&folder).await?.objects;
        let files =
            objects.iter().filter_map(|it| Some((it.location.filename()?, age(it).unwrap_or_default(), it.size)));
        Ok(split_catalogs_and_notes(group, files))
    }

    /// Returns the term of a group when an operator last confirmed a restore, or 0.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn confirmed_term(&self, group: GroupId) -> Result<u64, TierError> {
        let markers = self.list_sizes(&format!("{CONFIRMED}/{:08x}", group.0)).await?;
        Ok(markers.iter().filter_map(|(name, _)| u64::from_str_radix(name, 16).ok()).max().unwrap_or(0))
    }

    /// Records that an operator has confirmed every restore of a group up to `term`.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn confirm_restore(&self, group: GroupId, term: u64) -> Result<(), TierError> {
        create(self, &format!("{CONFIRMED}/{:08x}/{term:016x}", group.0), Bytes::new()).await
    }

    /// Returns the term and the number of skipped sequence numbers of the latest order to abandon this tier's history.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn abandonment(&self) -> Result<Option<(u64, u32)>, TierError> {
        let parse = |object: &ObjectMeta| {
            let (term, skipped) = object.location.filename()?.split_once('-')?;
            Some((u64::from_str_radix(term, 16).ok()?, u32::from_str_radix(skipped, 16).ok()?))
        };
        Ok(self.list_folder(ABANDONMENTS).await?.objects.iter().filter_map(parse).max())
    }

    /// Replaces the orders to abandon this tier's history with `order`, or with none. See [`Bucket::abandonment`].
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn set_abandonment(&self, order: Option<(u64, u32)>) -> Result<(), TierError> {
        for (name, _) in self.list_sizes(ABANDONMENTS).await? {
            self.delete(&format!("{ABANDONMENTS}/{name}")).await?;
        }
        let Some((term, skipped)) = order else { return Ok(()) };
        create(self, &format!("{ABANDONMENTS}/{term:016x}-{skipped:08x}"), Bytes::new()).await
    }

    /// Reads the object [`RECOVERY_POINT`].
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn recovery_point(&self) -> Result<StoredPoint, TierError> {
        Ok(StoredPoint::decode(TierError::unless_lost(self.get_object(RECOVERY_POINT).await)?.as_deref()))
    }

    /// Stores an object, and replaces any of that name. Only the recovery point may get other contents in this way.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn overwrite(&self, name: &str, object: Bytes) -> Result<(), TierError> {
        self.admit(Operation::Put).await?;
        let path = self.path(name);
        let put = || {
            increment(&REQUESTS.writes);
            self.store.put(&path, object.clone().into())
        };
        let put = self.policy.change(self.monitor.url(), &[name], Change::Replace, put).await;
        let put = put.map_err(|error| TierError::Unavailable(format!("{name}: {}", error_chain(&error))));
        self.monitor.record(Operation::Put, put.map(drop))
    }

    /// Lists the names of all objects under the prefix, recursively.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn list_all(&self) -> Result<Vec<String>, TierError> {
        let relative_name = |path: &Path| {
            let parts = path.prefix_match(&self.prefix)?;
            Some(parts.map(|part| part.as_ref().to_owned()).collect::<Vec<_>>().join("/"))
        };
        let mut folders = vec![String::new()];
        let mut names = Vec::new();
        while let Some(folder) = folders.pop() {
            let listed = self.list_folder(&folder).await?;
            folders.extend(listed.common_prefixes.iter().filter_map(relative_name));
            names.extend(listed.objects.iter().filter_map(|object| relative_name(&object.location)));
        }
        Ok(names)
    }

    /// Lists the file name and size in bytes of each object in `folder`.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn list_sizes(&self, folder: &str) -> Result<Vec<(String, u64)>, TierError> {
        let objects = self.list_folder(folder).await?.objects;
        Ok(objects.iter().filter_map(|object| Some((object.location.filename()?.to_owned(), object.size))).collect())
    }

    async fn list_folder(&self, name: &str) -> Result<ListResult, TierError> {
        self.admit(Operation::List).await?;
        let path = self.path(name);
        let list = || {
            increment(&REQUESTS.writes);
            self.store.list_with_delimiter(Some(&path))
        };
        let listed = self.policy.retry(self.monitor.url(), || self.policy.repeat(Operation::List, 0, &list)).await;
        // An empty folder is no error, so status 404 concerns the bucket, and is no evidence about any object.
        let listed = listed.map_err(|error| TierError::Unavailable(format!("{name}: {}", error_chain(&error))));
        let mut listed = self.monitor.record(Operation::List, listed)?;
        // Consoles and copy tools create empty objects as folder markers: `a/`, `a` or `a_$folder$`.
        let is_marker = |location: &Path| {
            *location == path || listed.common_prefixes.contains(location) || location.as_ref().ends_with("_$folder$")
        };
        listed.objects.retain(|object| !is_marker(&object.location));
        // S3 directory buckets list their objects in no particular order.
        listed.objects.sort_unstable_by(|a, b| a.location.cmp(&b.location));
        Ok(listed)
    }

    /// Returns the IDs of all owners of this location up to generation `number`, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn owners_through(&self, number: u32) -> Result<Vec<String>, TierError> {
        let mut owners = Vec::new();
        for number in 1..=number {
            owners.extend(self.owner_of(number).await?);
        }
        Ok(owners)
    }

    /// Returns the generation number and ID of the current owner of this location, if any.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn owner(&self) -> Result<Option<(u32, String)>, TierError> {
        let Some(OwnerEntry { number, .. }) = self.owner_entry().await? else { return Ok(None) };
        self.read_owner(number).await.map(|owner| Some((number, owner)))
    }

    /// Lists the object of the current owner, if any, without reading it.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn owner_entry(&self) -> Result<Option<OwnerEntry>, TierError> {
        let entry = |object: ObjectMeta| {
            let number = u32::from_str_radix(object.location.filename()?, 16).ok()?;
            Some(OwnerEntry { number, object })
        };
        Ok(self.list_folder(OWNERS).await?.objects.into_iter().filter_map(entry).max_by_key(|entry| entry.number))
    }

    /// Returns the ID of the owner with generation `number`, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn owner_of(&self, number: u32) -> Result<Option<String>, TierError> {
        TierError::unless_lost(self.read_owner(number).await)
    }

    async fn read_owner(&self, number: u32) -> Result<String, TierError> {
        Ok(String::from_utf8_lossy(&self.get_object(&format!("{OWNERS}/{number:08x}")).await?).into_owned())
    }

    /// Registers `id` as the owner with generation `number`. Does nothing if that generation already has an owner.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn claim_ownership(&self, number: u32, id: &str) -> Result<(), TierError> {
        self.put_if_absent(&format!("{OWNERS}/{number:08x}"), id.to_owned().into()).await.map(drop)
    }

    /// Replaces the corrupt object of generation `number`, which belongs to `id`.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn repair_owner(&self, number: u32, id: &str) -> Result<(), TierError> {
        self.overwrite(&format!("{OWNERS}/{number:08x}"), id.to_owned().into()).await
    }

    /// Returns the ID of this location, after setting it to `new` if it has none. The ID is stored as an object, so a
    /// copy of the bucket has the same ID. The name of an empty object repeats it, and repairs a bad one.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn location_id(&self, new: &str) -> Result<String, TierError> {
        let copies: Vec<_> = self.list_sizes(LOCATION_ID_COPIES).await?.into_iter().map(|(id, _)| id).collect();
        self.put_if_absent(LOCATION_ID, copies.first().map_or(new, String::as_str).to_owned().into()).await?;
        let stored = String::from_utf8_lossy(&self.get_object(LOCATION_ID).await?).into_owned();
        match copies.first() {
            Some(id) if !copies.contains(&stored) => {
                self.overwrite(LOCATION_ID, id.clone().into()).await?;
                return Ok(id.clone());
            }
            None if !stored.is_empty() && stored.chars().all(|it| it.is_ascii_alphanumeric()) => {
                create(self, &format!("{LOCATION_ID_COPIES}/{stored}"), Bytes::new()).await?;
            }
            Some(_) | None => {}
        }
        Ok(stored)
    }

    /// Deletes an object. Succeeds if the object does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable.
    pub async fn delete(&self, name: &str) -> Result<(), TierError> {
        self.delete_batch(&[name]).await
    }

    /// Deletes objects with one request, if the service can. Otherwise it tries each, also after a failure.
    pub(crate) async fn delete_batch(&self, names: &[&str]) -> Result<(), TierError> {
        let Some(&first) = names.first() else { return Ok(()) };
        self.admit(Operation::Delete).await?;
        let delete = || async {
            let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
            let results: Vec<_> = self.store.delete_stream(stream::iter(paths).boxed()).collect().await;
            results.into_iter().filter_map(Result::err).find(|error| !is_absent(error)).map_or(Ok(()), Err)
        };
        let deleted = self.policy.change(self.monitor.url(), names, Change::Replace, delete).await;
        self.monitor.record(Operation::Delete, deleted.map_err(|error| to_tier_error(first, &error)))
    }

    /// Reads a byte range of an object.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unavailable, or if the object is missing or too short.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, TierError> {
        let path = self.path(name);
        let read = || async {
            increment(&REQUESTS.reads);
            if let Some(directory) = self.directory.as_ref().filter(|_| range.end - range.start == PAGE_BYTES)
                && let Some(page) = directory.read_page(name, range.start).await
            {
                return Ok(page);
            }
            self.store.get_range(&path, range.clone()).await
        };
        let short = || TierError::Lost(format!("{name}: object is shorter than expected"));
        let bytes = match self.policy.retry(self.monitor.url(), || self.read_latency.hedged(&read)).await {
            // The stores have no common error for a range that starts after the end of the object.
            Err(error)
                if error_chain(&error).to_lowercase().contains("range")
                    && self.store.head(&path).await.is_ok_and(|object| object.size < range.end) =>
            {
                Err(short())
            }
            result => result.map_err(|error| to_tier_error(name, &error)),
        };
        let bytes = self.monitor.record(Operation::Get, bytes)?;
        let is_complete = bytes.len() as u64 == range.end - range.start;
        if is_complete { Ok(bytes) } else { Err(short()) }
    }
}

/// The object that names an owner, as a listing describes it. It is immutable, so equal entries name the same owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerEntry {
    /// The generation number.
    pub number: u32,
    /// Distinguishes the object from one of the same name in a bucket that was emptied or replaced.
    object: ObjectMeta,
}

impl Sink for Bucket {
    async fn put_if_absent(&self, name: &str, object: Bytes) -> Result<CreateOutcome, TierError> {
        self.admit(Operation::Put).await?;
        if let Some(directory) = &self.directory
            && let Some(created) = directory.create(name, &object, self.write_pacer.clone()).await
        {
            increment(&REQUESTS.writes);
            return self
                .monitor
                .record(Operation::Put, created.map_err(|error| TierError::Unavailable(format!("{name}: {error}"))));
        }
        let path = self.path(name);
        let put = || {
            increment(&REQUESTS.writes);
            self.store.put_opts(&path, object.clone().into(), PutMode::Create.into())
        };
        let put = || self.policy.repeat(Operation::Put, object.len(), &put);
        let created = match self.policy.change(self.monitor.url(), &[name], Change::Create, put).await {
            Ok(_) => Ok(CreateOutcome::Created),
            Err(Error::AlreadyExists { .. }) => Ok(CreateOutcome::Conflict),
            // Even a missing bucket is retryable: the operator can recreate it or fix its name, and no data is lost.
            Err(error) => Err(TierError::Unavailable(format!("{name}: {}", error_chain(&error)))),
        };
        self.monitor.record(Operation::Put, created)
    }

    async fn get_object(&self, name: &str) -> Result<Bytes, TierError> {
        self.admit(Operation::Get).await?;
        let path = self.path(name);
        let get = || async {
            increment(&REQUESTS.reads);
            self.store.get(&path).await?.bytes().await
        };
        let read = self.policy.retry(self.monitor.url(), || self.policy.repeat(Operation::Get, 0, &get));
        match read.await.map_err(|error| to_tier_error(name, &error)) {
            // Callers also use this request to test whether an object exists.
            Err(absent @ TierError::Lost(_)) => {
                self.monitor.record(Operation::Get, Ok::<_, TierError>(())).and(Err(absent))
            }
            read @ (Ok(_) | Err(TierError::Unavailable(_))) => self.monitor.record(Operation::Get, read),
        }
    }
}

/// Size of the first suffix read of a chunk whose tail size is unknown.
const INITIAL_TAIL_BYTES: u64 = 256 << 10;
/// Number of concurrent conditional PUTs in a probe.
const PROBE_WRITERS: u8 = 4;
const OWNERS: &str = "owner";
const CONFIRMED: &str = "confirmed";
const ABANDONMENTS: &str = "abandon";
const LOCATION_ID: &str = "place";
const LOCATION_ID_COPIES: &str = "place.copy";
/// The error codes of S3, Google and Azure with which status 404 concerns the whole bucket.
const MISSING_BUCKET_CODES: [&str; 2] = ["<Code>NoSuchBucket</Code>", "<Code>ContainerNotFound</Code>"];

fn to_tier_error(name: &str, error: &Error) -> TierError {
    let text = format!("{name}: {}", error_chain(error));
    if is_absent(error) { TierError::Lost(text) } else { TierError::Unavailable(text) }
}

/// Returns true if an object is missing, but its bucket is not.
fn is_absent(error: &Error) -> bool {
    let Error::NotFound { .. } = error else { return false };
    let text = error_chain(error);
    !MISSING_BUCKET_CODES.iter().any(|code| text.contains(code))
}

/// Returns a retry policy that ends within about a second, because clients may be waiting. See also [`Retries`].
fn retry_config() -> RetryConfig {
    let backoff =
        BackoffConfig { init_backoff: Duration::from_millis(50), max_backoff: Duration::from_secs(2), base: 2. };
    RetryConfig { backoff, max_retries: 6, retry_timeout: Duration::from_secs(20) }
}
