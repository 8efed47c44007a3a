//! Keyed rows: the ordered map of byte strings in which a Raft group stores the state of its coordinators.
//!
//! Rows change only by blind puts and removes. Replaying entries over a fuzzy checkpoint or snapshot therefore needs no
//! per-row version: the last change to each key wins, whatever the starting value was.
//!
//! A key starts with its kind and its basin. The rows are partitioned by that prefix, so that a basin's rows can be
//! detached in one short step. Their memory is freed afterwards, in slices.

pub(crate) mod pending;

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use model::planted_bugs::planted;
use model::pool::Usage;
use model::{BasinId, Holder};
use registry::store::{RowKind, holder_of};

use crate::changed_keys::ChangedKeys;
use crate::consumers::Installations;
use crate::format::keyed_rows::RowChange;

/// The applied rows of one group.
#[derive(Debug, Default)]
pub(crate) struct KeyedRows {
    /// No bucket is empty.
    buckets: BTreeMap<Prefix, Bucket>,
    /// The approximate memory of each holder's rows, in bytes.
    memory: Usage,
    /// The part of `memory` that transactional IDs take.
    ids_memory: Usage,
    /// The rows of dropped basins. They are invisible, and only wait to be freed.
    garbage: Vec<BTreeMap<Bytes, Bytes>>,
    /// The decoded rows of consumers, which every append consults.
    consumers: Installations,
    /// The keys that were put or removed. Those of a dropped basin are added when their rows are freed.
    pub(crate) changed: ChangedKeys<Bytes>,
}

/// The kind and basin with which a key starts.
type Prefix = [u8; 1 + size_of::<u64>()];

/// The rows with one prefix.
#[derive(Debug, Default)]
struct Bucket {
    rows: BTreeMap<Bytes, Bytes>,
    memory: Usage,
}

impl KeyedRows {
    pub(crate) fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    pub(crate) const fn consumers(&self) -> &Installations {
        &self.consumers
    }

    /// Returns the consumers if a named one has changed since the last call.
    pub(crate) fn changed_consumers(&mut self) -> Option<&Installations> {
        self.consumers.take_changed().then_some(&self.consumers)
    }

    /// Returns true if any basin has a row of this kind.
    pub(crate) fn has_kind(&self, kind: RowKind) -> bool {
        self.buckets.range(prefix_of(&[kind as u8])..).next().is_some_and(|([first, ..], _)| *first == kind as u8)
    }

    /// Returns the approximate memory that the rows use, in bytes.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.memory.total()
    }

    /// Returns [`Self::memory_bytes`] for each holder.
    pub(crate) const fn memory(&self) -> &Usage {
        &self.memory
    }

    /// Returns the part of [`Self::memory`] that transactional IDs take.
    pub(crate) const fn ids_memory(&self) -> &Usage {
        &self.ids_memory
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.buckets.get(&prefix_of(key))?.rows.get(key)
    }

    /// Returns the rows of one kind and basin, in key order.
    pub(crate) fn with_prefix(&self, prefix: &Prefix) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.buckets.get(prefix).into_iter().flat_map(|bucket| &bucket.rows)
    }

    /// Returns the rows whose keys are greater than `key`, in key order.
    pub(crate) fn after<'a>(&'a self, key: Option<&'a [u8]>) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
        self.range(key.map_or(Bound::Unbounded, Bound::Excluded), |_| true)
    }

    /// Returns the rows from `start` on, in key order, of the basins that `is_wanted` accepts.
    pub(crate) fn range<'a>(
        &'a self,
        start: Bound<&'a [u8]>,
        is_wanted: impl Fn(BasinId) -> bool,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
        let first = match start {
            Bound::Included(key) | Bound::Excluded(key) => prefix_of(key),
            Bound::Unbounded => Prefix::default(),
        };
        let buckets = self.buckets.range(first..).filter(move |(prefix, _)| is_wanted(basin_of(&prefix[..])));
        buckets.flat_map(move |(_, bucket)| bucket.rows.range::<[u8], _>((start, Bound::Unbounded)))
    }

    /// Puts and removes rows.
    pub(crate) fn apply(&mut self, changes: &[RowChange]) {
        for (key, value) in changes {
            planted!(self.changed.insert(key), DeltaOmitsKeyedRows => ());
            self.consumers.apply(key, value.as_deref());
            let prefix = prefix_of(key);
            let bucket = self.buckets.entry(prefix).or_default();
            let previous = match value {
                Some(value) => bucket.rows.insert(key.clone(), value.clone()),
                None => bucket.rows.remove(key),
            };
            let ids_memory = (prefix[0] == RowKind::TransactionalId as u8).then_some(&mut self.ids_memory);
            for usage in [&mut bucket.memory, &mut self.memory].into_iter().chain(ids_memory) {
                usage.take(row_holder(key, value.as_ref()), row_memory_bytes(key, value.as_ref()));
                usage.release(row_holder(key, previous.as_ref()), row_memory_bytes(key, previous.as_ref()));
            }
            if bucket.rows.is_empty() {
                self.buckets.remove(&prefix);
            }
        }
    }

    /// Removes all rows of a basin. [`Self::free_garbage`] frees their memory.
    pub(crate) fn drop_basin(&mut self, basin: BasinId) {
        self.drop_consumers(basin);
        for kind in RowKind::ALL {
            if let Some(bucket) = self.buckets.remove(&prefix_of(&kind.prefix(basin))) {
                self.memory.release_all(&bucket.memory);
                if kind == RowKind::TransactionalId {
                    self.ids_memory.release_all(&bucket.memory);
                }
                self.garbage.push(bucket.rows);
            }
        }
    }

    /// Removes the rows of a basin's consumers, which are few.
    pub(crate) fn drop_consumers(&mut self, basin: BasinId) {
        let prefix = prefix_of(&RowKind::InstalledConsumer.prefix(basin));
        let removals: Vec<RowChange> = self.with_prefix(&prefix).map(|(key, _)| (key.clone(), None)).collect();
        self.apply(&removals);
    }

    /// Removes all rows. [`Self::free_garbage`] frees their memory.
    pub(crate) fn clear(&mut self) {
        self.garbage.extend(std::mem::take(&mut self.buckets).into_values().map(|bucket| bucket.rows));
        self.memory = Usage::new();
        self.ids_memory = Usage::new();
        self.consumers.clear();
    }

    pub(crate) const fn has_garbage(&self) -> bool {
        !self.garbage.is_empty()
    }

    /// Frees up to `rows_max` rows of dropped basins, and returns their keys.
    pub(crate) fn free_garbage(&mut self, rows_max: usize) -> Vec<Bytes> {
        let mut keys = Vec::new();
        while let Some(rows) = self.garbage.last_mut().filter(|_| keys.len() < rows_max) {
            keys.extend(rows.pop_first().map(|(key, _)| key));
            if rows.is_empty() {
                self.garbage.pop();
            }
        }
        keys.iter().for_each(|key| self.changed.insert(key));
        keys
    }

    /// Returns the changes that make the keys in `(after, last]` equal to a page of a snapshot. `None` is an open end.
    ///
    /// If the range has too many local rows for one step, the changes cover only its start. The last key that they
    /// cover is then returned too, and the rest of the range must be requested again.
    pub(crate) fn changes_to_match(
        &self,
        after: Option<&[u8]>,
        last: Option<&[u8]>,
        page: Vec<RowChange>,
    ) -> (Vec<RowChange>, Option<Bytes>) {
        let local = self.after(after).take_while(|(key, _)| last.is_none_or(|last| &key[..] <= last));
        let mut changes: BTreeMap<Bytes, Option<Bytes>> =
            local.take(REPLACED_ROWS_MAX).map(|(key, _)| (key.clone(), None)).collect();
        let cut = changes.keys().next_back().filter(|_| changes.len() == REPLACED_ROWS_MAX).cloned();
        changes.extend(page.into_iter().filter(|(key, _)| cut.as_ref().is_none_or(|cut| key <= cut)));
        (changes.into_iter().filter(|(key, value)| self.get(key) != value.as_ref()).collect(), cut)
    }

    /// Panics if the memory accounting is wrong. This scans all rows, so it is meant for tests and the simulator.
    pub(crate) fn check(&self) {
        let bytes: usize = self.after(None).map(|(key, value)| row_memory_bytes(key, Some(value))).sum();
        assert_eq!(bytes, self.memory_bytes(), "every keyed row must be counted");
        assert!(self.buckets.values().all(|bucket| !bucket.rows.is_empty()), "an empty bucket must be removed");
    }
}

/// Returns the basin to which a key belongs.
fn basin_of(key: &[u8]) -> BasinId {
    let [_kind, id @ ..] = prefix_of(key);
    BasinId(u64::from_be_bytes(id))
}

/// Returns true if a key is of a kind whose rows have a holder.
fn is_held(key: &[u8]) -> bool {
    RowKind::HELD.iter().any(|kind| key.first() == Some(&(*kind as u8)))
}

/// Returns the holder towards whose share a row counts.
fn row_holder(key: &[u8], value: Option<&Bytes>) -> Holder {
    value.filter(|_| is_held(key)).map_or(Holder::ANONYMOUS, |value| holder_of(value)).or_basin(basin_of(key))
}

/// Returns the start of a key. Padding a short key with zeros preserves the order.
fn prefix_of(key: &[u8]) -> Prefix {
    std::array::from_fn(|at| key.get(at).copied().unwrap_or(0))
}

fn row_memory_bytes(key: &[u8], value: Option<&Bytes>) -> usize {
    value.map_or(0, |value| ROW_OVERHEAD_BYTES + key.len() + value.len())
}

/// The memory of a row beyond its key and value: its share of a tree node, two allocations and their reference counts.
const ROW_OVERHEAD_BYTES: usize = 192;

/// The maximum number of local rows that one page of a snapshot replaces.
const REPLACED_ROWS_MAX: usize = 4096;

#[cfg(test)]
#[path = "keyed_rows/tests.rs"]
mod tests;
