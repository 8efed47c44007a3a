//! Runs the real conditional PUT against a bucket whose requests fail or lose their responses.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tiering::{CreateOutcome, Sink, TierError, create, expect_ready};

use crate::rng::Rng;

/// Creates an object, and returns true if it is stored. That is possible even if the bucket `is_down`.
///
/// # Panics
///
/// Panics unless the PUT fails exactly if the bucket is down. Otherwise only its first attempt has a fault.
pub(crate) fn put(name: &str, object: Bytes, is_down: bool, rng: &mut Rng) -> bool {
    use InjectedPutOutcome::{Conflict, Done, Rejected, ResponseLost};
    let first =
        if is_down { rng.pick(&[Rejected, ResponseLost]) } else { rng.pick(&[Done, Rejected, ResponseLost, Conflict]) };
    let second = if is_down { Rejected } else { Done };
    let bucket = FaultyBucket::default();
    bucket.inner().1 = vec![second, first];
    let created = expect_ready(create(&bucket, name, object));
    assert_eq!(created.is_ok(), !is_down, "a conditional PUT whose first attempt was {first:?} ended with {created:?}");
    let is_stored = bucket.inner().0.contains_key(name);
    assert!(is_stored || is_down, "a successful PUT must store its object");
    is_stored
}

/// The outcome of one conditional PUT attempt.
#[derive(Debug, Clone, Copy)]
enum InjectedPutOutcome {
    Done,
    /// The request fails with a 500, a 503 or expired credentials.
    Rejected,
    /// The object is stored, but the response is lost.
    ResponseLost,
    /// S3's 409, which signals a concurrent writer.
    Conflict,
}

/// A bucket, and a stack of the outcomes of its next PUT attempts.
#[derive(Debug, Default)]
struct FaultyBucket(Mutex<(BTreeMap<String, Bytes>, Vec<InjectedPutOutcome>)>);

impl FaultyBucket {
    fn inner(&self) -> MutexGuard<'_, (BTreeMap<String, Bytes>, Vec<InjectedPutOutcome>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sink for FaultyBucket {
    async fn put_if_absent(&self, name: &str, object: Bytes) -> Result<CreateOutcome, TierError> {
        let (objects, outcomes) = &mut *self.inner();
        let outcome = outcomes.pop().unwrap_or(InjectedPutOutcome::Rejected);
        let found = if objects.contains_key(name) { CreateOutcome::Conflict } else { CreateOutcome::Created };
        if matches!(outcome, InjectedPutOutcome::Done | InjectedPutOutcome::ResponseLost) {
            objects.entry(name.to_owned()).or_insert(object);
        }
        match outcome {
            InjectedPutOutcome::Done => Ok(found),
            InjectedPutOutcome::Conflict => Ok(CreateOutcome::Conflict),
            InjectedPutOutcome::Rejected | InjectedPutOutcome::ResponseLost => {
                Err(TierError::Unavailable(format!("{outcome:?} (simulated)")))
            }
        }
    }

    async fn get_object(&self, name: &str) -> Result<Bytes, TierError> {
        self.inner().0.get(name).cloned().ok_or_else(|| TierError::Lost(format!("{name} does not exist")))
    }
}
