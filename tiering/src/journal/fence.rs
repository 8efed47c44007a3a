//! Epoch-based fencing of journal writers, using conditional PUT in one or three buckets.
//!
//! An owner acquires an epoch by creating slot 0 of that epoch in a majority of the buckets. It then fills the
//! following slots in order, each only after a majority has stored the previous one.
//!
//! The next owner *seals* the epoch: it creates a fence (an empty object) in the first slot that is free in a majority.
//! Any two majorities intersect, so nothing was or ever will be committed from that slot on. An object found in even
//! one bucket may have been committed, so it is treated as committed.
//!
//! Fences and slot 0 are never deleted, because a paused owner may resume at any time.
//! See docs/contributors/design/tier.md#storage-classes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::JournalLocation;
use super::copies::{Bundle, bundle_of};
use super::format::{JournalObject, Slot};
use crate::bucket::Bucket;
use crate::conditional_put::{Sink as _, create_or_read};
use crate::lookup::TierError;
use crate::zones::Zones;

/// The slots of a journal.
#[derive(Debug)]
pub(super) struct Slots {
    zones: Zones,
    folder: String,
}

/// The size in bytes of each slot's object, for each bucket that responded to a listing.
#[derive(Debug)]
pub(super) struct SlotListing(BTreeMap<usize, BTreeMap<Slot, u64>>);

impl SlotListing {
    /// Returns the number of buckets that responded with an empty listing.
    pub(super) fn empty_count(&self) -> usize {
        self.0.values().filter(|slots| slots.is_empty()).count()
    }

    /// Returns the number of buckets that responded.
    pub(super) fn zones_count(&self) -> usize {
        self.0.len()
    }

    /// Returns the listing of one bucket that has all objects, so that reads with it repair nothing.
    pub(super) fn merge(self) -> Self {
        Self(BTreeMap::from([(0, self.filled().map(|slot| (slot, self.bytes(slot))).collect())]))
    }

    /// Returns the slots that contain journal objects. A slot appears once for each bucket that has it.
    pub(super) fn filled(&self) -> impl Iterator<Item = Slot> + '_ {
        self.0.keys().flat_map(|zone| self.filled_in(*zone))
    }

    /// Returns the slots that contain journal objects in the bucket with index `zone`.
    pub(super) fn filled_in(&self, zone: usize) -> impl Iterator<Item = Slot> + '_ {
        let slots = self.0.get(&zone).into_iter().flatten();
        slots.filter(|(slot, bytes)| slot.number > 0 && **bytes > 0).map(|(slot, _)| *slot)
    }

    pub(super) fn bytes(&self, slot: Slot) -> u64 {
        self.0.values().filter_map(|slots| slots.get(&slot).copied()).max().unwrap_or(0)
    }

    /// Returns the indexes of the buckets that have no object in `slot`.
    pub(super) fn zones_missing(&self, slot: Slot) -> Vec<usize> {
        self.0.iter().filter(|(_, slots)| !slots.contains_key(&slot)).map(|(zone, _)| *zone).collect()
    }

    fn all(&self) -> impl Iterator<Item = (Slot, u64)> + '_ {
        self.0.values().flatten().map(|(slot, bytes)| (*slot, *bytes))
    }
}

impl Slots {
    pub(super) const fn new(zones: Zones, folder: String) -> Self {
        Self { zones, folder }
    }

    pub(super) fn buckets(&self) -> &[Bucket] {
        self.zones.buckets()
    }

    pub(super) fn name(&self, Slot { epoch, number }: Slot) -> String {
        format!("{}/{epoch:08x}-{number:016x}", self.folder)
    }

    /// Lists the slots in at least a majority of the buckets.
    pub(super) async fn list(&self) -> Result<SlotListing, TierError> {
        let list = |bucket: Bucket| {
            let folder = self.folder.clone();
            async move {
                let objects = bucket.list_sizes(&folder).await?.into_iter();
                Ok(objects.filter_map(|(name, bytes)| Some((parse_slot_name(&name)?, bytes))).collect())
            }
        };
        self.query_majority(self.buckets().len(), list).await.map(SlotListing)
    }

    /// Acquires an epoch that is greater than every listed epoch and than `known`.
    pub(super) async fn claim_epoch(&self, listed: &SlotListing, known: u64, nonce: u64) -> Result<u64, TierError> {
        let epoch = listed.all().map(|(slot, _)| slot.epoch).fold(known, u64::max) + 1;
        self.fill(Slot { epoch, number: 0 }, nonce.to_le_bytes().to_vec().into()).await.map(|()| epoch)
    }

    /// Stores an object in a majority of the buckets.
    pub(super) async fn fill(&self, slot: Slot, object: Bytes) -> Result<(), TierError> {
        self.zones.create(&self.name(slot), object).await.map_err(|failure| match failure {
            TierError::Lost(_) => self.taken_over_error(),
            TierError::Unavailable(_) => failure,
        })
    }

    /// Checks that a majority of the buckets has no fence in `slot`.
    pub(super) async fn check_not_fenced(&self, slot: Slot) -> Result<(), TierError> {
        let is_free = |bucket: Bucket| {
            let name = self.name(slot);
            async move {
                match bucket.get_object(&name).await {
                    Ok(_) => Ok(false),
                    Err(TierError::Lost(_)) => Ok(true),
                    Err(failure @ TierError::Unavailable(_)) => Err(failure),
                }
            }
        };
        if self.query_majority(0, is_free).await?.values().all(|is_free| *is_free) {
            Ok(())
        } else {
            Err(self.taken_over_error())
        }
    }

    /// Tries to put a fence into a slot. Returns the journal object if any bucket has one there, or `None` if a
    /// majority has the fence.
    async fn fence(&self, slot: Slot, responses_count: usize) -> Result<Option<JournalObject>, TierError> {
        let put = |bucket: Bucket| {
            let name = self.name(slot);
            async move { create_or_read(&bucket, &name, &Bytes::new()).await.map(Option::unwrap_or_default) }
        };
        let found: Vec<_> = self
            .query_majority(responses_count, put)
            .await?
            .into_values()
            .filter(|object| !object.is_empty())
            .collect();
        match found.iter().find_map(JournalObject::decode) {
            None if !found.is_empty() => Err(self.corrupt_error(slot)),
            contents => Ok(contents),
        }
    }

    /// Reads a committed object, with read repair: the object is copied to the buckets that lack it, because a
    /// different bucket may be lost next.
    pub(super) async fn read(&self, slot: Slot, missing_zones: &[usize]) -> Result<JournalObject, TierError> {
        let name = self.name(slot);
        let mut reads = JoinSet::new();
        let mut buckets = self.buckets().iter().enumerate().filter(|(zone, _)| !missing_zones.contains(zone));
        let mut last_error = TierError::Lost(format!("{name} is missing"));
        // An unreachable bucket may have an intact copy.
        let mut outage = None;
        loop {
            // Try the next bucket if this one fails or stalls.
            let has_next = buckets.next().is_some_and(|(_, bucket)| {
                let bucket = bucket.clone();
                let name = name.clone();
                reads.spawn(async move { bucket.get_object(&name).await });
                true
            });
            let read = if has_next {
                tokio::time::timeout(HEDGE_DELAY, reads.join_next()).await
            } else {
                Ok(reads.join_next().await)
            };
            match read {
                Ok(None) => return Err(outage.unwrap_or(last_error)),
                Ok(Some(Ok(Ok(object)))) => {
                    let Some(contents) = JournalObject::decode(&object) else {
                        last_error = self.corrupt_error(slot);
                        continue;
                    };
                    for zone in missing_zones {
                        // The repair is best effort.
                        let _ = tokio::time::timeout(GRACE, self.buckets()[*zone].put_if_absent(&name, object.clone()))
                            .await;
                    }
                    return Ok(contents);
                }
                Ok(Some(Ok(Err(failure @ TierError::Lost(_))))) => last_error = failure,
                Ok(Some(Ok(Err(failure @ TierError::Unavailable(_))))) => outage = Some(failure),
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
    }

    /// Sends a request to every bucket and returns the responses of at least a majority.
    ///
    /// Waits up to [`GRACE`] longer to collect `preferred_count` responses. A bucket that has lost all of its objects
    /// also responds, and it must not outvote the only bucket that has an object.
    async fn query_majority<T: Send + 'static, F: Future<Output = Result<T, TierError>> + Send + 'static>(
        &self,
        preferred_count: usize,
        send_request: impl Fn(Bucket) -> F,
    ) -> Result<BTreeMap<usize, T>, TierError> {
        let mut requests = JoinSet::new();
        for (zone, bucket) in self.buckets().iter().enumerate() {
            let request = send_request(bucket.clone());
            requests.spawn(async move { request.await.map(|response| (zone, response)) });
        }
        let mut responses = BTreeMap::new();
        let mut last_error = TierError::Unavailable("no bucket responded".to_owned());
        while 2 * responses.len() <= self.buckets().len() {
            match requests.join_next().await {
                Some(Ok(Ok((zone, response)))) => drop(responses.insert(zone, response)),
                Some(Ok(Err(failure))) => last_error = TierError::Unavailable(failure.to_string()),
                Some(Err(_)) => {}
                None => return Err(last_error),
            }
        }
        let deadline = Instant::now() + GRACE;
        while responses.len() < preferred_count
            && let Ok(Some(joined)) = timeout_at(deadline, requests.join_next()).await
        {
            responses.extend(joined.ok().and_then(Result::ok));
        }
        Ok(responses)
    }

    fn taken_over_error(&self) -> TierError {
        TierError::Lost(format!("{}: another node has taken over the journal", self.folder))
    }

    fn corrupt_error(&self, slot: Slot) -> TierError {
        TierError::Lost(format!("{} is corrupt or was written by a newer version", self.name(slot)))
    }
}

impl JournalLocation {
    /// Seals the epochs before `ours`, newest first, and stops at the first epoch that has an object. The owner of that
    /// epoch has already sealed all older ones.
    ///
    /// Returns the last object of that epoch and a fresh listing.
    pub(super) async fn seal(
        &self,
        listed: &SlotListing,
        bundles: &[Bundle],
        ours: u64,
    ) -> Result<(Option<JournalObject>, SlotListing), TierError> {
        let mut fences = BTreeMap::new();
        let mut last = None;
        for epoch in (1..ours).rev() {
            let fence;
            (fence, last) = self.seal_epoch(listed, bundles, epoch).await?;
            fences.insert(epoch, fence);
            if last.is_some() {
                break;
            }
        }
        // The listing may have been so stale that its last object has since been deleted. The fence is then behind the
        // owner and does not stop it.
        let listed = self.slots.list().await?;
        if listed.filled().any(|slot| fences.get(&slot.epoch).is_some_and(|fence| slot.number > *fence)) {
            return Err(TierError::Unavailable(format!(
                "{}: the previous owner kept writing during the takeover",
                self.folder
            )));
        }
        Ok((last, listed))
    }

    /// Seals one epoch. Returns the highest slot number that was fenced, and the epoch's last object.
    async fn seal_epoch(
        &self,
        listed: &SlotListing,
        bundles: &[Bundle],
        epoch: u64,
    ) -> Result<(u64, Option<JournalObject>), TierError> {
        let responses_count = listed.zones_count();
        let committed = listed.filled().chain(bundles.iter().map(|bundle| bundle.last()));
        let filled = committed.filter(|slot| slot.epoch == epoch).map(|slot| slot.number).max();
        // Skip ahead with a growing stride to overtake an owner that is still writing.
        let mut fence = filled.unwrap_or(0) + 1;
        let mut stride = 1;
        while self.fence(Slot { epoch, number: fence }, bundles, responses_count).await?.is_some() {
            fence += stride;
            stride = STRIDE_MAX.min(2 * stride);
        }
        for number in (1..fence).rev() {
            if fence - number > 2 * STRIDE_MAX {
                return Err(TierError::Unavailable(format!(
                    "{}: the latest journal objects were deleted during the takeover",
                    self.folder
                )));
            }
            if let Some(last) = self.fence(Slot { epoch, number }, bundles, responses_count).await? {
                return Ok((fence, Some(last)));
            }
        }
        Ok((fence, None))
    }

    /// Like [`Slots::fence`]. A slot with a copy was committed, so its object cannot be absent.
    async fn fence(
        &self,
        slot: Slot,
        bundles: &[Bundle],
        responses_count: usize,
    ) -> Result<Option<JournalObject>, TierError> {
        let bundle = bundle_of(bundles, slot);
        let error = match self.slots.fence(slot, responses_count).await {
            Ok(None) if bundle.is_some() => TierError::Lost(format!("{} is missing or empty", self.slots.name(slot))),
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        self.read_instead(slot, bundle, error).await.map(Some)
    }
}

fn parse_slot_name(name: &str) -> Option<Slot> {
    let (epoch, number) = name.split_once('-')?;
    // Real numbers never reach this bound, and it keeps later additions from overflowing.
    let parsed = |digits| u64::from_str_radix(digits, 16).ok().filter(|number| *number < 1 << 62);
    Some(Slot { epoch: parsed(epoch)?, number: parsed(number)? })
}

/// Maximum number of slots skipped in one step while overtaking an owner.
const STRIDE_MAX: u64 = 16;
/// Time to wait for the remaining bucket after a majority has responded.
const GRACE: Duration = Duration::from_secs(1);
/// Delay after which a read is also sent to another bucket.
const HEDGE_DELAY: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faulty_store::{Fault, FaultyStore};

    #[tokio::test(start_paused = true)]
    async fn fence_survives_a_conflict_with_its_own_repeated_put() {
        let (store, bucket) = FaultyStore::bucket();
        let slots = Slots::new(Zones::new(vec![bucket]), "journal".to_owned());
        let slot = Slot { epoch: 1, number: 1 };
        store.inject_next(&[Fault::Conflict]);
        assert!(matches!(slots.fence(slot, 1).await, Ok(None)));
        assert!(matches!(slots.check_not_fenced(slot).await, Err(TierError::Lost(_))));
    }
}
