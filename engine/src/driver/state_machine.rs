//! The interface between a driver and the shard that it runs.

use std::fmt::Debug;

use replication::control::ShardReplicas;
use table::TableId;

use crate::allowances::ShardUsage;
use crate::event::{Effects, Event, Now};
use crate::shard::{CorruptRange, ReplicationStatus, Shard, ShardStats, SnapshotProgress, StepKind};

/// A state machine that a driver can run: a [`Shard`], or a test double that exercises the I/O without a log format.
pub(super) trait StateMachine: Debug {
    /// See [`Shard::start`].
    fn start(&mut self, now: Now, effects: &mut Effects);
    /// See [`Shard::step`].
    fn step(&mut self, now: Now, event: Event, effects: &mut Effects);
    /// See [`Shard::last_step`].
    fn last_step(&self) -> (StepKind, u64);
    /// See [`Shard::is_idle`].
    fn is_idle(&self) -> bool;
    /// See [`Shard::is_log_filling`].
    fn is_log_filling(&self) -> bool {
        false
    }
    /// See [`Shard::stats`].
    fn stats(&self) -> ShardStats;
    /// See [`Shard::replicas`].
    fn replicas(&self, now: Now) -> ShardReplicas;
    /// See [`Shard::usage`].
    fn usage(&self) -> ShardUsage {
        ShardUsage::default()
    }
    /// See [`Shard::replication_status`].
    fn replication_status(&self) -> ReplicationStatus {
        ReplicationStatus::default()
    }
    /// See [`Shard::corrupt_ranges`].
    fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        Vec::new()
    }
    /// See [`Shard::corrupt_tables`].
    fn corrupt_tables(&self) -> Vec<TableId> {
        Vec::new()
    }
    /// See [`Shard::scrub_state`].
    fn scrub_state(&self) -> Vec<u8> {
        Vec::new()
    }
    /// See [`Shard::restore_scrub_state`].
    fn restore_scrub_state(&mut self, _saved: &[u8]) -> bool {
        true
    }
    /// See [`Shard::has_unrecorded_loss`].
    fn has_unrecorded_loss(&self) -> bool {
        false
    }
    /// See [`Shard::snapshot_progress`].
    fn snapshot_progress(&self) -> SnapshotProgress {
        SnapshotProgress::default()
    }
}

impl StateMachine for Shard {
    fn start(&mut self, now: Now, effects: &mut Effects) {
        Self::start(self, now, effects);
    }

    fn step(&mut self, now: Now, event: Event, effects: &mut Effects) {
        Self::step(self, now, event, effects);
    }

    fn last_step(&self) -> (StepKind, u64) {
        Self::last_step(self)
    }

    fn is_idle(&self) -> bool {
        Self::is_idle(self)
    }

    fn is_log_filling(&self) -> bool {
        Self::is_log_filling(self)
    }

    fn stats(&self) -> ShardStats {
        Self::stats(self)
    }

    fn replicas(&self, now: Now) -> ShardReplicas {
        Self::replicas(self, now)
    }

    fn usage(&self) -> ShardUsage {
        Self::usage(self)
    }

    fn replication_status(&self) -> ReplicationStatus {
        Self::replication_status(self)
    }

    fn corrupt_ranges(&self) -> Vec<CorruptRange> {
        Self::corrupt_ranges(self)
    }

    fn corrupt_tables(&self) -> Vec<TableId> {
        Self::corrupt_tables(self)
    }

    fn scrub_state(&self) -> Vec<u8> {
        Self::scrub_state(self)
    }

    fn restore_scrub_state(&mut self, saved: &[u8]) -> bool {
        Self::restore_scrub_state(self, saved)
    }

    fn has_unrecorded_loss(&self) -> bool {
        Self::has_unrecorded_loss(self)
    }

    fn snapshot_progress(&self) -> SnapshotProgress {
        Self::snapshot_progress(self)
    }
}
