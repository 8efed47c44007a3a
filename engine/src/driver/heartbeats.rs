//! Coalesced heartbeats, as in CockroachDB: one message carries the heartbeats of all shards to a node
//! (docs/contributors/design/replication.md#idle-groups).
//!
//! All shards of a node tick at the same time. The first to have a heartbeat waits a few milliseconds for the others,
//! and then sends them all. No thread has that role for longer than one tick, so a shard that hangs withholds only its own
//! heartbeats.
//!
//! A received heartbeat does not wake its shard. It waits for the shard's next burst, with its time of arrival.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crossbeam_queue::SegQueue;
use model::{NodeId, ShardId};
use replication::HEARTBEAT_US;

use crate::event::{Event, ShardHeartbeat};

/// The heartbeats that the shards of a node have yet to send.
#[derive(Debug, Default)]
pub(super) struct PendingHeartbeats(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    by_node: BTreeMap<NodeId, Vec<(ShardId, ShardHeartbeat)>>,
    /// The latest time at which a shard has undertaken to send them, in microseconds.
    send_at_us: u64,
}

/// One shard's part in coalescing.
#[derive(Debug, Default)]
pub(super) struct HeartbeatSender {
    send_at_us: Option<u64>,
    /// The time at which the next heartbeat for each node bypasses coalescing.
    direct_at_us: BTreeMap<NodeId, u64>,
}

/// The heartbeats that a shard has received and not yet processed.
#[derive(Debug, Default)]
pub(super) struct ReceivedHeartbeats(SegQueue<(NodeId, u64, ShardHeartbeat)>);

/// Returns the worker whose connections carry the coalesced heartbeats at `now_us`.
///
/// The first two workers take turns. If a worker or a connection is stuck at either end, the gaps between renewals are
/// therefore two ticks, which is less than the election timeout.
pub(super) fn carrying_worker(now_us: u64, workers_count: usize) -> usize {
    usize::from(now_us / HEARTBEAT_US % 2 == 1) % workers_count
}

impl PendingHeartbeats {
    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HeartbeatSender {
    /// Returns whether the shard must send its next heartbeat to `to` by itself. That keeps its worker's connection
    /// open, so that the first append or vote after an idle period needs no handshake.
    pub(super) fn take_direct_turn(&mut self, now_us: u64, to: NodeId) -> bool {
        self.direct_at_us.retain(|_, at_us| now_us < *at_us);
        let is_due = !self.direct_at_us.contains_key(&to);
        if is_due {
            self.direct_at_us.insert(to, now_us + DIRECT_INTERVAL_US);
        }
        is_due
    }

    /// Adds a heartbeat to those of the node.
    pub(super) fn push(
        &mut self,
        pending: &PendingHeartbeats,
        now_us: u64,
        shard: ShardId,
        to: NodeId,
        heartbeat: ShardHeartbeat,
    ) {
        let mut pending = pending.lock();
        pending.by_node.entry(to).or_default().push((shard, heartbeat));
        if pending.send_at_us <= now_us || pending.by_node.values().map(Vec::len).sum::<usize>() == 1 {
            pending.send_at_us = now_us + LINGER_US;
            self.send_at_us.get_or_insert(pending.send_at_us);
        }
    }

    /// Returns when this shard must call [`Self::take_due`].
    pub(super) const fn send_at_us(&self) -> Option<u64> {
        self.send_at_us
    }

    /// Returns the heartbeats of all shards for each node, if this shard must send them now.
    pub(super) fn take_due(&mut self, pending: &PendingHeartbeats, now_us: u64) -> Vec<(NodeId, Vec<ShardHeartbeat>)> {
        if self.send_at_us.take_if(|at_us| *at_us <= now_us).is_none() {
            return Vec::new();
        }
        let by_node = std::mem::take(&mut pending.lock().by_node);
        let in_order = |(to, mut heartbeats): (NodeId, Vec<(ShardId, ShardHeartbeat)>)| {
            // In a fixed order, delta encoding reduces the message of an idle node to a few bytes.
            heartbeats.sort_by_key(|(shard, _)| shard.0);
            (to, heartbeats.into_iter().map(|(_, heartbeat)| heartbeat).collect())
        };
        by_node.into_iter().map(in_order).collect()
    }
}

impl ReceivedHeartbeats {
    /// Queues a heartbeat. A full queue drops its oldest one.
    pub(super) fn push(&self, from: NodeId, arrived_us: u64, heartbeat: ShardHeartbeat) {
        if self.0.len() >= RECEIVED_MAX {
            self.0.pop();
        }
        self.0.push((from, arrived_us, heartbeat));
    }

    /// Removes the heartbeats that are queued now.
    pub(super) fn drain(&self) -> impl Iterator<Item = Event> + '_ {
        let queued = std::iter::from_fn(|| self.0.pop()).take(self.0.len());
        queued.map(|(from, arrived_us, heartbeat)| Event::Heartbeat { from, arrived_us, heartbeat })
    }
}

/// The time for which the first heartbeat of a tick waits for those of the other shards, in microseconds.
const LINGER_US: u64 = 5_000;
/// The interval at which a shard uses its own connection to a peer, in microseconds. An idle one closes after a minute.
const DIRECT_INTERVAL_US: u64 = 20_000_000;
/// The number of heartbeats that wait for one shard. Only a shard that hangs has this many.
const RECEIVED_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(7);

    fn push(sender: &mut HeartbeatSender, pending: &PendingHeartbeats, now_us: u64, shard: u8) {
        let heartbeat = ShardHeartbeat { disk_pressure: shard, ..ShardHeartbeat::default() };
        sender.push(pending, now_us, ShardId(shard.into()), PEER, heartbeat);
    }

    fn sent_shards(sender: &mut HeartbeatSender, pending: &PendingHeartbeats, now_us: u64) -> Vec<u8> {
        sender.take_due(pending, now_us).into_iter().flat_map(|(_, all)| all).map(|it| it.disk_pressure).collect()
    }

    #[test]
    fn consecutive_ticks_use_different_workers_if_there_are_two() {
        let workers = |count| [0, 1, 2].map(|tick| carrying_worker(tick * HEARTBEAT_US + LINGER_US, count));
        assert_eq!(workers(64), [0, 1, 0]);
        assert_eq!(workers(1), [0, 0, 0]);
    }

    #[test]
    fn the_first_shard_sends_each_heartbeat_once_and_another_takes_over_if_it_hangs() {
        let pending = PendingHeartbeats::default();
        let [mut first, mut second] = [HeartbeatSender::default(), HeartbeatSender::default()];
        push(&mut first, &pending, 0, 2);
        push(&mut second, &pending, 1, 1);
        assert_eq!(second.send_at_us(), None);
        assert!(sent_shards(&mut first, &pending, LINGER_US - 1).is_empty());
        assert_eq!(sent_shards(&mut first, &pending, LINGER_US), [1, 2]);

        push(&mut first, &pending, 125_000, 2);
        push(&mut second, &pending, 250_000, 1);
        assert_eq!(sent_shards(&mut second, &pending, 250_000 + LINGER_US), [1, 2]);
        push(&mut second, &pending, 375_000, 1);
        assert_eq!(sent_shards(&mut second, &pending, 375_000 + LINGER_US), [1]);
    }
}
