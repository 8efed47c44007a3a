//! Pending keyed rows: the leader's overlay of writes that are not applied yet, and their queue for the log.
//!
//! A coordinator cannot wait for space in the open extent, because its volatile state has already changed when it
//! returns. Its writes therefore become visible at once, and are staged later, in order. Writes are numbered from 1, so
//! that a response can wait for the last write that it may depend on.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use model::pool::Usage;
use model::{BasinId, Holder};
use registry::store::{RowKind, RowStore, WRITE_BYTES_MAX, WRITE_ROWS_MAX, holder_of, with_holder};

use super::{KeyedRows, ROW_OVERHEAD_BYTES, basin_of, is_held, row_holder, row_memory_bytes};
use crate::format::keyed_rows::{RowChange, change_bytes};

/// The writes of one leader that are not applied yet.
#[derive(Debug, Default)]
pub(crate) struct PendingRows {
    /// The latest pending value of each changed key, with the number of its write.
    overlay: BTreeMap<Bytes, (u64, Option<Bytes>)>,
    /// The writes that wait for space in the open extent, oldest first.
    queue: VecDeque<Vec<RowChange>>,
    /// The basins whose rows a pending entry drops.
    dropping: BTreeSet<BasinId>,
    last_write: u64,
    last_applied: u64,
    /// The approximate memory of the pending writes, in bytes.
    memory: Usage,
}

/// The party on whose behalf a coordinator writes rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowWriter {
    pub(crate) holder: Holder,
    /// The memory by which the rows may grow before they count as full, in bytes.
    pub(crate) room_bytes: usize,
}

impl RowWriter {
    /// The server itself, in a call that no limit applies to.
    pub(crate) const UNLIMITED: Self = Self { holder: Holder::ANONYMOUS, room_bytes: usize::MAX };
}

impl PendingRows {
    /// Returns the number of the latest write.
    pub(crate) const fn last_write(&self) -> u64 {
        self.last_write
    }

    /// Returns the number of the latest write that has left the queue.
    pub(crate) fn last_staged(&self) -> u64 {
        self.last_write - self.queue.len() as u64
    }

    /// Returns the number of the latest applied write.
    pub(crate) const fn last_applied(&self) -> u64 {
        self.last_applied
    }

    /// Returns the approximate memory of the pending writes, in bytes.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.memory.total()
    }

    /// Returns [`Self::memory_bytes`] for each holder.
    pub(crate) const fn memory(&self) -> &Usage {
        &self.memory
    }

    /// Starts a call into a coordinator.
    pub(crate) const fn begin<'a>(&'a self, applied: &'a KeyedRows, writer: RowWriter) -> Transaction<'a> {
        Transaction { applied, pending: self, writer, changes: BTreeMap::new(), reads_count: Cell::new(0) }
    }

    /// Makes changes visible and queues them. They become one write unless they exceed the limits of a write.
    ///
    /// # Panics
    /// Panics if a single row exceeds [`WRITE_BYTES_MAX`].
    pub(crate) fn push(&mut self, changes: Vec<RowChange>) {
        let mut write = Vec::new();
        let mut write_bytes = 0;
        for change in changes {
            let bytes = change_bytes(&change);
            assert!(bytes <= WRITE_BYTES_MAX, "a coordinator must limit the size of its rows");
            if write.len() == WRITE_ROWS_MAX || write_bytes + bytes > WRITE_BYTES_MAX {
                self.push_write(std::mem::take(&mut write));
                write_bytes = 0;
            }
            write.push(change);
            write_bytes += bytes;
        }
        if !write.is_empty() {
            self.push_write(write);
        }
    }

    fn push_write(&mut self, write: Vec<RowChange>) {
        self.last_write += 1;
        for change @ (key, value) in &write {
            self.memory.take(row_holder(key, value.as_ref()), change_memory_bytes(change));
            self.overlay.insert(key.clone(), (self.last_write, value.clone()));
        }
        self.queue.push_back(write);
    }

    /// Returns the write that must be staged next.
    pub(crate) fn next_queued(&self) -> Option<&[RowChange]> {
        self.queue.front().map(Vec::as_slice)
    }

    /// Removes the next write from the queue. The caller must stage it.
    pub(crate) fn pop_queued(&mut self) -> Option<Vec<RowChange>> {
        self.queue.pop_front()
    }

    /// Records that the oldest staged write has been applied.
    pub(crate) fn on_applied(&mut self, write: &[RowChange]) {
        assert!(self.last_applied < self.last_staged(), "a leader applies only the writes that it has staged");
        self.last_applied += 1;
        for change @ (key, value) in write {
            self.memory.release(row_holder(key, value.as_ref()), change_memory_bytes(change));
            if self.overlay.get(key).is_some_and(|(number, _)| *number == self.last_applied) {
                self.overlay.remove(key);
            }
        }
    }

    /// Hides the rows of a basin until their drop is applied. Returns false if the basin has none.
    ///
    /// # Panics
    /// Panics if writes are queued, because they would follow the drop in the log.
    pub(crate) fn drop_basin(&mut self, applied: &KeyedRows, basin: BasinId) -> bool {
        assert!(self.queue.is_empty(), "queued writes must be staged before a drop");
        let rows = self.begin(applied, RowWriter::UNLIMITED);
        let has_rows = RowKind::ALL.iter().any(|kind| !rows.scan(&kind.prefix(basin), None, 1).is_empty());
        has_rows && self.dropping.insert(basin)
    }

    /// Records that the drop of a basin's rows has been applied.
    pub(crate) fn on_basin_dropped(&mut self, basin: BasinId) {
        self.dropping.remove(&basin);
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check(&self) {
        let pending = self.last_applied + 1..=self.last_write;
        assert!(self.overlay.values().all(|(number, _)| pending.contains(number)), "overlay rows must be pending");
        assert_eq!(pending.is_empty(), self.memory_bytes() == 0, "exactly the pending writes must be counted");
    }

    fn get<'a>(&'a self, applied: &'a KeyedRows, key: &[u8]) -> Option<&'a Bytes> {
        let value = self.overlay.get(key).map_or_else(|| applied.get(key), |(_, value)| value.as_ref());
        value.filter(|_| self.is_visible(basin_of(key)))
    }

    fn range<'a>(&'a self, applied: &'a KeyedRows, start: Bound<&'a [u8]>) -> impl Iterator<Item = Version<'a>> {
        let overlay = self.overlay.range::<[u8], _>((start, Bound::Unbounded));
        let overlay = overlay.map(|(key, (_, value))| (key, value.as_ref().filter(|_| self.is_visible(basin_of(key)))));
        let applied = applied.range(start, |basin| self.is_visible(basin));
        merge(overlay, applied.map(|(key, value)| (key, Some(value))))
    }

    fn is_visible(&self, basin: BasinId) -> bool {
        !self.dropping.contains(&basin)
    }
}

/// The rows as one call into a coordinator sees them. Dropping it discards the writes of that call.
#[derive(Debug)]
pub(crate) struct Transaction<'a> {
    applied: &'a KeyedRows,
    pending: &'a PendingRows,
    writer: RowWriter,
    changes: BTreeMap<Bytes, Option<Bytes>>,
    reads_count: Cell<u64>,
}

impl Transaction<'_> {
    /// Returns the number of rows that the call has read or written.
    pub(crate) fn accessed_count(&self) -> u64 {
        self.reads_count.get() + self.changes.len() as u64
    }

    /// Returns the changes that have an effect. They are copies, so they do not pin the buffer of a request.
    pub(crate) fn finish(self) -> Vec<RowChange> {
        let changes = self.changes.iter().filter(|(key, value)| self.pending.get(self.applied, key) != value.as_ref());
        changes
            .map(|(key, value)| (Bytes::copy_from_slice(key), value.as_deref().map(Bytes::copy_from_slice)))
            .collect()
    }

    fn current(&self, key: &[u8]) -> Option<&Bytes> {
        self.changes.get(key).map_or_else(|| self.pending.get(self.applied, key), Option::as_ref)
    }

    fn count_read(&self) {
        self.reads_count.set(self.reads_count.get() + 1);
    }
}

impl RowStore for Transaction<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.count_read();
        self.current(key).cloned()
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, Bytes)> {
        let start = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let own = self.changes.range::<[u8], _>((start, Bound::Unbounded)).map(|(key, value)| (key, value.as_ref()));
        let versions = merge(own, self.pending.range(self.applied, start)).inspect(|_| self.count_read());
        let versions = versions.take_while(|(key, _)| key.starts_with(prefix));
        versions.filter_map(|(key, value)| Some((key.clone(), value?.clone()))).take(limit).collect()
    }

    fn put(&mut self, key: Bytes, mut value: Bytes) {
        let previous = self.current(&key);
        if is_held(&key) && holder_of(&value) == Holder::ANONYMOUS {
            let holder = previous.map_or(Holder::ANONYMOUS, |previous| holder_of(previous));
            value = with_holder(holder.after_change_by(self.writer.holder), value);
        }
        let added_bytes = row_memory_bytes(&key, Some(&value)).saturating_sub(row_memory_bytes(&key, previous));
        self.writer.room_bytes = self.writer.room_bytes.saturating_sub(added_bytes);
        self.changes.insert(key, Some(value));
    }

    fn remove(&mut self, key: Bytes) {
        self.changes.insert(key, None);
    }

    fn is_full(&self) -> bool {
        self.writer.room_bytes == 0
    }

    fn holder(&self) -> Holder {
        self.writer.holder
    }
}

/// A key with its value in one layer, or with `None` if that layer removes it.
type Version<'a> = (&'a Bytes, Option<&'a Bytes>);

/// Merges two layers in key order. The newer layer wins where both have a key.
fn merge<'a>(
    newer: impl Iterator<Item = Version<'a>>,
    older: impl Iterator<Item = Version<'a>>,
) -> impl Iterator<Item = Version<'a>> {
    let mut newer = newer.peekable();
    let mut older = older.peekable();
    std::iter::from_fn(move || match newer.peek().zip(older.peek()).map(|(new, old)| new.0.cmp(old.0)) {
        Some(Ordering::Less) => newer.next(),
        Some(Ordering::Greater) => older.next(),
        Some(Ordering::Equal) => older.next().and(newer.next()),
        None => newer.next().or_else(|| older.next()),
    })
}

fn change_memory_bytes(change: &RowChange) -> usize {
    ROW_OVERHEAD_BYTES + change_bytes(change)
}
