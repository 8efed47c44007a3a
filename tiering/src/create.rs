//! Idempotent conditional PUT, and quorum tracking for writes to several buckets.
//!
//! A failed PUT may still have created the object. A retry that finds the name taken therefore compares the contents.
//! All I/O goes through a [`Sink`].

use std::future::Future;

use bytes::Bytes;
use model::mutation::planted;

use crate::find::Failure;

/// An object store that supports create-if-absent.
pub trait Sink {
    /// Creates an object unless the name is taken. After an error, the object may or may not exist.
    fn put_new(&self, name: &str, object: Bytes) -> impl Future<Output = Result<Name, Failure>> + Send;
    /// Reads a whole object. Returns [`TierError::Lost`] if it does not exist.
    fn whole(&self, name: &str) -> impl Future<Output = Result<Bytes, Failure>> + Send;
}

/// The outcome of a conditional PUT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Name {
    /// The name was unused, and the object was created.
    Free,
    /// The object exists, or a concurrent PUT is in progress and may still fail (S3 status 409).
    Taken,
}

/// Creates an object, with one retry. An existing object with the same contents counts as success, because the response
/// to an earlier attempt may have been lost.
///
/// # Errors
///
/// Fails if the bucket is unavailable or another writer has used the name.
pub async fn create(sink: &(impl Sink + Sync), name: &str, object: Bytes) -> Result<(), Failure> {
    match attempt(sink, name, &object).await {
        Err(Failure::NotNow(_)) => attempt(sink, name, &object).await,
        decided @ (Ok(()) | Err(Failure::Lost(_))) => decided,
    }
}

async fn attempt(sink: &(impl Sink + Sync), name: &str, object: &Bytes) -> Result<(), Failure> {
    if sink.put_new(name, object.clone()).await? == Name::Free {
        return Ok(());
    }
    match sink.whole(name).await {
        Ok(there) if planted!(there == *object, OwnCreateDisowned => false) => Ok(()),
        Ok(_) => Err(Failure::Lost(format!("{name}: object exists with different contents; another node or cluster is writing chunks to this \
         location"))),
        Err(Failure::Lost(_)) => Err(Failure::NotNow(format!("{name}: a concurrent upload of this object is in progress"))),
        Err(failure @ Failure::NotNow(_)) => Err(failure),
    }
}

/// Tracks the upload of a set of objects to several buckets, until a majority of the buckets has all of the objects.
#[derive(Debug)]
pub struct Quorum {
    objects_count: usize,
    /// Number of objects stored so far, per bucket.
    counts: Vec<usize>,
}

impl Quorum {
    /// Starts tracking `objects`, which no bucket has yet.
    #[must_use]
    pub fn new(buckets_count: usize, objects: &[(String, Bytes)]) -> Self {
        Self { objects_count: objects.len(), counts: vec![0; buckets_count] }
    }

    /// Records that one more object was stored in the bucket with this index.
    pub fn created(&mut self, bucket: usize) {
        self.counts[bucket] += 1;
        assert!(self.counts[bucket] <= self.objects_count, "each object is stored at most once per bucket");
    }

    /// Returns true if a majority of the buckets has every object. With several buckets, the objects then survive the
    /// loss of any one.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        let whole = self.counts.iter().filter(|count| **count == self.objects_count);
        let count = planted!(whole.count(), ZoneCountedTwice => whole.map(|count| 1.max(*count)).sum());
        2 * count > self.counts.len()
    }
}
