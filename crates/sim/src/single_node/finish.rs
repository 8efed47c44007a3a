//! Final phase of a single-node run: faults stop, service must resume, and all acknowledged data is read back from the
//! disk alone.

use engine::event::Event;
use engine::shard::{CheckpointCopy, LogImage};
use model::ShardId;

use super::SingleNodeSim;
use super::corruption::{check_reads, check_restore};
use super::in_flight::ClientRequestKind;
use crate::coverage::CoveragePoint;
use crate::recovered_shard::RecoveredShard;
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    pub(super) fn finish(&mut self) -> Result<(), Violation> {
        self.faults_stopped = true;
        let now_us = self.now_us;
        for node in &mut self.nodes {
            // Move the wall clock back to its highest reading, because deletions are scheduled by that clock.
            let behind_ms = node.wall_ms_max.saturating_sub(node.clock.now(now_us).wall_ms);
            node.jumped_us = Some(now_us);
            node.clock.jump(i64::try_from(behind_ms).expect("jumps are small"));
            // Let a pause end by itself, so that the events delayed by it keep their order.
            node.slow_until_us = 0;
            node.dies_after = None;
            for sim_shard in &mut node.shards {
                sim_shard.revert_bit_rot();
                sim_shard.armed_faults.clear();
                sim_shard.failing_jobs.clear();
            }
        }
        while self.nodes.iter().any(|node| !node.is_up) {
            self.run_until(self.now_us + 1_000_000)?;
        }
        // Let slow disks finish their jobs before measuring progress.
        self.run_until(self.now_us + 10_000_000)?;
        let acks = self.counts.acks;
        self.run_until(self.now_us + 60_000_000)?;
        if self.counts.acks == acks && self.profile.think_us < 1_000_000 {
            let states = self.nodes.iter().flat_map(|n| &n.shards).map(describe_shard).collect::<Vec<_>>().join("; ");
            return violated(
                Rule::Liveness,
                format!("no append was acknowledged during a minute without faults: {states}"),
            );
        }
        self.clients_stopped = true;
        // Wait longer than a shard may be late for a deadline, so that recent short-lived records are also due.
        self.run_until(self.now_us + 100_000_000)?;
        if let Some((token, pending)) =
            self.pending.iter().find(|(_, p)| !matches!(p.kind, ClientRequestKind::Follow { .. }))
        {
            let message =
                format!("request {token} ({:?}) sent at {} us never got a reply", pending.kind, pending.sent_us);
            return violated(Rule::RepliedOnce, message);
        }
        for (token, pending) in &self.pending {
            let ClientRequestKind::Follow { from, .. } = &pending.kind else {
                continue;
            };
            let Some(request_target) = &pending.request_target else {
                continue;
            };
            let oracle = &self.nodes[0].shards[usize::from(pending.shard.0)].oracle;
            let stream = oracle
                .group(request_target.group)
                .and_then(|g| g.stream_by_name(request_target.basin, &request_target.stream));
            if stream.is_some_and(|(id, s)| pending.is_about(id) && s.tail.seq_num > *from) {
                return violated(
                    Rule::Liveness,
                    format!("follower {token} of `{}` at {from} was never woken", request_target.stream),
                );
            }
        }
        for node in 0..self.nodes.len() {
            self.check_overdue(node)?;
            self.stop(node)?;
        }
        self.check_history()
    }

    /// Drains a node, stops it, and reads everything from its disks.
    fn stop(&mut self, node: usize) -> Result<(), Violation> {
        for at in 0..self.nodes[node].shards.len() {
            self.enqueue_event(node, ShardId(u16::try_from(at).expect("few shards")), Event::Drain);
        }
        self.run_until(self.now_us + 1_000)?;
        // Expiry continues during the drain, so wait for an instant at which nothing is in flight.
        let last_us = self.now_us + 30_000_000;
        let is_idle =
            |sim_shard: &crate::node::SimShard| sim_shard.shard.as_ref().is_some_and(engine::shard::Shard::is_idle);
        while self.now_us < last_us && !self.nodes[node].shards.iter().all(is_idle) {
            self.run_until(self.now_us + 500)?;
        }
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        for sim_shard in &mut self.nodes[node].shards {
            if sim_shard.shard.as_ref().is_none_or(|shard| !shard.is_idle()) {
                return violated(Rule::Liveness, "a draining node never became idle");
            }
            sim_shard.shard = None;
            let recovered_shard = RecoveredShard::recover(sim_shard.config.clone(), &sim_shard.disk, now);
            let mut recovered_shard = match recovered_shard {
                Ok(recovered_shard) => recovered_shard,
                Err(error) => return violated(Rule::Recovery, error.to_string()),
            };
            if !sim_shard.oracle.may_continue_at(recovered_shard.recovered.end)
                || recovered_shard.streams_count() != sim_shard.oracle.streams().count() as u64
            {
                return violated(Rule::Recovery, "the disk is incomplete after the final shutdown");
            }
            if recovered_shard.recovered.replayed_bytes > REPLAYED_BYTES_MAX {
                let bytes = recovered_shard.recovered.replayed_bytes;
                return violated(Rule::Liveness, format!("{bytes} bytes need replay after a clean shutdown"));
            }
            if check_reads(&sim_shard.oracle, &mut recovered_shard, &sim_shard.disk, |_| true)? {
                return violated(Rule::ReadContents, "a read reported corruption after the final shutdown");
            }
            self.trace.absorb(sim_shard.disk.checkpoint(CheckpointCopy::First).unwrap_or(&[]));
            sim_shard.incomplete_in_tier.clear();
            if sim_shard.config.has_tier && check_restore(sim_shard, now)? {
                self.coverage.point(CoveragePoint::Restored);
            }
        }
        for group in self.nodes[node].shards.iter().flat_map(|sim_shard| sim_shard.oracle.groups()) {
            let observed = group.observed;
            let seen = [
                (observed.expired, CoveragePoint::Expired),
                (observed.moved, CoveragePoint::FramesMoved),
                (observed.emptied, CoveragePoint::EmptyDeleted),
                (observed.recreated, CoveragePoint::Recreated),
                (observed.leases.granted, CoveragePoint::LeaseGranted),
                (observed.leases.changed, CoveragePoint::LeaseChanged),
                (observed.leases.released, CoveragePoint::LeaseReleased),
                (observed.leases.overtaken, CoveragePoint::LeaseOvertaken),
                (observed.leases.fenced, CoveragePoint::LeaseFenced),
                (observed.leases.renewed_after_restart, CoveragePoint::LeaseRenewedAfterRestart),
                (observed.leases.overtaken_after_restart, CoveragePoint::LeaseOvertakenAfterRestart),
            ];
            seen.into_iter().filter(|(is_seen, _)| *is_seen).for_each(|(_, point)| self.coverage.point(point));
        }
        if self.nodes[node].shards[0].oracle.basins.tokens.has_replaced {
            self.coverage.point(CoveragePoint::TokenExpired);
        }
        self.coverage.point(CoveragePoint::Drained);
        Ok(())
    }
}

/// Maximum log size to replay after a clean shutdown. No checkpoint is written for less than 1 MiB, and expiry may add
/// more during a checkpoint.
const REPLAYED_BYTES_MAX: u64 = (1 << 20) + (256 << 10);

/// Describes a shard's resource state, for liveness violations.
pub(super) fn describe_shard(sim_shard: &crate::node::SimShard) -> String {
    let stats = sim_shard.shard.as_ref().map(engine::shard::Shard::stats).unwrap_or_default();
    let batches: usize = sim_shard.oracle.streams().map(|(_, _, s)| s.batches.len()).sum();
    format!(
        "shard {}: {} streams, {batches} batches, {} of {} segments, {} free, {} B indexed of {}, {} B pending, checkpoint {:?}",
        sim_shard.config.shard.0,
        stats.streams_count,
        stats.segments_count,
        stats.segments_max,
        stats.segments_free_count,
        stats.index_bytes,
        sim_shard.config.index_bytes_max,
        stats.pending_bytes,
        sim_shard.checkpoint,
    ) + &format!(", {:?}", sim_shard.tables)
        + &sim_shard.shard.as_ref().map_or_else(String::new, |shard| format!(", {}", shard.debug_state()))
}
