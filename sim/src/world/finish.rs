//! Final phase of a single-node run: faults stop, service must resume, and all acknowledged data is read back from the
//! disk alone.

use engine::event::Event;
use engine::shard::{CheckpointCopy, LogImage};
use model::ShardId;

use super::World;
use super::asked::Asked;
use super::damage::{check_reads, check_restore};
use crate::coverage::Point;
use crate::scratch::Scratch;
use crate::violation::{Rule, Violation, broken};

impl World {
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
            for seat in &mut node.seats {
                seat.heal();
                seat.armed.clear();
                seat.doomed.clear();
            }
        }
        while self.nodes.iter().any(|node| !node.is_up) {
            self.run_until(self.now_us + 1_000_000)?;
        }
        // Let slow disks finish their jobs before measuring progress.
        self.run_until(self.now_us + 10_000_000)?;
        let acks = self.counts.acks;
        self.run_until(self.now_us + 60_000_000)?;
        if self.counts.acks == acks && self.swarm.think_us < 1_000_000 {
            let what = self.nodes.iter().flat_map(|n| &n.seats).map(state_of).collect::<Vec<_>>().join("; ");
            return broken(Rule::Heals, format!("no append was acknowledged during a minute without faults: {what}"));
        }
        self.clients_stopped = true;
        // Wait longer than a shard may be late for a deadline, so that recent short-lived records are also due.
        self.run_until(self.now_us + 100_000_000)?;
        if let Some((token, pending)) = self.pending.iter().find(|(_, p)| !matches!(p.asked, Asked::Follow { .. })) {
            let what = format!("request {token} ({:?}) sent at {} us never got a reply", pending.asked, pending.sent_us);
            return broken(Rule::Answered, what);
        }
        for (token, pending) in &self.pending {
            let (Asked::Follow { from, .. }, Some(named)) = (&pending.asked, &pending.named) else { continue };
            let truth = &self.nodes[0].seats[usize::from(pending.shard.0)].truth;
            let stream = truth.group(named.group).and_then(|g| g.named(named.basin, &named.stream));
            if stream.is_some_and(|(id, s)| pending.is_about(id) && s.tail.seq_num > *from) {
                return broken(Rule::Heals, format!("follower {token} of `{}` at {from} was never woken", named.stream));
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
        for at in 0..self.nodes[node].seats.len() {
            self.give(node, ShardId(u16::try_from(at).expect("few shards")), Event::Drain);
        }
        self.run_until(self.now_us + 1_000)?;
        // Expiry continues during the drain, so wait for an instant at which nothing is in flight.
        let last_us = self.now_us + 30_000_000;
        let is_idle = |seat: &crate::node::Seat| seat.shard.as_ref().is_some_and(engine::shard::Shard::is_idle);
        while self.now_us < last_us && !self.nodes[node].seats.iter().all(is_idle) {
            self.run_until(self.now_us + 500)?;
        }
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        for seat in &mut self.nodes[node].seats {
            if seat.shard.as_ref().is_none_or(|shard| !shard.is_idle()) {
                return broken(Rule::Heals, "a draining node never became idle");
            }
            seat.shard = None;
            let scratch = Scratch::recover(seat.config.clone(), &seat.disk, now);
            let mut scratch = match scratch {
                Ok(scratch) => scratch,
                Err(error) => return broken(Rule::ComesBack, error.to_string()),
            };
            if !seat.truth.goes_on_at(scratch.recovered.end)
                || scratch.streams_count() != seat.truth.streams().count() as u64
            {
                return broken(Rule::ComesBack, "the disk is incomplete after the final shutdown");
            }
            if scratch.recovered.replayed_bytes > REPLAYED_BYTES_MAX {
                let bytes = scratch.recovered.replayed_bytes;
                return broken(Rule::Heals, format!("{bytes} bytes need replay after a clean shutdown"));
            }
            if check_reads(&seat.truth, &mut scratch, &seat.disk, |_| true)? {
                return broken(Rule::ReadContents, "a read reported corruption after the final shutdown");
            }
            self.trace.absorb(seat.disk.checkpoint(CheckpointCopy::First).unwrap_or(&[]));
            if seat.config.has_tier && check_restore(seat, now)? {
                self.coverage.point(Point::Restored);
            }
        }
        for group in self.nodes[node].seats.iter().flat_map(|seat| seat.truth.groups()) {
            let sights = group.sights;
            let seen = [
                (sights.expired, Point::Expired),
                (sights.moved, Point::FramesMoved),
                (sights.emptied, Point::EmptyDeleted),
                (sights.recreated, Point::Recreated),
                (sights.leases.given, Point::LeaseGiven),
                (sights.leases.changed, Point::LeaseChanged),
                (sights.leases.released, Point::LeaseReleased),
                (sights.leases.overtaken, Point::LeaseOvertaken),
                (sights.leases.fenced, Point::LeaseFenced),
                (sights.leases.renewed_anew, Point::LeaseAnew),
                (sights.leases.overtaken_anew, Point::LeaseAnewOvertaken),
            ];
            seen.into_iter().filter(|(is_seen, _)| *is_seen).for_each(|(_, point)| self.coverage.point(point));
        }
        if self.nodes[node].seats[0].truth.basins.tokens.has_replaced {
            self.coverage.point(Point::TokenExpired);
        }
        self.coverage.point(Point::Drained);
        Ok(())
    }
}

/// Maximum log size to replay after a clean shutdown. No checkpoint is written for less than 1 MiB, and expiry may add
/// more during a checkpoint.
const REPLAYED_BYTES_MAX: u64 = (1 << 20) + (256 << 10);

/// Describes a shard's resource state, for liveness violations.
pub(super) fn state_of(seat: &crate::node::Seat) -> String {
    let stats = seat.shard.as_ref().map(engine::shard::Shard::stats).unwrap_or_default();
    let batches: usize = seat.truth.streams().map(|(_, _, s)| s.batches.len()).sum();
    format!(
        "shard {}: {} streams, {batches} batches, {} of {} segments, {} free, {} B indexed of {}, {} B pending, checkpoint {:?}",
        seat.config.shard.0,
        stats.streams_count,
        stats.segments_count,
        seat.config.segments_max,
        stats.segments_free_count,
        stats.index_bytes,
        seat.config.index_bytes_max,
        stats.pending_bytes,
        seat.checkpoint,
    ) + &format!(", {:?}", seat.tables)
        + &seat.shard.as_ref().map_or_else(String::new, |shard| format!(", {}", shard.doing()))
}
