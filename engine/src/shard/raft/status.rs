//! Replication status for `millrace cluster status` and `/metrics`. It is informational only and affects no decision.

use model::GroupId;
use replication::ReplicaId;

use crate::shard::Shard;
use crate::shard::state::group::Group;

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

impl Shard {
    /// Returns the replication status of this shard's groups.
    #[must_use]
    pub fn replication_status(&self) -> ReplicationStatus {
        let groups = || self.state.groups.iter().enumerate();
        ReplicationStatus {
            led: groups()
                .filter(|(_, group)| group.leader_state.is_some())
                .map(|(at, _)| self.led_group_status(at))
                .collect(),
            installing: self.snapshot_progress().group,
            latencies: self.peers.waits.clone(),
        }
    }

    /// Returns the state of snapshot installs. Cheap enough to call after every burst.
    #[must_use]
    pub fn snapshot_progress(&self) -> SnapshotProgress {
        let (snapshots, groups) = (&self.peers.snapshots, &self.state.groups);
        let at = snapshots
            .is_installing()
            .then(|| (0..groups.len()).find(|at| snapshots.is_installing_group(*at)))
            .flatten();
        SnapshotProgress {
            group: at.map(|at| groups[at].id),
            installed_total: self.stats.snapshots_installed_total,
            is_log_full: snapshots.is_out_of_space(),
        }
    }

    fn led_group_status(&self, at: usize) -> LedGroupStatus {
        let (Group { id, replica, log, .. }, voters) = (&self.state.groups[at], &self.config.voters);
        let (leader_transfer, now_us) = (&self.peers.leader_transfer, self.peers.step_us);
        let transferring_to = leader_transfer.transferee_of(at);
        let mut led = LedGroupStatus {
            id: *id,
            term: replica.term(),
            lag_entries: 0,
            lag_us: 0,
            in_sync_count: 0,
            transferring_to,
        };
        let links = &self.peers.health.links;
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

    /// Advances a group's commit index and records the commit latency of the new entries.
    pub(crate) fn on_committed(&mut self, at: usize, index: u64) {
        let Group { log, leader_state: lead, committed, .. } = &mut self.state.groups[at];
        let before = std::mem::replace(committed, index);
        if lead.is_some() && !self.config.voters.is_single_node() {
            for since_us in (before + 1..=index).filter_map(|index| log.submitted_us(index)) {
                self.peers.waits.quorum.record(self.peers.step_us.saturating_sub(since_us));
            }
        }
    }
}

/// A replica that lacks an entry older than this is not in sync.
const IN_SYNC_LAG_US: u64 = 2_000_000;
