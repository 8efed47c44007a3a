//! Whether the tier takes and gives what it should: `/health` and `millrace cluster status` say so as long as it does not. Anybody may ask there, so
//! why is in the server's log alone.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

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
    place: Option<String>,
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
    /// Of a tier with this name, of one that has not said it, or of none, the name of which is empty.
    pub(crate) fn at(place: Option<&str>) -> Self {
        Self { place: place.map(str::to_owned), ..Self::default() }
    }

    /// The name of the place, if it is known.
    pub(crate) fn place(&self) -> Option<String> {
        self.place.clone()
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
        difference.map(|difference| difference.text).into_iter().chain(blocked)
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
