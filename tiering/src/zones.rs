//! The buckets of a storage class: one, or one in each of three zones. Nobody waits for the slowest of three.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::create::{Quorum, create};
use crate::find::Failure;
use crate::progress;

/// Buckets that get the same objects.
#[derive(Debug)]
pub struct Zones {
    buckets: Vec<Bucket>,
    /// For what is written to a zone for which nobody waits any more, in MiB.
    late: Arc<Semaphore>,
}

impl Zones {
    /// Of these.
    #[must_use]
    pub fn new(buckets: Vec<Bucket>) -> Self {
        Self { buckets, late: Arc::new(Semaphore::new(LATE_MIB_MAX)) }
    }

    /// All of them.
    #[must_use]
    pub fn buckets(&self) -> &[Bucket] {
        &self.buckets
    }

    /// Creates objects, and ends when most buckets have all of them. The others get them as well, unless they hang.
    ///
    /// # Errors
    /// What the last one said that has failed.
    pub async fn create(&self, objects: &[(String, Bytes)]) -> Result<(), Failure> {
        let mut creates = JoinSet::new();
        for (at, bucket) in self.buckets.iter().enumerate() {
            for (name, object) in objects.iter().cloned() {
                let bucket = bucket.clone();
                creates.spawn(progress::inherit(async move { create(&bucket, &name, object).await.map(|()| at) }));
            }
        }
        let mut quorum = Quorum::new(self.buckets.len(), objects);
        let mut failed = Failure::NotNow("no bucket has answered".to_owned());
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

/// What may be on its way to zones for which nobody waits any more. Of more they get nothing.
pub const LATE_MIB_MAX: usize = 64;
