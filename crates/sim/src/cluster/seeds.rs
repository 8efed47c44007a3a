//! Runs one cluster per seed and aggregates the results.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufWriter;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use model::GroupId;

use super::operator::Procedure;
use super::{Cluster, ClusterCounts};
use crate::bucket::TierCounts;
use crate::kafka::{KafkaCounts, KafkaWorkload};
use crate::run::catch;
use crate::violation::{ScenarioViolation, violation};

/// The result of one seed.
#[derive(Debug)]
pub(crate) struct ClusterRunResult {
    pub(crate) simulated_us: u64,
    pub(crate) violation: Option<ScenarioViolation>,
    pub(super) counts: ClusterCounts,
    /// Digest of each group's state after each applied entry.
    pub(super) digests: BTreeMap<(GroupId, u64), u32>,
}

/// Runs one seed. Call [`crate::run::catch_panics`] first.
pub(crate) fn run(
    seed: u64,
    nodes_count: u16,
    minutes: u64,
    has_tier: bool,
    has_kafka: bool,
    procedure: Option<Procedure>,
    trace: Option<File>,
) -> ClusterRunResult {
    let mut cluster =
        Cluster { trace: trace.map(BufWriter::new), has_kafka, ..Cluster::new(seed, nodes_count, has_tier) };
    procedure.into_iter().for_each(|procedure| cluster.start_operator(procedure));
    match seed % MEMBERSHIP_SEED_PERIOD {
        _ if procedure.is_some() => {}
        0 if nodes_count > 1 => cluster.start_as_single_node(),
        1 if nodes_count > 2 => cluster.start_with_spare_node(),
        _ if seed.is_multiple_of(DISK_FULL_SEED_PERIOD) => cluster.start_log_filler(),
        _ => {}
    }
    let violation = catch(|| cluster.run(minutes)).err();
    let Cluster { now_us: simulated_us, counts, digests, tier, kafka, .. } = cluster;
    let kafka = kafka.as_ref().map(KafkaWorkload::counts).unwrap_or_default();
    let TierCounts { chunks, reads: tier_reads, deleted, merged, uploaded_bytes: _ } = tier.counts;
    let counts = ClusterCounts { chunks, tier_reads, deleted, merged, kafka, ..counts };
    ClusterRunResult { simulated_us, violation, counts, digests }
}

/// One seed in this many grows a cluster from a single node, and another adds and removes nodes.
const MEMBERSHIP_SEED_PERIOD: u64 = 5;
/// One in this many of the remaining seeds fills the logs. Membership runs are excluded because the simulated operator
/// does not wait for a new node to catch up before promoting it.
const DISK_FULL_SEED_PERIOD: u64 = 3;

/// Parameters of a range of runs.
#[derive(Debug)]
pub(crate) struct SeedRange {
    /// Half-open range of seeds.
    pub(crate) seeds: (u64, u64),
    pub(crate) nodes: u16,
    /// Simulated minutes of fault injection.
    pub(crate) minutes: u64,
    /// Number of threads.
    pub(crate) jobs: usize,
    /// Wall-clock time after which no new seed starts.
    pub(crate) within: Option<Duration>,
    /// Runs each seed twice to check determinism.
    pub(crate) twice: bool,
    pub(crate) has_tier: bool,
    /// Adds Kafka clients.
    pub(crate) has_kafka: bool,
    pub(crate) procedure: Option<Procedure>,
}

impl SeedRange {
    /// Calls `run` for each seed until it returns false. The first seed receives the trace file. `init_thread` is
    /// called on each thread first.
    pub(crate) fn for_each(
        &self,
        trace: Option<File>,
        init_thread: impl Fn() + Sync,
        run: impl Fn(u64, Option<File>) -> bool + Sync,
    ) -> ExitCode {
        let (started, next) = (Instant::now(), AtomicU64::new(self.seeds.0));
        let (has_failed, trace) = (AtomicBool::new(false), Mutex::new(trace));
        let work = || {
            init_thread();
            while self.within.is_none_or(|within| started.elapsed() < within) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= self.seeds.1 || has_failed.load(Ordering::Relaxed) {
                    break;
                }
                let trace = trace.lock().expect("lock is not poisoned").take();
                has_failed.fetch_or(!run(seed, trace), Ordering::Relaxed);
            }
        };
        std::thread::scope(|scope| (0..self.jobs).for_each(|_| drop(scope.spawn(work))));
        if has_failed.into_inner() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
    }
}

/// Runs the cluster simulation for each seed; see [`SeedRange::for_each_concurrently`].
pub(crate) fn run_seeds(all: &SeedRange, trace: Option<File>, init_thread: impl Fn() + Sync) -> ExitCode {
    let &SeedRange { nodes, minutes, jobs, twice, has_tier, has_kafka, procedure, .. } = all;
    let (started, total) = (Instant::now(), Mutex::new((0, ClusterCounts::default())));
    let code = all.for_each(trace, init_thread, |seed, trace| {
        let result = run(seed, nodes, minutes, has_tier, has_kafka, procedure, trace);
        let differs =
            || twice && run(seed, nodes, minutes, has_tier, has_kafka, procedure, None).digests != result.digests;
        let violation = result.violation.clone().or_else(|| differs().then(|| violation!("two runs differ")));
        if let Some(message) = &violation {
            println!(
                "seed {seed} of {nodes} nodes, after {} ms: INVARIANT VIOLATED\n  {message}",
                result.simulated_us / 1000
            );
            println!(
                "\nto reproduce:\n  millrace sim --nodes {nodes} --seed {seed} --minutes {minutes}{}{}{}\n",
                if has_tier { " --tier" } else { "" },
                if has_kafka { " --kafka" } else { "" },
                procedure.map(|procedure| format!(" --operator {procedure:?}").to_lowercase()).unwrap_or_default()
            );
        }
        let mut total = total.lock().expect("lock is not poisoned");
        total.0 += result.simulated_us;
        total.1.add(result.counts);
        violation.is_none()
    });
    let (
        simulated_us,
        ClusterCounts {
            acks,
            rejections,
            leases,
            resumed,
            outcome_queries,
            outcomes_resolved,
            kills,
            partitions,
            pauses,
            messages,
            terms,
            snapshots,
            replaced,
            steps_interrupted,
            backups_restored,
            corruptions,
            chunks,
            tier_reads,
            deleted,
            merged,
            kafka,
        },
    ) = total.into_inner().expect("lock is not poisoned");
    let (hours, seconds) = (simulated_us as f64 / 3.6e9, started.elapsed().as_secs_f64().max(0.001));
    let speed = hours * 3600.0 / seconds / jobs as f64;
    println!("{hours:.1} simulated hours of {nodes} nodes in {seconds:.1} s: {speed:.0} times real time per thread");
    println!(
        "{acks} appends acknowledged, {rejections} rejected, {messages} messages, {terms} terms, {snapshots} \
         snapshots installed"
    );
    if has_tier {
        println!("{chunks} chunks stored in the tier, {tier_reads} reads from it, {merged} merges, {deleted} deleted");
    }
    if has_kafka {
        let KafkaCounts { batches, retries, commits, generations, compaction_passes, removals, .. } = kafka;
        println!(
            "{batches} Kafka batches acknowledged, {retries} repeatedly; {commits} commits; {generations} assignments"
        );
        println!("{compaction_passes} compaction passes; {removals} removed records verified");
        println!("{}; {} partitions assigned to members", kafka.transactions, kafka.assigned_partitions);
    }
    if procedure.is_some() {
        println!("{steps_interrupted} membership commands interrupted, {backups_restored} backups restored");
    }
    println!("{leases} leases granted; {resumed} sessions resumed on another node");
    println!(
        "{outcome_queries} forwarded appends lost contact with the leader; {outcomes_resolved} outcomes resolved from the log"
    );
    println!(
        "{} faults: {kills} kills, {partitions} partitions, {pauses} pauses, {replaced} disks lost, {corruptions} logs \
         corrupted",
        kills + partitions + pauses + replaced + corruptions
    );
    code
}

impl ClusterCounts {
    fn add(&mut self, other: Self) {
        self.acks += other.acks;
        self.rejections += other.rejections;
        self.leases += other.leases;
        self.resumed += other.resumed;
        self.outcome_queries += other.outcome_queries;
        self.outcomes_resolved += other.outcomes_resolved;
        self.kills += other.kills;
        self.chunks += other.chunks;
        self.merged += other.merged;
        self.deleted += other.deleted;
        self.tier_reads += other.tier_reads;
        self.partitions += other.partitions;
        self.pauses += other.pauses;
        self.messages += other.messages;
        self.terms += other.terms;
        self.snapshots += other.snapshots;
        self.replaced += other.replaced;
        self.steps_interrupted += other.steps_interrupted;
        self.backups_restored += other.backups_restored;
        self.corruptions += other.corruptions;
        self.kafka.add(other.kafka);
    }
}
