//! The health of the tier, as reported by `/health` and `millrace cluster status`.
//!
//! Both reports are available without authentication, so they name only the condition. The underlying error is in the
//! server log.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use model::{FeatureLevel, Halt};
use tiering::bucket::Bucket;
use tiering::failures::Operation;
use tiering::recovery_point::RecoveryPoint;
use tokio::sync::watch;

/// The kind of a tier operation.
#[derive(Debug, Clone, Copy)]
pub enum TierOperation {
    /// An upload.
    Upload,
    /// A read.
    Read,
}

/// The tier's current failures and the identity of its bucket.
#[derive(Debug, Default)]
pub struct TierHealth {
    /// Time of the last failure of each kind of operation, unless one has succeeded since.
    failed_at: Mutex<[Option<Instant>; 2]>,
    /// The identity of the bucket, once known. Empty if there is no tier.
    bucket_identity: OnceLock<String>,
    is_bucket_confirmed: watch::Sender<bool>,
    has_rejected_bucket: AtomicBool,
    /// The buckets of the class Express, in the order of their setting.
    express_buckets: OnceLock<Vec<Bucket>>,
    is_superseded: AtomicBool,
    is_diverged: AtomicBool,
    /// The latest recovery point that this node has determined.
    recovery_point: watch::Sender<Option<RecoveryPoint>>,
    /// The feature level that the tier is known to be marked with.
    marked_level: watch::Sender<FeatureLevel>,
    /// The deployment's feature level, with which the leader of group 0 will mark the tier.
    expected_level: watch::Sender<FeatureLevel>,
    /// Set while another node of the cluster has a different tier, or none.
    mismatch: Mutex<Option<TierMismatch>>,
}

/// A mismatch between the tiers of two nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TierMismatch {
    /// A description for the operator.
    pub text: String,
    /// True if the nodes use different buckets. False if one of them has no tier.
    pub are_different_buckets: bool,
}

impl TierHealth {
    /// Records that the tier has every change that was acknowledged before this point.
    pub fn set_recovery_point(&self, point: RecoveryPoint) {
        self.recovery_point.send_replace(Some(point));
    }

    /// Returns a receiver for the values of [`Self::set_recovery_point`].
    pub fn recovery_points(&self) -> watch::Receiver<Option<RecoveryPoint>> {
        self.recovery_point.subscribe()
    }

    /// Records that earlier versions refuse the tier, because it is marked with `level`.
    pub fn set_marked_level(&self, level: FeatureLevel) {
        self.marked_level.send_modify(|marked| *marked = level.max(*marked));
    }

    /// Returns the highest value of [`Self::set_marked_level`].
    pub fn marked_level(&self) -> FeatureLevel {
        *self.marked_level.borrow()
    }

    /// Waits until the tier is known to be marked with `level`.
    pub async fn marked_with(&self, level: FeatureLevel) {
        let _ = self.marked_level.subscribe().wait_for(|marked| *marked >= level).await;
    }

    /// Records that the deployment has reached `level`, so that the tier will be marked with it.
    pub fn expect_level(&self, level: FeatureLevel) {
        self.expected_level.send_modify(|expected| *expected = level.max(*expected));
    }

    /// Waits until a higher level is expected than the tier is known to be marked with, and returns that level.
    pub async fn next_expected_level(&self) -> FeatureLevel {
        let _ = self.expected_level.subscribe().wait_for(|expected| *expected > self.marked_level()).await;
        *self.expected_level.borrow()
    }

    /// Records the identity of the tier bucket, or an empty string if there is no tier.
    pub fn set_bucket_identity(&self, bucket_identity: String) {
        self.bucket_identity.get_or_init(|| bucket_identity);
    }

    /// Returns the identity of the tier bucket, if it is known.
    pub fn bucket_identity(&self) -> Option<String> {
        self.bucket_identity.get().cloned()
    }

    /// Records that no other node uses a different bucket, so that this node may claim an unowned one.
    pub fn confirm_bucket(&self) {
        self.is_bucket_confirmed.send_replace(true);
    }

    /// Waits for [`TierHealth::confirm_bucket`].
    pub async fn bucket_confirmed(&self) {
        let _ = self.is_bucket_confirmed.subscribe().wait_for(|is_confirmed| *is_confirmed).await;
    }

    /// Includes the failures of these buckets in the conditions.
    pub fn watch_express_buckets(&self, buckets: Vec<Bucket>) {
        self.express_buckets.get_or_init(|| buckets);
    }

    /// Records that a bucket failed a check and stays unused until the next restart.
    pub fn reject_bucket(&self) {
        self.has_rejected_bucket.store(true, Ordering::Relaxed);
    }

    /// Records whether another deployment has taken the tier over.
    pub fn set_superseded(&self, is_superseded: bool) {
        self.set_halt_flag(&self.is_superseded, Halt::Superseded, is_superseded);
    }

    /// Records whether the tier has a history that this deployment's log lacks.
    pub fn set_diverged(&self, is_diverged: bool) {
        self.set_halt_flag(&self.is_diverged, Halt::Diverged, is_diverged);
    }

    /// Returns the reason why this node is halted, if it is. Every shard reads this before each burst of events.
    pub fn halt(&self) -> Option<Halt> {
        if self.is_superseded.load(Ordering::Relaxed) {
            Some(Halt::Superseded)
        } else {
            self.is_diverged.load(Ordering::Relaxed).then_some(Halt::Diverged)
        }
    }

    fn set_halt_flag(&self, flag: &AtomicBool, halt: Halt, is_set: bool) {
        if flag.swap(is_set, Ordering::Relaxed) == is_set {
            return;
        }
        if is_set {
            tracing::error!(reason = halt.message(), "halted; rejecting all writes");
        } else if self.halt().is_none() {
            tracing::info!("no longer halted; accepting writes again");
        }
    }

    /// Records the result of comparing the nodes' tiers. Returns true if the result has changed.
    pub fn set_mismatch(&self, found: Option<TierMismatch>) -> bool {
        let mut mismatch = self.mismatch.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = *mismatch != found;
        *mismatch = found;
        is_new
    }

    /// Returns whether another node uses a different bucket, and so could not read this node's uploads.
    pub fn has_bucket_mismatch(&self) -> bool {
        let mismatch = self.mismatch.lock().unwrap_or_else(PoisonError::into_inner);
        mismatch.as_ref().is_some_and(|mismatch| mismatch.are_different_buckets)
    }

    /// Records the result of a tier operation.
    pub fn record_result<T, E>(&self, operation: TierOperation, result: &Result<T, E>) {
        let failed_at = result.is_err().then(Instant::now);
        self.failed_at.lock().unwrap_or_else(PoisonError::into_inner)[operation as usize] = failed_at;
    }

    /// Returns false if the latest upload failed.
    pub fn accepts_uploads(&self) -> bool {
        self.failed_at.lock().unwrap_or_else(PoisonError::into_inner)[TierOperation::Upload as usize].is_none()
    }

    /// Returns the tier's health conditions. A failure expires if the operation is not attempted again for a while.
    pub fn conditions(&self) -> impl Iterator<Item = String> + use<> {
        let mut failed_at = *self.failed_at.lock().unwrap_or_else(PoisonError::into_inner);
        let mismatch = self.mismatch.lock().unwrap_or_else(PoisonError::into_inner).clone();
        // A halted node refuses its own uploads, and the halt is reported instead.
        failed_at[TierOperation::Upload as usize].take_if(|_| self.halt().is_some());
        let failing = failed_at.into_iter().zip(["uploads", "reads"]);
        let failing = failing.filter(|(at, _)| at.is_some_and(|at| at.elapsed() < FAILURE_REPORT_DURATION));
        let failing =
            failing.map(|(_, operations)| format!("tier {operations} are failing: see the server log for the error"));
        let rejected = "a bucket was rejected and is not used: see `bucket rejected` in the server's log";
        let rejected = self.has_rejected_bucket.load(Ordering::Relaxed).then(|| rejected.to_owned());
        mismatch
            .map(|mismatch| mismatch.text)
            .into_iter()
            .chain(rejected)
            .chain(failing)
            .chain(self.express_conditions())
    }

    /// Appends succeed without one of three buckets, so no other condition shows that the redundancy is lost.
    fn express_conditions(&self) -> Vec<String> {
        let buckets = self.express_buckets.get().into_iter().flatten().zip(1..);
        let failing = buckets.filter(|(bucket, _)| bucket.monitor().is_failing(Operation::Put));
        let describe = |(_, number): (_, u32)| {
            format!("writes to bucket {number} of tier-express are failing: see the server log for the error")
        };
        failing.map(describe).collect()
    }
}

/// Time for which a failure is reported. Matters only for reads, because failed uploads are retried every second.
const FAILURE_REPORT_DURATION: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_reported_until_an_operation_succeeds() {
        let health = TierHealth::default();
        let reported = || health.conditions().collect::<Vec<_>>().concat();
        assert_eq!(reported(), "");
        health.record_result(TierOperation::Upload, &Err::<(), _>(()));
        health.record_result(TierOperation::Read, &Ok::<_, ()>(()));
        assert_eq!(reported(), "tier uploads are failing: see the server log for the error");
        health.record_result(TierOperation::Upload, &Ok::<_, ()>(()));
        assert_eq!(reported(), "");
    }

    #[test]
    fn halted_node_does_not_report_the_uploads_that_it_refuses() {
        let health = TierHealth::default();
        health.record_result(TierOperation::Upload, &Err::<(), _>(()));
        health.set_superseded(true);
        assert_eq!(health.conditions().count(), 0);
    }

    #[test]
    fn node_is_halted_while_either_reason_holds() {
        let health = TierHealth::default();
        health.set_diverged(true);
        health.set_superseded(true);
        assert_eq!(health.halt(), Some(Halt::Superseded));
        health.set_superseded(false);
        assert_eq!(health.halt(), Some(Halt::Diverged));
        health.set_diverged(false);
        assert_eq!(health.halt(), None);
    }
}
