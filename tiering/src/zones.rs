//! Quorum writes to the buckets of a storage class: one bucket, or one in each of three zones. A write never waits for
//! the slowest of three.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::conditional_put::create;
use crate::lookup::TierError;
use crate::progress;

/// A set of buckets that replicate the same objects.
#[derive(Debug)]
pub struct Zones {
    buckets: Vec<Bucket>,
    /// Budget in MiB for uploads that continue after the quorum has been reached.
    straggler_budget: Arc<Semaphore>,
}

impl Zones {
    /// Creates a set from `buckets`.
    #[must_use]
    pub fn new(buckets: Vec<Bucket>) -> Self {
        Self { buckets, straggler_budget: Arc::new(Semaphore::new(STRAGGLER_MIB_MAX)) }
    }

    /// Returns all buckets.
    #[must_use]
    pub fn buckets(&self) -> &[Bucket] {
        &self.buckets
    }

    /// Creates an object, and returns when a majority of the buckets has it. The remaining uploads continue in
    /// the background, within [`STRAGGLER_MIB_MAX`].
    ///
    /// # Errors
    ///
    /// Returns the last failure if no majority is reached.
    pub async fn create(&self, name: &str, object: Bytes) -> Result<(), TierError> {
        let mut creates = JoinSet::new();
        for bucket in &self.buckets {
            let bucket = bucket.clone();
            let name = name.to_owned();
            let object = object.clone();
            creates.spawn(progress::inherit(async move { create(&bucket, &name, object).await }));
        }
        let mut created_count = 0;
        let mut last_error = TierError::Unavailable("no bucket responded".to_owned());
        while 2 * created_count <= self.buckets.len() {
            match creates.join_next().await {
                Some(Ok(Ok(()))) => created_count += 1,
                Some(Ok(Err(failure))) => last_error = failure,
                Some(Err(_)) => {}
                None => return Err(last_error),
            }
        }
        let mib = 1 + (object.len() >> 20);
        if let Ok(permit) =
            Arc::clone(&self.straggler_budget).try_acquire_many_owned(u32::try_from(mib).unwrap_or(u32::MAX))
        {
            tokio::spawn(async move {
                while creates.join_next().await.is_some() {}
                drop(permit);
            });
        }
        Ok(())
    }
}

/// Maximum MiB of uploads that continue after their quorum has been reached. Further uploads to the slow zone are
/// cancelled.
pub const STRAGGLER_MIB_MAX: usize = 64;
