//! Decides which group installs a snapshot, from which replica, and how fast.
//!
//! A shard installs one group at a time. The install of a learner is a *move*: no quorum waits for it, and it may take
//! hours. It obeys the byte rate of the cluster map, and yields to the install of a voter or of group 0.

use model::NodeId;

use crate::event::Now;
use crate::format::peer::SnapshotCursor;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;
use crate::shard::raft::snapshot::{InstallPhase, SnapshotInstall};

/// The rate limiter for the records of moves.
#[derive(Debug, Default)]
pub(super) struct MovePace {
    /// This shard's part of the node's rate, or 0 if there is no limit.
    bytes_per_sec: u64,
    /// The time at which the bytes received so far are within the rate.
    paid_us: u64,
}

impl MovePace {
    /// Returns true if the install of a group may request more records.
    pub(super) fn allows(&self, group: &Group, now: Now) -> bool {
        now.mono_us >= self.paid_us || !group.is_moving_in()
    }

    /// Records that the install of a group has received `bytes` of records.
    pub(super) fn charge(&mut self, group: &Group, now: Now, bytes: usize) {
        if let Some(cost_us) = (bytes as u64 * 1_000_000).checked_div(self.bytes_per_sec)
            && group.is_moving_in()
        {
            self.paid_us = self.paid_us.max(now.mono_us.saturating_sub(BURST_US)) + cost_us;
        }
    }
}

impl Replicator {
    /// Sets the rate at which this shard receives the records of moves.
    pub(crate) fn set_move_rate(&mut self, bytes_per_sec: u64) {
        let pace = &mut self.snapshots.pace;
        if bytes_per_sec > pace.bytes_per_sec {
            // The debt at a very low rate could outlast the operator's correction by hours.
            pace.paid_us = 0;
        }
        pace.bytes_per_sec = bytes_per_sec;
    }

    /// Returns true if an install has advanced lately, or waits only for the rate of moves.
    pub(crate) fn is_install_advancing(&self, now: Now) -> bool {
        let snapshots = &self.snapshots;
        snapshots.advanced_us.is_some_and(|at_us| now.mono_us < at_us.max(snapshots.pace.paid_us) + ADVANCING_US)
    }

    /// Starts installing a snapshot of a group, unless another install is in progress and does not yield to it.
    pub(in crate::shard::raft) fn start_snapshot_install(
        &mut self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        leader: NodeId,
    ) {
        if let Some((current, state)) = self.snapshots.install.as_ref().map(|install| (install.slot, install.state)) {
            let yields = step.groups[current].is_moving_in() && !step.groups[slot].is_moving_in();
            if !yields || state != InstallPhase::Transferring {
                return;
            }
            self.interrupt_install(step, current);
        }
        self.snapshots.install = Some(SnapshotInstall::new(slot, leader));
    }

    /// Resumes an interrupted install, and repeats requests that have timed out.
    pub(crate) fn retry_snapshot_requests(&mut self, step: &mut Step<'_>) {
        if let Some((slot, leader)) = self.next_partial_group(step) {
            self.start_snapshot_install(step, slot, leader);
        }
        let Some(install) = &mut self.snapshots.install else { return };
        if step.now.mono_us >= install.retry_at_us && (install.requested.is_some() || install.fetcher.is_waiting()) {
            let replica = &step.groups[install.slot].replica;
            let needs_leader = install.requested == Some(SnapshotCursor::FIRST_PAGE) && !replica.is_leader();
            let leader = replica.leader().filter(|_| needs_leader);
            install.time_out(leader.unwrap_or_else(|| replica.next_source(install.source)));
            if let Some(requested) = install.requested.clone() {
                self.request_snapshot_rows(step, requested);
            }
        }
    }

    /// Returns the incomplete group whose turn it is, with its leader. Only a leader serves the first page.
    fn next_partial_group(&mut self, step: &Step<'_>) -> Option<(GroupSlot, NodeId)> {
        let (last, from_us) = self.snapshots.suspended.map(|it| (it.group, it.until_us)).unzip();
        let partial = step.groups.iter().filter(|group| group.is_partial);
        let mut resumable = partial.filter_map(|group| Some((group, group.replica.leader()?)));
        let next = if self.snapshots.is_installing() {
            // A group that could not finish does not interrupt a move again.
            resumable.find(|(group, _)| !group.is_moving_in() && Some(group.id) != last)
        } else {
            // Groups take turns, starting after the one that was suspended last.
            let next = resumable.min_by_key(|(group, _)| (Some(group.id) <= last, group.is_moving_in(), group.id));
            self.snapshots.suspended.take_if(|_| next.is_none());
            next.filter(|_| Some(step.now.mono_us) >= from_us)
        };
        next.map(|(group, leader)| (group.slot, leader))
    }
}

/// The time for which a move may save up its rate. It spans a few ticks, at which a waiting move continues.
const BURST_US: u64 = 100_000;
/// The time for which an install counts as advancing after its latest progress. It spans a few heartbeats of the agent.
const ADVANCING_US: u64 = 5_000_000;
