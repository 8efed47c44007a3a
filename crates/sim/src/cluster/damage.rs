//! Damage to everything that is stored (`millrace-sim --damage`).
//!
//! Each round writes to many streams, and then [damages](faults) files and objects on any number of nodes. Clients,
//! restarts and the reuse of the log follow in a random order, so that any of them can meet the damage first. The
//! round ends with a scrub, after which the operator marks the named records as lost. The rules are in [`oracle`].

use std::ops::Range;

use engine::event::{MarkLost, Op, Reply};
use engine::shard::{ErasureDeadline, RepairState, Shard};
use model::{Failure, GroupId};

use self::census::Census;
use self::faults::OriginalChunk;
use self::oracle::CopyOracle;
use self::workload::{Record, STREAMS_COUNT, Workload};
use super::lasting::Outage;
use super::{Cluster, SEGMENT_BYTES};
use crate::violation::{ScenarioViolation, violation};

mod census;
mod faults;
mod oracle;
mod reads;
mod workload;

/// One run.
struct DamageScenario<'a> {
    cluster: &'a mut Cluster,
    workload: Workload,
    census: Census,
    oracle: CopyOracle,
    /// The chunks that this round has damaged.
    originals: Vec<OriginalChunk>,
}

/// Runs one seed on a cluster that has not started yet.
pub(super) fn run(cluster: &mut Cluster) -> Result<(), ScenarioViolation> {
    // Frequent erasure evicts most segments, which leaves few records that are both on a disk and in the tier.
    let erasure_deadline = cluster.rng.one_in(4).then_some(ErasureDeadline::from_secs(24));
    for node in &mut cluster.nodes {
        node.config.checkpoint_log_bytes = CHECKPOINT_LOG_BYTES;
        // Reads must use the disks.
        node.config.cache_bytes_max = 64 << 10;
        node.config.erasure_deadline = erasure_deadline;
    }
    cluster.has_faults = false;
    cluster.streams.clear();
    cluster.start_initial_members()?;
    DamageScenario {
        cluster,
        workload: Workload::default(),
        census: Census::default(),
        oracle: CopyOracle::default(),
        originals: Vec::new(),
    }
    .run()
}

impl DamageScenario<'_> {
    fn run(&mut self) -> Result<(), ScenarioViolation> {
        for _ in 0..self.cluster.scenario.minutes * ROUNDS_PER_MINUTE {
            self.write_history()?;
            match self.cluster.rng.below(8) {
                0 if self.cluster.scenario.has_tier => self.restore_with_damage()?,
                1 if self.cluster.has_controller() => self.lose_state()?,
                2 if self.cluster.has_controller() && self.cluster.scenario.has_tier => self.upload_a_hole()?,
                _ => self.damage_running_nodes()?,
            }
            if self.cluster.rng.one_in(2) {
                // Damage that some node has found needs no scrub.
                self.await_state(Self::describe_open_repair)?;
            }
            self.scrub()?;
            if self.put_objects_back() {
                self.await_state(Self::describe_false_hole)?;
                self.scrub()?;
            }
            self.give_up_named_records()?;
            if self.cluster.rng.one_in(4) {
                self.verify_each_leader()?;
            }
        }
        self.cluster.running_nodes().into_iter().for_each(|node| self.cluster.kill(node));
        self.await_replicas()?;
        self.verify_each_leader()?;
        if self.cluster.scenario.has_tier {
            self.await_catalogs()?;
            self.verify_restore()?;
        }
        self.cluster.verify_erasure()
    }

    /// Spreads records over several segments, among them some that a new leader overwrites.
    fn write_history(&mut self) -> Result<(), ScenarioViolation> {
        for _ in 0..self.cluster.rng.between(1, 3) {
            if self.cluster.nodes.len() > 1 && self.cluster.rng.one_in(2) {
                let node = self.cluster.rng.index(self.cluster.nodes.len());
                self.cluster.partition(node, 2_000_000);
            }
            (0..3).try_for_each(|_| self.append_wave())?;
            let bytes = self.cluster.rng.between(CHECKPOINT_LOG_BYTES, SEGMENT_BYTES);
            self.fill(bytes)?;
        }
        self.await_replicas()
    }

    fn damage_running_nodes(&mut self) -> Result<(), ScenarioViolation> {
        if self.cluster.scenario.has_tier && self.cluster.rng.one_in(3) {
            self.write_without_bucket()?;
        }
        let idle_us = self.cluster.rng.pick(&[500_000, oracle::VERIFICATION_US, oracle::VERIFICATION_US]);
        self.wait(idle_us)?;
        for _ in 0..self.cluster.rng.between(1, 3) {
            self.inject_fault()?;
        }
        self.cluster.outages.clear();
        for _ in 0..self.cluster.rng.between(1, 3) {
            self.disturb()?;
        }
        Ok(())
    }

    /// Starts an outage of the bucket, and writes records whose upload will meet the next faults.
    fn write_without_bucket(&mut self) -> Result<(), ScenarioViolation> {
        self.cluster.outages = (0..self.cluster.nodes.len()).map(|node| (node, Outage::REFUSED)).collect();
        self.append_wave()?;
        self.fill(2 * CHECKPOINT_LOG_BYTES)
    }

    /// Lets a leader upload a record as lost, while the follower with its only intact copy is away.
    fn upload_a_hole(&mut self) -> Result<(), ScenarioViolation> {
        self.write_without_bucket()?;
        let holder = self.cluster.rng.index(self.cluster.nodes.len());
        self.damage_pending_record(holder);
        self.cluster.partition(holder, 2 * ABSENCE_US);
        self.wait(ABSENCE_US / 3)?;
        self.cluster.outages.clear();
        self.wait(2 * ABSENCE_US)?;
        self.await_replicas()?;
        self.reuse_logs()
    }

    fn reuse_logs(&mut self) -> Result<(), ScenarioViolation> {
        self.cluster.note(0, format_args!("and the others reuse their logs"));
        self.append_wave()?;
        self.fill(self.cluster.nodes[0].config.segments_max * SEGMENT_BYTES)
    }

    /// Does one of the things that can meet damage before a scrubber does.
    fn disturb(&mut self) -> Result<(), ScenarioViolation> {
        let node = self.cluster.rng.index(self.cluster.nodes.len());
        match self.cluster.rng.below(7) {
            0..3 => self.reuse_logs(),
            3 => {
                self.cluster.kill(node);
                self.await_replicas()
            }
            4 => {
                // This is longer than an upload waits for a silent replica.
                self.cluster.partition(node, ABSENCE_US);
                self.wait(ABSENCE_US)?;
                self.await_replicas()
            }
            5 => (0..6).try_for_each(|_| self.append_wave().and_then(|()| self.wait(6_000_000))),
            _ => self.find_unreadable().map(drop),
        }
    }

    /// Loses all nodes, and restores the cluster from a tier with a corrupt chunk.
    fn restore_with_damage(&mut self) -> Result<(), ScenarioViolation> {
        self.await_catalogs()?;
        self.corrupt_chunk_frames();
        (0..self.cluster.nodes.len()).for_each(|node| self.cluster.power_off(node));
        self.cluster.restore_cluster(&Vec::new())?;
        self.census.forget_disks();
        self.oracle.on_all_disks_lost();
        self.await_replicas()
    }

    /// Runs a pass of all scrubbers, and waits until everything is either repaired or named.
    fn scrub(&mut self) -> Result<(), ScenarioViolation> {
        let cluster = &mut *self.cluster;
        cluster.note(0, format_args!("and the others start to scrub"));
        let started_ms: Vec<_> = (0..cluster.nodes.len()).map(|node| cluster.now(node).wall_ms).collect();
        (0..cluster.nodes.len()).for_each(|node| cluster.send_to_shard(node, 0, 0, None, Op::StartScrub));
        self.await_state(|scenario| {
            let mut passes = scenario.shards().map(|(node, shard)| (node, shard.stats().scrub));
            let open = passes.find(|(node, pass)| pass.verified_ms < started_ms[*node]);
            let open = open.map(|(node, pass)| format!("node {node} has not completed its pass: {pass:?}"));
            open.or_else(|| scenario.describe_open_repair())
        })?;
        self.verify_reads()
    }

    /// Marks the unreadable records as lost, and waits until no shard reports any damage.
    fn give_up_named_records(&mut self) -> Result<(), ScenarioViolation> {
        if let Some(record) = self.choose_intact_record()
            && !matches!(self.mark_lost(record.stream, record.seq_num..record.seq_num + 1)?, Reply::Failed(_))
        {
            return Err(violation!("{record} was marked as lost, although it has an intact copy"));
        }
        self.mark_named_holes()?;
        // Reads list the records for which a shard's list had no room.
        while let Some(record) = self.find_unreadable()?.pop_first() {
            if self.await_named_hole()?.is_none() {
                return Err(violation!("{record} is unreadable, but no shard reports any damage"));
            }
            self.mark_named_holes()?;
        }
        self.oracle.on_all_repaired();
        Ok(())
    }

    fn mark_named_holes(&mut self) -> Result<(), ScenarioViolation> {
        // A repair of one chunk can reveal further holes.
        while let Some((stream, seq_nums)) = self.await_named_hole()? {
            self.cluster.note(0, format_args!("marks {seq_nums:?} of s{stream} as lost"));
            let records = seq_nums.clone().map(|seq_num| Record { stream, seq_num });
            self.oracle.check_may_be_lost(records.filter(|record| self.workload.is_acknowledged(*record)))?;
            let reply = self.mark_lost(stream, seq_nums.clone())?;
            if !matches!(reply, Reply::Done) {
                return Err(violation!("the named {seq_nums:?} of s{stream} were not marked: {reply:?}"));
            }
            self.workload.on_marked_lost(stream, seq_nums);
            self.cluster.counts.ranges_marked_lost += 1;
        }
        Ok(())
    }

    /// Waits until a shard names a hole that is not marked yet. Returns `None` once no shard reports any damage.
    fn await_named_hole(&mut self) -> Result<Option<(usize, Range<u64>)>, ScenarioViolation> {
        let find_hole = |scenario: &Self| {
            let mut holes = scenario.named_holes().into_iter();
            holes.find(|(stream, seq_nums)| scenario.workload.has_unmarked_records(*stream, seq_nums))
        };
        self.await_state(|scenario| {
            let mut shards = scenario.shards().filter(|_| find_hole(scenario).is_none());
            shards.find_map(|(node, shard)| describe_damage(node, shard))
        })?;
        Ok(find_hole(self))
    }

    fn mark_lost(&mut self, stream: usize, seq_nums: Range<u64>) -> Result<Reply, ScenarioViolation> {
        let request = MarkLost { target: self.cluster.target(stream), seq_nums, gone: Vec::new() };
        self.send(&Op::MarkLost(Box::new(request)))
    }

    /// Repeats a request at the leader of its group, for as long as a repair may keep that busy.
    fn send(&mut self, op: &Op) -> Result<Reply, ScenarioViolation> {
        let until_us = self.cluster.now_us + PATIENCE_US;
        loop {
            let group = op.replica_group().expect("the request belongs to a group");
            let reply = self.cluster.call_leader(group, op.clone())?;
            match reply {
                Some(reply) if !matches!(reply, Reply::Failed(Failure::Unavailable(_))) => return Ok(reply),
                _ if self.cluster.now_us >= until_us => return Err(violation!("{op:?} keeps failing: {reply:?}")),
                _ => self.wait(POLL_US)?,
            }
        }
    }

    /// Waits until every node has a complete replica of every group, which has applied all entries so far.
    fn await_replicas(&mut self) -> Result<(), ScenarioViolation> {
        self.wait(POLL_US)?;
        let groups: Vec<GroupId> = self.cluster.groups().collect();
        for group in groups {
            let mut goal = None;
            self.await_state(|Self { cluster, .. }| {
                let applied = |node| cluster.replica(node, group).map(|replica| replica.applied_index);
                goal = goal.or_else(|| applied(cluster.leader_of(group)?));
                let is_complete = cluster.is_standalone || cluster.is_redundant(group);
                let has_caught_up = cluster.member_nodes(group).into_iter().all(|node| applied(node) >= goal);
                (goal.is_none() || !is_complete || !has_caught_up).then(|| format!("{group:?} lacks a replica"))
            })?;
        }
        Ok(())
    }

    /// Waits until a restore would have all records, and deletes the damaged chunks that no catalog lists any more.
    fn await_catalogs(&mut self) -> Result<(), ScenarioViolation> {
        self.wait(4 * self.cluster.nodes[0].config.tier_flush_us)?;
        self.cluster.confirm_restore();
        for (group, id) in self.census.damaged_chunks() {
            // A flip in the unused bits of a compressed page changes no record, so such a chunk stays listed.
            if self.cluster.tier.listed_chunks(group).iter().all(|chunk| chunk.id != id) {
                self.cluster.tier.chunks.delete(group, id);
            }
        }
        Ok(())
    }

    /// Runs until `describe` finds nothing to wait for.
    fn await_state(&mut self, mut describe: impl FnMut(&Self) -> Option<String>) -> Result<(), ScenarioViolation> {
        let until_us = self.cluster.now_us + PATIENCE_US;
        while let Some(problem) = describe(self) {
            if self.cluster.now_us >= until_us {
                return Err(violation!("after {} s, {problem}", PATIENCE_US / 1_000_000));
            }
            self.wait(POLL_US)?;
        }
        Ok(())
    }

    /// Lets time pass, while the oracle watches the segments that the nodes release.
    fn wait(&mut self, for_us: u64) -> Result<(), ScenarioViolation> {
        let until_us = self.cluster.now_us + for_us;
        while self.cluster.now_us < until_us {
            self.cluster.run_for(POLL_US.min(until_us - self.cluster.now_us))?;
            self.check_last_copies()?;
        }
        Ok(())
    }

    fn shards(&self) -> impl Iterator<Item = (usize, &Shard)> {
        (0..self.cluster.nodes.len()).flat_map(|node| self.cluster.machines(node).map(move |shard| (node, shard)))
    }

    /// Describes known damage that has not ended in a repair or a named hole yet.
    fn describe_open_repair(&self) -> Option<String> {
        // A hole keeps its chunk and its segment, with any other corrupt ranges in them.
        let has_holes = !self.named_holes().is_empty();
        self.shards().find_map(|(node, shard)| {
            if shard.stats().tables_corrupt_count > 0 {
                return Some(format!("node {node} has not rebuilt its index table"));
            }
            describe_damage(node, shard).filter(|_| !has_holes)
        })
    }

    /// Describes a named hole with a record that must not be lost.
    fn describe_false_hole(&self) -> Option<String> {
        let holes = self.named_holes().into_iter();
        let records = holes.flat_map(|(stream, seq_nums)| self.workload.records_in(stream, seq_nums));
        self.oracle.check_may_be_lost(records).err().map(|problem| problem.to_string())
    }

    /// Returns the ranges of which some shard has tried all copies in vain, with their streams.
    fn named_holes(&self) -> Vec<(usize, Range<u64>)> {
        let ranges = self.shards().flat_map(|(_, shard)| shard.corrupt_ranges());
        let mut holes = Vec::new();
        for range in ranges.filter(|range| range.state == RepairState::NoCopy) {
            let stream = (0..=STREAMS_COUNT).find(|stream| self.cluster.target(*stream).stream == range.stream);
            holes.extend(range.holes.into_iter().filter_map(|hole| Some((stream?, hole))));
        }
        holes
    }
}

fn describe_damage(node: usize, shard: &Shard) -> Option<String> {
    let stats = shard.stats();
    if stats.unrepaired_chunks_count > 0 {
        return Some(format!("node {node} has not repaired a chunk: {:?}", shard.corrupt_ranges()));
    }
    let is_damaged = stats.unrepaired_ranges_count + stats.tables_corrupt_count > 0;
    is_damaged.then(|| format!("node {node} still reports damage: {:?}", shard.corrupt_ranges()))
}

const ROUNDS_PER_MINUTE: u64 = 3;
/// Damage after the latest checkpoint costs a node its state, so there should be little such log.
const CHECKPOINT_LOG_BYTES: u64 = 1 << 20;
const ABSENCE_US: u64 = 9_000_000;
const POLL_US: u64 = 100_000;
/// The time for a repair, or for the replacement of a replica.
const PATIENCE_US: u64 = 150_000_000;
