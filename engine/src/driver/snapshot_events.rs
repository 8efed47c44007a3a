//! Snapshot events for the server's log.
//!
//! The driver derives them from a shard's state after each burst and from the messages that it sends. A snapshot takes
//! at least one network round trip, so it always spans more than one burst.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use model::{GroupId, NodeId};

use crate::shard::SnapshotProgress;

/// A step in the transfer of one group's snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SnapshotEvent {
    /// This node started to request a snapshot.
    Started,
    /// This node installed the snapshot and follows the leader's log again.
    Installed,
    /// The install stopped because the log is full. It will be retried.
    LogFull,
    /// The install stopped because the current leader is not ahead of this node.
    Cancelled,
    /// This node sent the last page of streams to this peer.
    Sent(NodeId),
}

/// Events that have not been logged yet. Repeats are merged, so the size is bounded by groups times peers.
#[derive(Debug, Default)]
pub struct SnapshotEvents(Mutex<BTreeMap<SnapshotEvent, BTreeSet<GroupId>>>);

impl SnapshotEvents {
    /// Removes and returns the pending events, each with its groups.
    #[must_use]
    pub fn take(&self) -> BTreeMap<SnapshotEvent, BTreeSet<GroupId>> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn record(&self, event: SnapshotEvent, group: GroupId) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(event).or_default().insert(group);
    }

    /// Records the events that lead from one state of a shard to the next.
    pub(super) fn record_change(&self, before: SnapshotProgress, after: SnapshotProgress) {
        let is_installed = after.installed_total > before.installed_total;
        if after.group == before.group && !is_installed {
            return;
        }
        if let Some(group) = before.group {
            let stopped = if after.is_log_full { SnapshotEvent::LogFull } else { SnapshotEvent::Cancelled };
            self.record(if is_installed { SnapshotEvent::Installed } else { stopped }, group);
        }
        if let Some(group) = after.group {
            self.record(SnapshotEvent::Started, group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SnapshotEvent::{Cancelled, Installed, LogFull, Started};
    use super::*;

    #[test]
    fn each_snapshot_gets_a_start_and_one_outcome() {
        let states = [(0, 0, false), (1, 0, false), (1, 0, false), (2, 1, false), (3, 1, false), (0, 1, true)];
        let states = states.map(|(group, installed_total, is_log_full)| SnapshotProgress {
            group: (group > 0).then_some(GroupId(group)),
            installed_total,
            is_log_full,
        });
        let events = SnapshotEvents::default();
        states.windows(2).for_each(|pair| events.record_change(pair[0], pair[1]));
        let taken = events.take().into_iter().map(|(event, groups)| (event, groups.iter().map(|id| id.0).collect()));
        let expected = [(Started, vec![1, 2, 3]), (Installed, vec![1]), (LogFull, vec![3]), (Cancelled, vec![2])];
        assert_eq!(taken.collect::<Vec<(_, Vec<_>)>>(), expected);
        assert!(events.take().is_empty());
    }
}
