//! Checks of the durability markers and epochs in extent headers.
//!
//! Each header must declare everything that the shard knew to be durable, because recovery has no other way to
//! distinguish corruption from a torn write. Each incarnation must also use a new epoch.

use engine::format::extent::ExtentHeader;
use engine::log::Lsn;
use model::ShardId;

use super::World;
use crate::node::Promises;
use crate::violation::{Rule, Violation, broken};

impl World {
    /// Resets the expectations when a shard restarts from its disk.
    pub(super) fn promise_anew(&mut self, node: usize, shard: ShardId) {
        let now_us = self.now_us;
        let started_us = self.nodes[node].now(now_us).mono_us;
        let seat = &mut self.nodes[node].seats[usize::from(shard.0)];
        seat.truth.begin_life(started_us);
        seat.promises =
            Promises { heard_end: Lsn(0), epoch_min: seat.truth.epoch() + 1, index_full_us: None, roomy_us: None };
    }

    /// Raises the expected durable position once the shard has been notified of all durable extents.
    pub(super) fn promise_more(&mut self, node: usize, shard: ShardId) {
        let seat = &mut self.nodes[node].seats[usize::from(shard.0)];
        if seat.unheard == 0 {
            seat.promises.heard_end = seat.truth.end();
        }
    }

    pub(super) fn check_promises(&self, node: usize, shard: ShardId, extent: &[u8]) -> Result<(), Violation> {
        let Promises { heard_end, epoch_min, .. } = self.nodes[node].seats[usize::from(shard.0)].promises;
        let Some((header, _)) = ExtentHeader::decode(extent) else {
            return broken(Rule::Chain, "an extent was written without a valid header");
        };
        // A new log has nothing durable, wherever it starts.
        if header.durable_lsn < heard_end && header.prev_lsn != Lsn(0) {
            let what =
                format!("the extent at {} declares {} durable, but {} is known to be durable", header.lsn.0, header.durable_lsn.0, heard_end.0);
            return broken(Rule::DamageTold, what);
        }
        if header.epoch < epoch_min {
            let what = format!("the extent at {} has epoch {}, which an earlier incarnation used", header.lsn.0, header.epoch);
            return broken(Rule::Chain, what);
        }
        Ok(())
    }

    /// Records whether the index is full at the end of a burst.
    pub(super) fn note_index(&mut self, node: usize, shard: ShardId, is_full: bool) {
        let now_us = self.now_us;
        let mono_us = self.nodes[node].now(now_us).mono_us;
        let since_us = &mut self.nodes[node].seats[usize::from(shard.0)].promises.index_full_us;
        *since_us = is_full.then(|| since_us.unwrap_or(mono_us));
    }

    /// Checks that no append was admitted while the index was full.
    pub(super) fn check_index_had_room(&self, node: usize, shard: ShardId, admitted_us: u64) -> Result<(), Violation> {
        match self.nodes[node].seats[usize::from(shard.0)].promises.index_full_us {
            Some(since_us) if admitted_us > since_us => broken(
                Rule::Budget,
                format!("an append was admitted at {admitted_us} us, but the index has been full since {since_us} us"),
            ),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that an idle shard has written an idle extent that marks its last append as durable. This runs for each
    /// shard when it crashes.
    pub(super) fn check_rest(&self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let node = &self.nodes[node];
        let seat = &node.seats[usize::from(shard.0)];
        let Some(last) = seat.truth.extents().last() else { return Ok(()) };
        let geometry = seat.truth.geometry();
        // At the end of a segment, the idle extent may have to wait for the next segment.
        let has_room = last.end.0 + ROOM_BYTES < geometry.end(geometry.segment(last.lsn)).0;
        let since_us = last.found_us.max(node.paused_until_us);
        let is_at_rest = seat.shard.as_ref().is_some_and(engine::shard::Shard::is_idle)
            && seat.disk.writes_count() == 0
            && seat.unheard == 0
            && !seat.is_fresh
            && since_us + REST_US < self.now_us;
        if is_at_rest && has_room && last.frames_count > 0 {
            let what = format!("no later extent marks the extent at {} as durable", last.lsn.0);
            return broken(Rule::DamageTold, what);
        }
        Ok(())
    }
}

/// Much longer than the delay before a shard writes an idle extent.
const REST_US: u64 = 1_000_000;
/// More than the size of an idle extent.
const ROOM_BYTES: u64 = 64 << 10;
