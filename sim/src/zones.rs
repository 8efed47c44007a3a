//! What is written through, on its way into the buckets of its class: the real creates and the real count of zones, in bad weather.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tiering::{Failure, Name, Quorum, Sink, at_once, create};

use crate::rng::Rng;

/// How bad it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Weather {
    /// Nothing happens that may keep an append from being acknowledged: first attempts fail, one of three zones is away.
    Mild,
    /// Most buckets are away, or say nothing of what they do.
    Rough,
}

/// What has come of it.
#[derive(Debug)]
pub(crate) struct Written {
    /// What each bucket has got.
    pub(crate) buckets: Vec<BTreeMap<String, Bytes>>,
    /// Whether those who wait are told that it is there.
    pub(crate) is_told: bool,
}

/// What becomes of a create.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Done,
    /// A 500, a 503, credentials that have expired.
    Refused,
    /// It is done, and the answer is lost.
    Unheard,
    /// S3's 409: somebody else seems to be at it.
    Conflict,
}

/// A bucket, and what becomes of the next creates, the last one first.
#[derive(Debug, Default)]
struct Zone(Mutex<(BTreeMap<String, Bytes>, Vec<Fate>)>);

/// Has objects come to so many buckets.
///
/// # Panics
/// When more is told than is there, or less than could be.
pub(crate) fn write(objects: &[(String, Bytes)], buckets_count: usize, weather: Weather, rng: &mut Rng) -> Written {
    let (mut quorum, mut buckets) = (Quorum::new(buckets_count, objects), Vec::new());
    // The one that is away in mild weather, and the only one that is not in rough.
    let odd = (buckets_count > 1 && rng.one_in(2)).then(|| rng.at(buckets_count));
    for at in 0..buckets_count {
        let is_away = (odd == Some(at)) == (weather == Weather::Mild);
        let zone = Zone::default();
        for (name, object) in objects {
            let first = rng.pick(&[Fate::Done, Fate::Done, Fate::Refused, Fate::Unheard, Fate::Conflict]);
            let bad = rng.pick(&[Fate::Refused, Fate::Unheard]);
            zone.inner().1 = if is_away { vec![Fate::Refused, bad] } else { vec![Fate::Done, first] };
            let created = at_once(create(&zone, name, object.clone()));
            assert_eq!(created.is_ok(), !is_away, "a create that was {first:?} at first ends with {created:?}");
            created.iter().for_each(|()| quorum.created(at));
        }
        buckets.push(std::mem::take(&mut zone.inner().0));
    }
    let (whole_count, is_told) = (buckets.iter().filter(|has| has.len() == objects.len()).count(), quorum.is_reached());
    assert!(
        !is_told || 2 * whole_count > buckets_count,
        "it is acknowledged, and in {whole_count} of {buckets_count} buckets"
    );
    assert!(
        is_told || weather == Weather::Rough,
        "it is not acknowledged, and in {whole_count} of {buckets_count} buckets"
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
        self.inner().0.get(name).cloned().ok_or_else(|| Failure::Lost(format!("{name} is not there")))
    }
}
