//! The in-memory Raft log that backs raft-rs's `Storage` trait.
//!
//! It holds only terms, indexes and descriptors. The frames stay in the shard's log.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use raft::prelude::{ConfState, Entry, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

use crate::entry::EntryHeader;
use crate::message::{ENTRY_BYTES, to_entry_header, to_raft_entry};

/// The suffix of a group's Raft log that has not been compacted.
///
/// Invariant: `entries` is contiguous and starts at index `truncated_index + 1`.
#[derive(Debug)]
pub(crate) struct RaftLogStorage {
    hard_state: raft::prelude::HardState,
    truncated_index: u64,
    truncated_term: u64,
    /// Stored as headers because a raft-rs `Entry` takes four times as much memory.
    entries: VecDeque<EntryHeader>,
    /// Followers that need compacted entries. Filled in when raft-rs calls `Storage::snapshot`.
    snapshot_needed: RefCell<BTreeSet<u64>>,
}

impl RaftLogStorage {
    pub(crate) fn new(hard_state: raft::prelude::HardState, truncated_index: u64, truncated_term: u64) -> Self {
        Self {
            hard_state,
            truncated_index,
            truncated_term,
            entries: VecDeque::new(),
            snapshot_needed: RefCell::default(),
        }
    }

    /// Returns whether an entry after `index` changes the configuration.
    pub(crate) fn has_configuration_after(&self, index: u64) -> bool {
        self.entries.iter().rev().take_while(|entry| entry.index > index).any(EntryHeader::is_configuration)
    }

    /// Returns the index and term of the last compacted entry.
    pub(crate) const fn truncated(&self) -> (u64, u64) {
        (self.truncated_index, self.truncated_term)
    }

    /// Returns the followers found to need a snapshot since the previous call.
    pub(crate) fn take_snapshot_needed(&mut self) -> BTreeSet<u64> {
        std::mem::take(self.snapshot_needed.get_mut())
    }

    /// Records that a follower needs compacted entries.
    pub(crate) fn mark_snapshot_needed(&mut self, replica: u64) {
        self.snapshot_needed.get_mut().insert(replica);
    }

    fn next_index(&self) -> u64 {
        self.truncated_index + self.entries.len() as u64 + 1
    }

    /// Appends entries, replacing any conflicting uncommitted suffix.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.truncated_index, "applied entries are never replaced");
        assert!(first.index <= self.next_index(), "the log has no gaps");
        self.entries.truncate(position(first.index - self.truncated_index - 1));
        self.entries.extend(entries.iter().map(to_entry_header));
    }

    /// Compacts the log up to and including `index`. These entries are applied, and remain available in the shard's
    /// log.
    pub(crate) fn compact_to(&mut self, index: u64) {
        assert!(index < self.next_index(), "cannot compact beyond the last entry");
        while self.truncated_index < index {
            let entry = self.entries.pop_front().expect("entries are contiguous up to the last index");
            self.truncated_index = entry.index;
            self.truncated_term = entry.term;
        }
        // Retention for a snapshot can grow the buffer far beyond its usual size.
        if self.entries.capacity() > 4 * self.entries.len().max(4096) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }
}

impl Storage for RaftLogStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        // `Replica` installs the members afterwards, in the same way as those of any later configuration.
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: ConfState::default() })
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
        assert!(high <= self.next_index(), "raft-rs requests only stored entries");
        let range = position(low - self.truncated_index - 1)..position(high - self.truncated_index - 1);
        // The size limit includes the frames that are sent with the entries.
        let mut remaining_bytes = max_size.into().unwrap_or(u64::MAX);
        let fits = |(at, entry): &(usize, &EntryHeader)| {
            let bytes =
                u64::from(entry.descriptor.map_or(0, |descriptor| descriptor.frames_bytes)) + ENTRY_BYTES as u64;
            let fits = *at == 0 || bytes <= remaining_bytes;
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
            fits
        };
        Ok(self.entries.range(range).enumerate().take_while(fits).map(|(_, entry)| to_raft_entry(entry)).collect())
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
        Ok(self.next_index() - 1)
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.snapshot_needed.borrow_mut().insert(to);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

/// Converts an index difference to an offset into the in-memory entries.
fn position(distance: u64) -> usize {
    usize::try_from(distance).expect("the number of in-memory entries fits in usize")
}
