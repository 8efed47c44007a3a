//! What raft may know of our log: terms, indices and descriptors. The bytes stay in the shard's log.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use raft::prelude::{ConfState, Entry, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

use crate::entry::EntryHead;
use crate::message::{ENTRY_BYTES, entry_of, head_of};

/// The tail of a group's log behind what was applied.
///
/// Invariant: `entries` are dense, the first has index `truncated_index + 1`.
#[derive(Debug)]
pub(crate) struct LogView {
    hard_state: raft::prelude::HardState,
    members: ConfState,
    truncated_index: u64,
    truncated_term: u64,
    /// Not as the kernel has them, which takes four times the memory.
    entries: VecDeque<EntryHead>,
    /// Replicas that lack entries which are not here any more. The kernel asks for what to send them instead.
    lacking: RefCell<BTreeSet<u64>>,
}

impl LogView {
    pub(crate) fn new(
        hard_state: raft::prelude::HardState,
        members: ConfState,
        truncated_index: u64,
        truncated_term: u64,
    ) -> Self {
        Self {
            hard_state,
            members,
            truncated_index,
            truncated_term,
            entries: VecDeque::new(),
            lacking: RefCell::default(),
        }
    }

    pub(crate) const fn members(&self) -> &ConfState {
        &self.members
    }

    /// Index and term of the last entry that is not here any more.
    pub(crate) const fn truncated(&self) -> (u64, u64) {
        (self.truncated_index, self.truncated_term)
    }

    /// Replicas that were found to lack something since the last call.
    pub(crate) fn take_lacking(&mut self) -> BTreeSet<u64> {
        std::mem::take(self.lacking.get_mut())
    }

    /// A replica lacks what is not here any more.
    pub(crate) fn lacks(&mut self, replica: u64) {
        self.lacking.get_mut().insert(replica);
    }

    fn end(&self) -> u64 {
        self.truncated_index + self.entries.len() as u64 + 1
    }

    /// Adds entries that raft wants to have stored. They may replace a suffix that was never committed.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.truncated_index, "applied entries are never replaced");
        assert!(first.index <= self.end(), "the log has no hole");
        self.entries.truncate(position(first.index - self.truncated_index - 1));
        self.entries.extend(entries.iter().map(head_of));
    }

    /// Forgets entries up to `index`: they are applied, and whoever needs them reads the shard's log.
    pub(crate) fn truncate_to(&mut self, index: u64) {
        assert!(index < self.end(), "only what is there can be forgotten");
        while self.truncated_index < index {
            let entry = self.entries.pop_front().expect("entries are dense up to their end");
            self.truncated_index = entry.index;
            self.truncated_term = entry.term;
        }
        // Retention for a snapshot can grow the buffer far beyond its usual size.
        if self.entries.capacity() > 4 * self.entries.len().max(4096) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }
}

impl Storage for LogView {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.members.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.end(), "raft asks only for what it stored");
        let range = position(low - self.truncated_index - 1)..position(high - self.truncated_index - 1);
        // What counts is what travels beside the entries.
        let mut left = max_size.into().unwrap_or(u64::MAX);
        let fits = |(at, entry): &(usize, &EntryHead)| {
            let bytes =
                u64::from(entry.descriptor.map_or(0, |descriptor| descriptor.frames_bytes)) + ENTRY_BYTES as u64;
            let fits = *at == 0 || bytes <= left;
            left = left.saturating_sub(bytes);
            fits
        };
        Ok(self.entries.range(range).enumerate().take_while(fits).map(|(_, entry)| entry_of(entry)).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated_index {
            return Ok(self.truncated_term);
        }
        if index < self.truncated_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let entry = self.entries.get(position(index - self.truncated_index - 1));
        entry.map(|e| e.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.end() - 1)
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.lacking.borrow_mut().insert(to);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

/// A distance within the entries kept in memory.
fn position(distance: u64) -> usize {
    usize::try_from(distance).expect("entries in memory are counted by usize")
}
