//! Whether the tier takes and gives what it should: `/health` and `millrace cluster status` say so as long as it does not. Anybody may ask there, so
//! why is in the server's log alone.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

/// What is done with a tier.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Way {
    /// Something is stored there.
    In,
    /// Something is read.
    Out,
}

/// What is wrong with the tier, if anything is.
#[derive(Debug, Default)]
pub(crate) struct Trouble {
    /// When each way failed last, if nothing has come through since.
    failed: Mutex<[Option<Instant>; 2]>,
    /// The name of the place, if it is known; empty when there is no tier.
    place: OnceLock<String>,
    is_place_confirmed: watch::Sender<bool>,
    has_rejected_bucket: AtomicBool,
    /// Other nodes of the cluster have another one, or none.
    difference: Mutex<Option<Difference>>,
}

/// How the tiers of two nodes differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    /// For people.
    pub(crate) text: String,
    /// What one of them stores the other does not find.
    pub(crate) are_two_places: bool,
}

impl Trouble {
    /// Records the identity of the tier bucket, or an empty string if there is no tier.
    pub(crate) fn set_place(&self, place: String) {
        self.place.get_or_init(|| place);
    }

    /// The name of the place, if it is known.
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

    /// Notes whether other nodes have another tier; true when that is new.
    pub(crate) fn differs(&self, found: Option<Difference>) -> bool {
        let mut difference = self.difference.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = *difference != found;
        *difference = found;
        is_new
    }

    /// Whether others would not find what is stored.
    pub(crate) fn is_elsewhere(&self) -> bool {
        let difference = self.difference.lock().unwrap_or_else(PoisonError::into_inner);
        difference.as_ref().is_some_and(|difference| difference.are_two_places)
    }

    /// Notes how it went.
    pub(crate) fn note<T, E>(&self, way: Way, result: &Result<T, E>) {
        let failed = result.is_err().then(Instant::now);
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)[way as usize] = failed;
    }

    /// Whether the last thing that was stored has come there.
    pub(crate) fn takes(&self) -> bool {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)[Way::In as usize].is_none()
    }

    /// A line for each way that is blocked. What failed a while ago and was not tried since counts no more.
    pub(crate) fn lines(&self) -> impl Iterator<Item = String> + use<> {
        let failed = *self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        let difference = self.difference.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let blocked = failed.into_iter().zip(["takes nothing", "does not give what is read"]);
        let blocked = blocked.filter(|(at, _)| at.is_some_and(|at| at.elapsed() < TOLD));
        let blocked = blocked.map(|(_, what)| format!("the tier {what} just now: the server's log says why"));
        let rejected = "a bucket was rejected and is not used: see `bucket rejected` in the server's log";
        let rejected = self.has_rejected_bucket.load(Ordering::Relaxed).then(|| rejected.to_owned());
        difference.map(|difference| difference.text).into_iter().chain(rejected).chain(blocked)
    }
}

/// What is stored is tried again each second, so this is for what is read.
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
        assert_eq!(told(), "the tier takes nothing just now: the server's log says why");
        trouble.note(Way::In, &Ok::<_, ()>(()));
        assert_eq!(told(), "");
    }
}
