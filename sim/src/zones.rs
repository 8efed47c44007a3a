//! Simulated write-through to the buckets of a storage class. It runs the real conditional PUT and zone quorum code
//! under injected faults.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tiering::{Failure, Name, Quorum, Sink, at_once, create};

use crate::rng::Rng;

/// Severity of the injected bucket faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Weather {
    /// Faults that must not prevent an ack: first attempts fail, or one of three zones is down.
    Mild,
    /// Most buckets are down or lose their responses.
    Rough,
}

/// The result of a write-through.
#[derive(Debug)]
pub(crate) struct Written {
    /// The objects stored in each bucket.
    pub(crate) buckets: Vec<BTreeMap<String, Bytes>>,
    /// True if the write was acknowledged.
    pub(crate) is_told: bool,
}

/// The outcome of one conditional PUT attempt.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Done,
    /// The request fails with a 500, a 503 or expired credentials.
    Refused,
    /// The object is stored, but the response is lost.
    Unheard,
    /// S3's 409, which signals a concurrent writer.
    Conflict,
}

/// A bucket, and a stack of the outcomes of its next PUT attempts.
#[derive(Debug, Default)]
struct Zone(Mutex<(BTreeMap<String, Bytes>, Vec<Fate>)>);

/// Writes the objects to `buckets_count` buckets.
///
/// # Panics
///
/// Panics if the write is acknowledged without a quorum, or is not acknowledged under mild faults.
pub(crate) fn write(objects: &[(String, Bytes)], buckets_count: usize, weather: Weather, rng: &mut Rng) -> Written {
    let (mut quorum, mut buckets) = (Quorum::new(buckets_count, objects), Vec::new());
    // The exceptional zone: the only one down under mild faults, and the only one up under severe faults.
    let odd = (buckets_count > 1 && rng.one_in(2)).then(|| rng.at(buckets_count));
    for at in 0..buckets_count {
        let is_away = (odd == Some(at)) == (weather == Weather::Mild);
        let zone = Zone::default();
        for (name, object) in objects {
            let first = rng.pick(&[Fate::Done, Fate::Done, Fate::Refused, Fate::Unheard, Fate::Conflict]);
            let bad = rng.pick(&[Fate::Refused, Fate::Unheard]);
            zone.inner().1 = if is_away { vec![Fate::Refused, bad] } else { vec![Fate::Done, first] };
            let created = at_once(create(&zone, name, object.clone()));
            assert_eq!(created.is_ok(), !is_away, "a conditional PUT whose first attempt was {first:?} ended with {created:?}");
            created.iter().for_each(|()| quorum.created(at));
        }
        buckets.push(std::mem::take(&mut zone.inner().0));
    }
    let (whole_count, is_told) = (buckets.iter().filter(|has| has.len() == objects.len()).count(), quorum.is_reached());
    assert!(
        !is_told || 2 * whole_count > buckets_count,
        "the write was acknowledged but is in only {whole_count} of {buckets_count} buckets"
    );
    assert!(
        is_told || weather == Weather::Rough,
        "the write was not acknowledged under mild faults; it is in {whole_count} of {buckets_count} buckets"
    );
    Written { buckets, is_told }
}

impl Zone {
    fn inner(&self) -> MutexGuard<'_, (BTreeMap<String, Bytes>, Vec<Fate>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sink for Zone {
    async fn put_new(&self, name: &str, object: Bytes) -> Result<Name, Failure> {
        let (objects, fates) = &mut *self.inner();
        let fate = fates.pop().unwrap_or(Fate::Refused);
        let found = if objects.contains_key(name) { Name::Taken } else { Name::Free };
        if matches!(fate, Fate::Done | Fate::Unheard) {
            objects.entry(name.to_owned()).or_insert(object);
        }
        match fate {
            Fate::Done => Ok(found),
            Fate::Conflict => Ok(Name::Taken),
            Fate::Refused | Fate::Unheard => Err(Failure::NotNow(format!("{fate:?} (simulated)"))),
        }
    }

    async fn whole(&self, name: &str) -> Result<Bytes, Failure> {
        self.inner().0.get(name).cloned().ok_or_else(|| Failure::Lost(format!("{name} does not exist")))
    }
}
