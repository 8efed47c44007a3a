//! The stages of an append, and the count of the appends that miss the latency goal (docs/guides/slow-appends.md).
//!
//! Each node records only the time that it has caused. The leader records its stages of a forwarded append, and the
//! node that has forwarded it records the rest. An append counts as timely or slow on exactly one of them.
//!
//! An append to a Standard or Express stream waits for a bucket instead of a disk, so only its total is recorded.

use engine::event::{AppendTimes, Appended};
use model::config::MeteredClass;

use super::{Counter, Histogram};

/// A part of the time of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// From the worker until the shard accepts the append.
    Queue,
    /// The wait for the shard's previous write.
    CommitWait,
    /// The write and sync on the leader's disk.
    Device,
    /// The further wait for a quorum.
    Quorum,
    /// The way to the leader and back, if that is another node.
    Forward,
    /// From the local shard back to the worker.
    Reply,
}

/// The time that one append has spent in each stage.
#[derive(Debug, Clone, Copy)]
pub struct AppendStages {
    /// Indexed by [`Stage`].
    durations_us: [u64; Stage::ALL.len()],
    is_forwarded: bool,
}

/// The latencies of one worker's appends.
#[derive(Debug, Default)]
pub struct AppendMetrics {
    /// Indexed by [`Stage`].
    pub(super) stages: [Histogram; Stage::ALL.len()],
    pub(super) total: Histogram,
    /// The appends to Native streams that have met the latency goal.
    pub timely_total: Counter,
    /// The other appends to Native streams, indexed by their longest [`Stage`].
    pub slow_total: [Counter; Stage::ALL.len()],
}

impl Stage {
    /// All stages, in order.
    pub const ALL: [Self; 6] = [Self::Queue, Self::CommitWait, Self::Device, Self::Quorum, Self::Forward, Self::Reply];
    const OF_LEADER: [Self; 4] = [Self::Queue, Self::CommitWait, Self::Device, Self::Quorum];

    /// Returns the name used in metrics and headers.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::CommitWait => "commit_wait",
            Self::Device => "device",
            Self::Quorum => "quorum",
            Self::Forward => "forward",
            Self::Reply => "reply",
        }
    }
}

impl AppendStages {
    /// Returns the stages of an append that is acknowledged at `now_us`.
    #[must_use]
    pub const fn new(times: &AppendTimes, now_us: u64) -> Self {
        let is_forwarded = times.forwarded_to.is_some();
        let remaining_us = now_us.saturating_sub(times.durable_us);
        let durations_us = [
            times.admitted_us.saturating_sub(times.arrived_us),
            times.submitted_us.saturating_sub(times.admitted_us),
            times.synced_us.saturating_sub(times.submitted_us),
            times.durable_us.saturating_sub(times.synced_us),
            if is_forwarded { remaining_us } else { 0 },
            if is_forwarded { 0 } else { remaining_us },
        ];
        Self { durations_us, is_forwarded }
    }

    /// Returns the time in one stage, in microseconds.
    #[must_use]
    pub const fn duration_us(&self, stage: Stage) -> u64 {
        self.durations_us[stage as usize]
    }

    /// Returns the time in all stages, in microseconds.
    #[must_use]
    pub fn total_us(&self) -> u64 {
        self.durations_us.iter().fold(0, |sum, us| sum.saturating_add(*us))
    }

    fn leader_us(&self) -> u64 {
        self.total_us() - self.duration_us(Stage::Forward) - self.duration_us(Stage::Reply)
    }

    fn longest_of(&self, stages: &[Stage]) -> Stage {
        stages.iter().copied().max_by_key(|stage| self.duration_us(*stage)).expect("there are stages")
    }
}

impl AppendMetrics {
    /// Records an append of a client of this node. Returns true if it has missed the latency goal.
    pub fn record(&self, appended: &Appended, stages: &AppendStages, goal_us: u64) -> bool {
        let total_us = stages.total_us();
        self.total.record(total_us);
        if appended.class != MeteredClass::Native {
            return false;
        }
        if stages.is_forwarded {
            self.record_stage(stages, Stage::Forward);
        } else {
            Stage::OF_LEADER.into_iter().chain([Stage::Reply]).for_each(|stage| self.record_stage(stages, stage));
        }
        if total_us <= goal_us {
            self.timely_total.add(1);
        } else if !stages.is_forwarded {
            self.slow_total[stages.longest_of(&Stage::ALL) as usize].add(1);
        } else if stages.leader_us() <= goal_us {
            self.slow_total[Stage::Forward as usize].add(1);
        }
        total_us > goal_us
    }

    /// Records an append that another node has forwarded to this one.
    pub fn record_for_peer(&self, appended: &Appended, goal_us: u64) {
        if appended.class != MeteredClass::Native {
            return;
        }
        let stages = AppendStages::new(&appended.times, appended.times.durable_us);
        Stage::OF_LEADER.into_iter().for_each(|stage| self.record_stage(&stages, stage));
        if stages.leader_us() > goal_us {
            self.slow_total[stages.longest_of(&Stage::OF_LEADER) as usize].add(1);
        } else {
            // Otherwise, every append would seem slow on a leader whose clients use other nodes.
            self.timely_total.add(1);
        }
    }

    fn record_stage(&self, stages: &AppendStages, stage: Stage) {
        self.stages[stage as usize].record(stages.duration_us(stage));
    }
}

#[cfg(test)]
mod tests {
    use model::{NodeId, Position, StreamId};

    use super::*;

    const GOAL_US: u64 = 10_000;

    /// Returns an append whose disk needs 1 ms, and whose quorum needs `quorum_us` more.
    fn appended(quorum_us: u64, forwarded_to: Option<NodeId>) -> Appended {
        let times =
            AppendTimes { synced_us: 1_000, durable_us: 1_000 + quorum_us, forwarded_to, ..AppendTimes::default() };
        let position = Position { seq_num: 0, timestamp: 0 };
        let class = MeteredClass::Native;
        Appended {
            start: position,
            end: position,
            tail: position,
            trim_point: 0,
            stream: StreamId(1),
            class,
            is_repeat: false,
            times,
        }
    }

    fn slow_stages(metrics: &AppendMetrics) -> Vec<Stage> {
        Stage::ALL.into_iter().filter(|stage| metrics.slow_total[*stage as usize].get() > 0).collect()
    }

    #[test]
    fn the_wait_for_a_quorum_is_not_blamed_on_the_disk() {
        let metrics = AppendMetrics::default();
        let appended = appended(80_000, None);
        let stages = AppendStages::new(&appended.times, 81_050);
        assert_eq!(Stage::ALL.map(|stage| stages.duration_us(stage)), [0, 0, 1_000, 80_000, 0, 50]);
        assert!(metrics.record(&appended, &stages, GOAL_US));
        assert_eq!(slow_stages(&metrics), [Stage::Quorum]);
    }

    #[test]
    fn a_slow_forwarded_append_counts_once_on_the_node_that_has_delayed_it() {
        let slow_stages_of = |quorum_us, now_us| {
            let [origin, leader] = [(); 2].map(|()| AppendMetrics::default());
            leader.record_for_peer(&appended(quorum_us, None), GOAL_US);
            let forwarded = appended(quorum_us, Some(NodeId(2)));
            origin.record(&forwarded, &AppendStages::new(&forwarded.times, now_us), GOAL_US);
            ([&origin, &leader].map(|node| node.timely_total.get()), slow_stages(&origin), slow_stages(&leader))
        };
        assert_eq!(slow_stages_of(500, 2_000), ([1, 1], vec![], vec![]));
        assert_eq!(slow_stages_of(500, 60_000), ([0, 1], vec![Stage::Forward], vec![]));
        assert_eq!(slow_stages_of(60_000, 120_000), ([0, 0], vec![], vec![Stage::Quorum]));
    }
}
