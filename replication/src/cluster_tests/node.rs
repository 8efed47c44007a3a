//! A model of what the engine stores for one replica, and of what it keeps in memory.

use std::collections::VecDeque;

use crate::membership::{EntryId, MemberState, Store};
use crate::{EntryHeader, HardState, Persist, RecoveredRaftState, Replica};

pub(super) struct Node {
    pub(super) store: Store,
    pub(super) is_up: bool,
    /// The node's replica as recovery would find it.
    pub(super) disk: Option<Disk>,
    /// The replica, if the node is up and has one.
    pub(super) running: Option<Running>,
    /// The index at which the node's latest replica was added.
    pub(super) tombstone: u64,
    /// Maximum latency of a write, in microseconds.
    pub(super) write_latency_us: u64,
    pub(super) partitioned_until_us: u64,
    /// The positions of the target and of the report that the node has seen, either of which may be old.
    pub(super) target_at: usize,
    pub(super) report_at: usize,
}

#[derive(Debug, Clone)]
pub(super) struct Disk {
    pub(super) state: MemberState,
    pub(super) is_partial: bool,
    pub(super) hard_state: HardState,
    /// The entries after the checkpoint.
    pub(super) log: Log,
}

/// The entries after an applied one.
#[derive(Debug, Clone, Default)]
pub(super) struct Log {
    pub(super) applied: EntryId,
    pub(super) entries: VecDeque<EntryHeader>,
}

pub(super) struct Running {
    pub(super) replica: Replica,
    /// The unapplied entries, including those that are not durable yet.
    pub(super) log: Log,
    pub(super) committed: u64,
    pub(super) is_partial: bool,
    /// In-flight writes, each with its completion time.
    pub(super) writes: VecDeque<(u64, Persist)>,
    /// The completion time and the last entry of the snapshot that is being installed.
    pub(super) install: Option<(u64, EntryId)>,
    /// Proposals wait until this time, for a leadership transfer.
    pub(super) paused_until_us: u64,
}

impl Log {
    pub(super) fn append(&mut self, entries: &[EntryHeader]) {
        let Some(first) = entries.first() else { return };
        self.entries.truncate(usize::try_from(first.index - self.applied.index - 1).expect("few"));
        self.entries.extend(entries);
    }

    /// Removes the next entry if its index is at most `index`.
    pub(super) fn pop(&mut self, index: u64) -> Option<EntryHeader> {
        let entry = self.entries.front().copied().filter(|entry| entry.index <= index)?;
        self.applied = EntryId { term: entry.term, index: entry.index };
        self.entries.pop_front()
    }
}

impl Disk {
    pub(super) fn new(state: MemberState) -> Self {
        Self { state, is_partial: false, hard_state: HardState::default(), log: Log::default() }
    }

    /// Completes a write. The commit index is optional.
    pub(super) fn write(&mut self, persist: &Persist, has_commit: bool) {
        let commit = self.hard_state.commit.max(if has_commit { persist.hard_state.commit } else { 0 });
        self.hard_state = HardState { commit, ..persist.hard_state };
        if !self.is_partial {
            self.log.append(&persist.entries);
        }
    }

    pub(super) fn recovered(&self) -> RecoveredRaftState {
        RecoveredRaftState {
            hard_state: self.hard_state,
            applied_index: self.log.applied.index,
            applied_term: self.log.applied.term,
            entries: self.log.entries.iter().copied().collect(),
            is_partial: self.is_partial,
        }
    }
}

impl Running {
    pub(super) fn new(replica: Replica, disk: Disk) -> Self {
        let Disk { log, is_partial, .. } = disk;
        let committed = log.applied.index;
        Self { replica, log, committed, is_partial, writes: VecDeque::new(), install: None, paused_until_us: 0 }
    }

    /// Removes the next entry if it is committed and durable.
    pub(super) fn pop_committed(&mut self) -> Option<EntryHeader> {
        let unwritten = self.writes.iter().filter_map(|(_, persist)| persist.entries.first());
        let limit = unwritten.map(|first| first.index - 1).fold(self.committed, u64::min);
        if self.is_partial { None } else { self.log.pop(limit) }
    }
}

impl Node {
    /// Writes a checkpoint of the applied state.
    pub(super) fn checkpoint(&mut self) {
        let Some(disk) = &mut self.disk else { return };
        let Some(running) = &self.running else { return };
        while disk.log.pop(running.log.applied.index).is_some() {}
        disk.state = running.replica.member_state().clone();
        disk.is_partial = running.is_partial;
        if disk.is_partial {
            disk.log.entries.clear();
        }
    }
}
