//! Replication status for `millrace cluster status` and `/metrics`.
//!
//! The code that records these latencies also advances each group's commit index, and reports the latency of local
//! syncs to the health model.

use model::GroupId;
use replication::ReplicaId;

use crate::event::{Now, ReplicaState};
use crate::shard::config::ShardConfig;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::raft::Replicator;

/// The replication status of one shard.
#[derive(Debug, Clone, Default)]
pub struct ReplicationStatus {
    /// The groups that this shard leads.
    pub led: Vec<LedGroupStatus>,
    /// The group whose snapshot this shard is installing.
    pub installing: Option<GroupId>,
    /// Replication latencies since startup.
    pub latencies: ReplicationLatencies,
}

/// State of a shard's snapshot installs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// The group whose snapshot is being installed.
    pub group: Option<GroupId>,
    /// Snapshots installed since the start.
    pub installed_total: u64,
    /// True while some install is postponed because the log is full.
    pub is_log_full: bool,
}

/// The status of a group, as seen by its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LedGroupStatus {
    /// The group's ID.
    pub id: GroupId,
    /// The leader's term.
    pub term: u64,
    /// The largest number of entries that a reachable replica is not known to have persisted.
    pub lag_entries: u64,
    /// A lower bound on the age of the oldest such entry, in microseconds.
    pub lag_us: u64,
    /// The number of reachable replicas that keep up, including the leader.
    pub in_sync_count: u64,
    /// The transferee, if a leadership transfer is in progress.
    pub transferring_to: Option<ReplicaId>,
}

/// The latencies of the replication stages that a leader waits for.
#[derive(Debug, Clone, Default)]
pub struct ReplicationLatencies {
    /// The time from submitting an entry until it is durable locally.
    pub local_sync: LatencyHistogram,
    /// The time from submitting an entry until a quorum has persisted it.
    pub quorum: LatencyHistogram,
    /// The duration of a ReadIndex round.
    pub read_index: LatencyHistogram,
}

/// A latency histogram. Bucket `i` counts durations of at most `10 << i` microseconds, and the last bucket counts the
/// rest, above 10 s.
#[derive(Debug, Clone, Default)]
pub struct LatencyHistogram {
    /// The number of samples in each bucket.
    pub buckets: [u64; Self::BOUNDED_COUNT + 1],
    /// The sum of all samples, in microseconds.
    pub sum_us: u64,
}

impl LatencyHistogram {
    /// The number of buckets with an upper bound, which is all but the last.
    pub const BOUNDED_COUNT: usize = 21;

    /// Returns the bucket for a duration in microseconds.
    #[must_use]
    pub fn bucket_of(us: u64) -> usize {
        let tens = us.div_ceil(10).max(1);
        let bucket = (u64::BITS - (tens - 1).leading_zeros()) as usize;
        bucket.min(Self::BOUNDED_COUNT)
    }

    pub(crate) fn record(&mut self, us: u64) {
        self.buckets[Self::bucket_of(us)] += 1;
        self.sum_us = self.sum_us.wrapping_add(us);
    }
}

impl Replicator {
    pub(crate) fn led_group_status(&self, config: &ShardConfig, groups: &Groups, slot: GroupSlot) -> LedGroupStatus {
        let (Group { id, replica, log, .. }, voters) = (&groups[slot], &config.voters);
        let (leader_transfer, now_us) = (&self.leader_transfer, self.step_us);
        let transferring_to = leader_transfer.transferee_of(slot);
        let mut led = LedGroupStatus {
            id: *id,
            term: replica.term(),
            lag_entries: 0,
            lag_us: 0,
            in_sync_count: 0,
            transferring_to,
        };
        let links = &self.health.links;
        let reachable =
            voters.members.iter().filter(|node| **node == voters.local_id || links.is_responsive(now_us, **node));
        for lag_entries in reachable.filter_map(|node| replica.lag(*node)) {
            let since_us = log.submitted_us(replica.last_index() + 1 - lag_entries);
            let lag_us = since_us.map_or(0, |since_us| now_us.saturating_sub(since_us));
            (led.lag_entries, led.lag_us) = (led.lag_entries.max(lag_entries), led.lag_us.max(lag_us));
            led.in_sync_count += u64::from(lag_us <= IN_SYNC_LAG_US);
        }
        led
    }

    /// Returns the state of each member of a group that this node leads, or nothing on a single node.
    pub(crate) fn replica_states(&self, config: &ShardConfig, group: &Group) -> Vec<ReplicaState> {
        let voters = &config.voters;
        let state = |id: &ReplicaId| {
            let is_leader = *id == voters.local_id;
            let is_reachable = is_leader || self.health.links.is_responsive(self.step_us, *id);
            ReplicaState { id: *id, is_leader, lag_entries: group.replica.lag(*id).filter(|_| is_reachable) }
        };
        if voters.is_single_node() { Vec::new() } else { voters.members.iter().map(state).collect() }
    }

    /// Advances a group's commit index and records the commit latency of the new entries.
    pub(super) fn on_committed(&mut self, config: &ShardConfig, groups: &mut Groups, slot: GroupSlot, index: u64) {
        let Group { log, leader_state, committed, .. } = &mut groups[slot];
        let before = std::mem::replace(committed, index);
        if leader_state.is_some() && !config.voters.is_single_node() {
            for since_us in (before + 1..=index).filter_map(|index| log.submitted_us(index)) {
                self.latencies.quorum.record(self.step_us.saturating_sub(since_us));
            }
        }
    }

    /// Records how long the local disk took to sync the oldest pending entry of a group that this node leads.
    pub(crate) fn record_local_sync(&mut self, config: &ShardConfig, groups: &Groups, now: Now, slot: GroupSlot) {
        let group = &groups[slot];
        if !config.voters.is_single_node()
            && group.leader_state.is_some()
            && let Some(entry) = group.log.iter().find(|entry| !entry.is_durable)
        {
            let latency_us = now.mono_us.saturating_sub(entry.submitted_us);
            self.health.record_write(latency_us, entry.index <= group.committed);
            self.latencies.local_sync.record(latency_us);
        }
    }
}

/// A replica that lacks an entry older than this is not in sync.
const IN_SYNC_LAG_US: u64 = 2_000_000;
