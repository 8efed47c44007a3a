//! The checks that a bucket must pass before its first use, whenever it first becomes reachable.
//!
//! 1. Every bucket is probed for conditional writes, ranged reads and listings.
//! 2. The tier bucket must not need more class shards than are configured. If it has no owner yet, a cluster may claim
//!    it only after this node has compared its identity with the other nodes' ([`Trouble::confirm_place`]).
//! 3. An Express bucket must carry the identity of this tier, so that two deployments never share a journal.
//!
//! The bucket's [`Gate`] opens after the last check. An unreachable bucket is retried. A bucket that fails a check is
//! rejected until the next restart, because a repeated probe could pass a racy bucket by chance. See ADR 0038.

use std::sync::Arc;
use std::time::Duration;

use tiering::bucket::{Bucket, Unfit};
use tiering::gate::Gate;
use tokio::sync::watch;

use super::claim::Claim;
use super::contents::class_shards_count;
use crate::peers::identity::random;
use crate::trouble::Trouble;

/// The checks of one bucket.
pub(super) struct BucketCheck {
    /// Bypasses the gate.
    pub(super) bucket: Bucket,
    pub(super) gate: Gate,
    /// The result of the latest probe, or `None` before the first one ends.
    probed: watch::Sender<Option<Result<(), Unfit>>>,
    trouble: Arc<Trouble>,
}

impl BucketCheck {
    pub(super) fn new(bucket: Bucket, trouble: &Arc<Trouble>) -> Arc<Self> {
        Arc::new(Self { bucket, gate: Gate::default(), probed: watch::Sender::new(None), trouble: Arc::clone(trouble) })
    }

    /// Returns the bucket for normal use.
    pub(super) fn gated(&self) -> Bucket {
        self.bucket.behind(self.gate.clone())
    }

    /// Returns the result of the latest probe, or `None` before the first one ends.
    pub(super) fn probe_result(&self) -> Option<Result<(), Unfit>> {
        self.probed.borrow().clone()
    }

    /// Waits until the first probe ends.
    pub(super) async fn first_probe(&self) {
        let _ = self.probed.subscribe().wait_for(Option::is_some).await;
    }

    /// Probes the bucket until it passes or is rejected. `class_shards` is given for the tier bucket only.
    pub(super) async fn probe(self: Arc<Self>, class_shards: Option<u8>) {
        let check = &*self;
        let attempt = || async move {
            let result = check.probe_once(class_shards).await;
            if let Err(Unfit::Unreachable(_)) = result {
                check.probed.send_replace(Some(result.clone()));
            }
            result
        };
        let verdict = check.retry(attempt).await;
        self.probed.send_replace(Some(verdict));
    }

    /// Completes the checks of the tier bucket and opens its gate.
    pub(super) async fn admit_tier(self: Arc<Self>) {
        self.probe_passed().await;
        let check = &*self;
        let attempt = || async move {
            if check.bucket.owner().await.map_err(unavailable)?.is_none() {
                check.trouble.place_confirmed().await;
            }
            Ok(())
        };
        if check.retry(attempt).await.is_ok() {
            self.gate.open();
        }
    }

    /// Completes the checks of an Express bucket and opens its gate. `tier` is the gated tier bucket.
    pub(super) async fn admit_express(&self, claim: &Claim, tier: &Bucket) {
        self.probe_passed().await;
        let attempt = || async move {
            // A server that was started with the wrong tier must not mark the bucket.
            claim.hold(tier).await.map_err(unavailable)?;
            let identity = self.trouble.place().ok_or_else(|| unavailable("the tier's identity is unknown"))?;
            if self.bucket.place(&identity).await.map_err(unavailable)? == identity {
                return Ok(());
            }
            Err(Unfit::Lies(
                "the Express bucket belongs to another tier. Use a separate bucket or prefix for each deployment; if \
                 the other deployment no longer exists, delete all objects under this prefix"
                    .to_owned(),
            ))
        };
        if self.retry(attempt).await.is_ok() {
            self.gate.open();
        }
    }

    async fn probe_once(&self, class_shards: Option<u8>) -> Result<(), Unfit> {
        let nonce = format!("{:016x}", u64::from_le_bytes(random().map_err(unavailable)?));
        self.bucket.probe(&format!("probe/{nonce}")).await?;
        let Some(class_shards) = class_shards else { return Ok(()) };
        let used_count = class_shards_count(&self.bucket).await.map_err(unavailable)?;
        if used_count > class_shards {
            return Err(Unfit::Lies(format!(
                "class-shards is {class_shards}, but this tier has streams in {used_count} shards of a class. \
                 Set --class-shards to at least {used_count}"
            )));
        }
        self.trouble.set_place(self.bucket.place(&nonce).await.map_err(unavailable)?);
        Ok(())
    }

    async fn probe_passed(&self) {
        let _ = self.probed.subscribe().wait_for(|result| *result == Some(Ok(()))).await;
    }

    /// Repeats `attempt` while the bucket is unreachable. Fails if the bucket is rejected.
    async fn retry<F: Future<Output = Result<(), Unfit>>>(&self, attempt: impl Fn() -> F) -> Result<(), Unfit> {
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            match attempt().await {
                Ok(()) => return Ok(()),
                Err(Unfit::Unreachable(error)) => self.gate.close(error),
                Err(Unfit::Lies(error)) => {
                    let bucket = self.bucket.monitor().url();
                    tracing::error!(%bucket, %error, "bucket rejected; fix the cause and restart this node");
                    self.trouble.reject_bucket();
                    self.gate.close(error.clone());
                    return Err(Unfit::Lies(error));
                }
            }
            tokio::time::sleep(pause).await;
            pause = RETRY_PAUSE_MAX.min(2 * pause);
        }
    }
}

fn unavailable(error: impl ToString) -> Unfit {
    Unfit::Unreachable(error.to_string())
}

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(4);
