//! What a shard shows of its replicas, for `millrace cluster status` and `/metrics`. Nothing is decided by it.

use model::GroupId;
use replication::ReplicaId;

use crate::shard::Shard;
use crate::shard::group::Group;

/// Of one shard beside other nodes.
#[derive(Debug, Clone, Default)]
pub struct ReplicationShown {
    /// The groups that it leads.
    pub led: Vec<GroupLed>,
    /// The one that it copies from another node.
    pub copied: Option<GroupId>,
    /// Since the start.
    pub waits: Waits,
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

/// A group, as its leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupLed {
    /// Which.
    pub id: GroupId,
    /// In which it is led.
    pub term: u64,
    /// Entries that the replica furthest behind, of those that are heard, is not known to have on disk.
    pub lag_entries: u64,
    /// How old the first of them is, at least.
    pub lag_us: u64,
    /// Replicas that are heard and keep up, this one included.
    pub disks_count: u64,
    /// Who is about to lead it.
    pub goes_to: Option<ReplicaId>,
}

/// What a leader waits for.
#[derive(Debug, Clone, Default)]
pub struct Waits {
    /// From when an entry is sent and written until it is durable here.
    pub own_disk: Latencies,
    /// From then as well until a quorum has it.
    pub quorum: Latencies,
    /// For a quorum to say that it still leads.
    pub barrier: Latencies,
}

/// Bucket `i` counts times of at most `10 << i` microseconds; the last one the rest, above 10 s.
#[derive(Debug, Clone, Default)]
pub struct Latencies {
    /// Counts.
    pub buckets: [u64; Self::BOUNDED_COUNT + 1],
    /// Of all times.
    pub sum_us: u64,
}

impl Latencies {
    /// Buckets but the last.
    pub const BOUNDED_COUNT: usize = 21;

    /// Where a time is counted.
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
    /// How its groups stand with the other nodes.
    #[must_use]
    pub fn replication_shown(&self) -> ReplicationShown {
        let groups = || self.state.groups.iter().enumerate();
        ReplicationShown {
            led: groups().filter(|(_, group)| group.lead.is_some()).map(|(at, _)| self.group_led(at)).collect(),
            copied: self.snapshot_progress().group,
            waits: self.peers.waits.clone(),
        }
    }

    /// Returns the state of snapshot installs. Cheap enough to call after every burst.
    #[must_use]
    pub fn snapshot_progress(&self) -> SnapshotProgress {
        let (copies, groups) = (&self.peers.copies, &self.state.groups);
        let at = copies.is_under_way().then(|| (0..groups.len()).find(|at| copies.is_of(*at))).flatten();
        SnapshotProgress {
            group: at.map(|at| groups[at].id),
            installed_total: self.stats.groups_copied_total,
            is_log_full: copies.lack_room(),
        }
    }

    fn group_led(&self, at: usize) -> GroupLed {
        let (Group { id, replica, log, .. }, voters) = (&self.state.groups[at], &self.config.voters);
        let (handover, now_us) = (&self.peers.handover, self.peers.step_us);
        let goes_to = handover.heir_of(at);
        let mut led = GroupLed { id: *id, term: replica.term(), lag_entries: 0, lag_us: 0, disks_count: 0, goes_to };
        let links = &self.peers.health.links;
        let heard = voters.all.iter().filter(|node| **node == voters.me || links.is_responsive(now_us, **node));
        for lag_entries in heard.filter_map(|node| replica.lag(*node)) {
            let since_us = log.submitted_us(replica.last_index() + 1 - lag_entries);
            let lag_us = since_us.map_or(0, |since_us| now_us.saturating_sub(since_us));
            (led.lag_entries, led.lag_us) = (led.lag_entries.max(lag_entries), led.lag_us.max(lag_us));
            led.disks_count += u64::from(lag_us <= KEEPS_UP_US);
        }
        led
    }

    /// A quorum has the entries of a group up to this one.
    pub(crate) fn note_committed(&mut self, at: usize, index: u64) {
        let Group { log, lead, committed, .. } = &mut self.state.groups[at];
        let before = std::mem::replace(committed, index);
        if lead.is_some() && !self.config.voters.is_sole() {
            for since_us in (before + 1..=index).filter_map(|index| log.submitted_us(index)) {
                self.peers.waits.quorum.record(self.peers.step_us.saturating_sub(since_us));
            }
        }
    }
}

/// A replica that lacks something older does not keep up.
const KEEPS_UP_US: u64 = 2_000_000;
