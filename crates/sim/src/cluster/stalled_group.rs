//! Independence of the groups on a shard (`millrace-sim --stalled-group`).
//!
//! One group loses all of its messages, with undecided entries on every replica. The other groups then write several
//! times the capacity of the log that they share with it, while nodes crash. The rules:
//!
//! - every stream of the other groups keeps receiving acknowledgements;
//! - no replica of the stalled group loses an entry, even if it crashes during a relocation;
//! - afterwards, the stalled group serves again, and all acknowledged records are readable, also after a restart.

use engine::event::Op;
use model::GroupId;

use super::clients::StreamOutcomes;
use super::{Cluster, PendingClusterRequest, SEGMENT_BYTES, to_usize};
use crate::payload::{Attempt, RecordSpec};
use crate::violation::{ScenarioViolation, violation};

/// The loss of one group's messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct Isolation {
    pub(super) group: GroupId,
    /// The only node whose incoming messages are lost, or `None` for all nodes.
    pub(super) recipient: Option<usize>,
}

impl Isolation {
    pub(super) fn drops(self, group: GroupId, to: usize) -> bool {
        group == self.group && self.recipient.is_none_or(|recipient| recipient == to)
    }
}

/// The only stream of a data group.
#[derive(Debug)]
struct StreamWriter {
    stream: usize,
    /// The append in flight.
    attempt: Option<Attempt>,
    acks_count: usize,
    /// The time of the last acknowledgement.
    acked_us: u64,
}

/// One run.
struct StalledGroupScenario<'a> {
    cluster: &'a mut Cluster,
    writers: Vec<StreamWriter>,
    /// The earliest time of the next crash.
    next_crash_us: u64,
}

/// Runs one seed on a cluster that has not started yet.
pub(super) fn run(cluster: &mut Cluster) -> Result<(), ScenarioViolation> {
    cluster.nodes.iter_mut().for_each(|node| node.config.segments_max = SEGMENTS_MAX);
    cluster.has_faults = false;
    let writer = |group: &GroupId| {
        // Streams with an even number are Native.
        let stream = (0..10_000).step_by(2).find(|at| cluster.target(*at).group == *group);
        StreamWriter { stream: stream.expect("names hash evenly"), attempt: None, acks_count: 0, acked_us: 0 }
    };
    let writers: Vec<_> = cluster.routes.data_groups().iter().map(writer).collect();
    let streams_count = writers.iter().map(|writer| writer.stream + 1).max().unwrap_or(0);
    cluster.streams.resize_with(streams_count, StreamOutcomes::default);
    StalledGroupScenario { cluster, writers, next_crash_us: 0 }.run()
}

impl StalledGroupScenario<'_> {
    fn run(&mut self) -> Result<(), ScenarioViolation> {
        self.cluster.start_initial_members()?;
        let warm_up_bytes = self.cluster.rng.between(SEGMENT_BYTES / 8, 2 * SEGMENT_BYTES);
        self.write(warm_up_bytes, |_| Ok(()))?;

        let victim = self.writers.swap_remove(self.cluster.rng.index(self.writers.len()));
        let group = self.stall(victim.stream)?;
        let durable: Vec<_> = (0..self.cluster.nodes.len()).map(|node| self.last_index(node, group)).collect();
        self.write(LOG_TURNS * SEGMENTS_MAX * SEGMENT_BYTES, |scenario| {
            scenario.maybe_crash();
            scenario.check_entries_kept(group, &durable)
        })?;

        self.cluster.isolation = None;
        self.writers.push(victim);
        self.write(2 * SEGMENT_BYTES, |_| Ok(()))?;
        self.verify_streams()?;
        (0..self.cluster.nodes.len()).for_each(|node| self.cluster.kill(node));
        self.cluster.run_for(5_000_000)?;
        self.verify_streams()
    }

    /// Isolates the group of a stream, after its leader has replicated entries whose acknowledgements were lost.
    fn stall(&mut self, stream: usize) -> Result<GroupId, ScenarioViolation> {
        let group = self.cluster.target(stream).group;
        self.cluster.isolation = Some(Isolation { group, recipient: self.leader(stream) });
        for _ in 0..self.cluster.rng.between(2, 5) {
            let body_bytes = self.cluster.rng.pick(&[1_000, 300_000, 400_000]);
            self.append(stream, body_bytes);
            self.cluster.run_for(5_000)?;
        }
        self.cluster.isolation = Some(Isolation { group, recipient: None });
        // The messages and writes in flight complete.
        self.cluster.run_for(100_000)?;
        Ok(group)
    }

    /// Appends to every stream until each has its share of `bytes`, and calls `poll` about once in a disk write.
    fn write(
        &mut self,
        bytes: u64,
        mut poll: impl FnMut(&mut Self) -> Result<(), ScenarioViolation>,
    ) -> Result<(), ScenarioViolation> {
        let count = to_usize(bytes).div_ceil(BODY_BYTES * self.writers.len());
        let goals: Vec<_> = self.writers.iter().map(|writer| writer.acks_count + count).collect();
        self.writers.iter_mut().for_each(|writer| writer.acked_us = self.cluster.now_us);
        while self.writers.iter().zip(&goals).any(|(writer, goal)| writer.acks_count < *goal) {
            (0..self.writers.len()).try_for_each(|at| self.drive_writer(at))?;
            for _ in 0..ROUND_US / POLL_US {
                self.cluster.run_for(POLL_US)?;
                poll(self)?;
            }
        }
        Ok(())
    }

    /// Sends the next append of a writer, and fails if it has made no progress for too long.
    fn drive_writer(&mut self, at: usize) -> Result<(), ScenarioViolation> {
        let cluster = &*self.cluster;
        let writer = &mut self.writers[at];
        let stream = writer.stream;
        let acks_count = cluster.streams[writer.stream].acked.len();
        if std::mem::replace(&mut writer.acks_count, acks_count) < acks_count {
            writer.acked_us = cluster.now_us;
        }
        if cluster.now_us - writer.acked_us > STALL_US_MAX {
            return Err(violation!("s{stream} had no acknowledgement for {} s", STALL_US_MAX / 1_000_000));
        }
        if writer.attempt.is_none_or(|attempt| !cluster.pending.contains_key(&attempt)) {
            self.writers[at].attempt = self.append(stream, BODY_BYTES);
        }
        Ok(())
    }

    /// Sends an append to the stream's leader, if there is one. Without a tier, it also trims all older records but a
    /// few.
    fn append(&mut self, stream: usize, body_bytes: usize) -> Option<Attempt> {
        let leader = self.leader(stream)?;
        let cluster = &mut *self.cluster;
        let mut parts = vec![RecordSpec::Data(body_bytes, None)];
        if !cluster.scenario.has_tier {
            let outcomes = &mut cluster.streams[stream];
            outcomes.trimmed = outcomes.acked_end.saturating_sub(RETAINED_RECORDS);
            parts.push(RecordSpec::Trim(outcomes.trimmed));
        }
        let attempt = cluster.next_token(leader);
        let context = cluster.request_context(0, stream);
        cluster.pending.insert(attempt, PendingClusterRequest::Append(context));
        cluster.submit(leader, attempt, Op::Append(cluster.build_append(attempt, stream, &parts)));
        Some(attempt)
    }

    /// Kills a node in the middle of a relocation, or at a random time. The others keep a quorum.
    fn maybe_crash(&mut self) {
        let Cluster { nodes, rng, now_us, .. } = &mut *self.cluster;
        if *now_us < self.next_crash_us {
            return;
        }
        let node = rng.index(nodes.len());
        let is_relocating = nodes[node].directory.shards.iter().any(|it| it.durable_log.has_unfinished_relocation);
        if rng.one_in(if is_relocating { 2 } else { CRASH_US / POLL_US }) {
            self.next_crash_us = *now_us + CRASH_US;
            self.cluster.kill(node);
        }
    }

    /// Checks that no running replica has fewer entries than were `durable` on its node. Without a leader, nothing
    /// overwrites them.
    fn check_entries_kept(&self, group: GroupId, durable: &[Option<u64>]) -> Result<(), ScenarioViolation> {
        for (node, before) in durable.iter().enumerate() {
            if let Some((now, before)) = self.last_index(node, group).zip(*before).filter(|(now, before)| now < before)
            {
                return Err(violation!("node {node} had {group:?} up to entry {before}, but now only up to {now}"));
            }
        }
        Ok(())
    }

    fn verify_streams(&mut self) -> Result<(), ScenarioViolation> {
        self.writers.iter().try_for_each(|writer| self.cluster.verify_stream(writer.stream))
    }

    fn leader(&self, stream: usize) -> Option<usize> {
        self.cluster.leader_of(self.cluster.target(stream).group)
    }

    /// Returns the index of a replica's last entry, unless its node is down or it is installing a snapshot.
    fn last_index(&self, node: usize, group: GroupId) -> Option<u64> {
        let replica = self.cluster.replica(node, group)?;
        replica.is_exact.then_some(replica.last_index)
    }
}

/// A log of 64 MiB, of which appends can fill 49 MiB.
const SEGMENTS_MAX: u64 = 16;
/// The other groups write this many times the size of the log.
const LOG_TURNS: u64 = 2;
/// Each writer appends this much in a round, which is 1 MB/s.
const BODY_BYTES: usize = 80_000;
const ROUND_US: u64 = 80_000;
const POLL_US: u64 = 200;
const RETAINED_RECORDS: u64 = 20;
/// The minimum time between two crashes, and the mean time until a random one after that.
const CRASH_US: u64 = 5_000_000;
/// The request of a deposed leader may wait 10 s for its reply.
const STALL_US_MAX: u64 = 20_000_000;
