//! Clusters whose nodes run several shards (`millrace sim --multi-shard`).
//!
//! Each shard is a [`ClusterNode`] of its own, with its own log, and the shards of one process share a replica ID. They
//! also share a clock and their log space, and they start, stop and lose their disk together. Pauses, slow or full
//! disks and corruption affect a single shard. A partition affects the whole process if it names the first shard, and
//! one shard's connections otherwise.
//!
//! Processes have different numbers of shards, so groups that share a log on one node are apart on another. With one
//! shard per process, which all other runs have, the functions in this file change nothing.

use std::fs::File;
use std::io::BufWriter;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};

use engine::event::{Event, LeadershipCommand, Op};
use model::placement::Placement;
use model::{GroupId, Routes, ShardId};

use super::{Cluster, ClusterNode, SeedRange};
use crate::node::new_ledger;
use crate::run::catch;
use crate::violation::{ScenarioViolation, violation};

/// Runs many seeds, with at least three nodes; see [`SeedRange::for_each`].
pub(crate) fn run_seeds(all: &SeedRange, trace: Option<File>, init_thread: impl Fn() + Sync) -> ExitCode {
    let (nodes, minutes) = (all.nodes.max(3), all.minutes);
    let [runs, shards, acks, snapshots] = [0; 4].map(AtomicU64::new);
    let run = |seed, trace: Option<File>| {
        let (trace, has_kafka) = (trace.map(BufWriter::new), all.has_kafka);
        let mut cluster = Cluster { trace, has_kafka, ..Cluster::with_shards(seed, nodes, all.has_tier) };
        (catch(|| cluster.run(minutes)).err(), cluster)
    };
    let code = all.for_each(trace, init_thread, |seed, trace| {
        let (violation, cluster) = run(seed, trace);
        let differs = || all.twice && run(seed, None).1.digests != cluster.digests;
        let violation = violation.or_else(|| differs().then(|| violation!("two runs differ")));
        if let Some(message) = &violation {
            let tier = if all.has_tier { " --tier" } else { "" };
            let kafka = if all.has_kafka { " --kafka" } else { "" };
            println!(
                "seed {seed} of {nodes} nodes, after {} ms: INVARIANT VIOLATED\n  {message}",
                cluster.now_us / 1000
            );
            println!("\nto reproduce:");
            println!("  millrace sim --multi-shard --nodes {nodes} --seed {seed} --minutes {minutes}{tier}{kafka}\n");
        }
        runs.fetch_add(1, Ordering::Relaxed);
        shards.fetch_add(cluster.nodes.len() as u64, Ordering::Relaxed);
        acks.fetch_add(cluster.counts.acks, Ordering::Relaxed);
        snapshots.fetch_add(cluster.counts.snapshots, Ordering::Relaxed);
        violation.is_none()
    });
    let [runs, shards, acks, snapshots] = [runs, shards, acks, snapshots].map(AtomicU64::into_inner);
    println!(
        "{runs} clusters of {nodes} nodes with {shards} shards: {acks} appends acknowledged, {snapshots} snapshots"
    );
    code
}

impl ClusterNode {
    /// Returns true if this shard has a replica of `group`.
    pub(super) fn hosts(&self, group: GroupId) -> bool {
        self.config.routes.shard(group) == Some(self.config.shard)
    }
}

impl Cluster {
    /// Creates a cluster in which each process has up to [`SHARDS_MAX`] shards, and the first one at least two.
    fn with_shards(seed: u64, nodes_count: u16, has_tier: bool) -> Self {
        let mut cluster = Self::new(seed, nodes_count, has_tier);
        let routes = |shards_count| Routes::for_single_node(Placement { groups_count: GROUPS, shards_count });
        // The checks use these routes to list all groups.
        cluster.routes = routes(1);
        for process in 0..usize::from(nodes_count) {
            let shards_count = cluster.rng.pick(&[1, 2, 2, SHARDS_MAX]).max(if process == 0 { 2 } else { 1 });
            cluster.nodes[process].config.routes = routes(shards_count);
            for shard in 1..shards_count {
                let mut node = Self::new(seed, nodes_count, has_tier).nodes.swap_remove(process);
                (node.config.shard, node.config.routes) = (ShardId(shard), routes(shards_count));
                cluster.nodes.push(node);
            }
        }
        cluster
    }

    /// Returns the first shard of the process that runs `node`.
    pub(super) fn process_of(&self, node: usize) -> usize {
        let me = self.nodes[node].config.voters.local_id;
        self.nodes[..node].iter().position(|other| other.config.voters.local_id == me).unwrap_or(node)
    }

    /// Returns all shards of the process that runs `node`, in order.
    pub(super) fn shards_of(&self, node: usize) -> Vec<usize> {
        let me = self.nodes[node].config.voters.local_id;
        (0..self.nodes.len()).filter(|other| self.nodes[*other].config.voters.local_id == me).collect()
    }

    /// Returns the shard that has `group` in the process that runs `node`.
    pub(super) fn shard_with(&self, node: usize, group: GroupId) -> usize {
        let me = self.nodes[node].config.voters.local_id;
        self.nodes.iter().position(|other| other.config.voters.local_id == me && other.hosts(group)).unwrap_or(node)
    }

    /// Returns the shards that a worker sends a request to. A request that names no group goes to all of them.
    pub(super) fn route(&self, node: usize, op: &Op) -> Vec<usize> {
        group_of(op).map_or_else(|| self.shards_of(node), |group| vec![self.shard_with(node, group)])
    }

    /// Starts all shards of a process. The first one sets the clock.
    pub(super) fn restart_process(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        let shards = self.shards_of(node);
        let logs: Vec<_> = shards.iter().map(|at| (&self.nodes[*at].config, &self.nodes[*at].disk)).collect();
        let mut ledger = new_ledger(&logs);
        for at in shards.iter().copied() {
            let id = self.nodes[at].config.shard;
            self.nodes[at].config.initial_segments_max = ledger.as_ref().map(|ledger| ledger.initial_segments_max(id));
            self.restart(at)?;
            if let (Some(ledger), Some(shard)) = (&mut ledger, &self.nodes[at].shard) {
                ledger.register(id, shard.usage());
            }
        }
        self.nodes[shards[0]].ledger = ledger;
        Ok(())
    }

    /// Renews the grant of a shard, at the pace of the real driver.
    pub(super) fn renew_grant(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        let ClusterNode { shard: Some(shard), config, renewal_us, .. } = &mut self.nodes[node] else { return Ok(()) };
        if self.now_us < *renewal_us {
            return Ok(());
        }
        *renewal_us = self.now_us + RENEWAL_US;
        let (id, usage, process) = (config.shard, shard.usage(), self.process_of(node));
        let grant = self.nodes[process].ledger.as_mut().and_then(|ledger| ledger.renew(id, usage));
        grant.map_or(Ok(()), |grant| self.step(node, Event::Granted(grant)))
    }

    /// Starts a graceful stop of all shards of a process.
    pub(super) fn drain_process(&mut self, node: usize) -> Result<(), ScenarioViolation> {
        self.shards_of(node).into_iter().try_for_each(|shard| self.step(shard, Event::Drain))
    }

    /// Kills the shards of a process that still run.
    pub(super) fn kill_remaining_shards(&mut self, node: usize) {
        // Each kill calls this function again.
        if let Some(shard) = self.shards_of(node).into_iter().find(|shard| self.nodes[*shard].shard.is_some()) {
            self.kill(shard);
        }
    }
}

/// Returns the group that an operation concerns, also if it runs on the local node.
pub(super) fn group_of(op: &Op) -> Option<GroupId> {
    if let Op::AwaitApplied { group, .. } | Op::Leadership(LeadershipCommand::Transfer(group, _)) = op {
        Some(*group)
    } else if let Op::ResolveForwarded { origin, .. } = op {
        Some(origin.group)
    } else if let Op::Watch(watch) = op {
        watch.streams.first().map(|stream| stream.target.group)
    } else {
        op.group().or_else(|| op.target().map(|target| target.group))
    }
}

/// Data groups. With the metadata group, a shard has between one and five groups.
const GROUPS: u32 = 4;
const SHARDS_MAX: u16 = 3;
const RENEWAL_US: u64 = 50_000;
