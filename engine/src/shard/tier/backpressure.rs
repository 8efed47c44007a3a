//! Backpressure for a tier that falls behind: delays acknowledgements to the busiest streams before the log fills up.
//!
//! Once pending uploads take [`THROTTLE_PERCENT`] of a drive's log, each stream of a shard with that backlog is
//! limited to a byte rate, which halves with every further percent. The log therefore settles where the total append
//! rate matches the upload rate. Streams below the limit are acknowledged immediately.
//!
//! The same applies if verification falls behind, and the log uses up the space that eviction keeps free.
//!
//! Old segments that stay on disk for a stalled group count as a smaller log, because throttling cannot free them.

use std::collections::BTreeMap;

use model::{GroupId, StreamId};

use crate::event::{Reply, ReplyTo};
use crate::log::SegmentNo;
use crate::shard::config::ShardConfig;
use crate::shard::groups::committed::AppendAck;
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::shard::log::space::full_threshold_bytes;
use crate::shard::raft::Replicator;
use crate::shard::tier::Tier;

/// The state of append throttling.
#[derive(Debug, Default)]
pub(crate) struct TierBackpressure {
    /// For each throttled stream, the time at which its writes so far are paid off at the allowed rate.
    paid_until_us: BTreeMap<(GroupId, StreamId), u64>,
    /// The delayed replies, by due time and then arrival order.
    held: BTreeMap<(u64, u64), (ReplyTo, Reply)>,
}

impl TierBackpressure {
    /// Returns true if no reply is delayed.
    pub(crate) fn is_idle(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the time at which the next reply is due.
    pub(super) fn next_us(&self) -> Option<u64> {
        self.held.first_key_value().map(|((due_us, _), _)| *due_us)
    }

    /// Charges a write to a stream that is limited to `bytes_per_s`. Returns the time at which to acknowledge it.
    fn charge(&mut self, now_us: u64, stream: (GroupId, StreamId), bytes: u32, bytes_per_s: u64) -> u64 {
        if self.paid_until_us.len() >= STREAMS_MAX {
            self.paid_until_us = BTreeMap::new();
        }
        let paid_until_us = self.paid_until_us.get(&stream).map_or(now_us, |paid_until_us| now_us.max(*paid_until_us));
        let paid_until_us =
            (paid_until_us + u64::from(bytes) * 1_000_000 / bytes_per_s).min(now_us + BURST_US + DELAY_US_MAX);
        self.paid_until_us.insert(stream, paid_until_us);
        paid_until_us.saturating_sub(BURST_US)
    }
}

impl Tier {
    /// Returns the number of occupied segments that only cache the tier, so that the log could evict them.
    pub(crate) fn cached_segments_count(&self, config: &ShardConfig, log: &Log) -> u64 {
        if config.has_tier { cached_count(log, self.eviction.last_uploaded(), self.eviction.held_count()) } else { 0 }
    }

    /// Returns the size of the shard's upload backlog. See [`backlog_percent`].
    fn upload_backlog_percent(&self, config: &ShardConfig, log: &Log) -> u64 {
        backlog_percent(config, log, self.eviction.last_uploaded(), self.eviction.held_count())
    }

    /// Returns the backlog that determines the throttling.
    fn throttling_percent(&self, config: &ShardConfig, log: &Log) -> u64 {
        self.upload_backlog_percent(config, log).max(self.verification_backlog_percent(config, log))
    }

    /// Returns true if the upload backlog is large enough to postpone other tier work.
    pub(super) fn is_upload_urgent(&self, config: &ShardConfig, log: &Log) -> bool {
        self.upload_backlog_percent(config, log) >= URGENT_PERCENT
    }

    /// Acknowledges an append, immediately or after its stream's throttling delay.
    pub(crate) fn ack_with_backpressure(&mut self, step: &mut Step<'_>, replicator: &mut Replicator, ack: AppendAck) {
        let AppendAck { to, appended, group, frame_bytes } = ack;
        let stream = (group, appended.stream);
        let reply = Reply::Appended(appended);
        // Send the due replies first, so that this one overtakes none of its stream.
        self.release_throttled_acks(step, replicator);
        let percent = if step.cx.config.has_tier && !step.cx.is_draining {
            self.throttling_percent(&step.cx.config, step.log)
        } else {
            0
        };
        let Some(over) = percent.checked_sub(THROTTLE_PERCENT) else {
            return replicator.reply_committed(&step.cx.config, to, reply, step.effects);
        };
        let bytes_per_s = (BYTES_PER_S >> over.min(u64::from(u64::BITS - 1))).max(BYTES_PER_S_MIN);
        let due_us = self.backpressure.charge(step.now.mono_us, stream, frame_bytes, bytes_per_s);
        if due_us <= step.now.mono_us {
            return replicator.reply_committed(&step.cx.config, to, reply, step.effects);
        }
        step.cx.stats.tier_throttled_appends_total += 1;
        self.backpressure.held.insert((due_us, step.cx.stats.tier_throttled_appends_total), (to, reply));
    }

    /// Sends the delayed replies that are due, or all of them once the tier has caught up.
    pub(crate) fn release_throttled_acks(&mut self, step: &mut Step<'_>, replicator: &mut Replicator) {
        if self.backpressure.is_idle() {
            return;
        }
        let is_throttling =
            !step.cx.is_draining && self.throttling_percent(&step.cx.config, step.log) >= THROTTLE_PERCENT;
        let up_to_us = if is_throttling { step.now.mono_us } else { u64::MAX };
        if !is_throttling {
            self.backpressure.paid_until_us = BTreeMap::new();
        }
        while let Some(due) = self.backpressure.held.first_entry().filter(|held| held.key().0 <= up_to_us) {
            let (to, reply) = due.remove();
            replicator.reply_committed(&step.cx.config, to, reply, step.effects);
        }
    }
}

/// Returns the number of occupied segments up to `uploaded`, without the `held_count` that cannot be evicted.
fn cached_count(log: &Log, uploaded: SegmentNo, held_count: u64) -> u64 {
    let Some(current) = log.segments().current() else { return 0 };
    log.segments().occupied_count().saturating_sub(current.0.saturating_sub(uploaded.0) + held_count)
}

/// Returns the size of the log after segment `uploaded`, in percent of the drive's usable capacity without `held_count`
/// earlier segments. The result is at most what it would be if every shard had the backlog of this one.
fn backlog_percent(config: &ShardConfig, log: &Log, uploaded: SegmentNo, held_count: u64) -> u64 {
    let segment_bytes = log.geometry().segment_bytes;
    let end = log.writer().end();
    let stored_to = (uploaded.0 + 1) * segment_bytes;
    // The capacity is an equal part of the drive, so it shrinks by an equal part of the held segments.
    let shards_count = config.drive_shards_count.unwrap_or_else(|| config.routes.shards_count().into());
    let held_bytes = held_count * segment_bytes / shards_count;
    let all_bytes = (config.segments_max * segment_bytes).saturating_sub(held_bytes);
    let capacity = all_bytes.saturating_sub(full_threshold_bytes(segment_bytes)).max(1);
    // A backlog may grow beyond an equal part of the drive, so cap it by the space that is neither free nor cached.
    let cached_bytes = cached_count(log, uploaded, held_count) * segment_bytes;
    let free_bytes = (log.free_bytes() + cached_bytes).saturating_sub(full_threshold_bytes(segment_bytes));
    end.0.saturating_sub(stored_to).min(capacity.saturating_sub(free_bytes)) * 100 / capacity
}

/// The backlog at which the tier does nothing but upload records.
const URGENT_PERCENT: u64 = 70;
/// The backlog at which throttling starts.
const THROTTLE_PERCENT: u64 = 85;
/// The rate limit per stream when throttling starts.
const BYTES_PER_S: u64 = 256 << 20;
const BYTES_PER_S_MIN: u64 = 8 << 10;
/// The time for which a stream may exceed its rate limit.
const BURST_US: u64 = 100_000;
/// The maximum delay of a reply. Clients would treat a later one as lost.
const DELAY_US_MAX: u64 = 2_000_000;
/// The maximum number of tracked streams. Beyond it, all of them are reset.
const STREAMS_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use model::Routes;
    use model::placement::Placement;

    use super::*;
    use crate::shard::test_harness::{Rig, config};

    #[test]
    fn a_backlog_counts_on_a_shard_that_holds_an_equal_part_of_the_node() {
        let mut rig = Rig::new();
        (0..3).for_each(|_| rig.fill_segment());
        let routes = Routes::for_single_node(Placement { groups_count: 16, shards_count: 16 });
        let config = ShardConfig { routes, ..config() };
        let percent = |held_count| backlog_percent(&config, &rig.shard.log, SegmentNo(0), held_count);
        let without_held = percent(0);
        let with_held = percent(config.segments_max);
        assert!(with_held > without_held / 2, "{with_held} % instead of about {without_held} %");
    }
}
