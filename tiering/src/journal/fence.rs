//! Who may write to a journal: fencing by names, in one bucket or three.
//!
//! An owner has an epoch, which it has got by creating its slot 0 in most buckets. It fills the slots behind that one after the other, each when most
//! buckets have the one before. The next owner *seals* the epoch: it creates an empty object, a fence, in the first slot that is free in most buckets.
//! Any two majorities have a bucket in common, so nothing was committed from there on, nor ever will be. What it finds in a slot may have been
//! committed, though one bucket alone show it: that counts. Fences and slots 0 are never deleted, since nobody knows how long an owner may sleep.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::contents::{Contents, Slot};
use crate::bucket::Bucket;
use crate::create::{Name, Sink as _};
use crate::find::Failure;
use crate::zones::Zones;

/// The slots of a journal.
#[derive(Debug)]
pub(super) struct Slots {
    zones: Zones,
    folder: String,
}

/// By bucket, of those that have answered: the size of each object.
#[derive(Debug)]
pub(super) struct Listed(BTreeMap<usize, BTreeMap<Slot, u64>>);

impl Listed {
    /// Returns the number of buckets that responded with an empty listing.
    pub(super) fn empty_count(&self) -> usize {
        self.0.values().filter(|slots| slots.is_empty()).count()
    }

    /// Slots in which an owner has stored something; the same may come several times.
    fn filled(&self) -> impl Iterator<Item = Slot> + '_ {
        self.0.keys().flat_map(|zone| self.filled_in(*zone))
    }

    /// Those of the bucket at this position.
    pub(super) fn filled_in(&self, zone: usize) -> impl Iterator<Item = Slot> + '_ {
        let slots = self.0.get(&zone).into_iter().flatten();
        slots.filter(|(slot, bytes)| slot.number > 0 && **bytes > 0).map(|(slot, _)| *slot)
    }

    pub(super) fn bytes(&self, slot: Slot) -> u64 {
        self.0.values().filter_map(|slots| slots.get(&slot).copied()).max().unwrap_or(0)
    }

    /// Buckets that have nothing there.
    pub(super) fn lacking(&self, slot: Slot) -> Vec<usize> {
        self.0.iter().filter(|(_, slots)| !slots.contains_key(&slot)).map(|(at, _)| *at).collect()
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

    /// What most buckets have, at least.
    pub(super) async fn list(&self) -> Result<Listed, Failure> {
        let list = |bucket: Bucket| {
            let folder = self.folder.clone();
            async move {
                let objects = bucket.sizes(&folder).await?.into_iter();
                Ok(objects.filter_map(|(name, bytes)| Some((slot_of(&name)?, bytes))).collect())
            }
        };
        self.ask(self.buckets().len(), list).await.map(Listed)
    }

    /// Gets an epoch behind all that are listed, and behind `known`.
    pub(super) async fn claim(&self, listed: &Listed, known: u64, nonce: u64) -> Result<u64, Failure> {
        let epoch = listed.all().map(|(slot, _)| slot.epoch).fold(known, u64::max) + 1;
        self.fill(Slot { epoch, number: 0 }, nonce.to_le_bytes().to_vec().into()).await.map(|()| epoch)
    }

    /// Puts an object into most buckets.
    pub(super) async fn fill(&self, slot: Slot, object: Bytes) -> Result<(), Failure> {
        self.zones.create(&[(self.name(slot), object)]).await.map_err(|failure| match failure {
            Failure::Lost(_) => self.taken_over(),
            Failure::NotNow(_) => failure,
        })
    }

    /// Makes sure that most buckets have no fence there.
    pub(super) async fn find_free(&self, slot: Slot) -> Result<(), Failure> {
        let is_free = |bucket: Bucket| {
            let name = self.name(slot);
            async move {
                match bucket.whole(&name).await {
                    Ok(_) => Ok(false),
                    Err(Failure::Lost(_)) => Ok(true),
                    Err(failure @ Failure::NotNow(_)) => Err(failure),
                }
            }
        };
        if self.ask(0, is_free).await?.values().all(|is_free| *is_free) { Ok(()) } else { Err(self.taken_over()) }
    }

    /// Seals the epochs before `ours`, down to the first that has an object: its owner has sealed those before it. Returns the last object of that,
    /// and what the buckets have now.
    pub(super) async fn seal(&self, listed: &Listed, ours: u64) -> Result<(Option<Contents>, Listed), Failure> {
        let (mut fences, mut last) = (BTreeMap::new(), None);
        for epoch in (1..ours).rev() {
            let fence;
            (fence, last) = self.seal_one(listed, epoch).await?;
            fences.insert(epoch, fence);
            if last.is_some() {
                break;
            }
        }
        // A list may be so old that its last object has been deleted since: then the fence is in nobody's way.
        let listed = self.list().await?;
        if listed.filled().any(|slot| fences.get(&slot.epoch).is_some_and(|fence| slot.number > *fence)) {
            return Err(Failure::NotNow(format!("{}: its owner has gone on meanwhile", self.folder)));
        }
        Ok((last, listed))
    }

    /// Returns the highest slot that it has put a fence in, and the last object.
    async fn seal_one(&self, listed: &Listed, epoch: u64) -> Result<(u64, Option<Contents>), Failure> {
        let heard = listed.0.len();
        let filled = listed.filled().filter(|slot| slot.epoch == epoch).map(|slot| slot.number).max();
        // An owner that is still writing is overtaken.
        let (mut fence, mut stride) = (filled.unwrap_or(0) + 1, 1);
        while self.fence(Slot { epoch, number: fence }, heard).await?.is_some() {
            fence += stride;
            stride = STRIDE_MAX.min(2 * stride);
        }
        for number in (1..fence).rev() {
            if fence - number > 2 * STRIDE_MAX {
                return Err(Failure::NotNow(format!("{}: its last objects are gone meanwhile", self.folder)));
            }
            if let Some(last) = self.fence(Slot { epoch, number }, heard).await? {
                return Ok((fence, Some(last)));
            }
        }
        Ok((fence, None))
    }

    /// Puts a fence into a slot. Returns what a bucket has there instead; `None` when most have the fence.
    async fn fence(&self, slot: Slot, heard: usize) -> Result<Option<Contents>, Failure> {
        let put = |bucket: Bucket| {
            let name = self.name(slot);
            async move {
                if bucket.put_new(&name, Bytes::new()).await? == Name::Free {
                    return Ok(Bytes::new());
                }
                // If it is not there, another create of it is under way.
                bucket.whole(&name).await.map_err(|failure| Failure::NotNow(failure.to_string()))
            }
        };
        let found: Vec<_> = self.ask(heard, put).await?.into_values().filter(|object| !object.is_empty()).collect();
        match found.iter().find_map(Contents::decode) {
            None if !found.is_empty() => Err(self.damaged(slot)),
            contents => Ok(contents),
        }
    }

    /// An object that was committed. Buckets that lack it get it: the next one that is lost may be another.
    pub(super) async fn read(&self, slot: Slot, lacking: &[usize]) -> Result<Contents, Failure> {
        let name = self.name(slot);
        let mut reads = JoinSet::new();
        let mut buckets = self.buckets().iter().enumerate().filter(|(at, _)| !lacking.contains(at));
        let mut failed = Failure::Lost(format!("{name} is missing"));
        loop {
            // The next bucket is asked when this one fails, or hangs.
            let has_next = buckets.next().is_some_and(|(_, bucket)| {
                let (bucket, name) = (bucket.clone(), name.clone());
                reads.spawn(async move { bucket.whole(&name).await });
                true
            });
            let read = if has_next {
                tokio::time::timeout(HEDGE, reads.join_next()).await
            } else {
                Ok(reads.join_next().await)
            };
            match read {
                Ok(None) => return Err(failed),
                Ok(Some(Ok(Ok(object)))) => {
                    let Some(contents) = Contents::decode(&object) else {
                        failed = self.damaged(slot);
                        continue;
                    };
                    for at in lacking {
                        // It is no worse off without.
                        let _ = tokio::time::timeout(GRACE, self.buckets()[*at].put_new(&name, object.clone())).await;
                    }
                    return Ok(contents);
                }
                Ok(Some(Ok(Err(failure)))) => failed = failure,
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
    }

    /// Asks all buckets, and returns the answers of most at least. For so many it waits a little longer: a bucket that has lost all its objects
    /// answers as well, and must not outvote the only one that has something.
    async fn ask<T: Send + 'static, F: Future<Output = Result<T, Failure>> + Send + 'static>(
        &self,
        wanted: usize,
        each: impl Fn(Bucket) -> F,
    ) -> Result<BTreeMap<usize, T>, Failure> {
        let mut asks = JoinSet::new();
        for (at, bucket) in self.buckets().iter().enumerate() {
            let asked = each(bucket.clone());
            asks.spawn(async move { asked.await.map(|answer| (at, answer)) });
        }
        let (mut answers, mut failed) = (BTreeMap::new(), Failure::NotNow("no bucket has answered".to_owned()));
        while 2 * answers.len() <= self.buckets().len() {
            match asks.join_next().await {
                Some(Ok(Ok((at, answer)))) => drop(answers.insert(at, answer)),
                Some(Ok(Err(failure))) => failed = Failure::NotNow(failure.to_string()),
                Some(Err(_)) => {}
                None => return Err(failed),
            }
        }
        let until = Instant::now() + GRACE;
        while answers.len() < wanted
            && let Ok(Some(asked)) = timeout_at(until, asks.join_next()).await
        {
            answers.extend(asked.ok().and_then(Result::ok));
        }
        Ok(answers)
    }

    fn taken_over(&self) -> Failure {
        Failure::Lost(format!("{}: another node has taken it over", self.folder))
    }

    fn damaged(&self, slot: Slot) -> Failure {
        Failure::Lost(format!("{} is damaged, or of a newer version", self.name(slot)))
    }
}

fn slot_of(name: &str) -> Option<Slot> {
    let (epoch, number) = name.split_once('-')?;
    // Nobody gets so far, and nothing that is added to them overflows.
    let parsed = |digits| u64::from_str_radix(digits, 16).ok().filter(|number| *number < 1 << 62);
    Some(Slot { epoch: parsed(epoch)?, number: parsed(number)? })
}

/// Slots that are passed over at once to get ahead of an owner.
const STRIDE_MAX: u64 = 16;
/// How long the last bucket is waited for.
const GRACE: Duration = Duration::from_secs(1);
/// After so long an object is asked of another bucket as well.
const HEDGE: Duration = Duration::from_millis(200);
