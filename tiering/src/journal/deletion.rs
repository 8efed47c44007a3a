//! Deletes the objects that a journal has released, and finishes failed deletions later.
//!
//! No owner references a released object again, so its deletion is safe at any later time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::task::JoinSet;

use super::format::Slot;
use super::{Journal, JournalLocation};
use crate::bucket::Bucket;

/// The names of objects, by the bucket that has them.
pub(super) type Objects = BTreeMap<Holder, Vec<String>>;

/// One of the buckets of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Zone(usize),
    Home,
}

/// The objects whose deletion has failed. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Undeleted(Arc<Mutex<Objects>>);

impl Journal {
    /// Returns true if objects wait for [`Journal::finish_deletions`].
    #[must_use]
    pub fn has_failed_deletions(&self) -> bool {
        !self.undeleted.objects().is_empty()
    }

    /// Repeats the deletions that have failed.
    pub fn finish_deletions(&self) -> impl Future<Output = ()> + use<> {
        let location = Arc::clone(&self.location);
        let undeleted = self.undeleted.clone();
        async move {
            let objects = std::mem::take(&mut *undeleted.objects());
            location.delete(objects, &undeleted).join_all().await;
        }
    }
}

impl JournalLocation {
    /// Returns the slots that `slots` returns for each zone index, and the objects `parts` of the home bucket.
    pub(super) fn objects(&self, slots: impl Fn(usize) -> Vec<Slot>, parts: Vec<String>) -> Objects {
        let names = |zone| slots(zone).into_iter().map(|slot| self.slots.name(slot)).collect::<Vec<_>>();
        let zones = (0..self.slots.buckets().len()).map(|zone| (Holder::Zone(zone), names(zone)));
        zones.chain([(Holder::Home, parts)]).filter(|(_, names)| !names.is_empty()).collect()
    }

    /// Starts a task for each bucket, which returns true if it has deleted all of its `objects`. It adds the others to
    /// `undeleted`.
    pub(super) fn delete(&self, objects: Objects, undeleted: &Undeleted) -> JoinSet<bool> {
        let delete = |(holder, names)| {
            let bucket = match holder {
                Holder::Zone(zone) => self.slots.buckets()[zone].clone(),
                Holder::Home => self.home.clone(),
            };
            let undeleted = undeleted.clone();
            async move {
                let remaining = delete_all(bucket, names).await;
                let is_complete = remaining.is_empty();
                if !is_complete {
                    undeleted.add(holder, remaining);
                }
                is_complete
            }
        };
        objects.into_iter().map(delete).collect()
    }
}

impl Undeleted {
    fn add(&self, holder: Holder, names: Vec<String>) {
        let mut objects = self.objects();
        let all = objects.entry(holder).or_default();
        all.extend(names.into_iter().take(UNDELETED_MAX - all.len()));
    }

    fn objects(&self) -> MutexGuard<'_, Objects> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Deletes batches from the end of `names`, until one fails. Returns the remaining names, with that batch first, so that
/// it cannot block the others.
async fn delete_all(bucket: Bucket, mut names: Vec<String>) -> Vec<String> {
    while !names.is_empty() {
        let start = names.len().saturating_sub(BATCH_OBJECTS_MAX);
        let batch: Vec<_> = names[start..].iter().map(String::as_str).collect();
        if bucket.delete_batch(&batch).await.is_err() {
            names.rotate_left(start);
            break;
        }
        names.truncate(start);
    }
    names
}

/// The most objects that Azure deletes in one request. S3 allows 1,000.
const BATCH_OBJECTS_MAX: usize = 256;
/// The failed deletions that are remembered for each bucket. [`Journal::prune`] finds further ones.
const UNDELETED_MAX: usize = 16_384;
