//! Simulated write-through to the buckets of a storage class. It runs the real conditional PUT and zone quorum code
//! under injected faults.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tiering::{CreateOutcome, Sink, TierError, WriteQuorum, create, expect_ready};

use crate::rng::Rng;

/// Severity of the injected bucket faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultSeverity {
    /// Faults that must not prevent an ack: first attempts fail, or one of three zones is down.
    Mild,
    /// Most buckets are down or lose their responses.
    Severe,
}

/// The result of a write-through.
#[derive(Debug)]
pub(crate) struct WriteThroughResult {
    /// The objects stored in each bucket.
    pub(crate) buckets: Vec<BTreeMap<String, Bytes>>,
    /// True if the write was acknowledged.
    pub(crate) is_acked: bool,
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
struct FaultyZone(Mutex<(BTreeMap<String, Bytes>, Vec<InjectedPutOutcome>)>);

/// Writes the objects to `buckets_count` buckets.
///
/// # Panics
///
/// Panics if the write is acknowledged without a quorum, or is not acknowledged under mild faults.
pub(crate) fn write(
    objects: &[(String, Bytes)],
    buckets_count: usize,
    severity: FaultSeverity,
    rng: &mut Rng,
) -> WriteThroughResult {
    let mut quorum = WriteQuorum::new(buckets_count, objects);
    let mut buckets = Vec::new();
    // The exceptional zone: the only one down under mild faults, and the only one up under severe faults.
    let exceptional = (buckets_count > 1 && rng.one_in(2)).then(|| rng.index(buckets_count));
    for at in 0..buckets_count {
        let is_down = (exceptional == Some(at)) == (severity == FaultSeverity::Mild);
        let zone = FaultyZone::default();
        for (name, object) in objects {
            let first = rng.pick(&[
                InjectedPutOutcome::Done,
                InjectedPutOutcome::Done,
                InjectedPutOutcome::Rejected,
                InjectedPutOutcome::ResponseLost,
                InjectedPutOutcome::Conflict,
            ]);
            let bad = rng.pick(&[InjectedPutOutcome::Rejected, InjectedPutOutcome::ResponseLost]);
            zone.inner().1 =
                if is_down { vec![InjectedPutOutcome::Rejected, bad] } else { vec![InjectedPutOutcome::Done, first] };
            let created = expect_ready(create(&zone, name, object.clone()));
            assert_eq!(
                created.is_ok(),
                !is_down,
                "a conditional PUT whose first attempt was {first:?} ended with {created:?}"
            );
            created.iter().for_each(|()| quorum.record_created(at));
        }
        buckets.push(std::mem::take(&mut zone.inner().0));
    }
    let complete_count = buckets.iter().filter(|has| has.len() == objects.len()).count();
    let is_acked = quorum.is_reached();
    assert!(
        !is_acked || 2 * complete_count > buckets_count,
        "the write was acknowledged but is in only {complete_count} of {buckets_count} buckets"
    );
    assert!(
        is_acked || severity == FaultSeverity::Severe,
        "the write was not acknowledged under mild faults; it is in {complete_count} of {buckets_count} buckets"
    );
    WriteThroughResult { buckets, is_acked }
}

impl FaultyZone {
    fn inner(&self) -> MutexGuard<'_, (BTreeMap<String, Bytes>, Vec<InjectedPutOutcome>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sink for FaultyZone {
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
