//! Quorum writes to the buckets of a storage class: one bucket, or one in each of three zones. A write never waits for
//! the slowest of three.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::create::{Quorum, create};
use crate::find::Failure;
use crate::progress;

/// A set of buckets that replicate the same objects.
#[derive(Debug)]
pub struct Zones {
    buckets: Vec<Bucket>,
    /// Budget in MiB for uploads that continue after the quorum has been reached.
    late: Arc<Semaphore>,
}

impl Zones {
    /// Creates a set from `buckets`.
    #[must_use]
    pub fn new(buckets: Vec<Bucket>) -> Self {
        Self { buckets, late: Arc::new(Semaphore::new(LATE_MIB_MAX)) }
    }

    /// Returns all buckets.
    #[must_use]
    pub fn buckets(&self) -> &[Bucket] {
        &self.buckets
    }

    /// Creates objects, and returns when a majority of the buckets has all of them. The remaining uploads continue in
    /// the background, within [`STRAGGLER_MIB_MAX`].
    ///
    /// # Errors
    ///
    /// Returns the last failure if no majority is reached.
    pub async fn create(&self, objects: &[(String, Bytes)]) -> Result<(), Failure> {
        let mut creates = JoinSet::new();
        for (at, bucket) in self.buckets.iter().enumerate() {
            for (name, object) in objects.iter().cloned() {
                let bucket = bucket.clone();
                creates.spawn(progress::inherit(async move { create(&bucket, &name, object).await.map(|()| at) }));
            }
        }
        let mut quorum = Quorum::new(self.buckets.len(), objects);
        let mut failed = Failure::NotNow("no bucket responded".to_owned());
        while !quorum.is_reached() {
            match creates.join_next().await {
                Some(Ok(Ok(at))) => quorum.created(at),
                Some(Ok(Err(failure))) => failed = failure,
                Some(Err(_)) => {}
                None => return Err(failed),
            }
        }
        let mib = 1 + (objects.iter().map(|(_, object)| object.len()).sum::<usize>() >> 20);
        if let Ok(turn) = Arc::clone(&self.late).try_acquire_many_owned(u32::try_from(mib).unwrap_or(u32::MAX)) {
            tokio::spawn(async move {
                while creates.join_next().await.is_some() {}
                drop(turn);
            });
        }
        Ok(())
    }
}

/// Maximum MiB of uploads that continue after their quorum has been reached. Further uploads to the slow zone are
/// cancelled.
pub const LATE_MIB_MAX: usize = 64;
