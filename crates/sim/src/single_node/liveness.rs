//! Liveness checks: expiry, delete-on-empty, purges, removal of a dropped basin's streams, and notification of a
//! deleted stream's readers must all eventually happen.

use std::collections::BTreeSet;

use engine::log::{Lsn, SegmentNo};
use model::ShardId;

use super::SingleNodeSim;
use super::finish::describe_shard;
use super::in_flight::ClientRequestKind;
use crate::oracle::{StreamOracle, seconds};
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    /// Checks that no background action is long overdue. Call this at the end of a run, after a period without faults.
    pub(super) fn check_overdue(&mut self, node: usize) -> Result<(), Violation> {
        let now_us = self.now_us;
        let now_s = u64::from(seconds(self.nodes[node].now(now_us).wall_ms));
        let node = &self.nodes[node];
        let basins = &node.shards[0].oracle.basins;
        for (_, id, stream) in node.shards.iter().flat_map(|sim_shard| sim_shard.oracle.streams()) {
            if !basins.iter().any(|basin| basin.info.id == stream.basin) {
                return violated(Rule::Liveness, format!("stream {} `{}` has outlived its basin", id.0, stream.name));
            }
            if basins.is_deleted(stream.basin) {
                continue;
            }
            if let Some((action, since_s)) =
                next_due_action(stream).filter(|(_, at_s)| at_s.saturating_add(GRACE_S) < now_s)
            {
                let message = format!(
                    "stream `{}` was due to {action} at {since_s} s but is still pending at {now_s} s",
                    stream.name
                );
                return violated(Rule::Liveness, message);
            }
        }
        Ok(())
    }

    /// Checks that a shard does not report a full log for long while much of the log is free. The limit is stricter
    /// once faults have stopped.
    pub(super) fn check_full(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let now_us = self.now_us;
        let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
        let geometry = sim_shard.oracle.geometry();
        let last = geometry.segment(Lsn(sim_shard.oracle.end().0 - 1));
        let mut used: BTreeSet<SegmentNo> = sim_shard
            .oracle
            .streams()
            .flat_map(|(_, _, s)| &s.batches)
            .flat_map(|b| b.positions())
            .map(|lsn| geometry.segment(lsn))
            .collect();
        // The original segment of a moved frame may already be gone.
        used.retain(|segment| sim_shard.disk.has(*segment));
        used.insert(last);
        let stats = sim_shard.shard.as_ref().map(engine::shard::Shard::stats).unwrap_or_default();
        let free_count = stats.segments_max.saturating_sub(used.len() as u64);
        let has_space = free_count * sim_shard.config.segment_bytes
            >= RESERVE_BYTES + 4 * sim_shard.config.segment_bytes
            && stats.index_full == 0;
        let since_us = if has_space { sim_shard.expectations.falsely_full_since_us.unwrap_or(now_us) } else { now_us };
        let limit_us = if self.faults_stopped { RECLAIM_US_MAX } else { 3 * RECLAIM_US_MAX };
        sim_shard.expectations.falsely_full_since_us = Some(since_us);
        if since_us + limit_us < now_us {
            let message = format!(
                "the log is reported full although {free_count} segments are free; {}",
                describe_shard(sim_shard)
            );
            return violated(Rule::Liveness, message);
        }
        Ok(())
    }

    /// Checks that a reader waiting at the tail is notified when its stream is deleted.
    pub(super) fn check_closed(&self, node: usize, shard: ShardId, token: u64) -> Result<(), Violation> {
        let sim_shard = &self.nodes[node].shards[usize::from(shard.0)];
        let Some(pending) = self.pending.get(&token) else { return Ok(()) };
        let ClientRequestKind::Follow { from, .. } = &pending.kind else {
            return Ok(());
        };
        let Some(request_target) = &pending.request_target else {
            return Ok(());
        };
        let Some(group) = sim_shard.oracle.group(request_target.group) else { return Ok(()) };
        let Some((id, stream)) = pending.incarnation().and_then(|id| Some((id, group.stream_or_removed(id)?))) else {
            return Ok(());
        };
        let is_gone = group.stream(id).is_none_or(|stream| stream.deleted_ms.is_some());
        // If there are records to fetch, the reply may still be in flight.
        if is_gone && sim_shard.undelivered_completions == 0 && stream.tail.seq_num <= *from {
            return violated(
                Rule::Liveness,
                format!("follower {token} still waits on the deleted stream `{}`", request_target.stream),
            );
        }
        Ok(())
    }
}

/// Returns the next background action for a stream, and its due time in wall clock seconds.
fn next_due_action(stream: &StreamOracle) -> Option<(&'static str, u64)> {
    let config = stream.config.current();
    let written_s = u64::from(stream.written_s);
    if let Some(deleted_ms) = stream.deleted_ms {
        return Some(("be purged", u64::from(seconds(deleted_ms))));
    }
    if stream.trim_point < stream.tail.seq_num {
        // Records expire together with the newest record stored near them.
        return config.retention_age_secs.map(|age| ("expire", written_s.saturating_add(age)));
    }
    // Expiry may have emptied the stream only just now.
    let min_age = config.delete_on_empty_min_age_secs;
    let max_age = config.retention_age_secs.unwrap_or(0);
    (min_age > 0).then_some(("be deleted", written_s.saturating_add(min_age.max(max_age))))
}

/// A shard checks its deadlines at least once a minute, and the clocks have been correct for longer than that.
const GRACE_S: u64 = 75;
/// Space that a shard reserves for trims and in-flight extents. It rejects appends below this.
const RESERVE_BYTES: u64 = 7 << 20;
/// Time within which a shard must start using free space.
const RECLAIM_US_MAX: u64 = 15_000_000;
