//! Checks of the durability markers and epochs in extent headers.
//!
//! Each header must declare everything that the shard knew to be durable, because recovery has no other way to
//! distinguish corruption from a torn write. Each incarnation must also use a new epoch.

use engine::format::extent::ExtentHeader;
use engine::log::Lsn;
use model::ShardId;

use super::SingleNodeSim;
use crate::node::ShardExpectations;
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    /// Resets the expectations when a shard restarts from its disk.
    pub(super) fn reset_expectations(&mut self, node: usize, shard: ShardId) {
        let now_us = self.now_us;
        let started_us = self.nodes[node].now(now_us).mono_us;
        let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
        sim_shard.oracle.begin_incarnation(started_us);
        sim_shard.expectations = ShardExpectations {
            notified_end: Lsn(0),
            epoch_min: sim_shard.oracle.epoch() + 1,
            index_full_us: None,
            falsely_full_since_us: None,
        };
    }

    /// Raises the expected durable position once the shard has been notified of all durable extents.
    pub(super) fn advance_expectations(&mut self, node: usize, shard: ShardId) {
        let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
        if sim_shard.undelivered_completions == 0 {
            sim_shard.expectations.notified_end = sim_shard.oracle.end();
        }
    }

    pub(super) fn check_extent_header(&self, node: usize, shard: ShardId, extent: &[u8]) -> Result<(), Violation> {
        let ShardExpectations { notified_end, epoch_min, .. } =
            self.nodes[node].shards[usize::from(shard.0)].expectations;
        let Some((header, _)) = ExtentHeader::decode(extent) else {
            return violated(Rule::Chain, "an extent was written without a valid header");
        };
        // A new log has nothing durable, wherever it starts.
        if header.durable_lsn < notified_end && header.prev_lsn != Lsn(0) {
            let message = format!(
                "the extent at {} declares {} durable, but {} is known to be durable",
                header.lsn.0, header.durable_lsn.0, notified_end.0
            );
            return violated(Rule::CorruptionReported, message);
        }
        if header.epoch < epoch_min {
            let message =
                format!("the extent at {} has epoch {}, which an earlier incarnation used", header.lsn.0, header.epoch);
            return violated(Rule::Chain, message);
        }
        Ok(())
    }

    /// Records whether the index is full at the end of a burst.
    pub(super) fn record_index_state(&mut self, node: usize, shard: ShardId, is_full: bool) {
        let now_us = self.now_us;
        let mono_us = self.nodes[node].now(now_us).mono_us;
        let since_us = &mut self.nodes[node].shards[usize::from(shard.0)].expectations.index_full_us;
        *since_us = is_full.then(|| since_us.unwrap_or(mono_us));
    }

    /// Checks that no append was admitted while the index was full.
    pub(super) fn check_index_not_full(&self, node: usize, shard: ShardId, admitted_us: u64) -> Result<(), Violation> {
        match self.nodes[node].shards[usize::from(shard.0)].expectations.index_full_us {
            Some(since_us) if admitted_us > since_us => violated(
                Rule::Budget,
                format!("an append was admitted at {admitted_us} us, but the index has been full since {since_us} us"),
            ),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that an idle shard has written an idle extent that marks its last append as durable. This runs for each
    /// shard when it crashes.
    pub(super) fn check_idle_extent(&self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let node = &self.nodes[node];
        let sim_shard = &node.shards[usize::from(shard.0)];
        let Some(last) = sim_shard.oracle.extents().last() else { return Ok(()) };
        let geometry = sim_shard.oracle.geometry();
        // At the end of a segment, the idle extent may have to wait for the next segment.
        let has_space = last.end.0 + IDLE_EXTENT_BYTES_MAX < geometry.end(geometry.segment(last.lsn)).0;
        let since_us = last.found_us.max(node.paused_until_us);
        let is_idle_long_enough = sim_shard.shard.as_ref().is_some_and(engine::shard::Shard::is_idle)
            && sim_shard.disk.writes_count() == 0
            && sim_shard.undelivered_completions == 0
            && !sim_shard.is_fresh
            && since_us + IDLE_US < self.now_us;
        if is_idle_long_enough && has_space && last.frames_count > 0 {
            let message = format!("no later extent marks the extent at {} as durable", last.lsn.0);
            return violated(Rule::CorruptionReported, message);
        }
        Ok(())
    }
}

/// Much longer than the delay before a shard writes an idle extent.
const IDLE_US: u64 = 1_000_000;
/// More than the size of an idle extent.
const IDLE_EXTENT_BYTES_MAX: u64 = 64 << 10;
