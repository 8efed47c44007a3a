//! An in-memory object store with fault injection, for tests.

use std::collections::VecDeque;
use std::fmt;
use std::future::pending;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::StreamExt as _;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use crate::bucket::Bucket;

/// A fault to inject into a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    /// Status 500 or 503, after the client's own retries.
    Refused,
    /// The credentials have expired.
    Forbidden,
    /// The bucket does not exist.
    NoSuchBucket,
    /// The object appears not to exist.
    NoSuchKey,
    /// Status 503 with the code `SlowDown`, after the client's own retries.
    SlowDown,
    /// The request never completes.
    Hangs,
    /// The request takes effect, but the response is lost.
    ResponseLost,
    /// Status 409: another PUT of the same name appears to be in progress.
    Conflict,
    /// The condition of a conditional PUT is ignored.
    IgnoresCondition,
    /// The condition is checked, but not atomically with the write.
    NonAtomicCondition,
    /// The body ends early.
    Truncated,
    /// Every byte of the body is inverted.
    Garbled,
    /// A listing omits recent objects.
    Stale,
}

/// The fault-injecting store.
#[derive(Debug, Default)]
pub(crate) struct FaultyStore {
    objects: InMemory,
    /// Faults for the next requests, and the fault for all later requests.
    faults: Mutex<(VecDeque<Fault>, Option<Fault>)>,
    reads_count: AtomicUsize,
    deletions_count: AtomicUsize,
    read_bytes: AtomicU64,
    read_latency: Mutex<Option<Duration>>,
    /// The random generator's state, if random delays and faults are enabled.
    rng_state: Mutex<Option<u64>>,
}

impl FaultyStore {
    pub(crate) fn bucket() -> (Arc<Self>, Bucket) {
        let store = Arc::new(Self::default());
        (Arc::clone(&store), Bucket::from_store(store))
    }

    pub(crate) fn inject_next(&self, faults: &[Fault]) {
        self.faults.lock().unwrap().0 = faults.iter().copied().collect();
    }

    pub(crate) fn inject_always(&self, fault: Fault) {
        self.faults.lock().unwrap().1 = Some(fault);
    }

    pub(crate) fn set_random_faults(&self, seed: Option<u64>) {
        *self.rng_state.lock().unwrap() = seed;
    }

    /// Applies a random delay, which is occasionally long, and returns a random fault. Does nothing unless random
    /// faults are enabled.
    async fn random_fault(&self) -> Option<Fault> {
        let roll = {
            let mut rng_state = self.rng_state.lock().unwrap();
            let state = rng_state.as_mut()?;
            *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            *state >> 32
        };
        let ms = if roll.is_multiple_of(61) { roll % 4000 } else { roll % 20 };
        tokio::time::sleep(Duration::from_millis(ms)).await;
        [Fault::Refused, Fault::ResponseLost, Fault::Conflict].get(usize::try_from(roll >> 16).unwrap() % 40).copied()
    }

    pub(crate) fn reads_count(&self) -> usize {
        self.reads_count.load(Ordering::Relaxed)
    }

    /// Returns the number of requests to delete one or more objects.
    pub(crate) fn deletions_count(&self) -> usize {
        self.deletions_count.load(Ordering::Relaxed)
    }

    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_read_latency(&self, latency: Duration) {
        *self.read_latency.lock().unwrap() = Some(latency);
    }

    /// Selects the fault for a request. Returns an error, or hangs, if the fault prevents the request from executing.
    async fn select_fault(&self, path: &Path) -> Result<Fault> {
        let random_fault = self.random_fault().await;
        let fault = {
            let (next, always) = &mut *self.faults.lock().unwrap();
            next.pop_front().or(*always).or(random_fault).unwrap_or(Fault::None)
        };
        let path = path.to_string();
        let source = format!("<Code>{fault:?}</Code>").into();
        match fault {
            Fault::Refused | Fault::SlowDown => Err(Error::Generic { store: "faulty store", source }),
            Fault::Forbidden => Err(Error::PermissionDenied { path, source }),
            Fault::NoSuchBucket | Fault::NoSuchKey => Err(Error::NotFound { path, source }),
            Fault::Conflict => Err(Error::AlreadyExists { path, source }),
            Fault::Hangs => pending().await,
            Fault::None
            | Fault::ResponseLost
            | Fault::IgnoresCondition
            | Fault::NonAtomicCondition
            | Fault::Truncated
            | Fault::Garbled
            | Fault::Stale => Ok(fault),
        }
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, mut options: PutOptions) -> Result<PutResult> {
        let fault = self.select_fault(path).await?;
        if fault == Fault::IgnoresCondition
            || (fault == Fault::NonAtomicCondition && self.objects.head(path).await.is_err())
        {
            tokio::task::yield_now().await;
            options.mode = PutMode::Overwrite;
        }
        let put = self.objects.put_opts(path, payload, options).await;
        if fault == Fault::ResponseLost {
            Err(Error::Generic { store: "faulty store", source: "timed out".into() })
        } else {
            put
        }
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.reads_count.fetch_add(1, Ordering::Relaxed);
        let fault = self.select_fault(path).await?;
        let latency = *self.read_latency.lock().unwrap();
        if let Some(latency) = latency {
            tokio::time::sleep(latency).await;
        }
        let result = self.objects.get_opts(path, options).await?;
        self.read_bytes.fetch_add(result.range.end - result.range.start, Ordering::Relaxed);
        if !matches!(fault, Fault::Truncated | Fault::Garbled) {
            return Ok(result);
        }
        let bytes = result.bytes().await?;
        let corrupted = match fault == Fault::Truncated {
            true => bytes[..bytes.len() / 2].to_vec(),
            false => bytes.iter().map(|byte| !byte).collect(),
        };
        let scratch = InMemory::new();
        scratch.put(path, corrupted.into()).await?;
        scratch.get(path).await
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        match self.select_fault(&Path::default()).await? == Fault::Stale {
            true => InMemory::new().list_with_delimiter(prefix).await,
            false => self.objects.list_with_delimiter(prefix).await,
        }
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.deletions_count.fetch_add(1, Ordering::Relaxed);
        if self.faults.lock().unwrap().1 == Some(Fault::Refused) {
            return paths.map(|_| Err(Error::Generic { store: "faulty store", source: "Refused".into() })).boxed();
        }
        self.objects.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects.list(prefix)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.objects.copy_opts(from, to, options).await
    }
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty store")
    }
}
