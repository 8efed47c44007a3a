//! The health of the tier, as reported by `/health` and `millrace cluster status`.
//!
//! Both reports are available without authentication, so they name only the condition. The underlying error is in the
//! server log.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

/// The kind of a tier operation.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Way {
    /// An upload.
    In,
    /// A read.
    Out,
}

/// The tier's current failures and the identity of its bucket.
#[derive(Debug, Default)]
pub(crate) struct Trouble {
    /// Time of the last failure of each kind of operation, unless one has succeeded since.
    failed: Mutex<[Option<Instant>; 2]>,
    /// The identity of the bucket, once known. Empty if there is no tier.
    place: OnceLock<String>,
    is_place_confirmed: watch::Sender<bool>,
    has_rejected_bucket: AtomicBool,
    /// Set while another node of the cluster has a different tier, or none.
    difference: Mutex<Option<Difference>>,
}

/// A mismatch between the tiers of two nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    /// A description for the operator.
    pub(crate) text: String,
    /// True if the nodes use different buckets. False if one of them has no tier.
    pub(crate) are_two_places: bool,
}

impl Trouble {
    /// Records the identity of the tier bucket, or an empty string if there is no tier.
    pub(crate) fn set_place(&self, place: String) {
        self.place.get_or_init(|| place);
    }

    /// Returns the identity of the tier bucket, if it is known.
    pub(crate) fn place(&self) -> Option<String> {
        self.place.get().cloned()
    }

    /// Records that no other node uses a different bucket, so that this node may claim an unowned one.
    pub(crate) fn confirm_place(&self) {
        self.is_place_confirmed.send_replace(true);
    }

    /// Waits for [`Trouble::confirm_place`].
    pub(crate) async fn place_confirmed(&self) {
        let _ = self.is_place_confirmed.subscribe().wait_for(|is_confirmed| *is_confirmed).await;
    }

    /// Records that a bucket failed a check and stays unused until the next restart.
    pub(crate) fn reject_bucket(&self) {
        self.has_rejected_bucket.store(true, Ordering::Relaxed);
    }

    /// Records the result of comparing the nodes' tiers. Returns true if the result has changed.
    pub(crate) fn differs(&self, found: Option<Difference>) -> bool {
        let mut difference = self.difference.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = *difference != found;
        *difference = found;
        is_new
    }

    /// Returns whether another node uses a different bucket, and so could not read this node's uploads.
    pub(crate) fn is_elsewhere(&self) -> bool {
        let difference = self.difference.lock().unwrap_or_else(PoisonError::into_inner);
        difference.as_ref().is_some_and(|difference| difference.are_two_places)
    }

    /// Records the result of a tier operation.
    pub(crate) fn note<T, E>(&self, way: Way, result: &Result<T, E>) {
        let failed = result.is_err().then(Instant::now);
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)[way as usize] = failed;
    }

    /// Returns false if the latest upload failed.
    pub(crate) fn takes(&self) -> bool {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)[Way::In as usize].is_none()
    }

    /// Returns the tier's health conditions. A failure expires if the operation is not attempted again for a while.
    pub(crate) fn lines(&self) -> impl Iterator<Item = String> + use<> {
        let failed = *self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        let difference = self.difference.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let blocked = failed.into_iter().zip(["uploads", "reads"]);
        let blocked = blocked.filter(|(at, _)| at.is_some_and(|at| at.elapsed() < TOLD));
        let blocked = blocked.map(|(_, what)| format!("tier {what} are failing: see the server log for the error"));
        let rejected = "a bucket was rejected and is not used: see `bucket rejected` in the server's log";
        let rejected = self.has_rejected_bucket.load(Ordering::Relaxed).then(|| rejected.to_owned());
        difference.map(|difference| difference.text).into_iter().chain(rejected).chain(blocked)
    }
}

/// Time for which a failure is reported. Matters only for reads, because failed uploads are retried every second.
const TOLD: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_way_that_is_blocked_is_named_until_something_comes_through() {
        let trouble = Trouble::default();
        let told = || trouble.lines().collect::<Vec<_>>().concat();
        assert_eq!(told(), "");
        trouble.note(Way::In, &Err::<(), _>(()));
        trouble.note(Way::Out, &Ok::<_, ()>(()));
        assert_eq!(told(), "tier uploads are failing: see the server log for the error");
        trouble.note(Way::In, &Ok::<_, ()>(()));
        assert_eq!(told(), "");
    }
}
