//! Retention of the leader's log for followers that install a snapshot.
//!
//! After a snapshot, a follower needs every entry after the snapshot's index. If the leader has discarded one of them
//! in the meantime, the follower needs another snapshot, and under steady load it may never catch up. The leader
//! therefore keeps those entries, and the segments with their frames, until the follower is close to its log again.
//!
//! Retention never causes an append to be rejected. The entries' metadata may use as much memory as the index, and the
//! segments at most half of the log; the segments are also released as soon as the log runs short. Beyond these bounds
//! the follower may need another snapshot, which transfers only the records that it still lacks.
//! See docs/contributors/design/replication.md#snapshots.

use std::collections::BTreeSet;

use model::NodeId;

use crate::log::SegmentNo;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::shard::raft::Replicator;

/// The part of the log that this shard retains for followers.
#[derive(Debug, Default)]
pub(crate) struct LogRetention {
    /// True if some group may have a [`RetainedFollower`], so that a step need not visit every group to find out.
    has_followers: bool,
    /// Segments that are protected from recycling: all that exist within `range`, which is inclusive.
    segments: BTreeSet<SegmentNo>,
    range: Option<(SegmentNo, SegmentNo)>,
}

/// A follower for which the leader retains its log.
#[derive(Debug)]
pub(super) struct RetainedFollower {
    snapshot_index: u64,
    /// When the follower requested that snapshot.
    requested_us: u64,
    /// False once a bound on segments was reached. Protecting them again would take back space that appends rely on.
    holds_segments: bool,
}

impl LogRetention {
    /// Returns true if nothing is retained.
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_followers && self.segments.is_empty()
    }
}

impl Replicator {
    #[cfg(test)]
    pub(crate) fn retains_no_log(&self) -> bool {
        self.retention.is_empty()
    }

    /// Starts to retain the log of a group that this node leads, from its applied index on.
    pub(super) fn retain_log_for(&mut self, step: &mut Step<'_>, slot: GroupSlot, follower: NodeId) {
        let followers = &mut self.per_group[slot].retained_followers;
        let now_us = self.step_us;
        // A follower that repeats its request may still receive the first response, with the earlier index.
        if followers.get(&follower).is_some_and(|earlier| now_us < earlier.requested_us + REPEATED_US) {
            return;
        }
        let snapshot_index = step.groups[slot].applied_index;
        followers.insert(follower, RetainedFollower { snapshot_index, requested_us: now_us, holds_segments: true });
        self.retention.has_followers = true;
        self.poll_log_retention(step);
    }

    /// Moves the retained range as the log grows and followers advance, and enforces its bounds.
    pub(crate) fn poll_log_retention(&mut self, step: &mut Step<'_>) {
        if self.retention.is_empty() {
            return;
        }
        let is_short = step.log.needs_trimmed_space();
        let current = step.log.segments().current();
        let mut entries_left = step.cx.config.index_bytes_max as u64 / ENTRY_BYTES;
        let mut first_segment = None::<SegmentNo>;
        self.retention.has_followers = false;
        for (slot, state) in self.per_group.iter_mut().filter(|(_, state)| !state.retained_followers.is_empty()) {
            let group = &mut step.groups[slot];
            let mut retained_after = None::<u64>;
            state.retained_followers.retain(|id, follower| {
                let Some(lag) = group.replica.lag(*id) else { return false };
                let matched = group.replica.last_index() - lag;
                let index = matched.max(follower.snapshot_index);
                let entries_count = group.applied_index.saturating_sub(index);
                if (matched == index && lag <= CAUGHT_UP_ENTRIES) || entries_count > entries_left {
                    return false;
                }
                entries_left -= entries_count;
                retained_after = Some(retained_after.map_or(index, |other| other.min(index)));
                let needed = group.log.lsn_from(index + 1).map(|lsn| step.log.geometry().segment(lsn));
                let span = needed.zip(current).map_or(0, |(first, last)| last.0.saturating_sub(first.0) + 1);
                follower.holds_segments &= !is_short && span <= step.cx.config.segments_max / 2;
                first_segment = first_segment.into_iter().chain(needed.filter(|_| follower.holds_segments)).min();
                true
            });
            group.replica.retain_after(retained_after);
            self.retention.has_followers |= retained_after.is_some();
        }
        self.protect_segments(step.log, first_segment.zip(current));
    }

    fn protect_segments(&mut self, log: &mut Log, range: Option<(SegmentNo, SegmentNo)>) {
        if std::mem::replace(&mut self.retention.range, range) == range {
            return;
        }
        let wanted = range.into_iter().flat_map(|(first, last)| (first.0..=last.0).map(SegmentNo));
        let wanted: BTreeSet<_> = wanted.filter(|segment| log.segments().contains(*segment)).collect();
        wanted
            .difference(&self.retention.segments)
            .for_each(|segment| log.retain_segment(log.geometry().start(*segment)));
        self.retention
            .segments
            .difference(&wanted)
            .for_each(|segment| log.release_segment(log.geometry().start(*segment)));
        self.retention.segments = wanted;
    }
}

/// Memory for one retained entry, in the shard and in its Raft replica together.
const ENTRY_BYTES: u64 = 80;
/// A request for a snapshot within this time of an earlier one counts as a repetition.
const REPEATED_US: u64 = 5_000_000;
/// A follower that lacks no more entries than this only waits for those in flight.
const CAUGHT_UP_ENTRIES: u64 = 32;
