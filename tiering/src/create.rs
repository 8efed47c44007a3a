//! How objects come into buckets that do not always say what they have done, and when enough of these have them. Waits only for its [`Sink`].

use std::future::Future;

use bytes::Bytes;
use model::mutation::planted;

use crate::find::Failure;

/// Who creates objects, each of them once.
pub trait Sink {
    /// Creates an object unless its name is taken. After an error it may be there, or not.
    fn put_new(&self, name: &str, object: Bytes) -> impl Future<Output = Result<Name, Failure>> + Send;
    /// All of an object. One that is not there is [`Failure::Lost`].
    fn whole(&self, name: &str) -> impl Future<Output = Result<Bytes, Failure>> + Send;
}

/// What a create has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Name {
    /// Nothing: now the object is there.
    Free,
    /// An object, or somebody who is creating one and may fail (S3's 409).
    Taken,
}

/// Creates an object. One that is there already, since an earlier attempt was not heard of, is as good if it is the same.
///
/// # Errors
/// When the bucket does not answer, or somebody else has used the name.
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
        Ok(_) => Err(Failure::Lost(format!("{name}: somebody else stores chunks in this place, too"))),
        Err(Failure::Lost(_)) => Err(Failure::NotNow(format!("{name}: another create of it is under way"))),
        Err(failure @ Failure::NotNow(_)) => Err(failure),
    }
}

/// The same objects on their way into several buckets: most of these have to have all of them.
#[derive(Debug)]
pub struct Quorum {
    objects_count: usize,
    /// By bucket: how many it has.
    counts: Vec<usize>,
}

impl Quorum {
    /// Of so many buckets, which have none of these objects yet.
    #[must_use]
    pub fn new(buckets_count: usize, objects: &[(String, Bytes)]) -> Self {
        Self { objects_count: objects.len(), counts: vec![0; buckets_count] }
    }

    /// The bucket at this position has one more.
    pub fn created(&mut self, bucket: usize) {
        self.counts[bucket] += 1;
        assert!(self.counts[bucket] <= self.objects_count, "each object comes to each bucket once");
    }

    /// Whether they outlive the loss of any bucket but a sole one.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        let whole = self.counts.iter().filter(|count| **count == self.objects_count);
        let count = planted!(whole.count(), ZoneCountedTwice => whole.map(|count| 1.max(*count)).sum());
        2 * count > self.counts.len()
    }
}
