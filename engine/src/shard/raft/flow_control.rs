//! Credit-based flow control between a leader and its followers, like the receive window of TCP.
//!
//! An entry that frees space can commit only after all earlier ones. A leader must therefore never admit more than its
//! followers can store, even while they do not respond and so cannot report that they are full.
//!
//! Each follower divides its free space among the groups of its shard, and reports that *window* with its disk
//! pressure. The windows of all groups and leaders that share a log thus fit into it. A leader pauses the writes of a
//! group while its uncommitted entries fill the window of a quorum. A group can exceed its window by one extent, for
//! which the follower keeps room if it can. See docs/contributors/design/log-space.md#a-full-log.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use model::NodeId;

use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;

/// The bytes that a replica can store for one group, rounded down to a power of two. Holds the exponent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Window(u8);

/// A leader's view of the windows of one group.
#[derive(Debug, Default)]
pub(super) struct GroupWindows {
    /// The latest report of each follower that sends any.
    reported: BTreeMap<NodeId, Window>,
    /// The largest window that a quorum has, unless that is unlimited.
    of_quorum: Option<Window>,
}

impl Window {
    const UNLIMITED: Self = Self(63);

    /// Returns the window in the low six bits of `bits`. The value 0 means that the sender reports none.
    pub(super) fn decode(bits: u8) -> Option<Self> {
        (bits != 0).then_some(Self(bits & Self::UNLIMITED.0))
    }

    const fn bytes(self) -> u64 {
        1 << self.0
    }
}

impl Replicator {
    /// Returns the window that this node reports, for [`Window::decode`].
    pub(super) fn local_window_bits(&self, step: &Step<'_>) -> u8 {
        // The appends in flight may take half of the cleaner's reserve. Eviction needs no entry.
        let segments_count = 1 + step.cx.evictable_segments_count;
        let free_bytes = step.log.appendable_bytes() + segments_count * step.log.geometry().segment_bytes;
        let share_bytes = free_bytes.saturating_sub(self.persist_queue_bytes) / step.groups.len().max(1) as u64;
        let window_bytes = share_bytes.saturating_sub(step.cx.config.extent_bytes_max as u64);
        u8::try_from(window_bytes.max(2).ilog2()).expect("the logarithm is below 64")
    }

    /// Records the window that a follower has reported.
    pub(super) fn record_peer_window(&mut self, step: &Step<'_>, slot: GroupSlot, from: NodeId, window: Window) {
        if self.per_group[slot].windows.reported.insert(from, window) != Some(window) {
            self.update_quorum_window(step, &step.groups[slot]);
        }
    }

    /// Recomputes the window of a quorum. A follower that does not respond counts with the smallest window of any.
    pub(super) fn update_quorum_window(&mut self, step: &Step<'_>, group: &Group) {
        let windows = &mut self.per_group[group.slot].windows;
        let configuration = group.replica.configuration();
        windows.reported.retain(|node, _| group.replica.is_leader() && configuration.member(*node).is_some());
        let smallest = group.other_voters().filter_map(|node| windows.reported.get(&node).copied()).min();
        let window_of = |node: NodeId, smallest: Window| match windows.reported.get(&node) {
            _ if node == step.cx.config.membership.node() => Window::UNLIMITED,
            Some(window) if self.health.links.is_responsive(step.now.mono_us, node) => *window,
            Some(_) | None => smallest,
        };
        let bound = smallest.and_then(|smallest| configuration.quorum_bound(|node| Reverse(window_of(node, smallest))));
        windows.of_quorum = bound.map(|Reverse(window)| window);
    }

    /// Returns true if a group that this node leads must admit no writes until more of its entries are committed. A
    /// group that has stopped committing rejects its writes instead.
    pub(crate) fn is_window_full(&self, step: &Step<'_>, slot: GroupSlot) -> bool {
        let Some(group) = step.groups.get(slot).filter(|group| group.leader_state.is_some()) else { return false };
        let window = self.per_group[slot].windows.of_quorum;
        let Some(window_bytes) = window.map(Window::bytes) else { return false };
        let entries_count = group.replica.last_index().saturating_sub(group.committed);
        let uncommitted = group.log.iter().filter(|entry| entry.index > group.committed);
        let sizes = uncommitted.filter_map(|entry| entry.descriptor).map(|it| u64::from(it.frames_bytes));
        entries_count * step.cx.config.extent_bytes_max as u64 >= window_bytes
            && sizes.sum::<u64>() >= window_bytes
            && !group.is_commit_stalled(step.now.mono_us)
    }
}
