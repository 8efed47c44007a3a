//! Runs one cluster per seed and aggregates the results.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufWriter;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use model::GroupId;

use super::formats::Artifact;
use super::move_steps::MoveStep;
use super::scenario::{Scenario, ScenarioKind};
use super::{CheckInterval, Cluster, damage, lasting, races, slow_nodes, stalled_group};
use crate::bucket::TierCounts;
use crate::kafka::{KafkaCounts, KafkaWorkload};
use crate::keyed::KeyedCounts;
use crate::run::{catch, print_speed};
use crate::violation::{ScenarioViolation, violation};

/// The result of one seed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClusterRunResult {
    pub(crate) simulated_us: u64,
    pub(crate) violation: Option<ScenarioViolation>,
    /// The recent history and the state of the cluster, if there is a violation.
    report: String,
    counts: ClusterCounts,
    /// Digest of each group's state after the sampled entries.
    digests: BTreeMap<(GroupId, u64), u32>,
}

macro_rules! counts {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        /// Statistics of one or more runs.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub(super) struct ClusterCounts {
            $($(#[$doc])* pub(super) $field: u64,)*
            /// The crashes that each of [`MoveStep::ALL`] has triggered.
            pub(super) step_crashes: [u64; MoveStep::ALL.len()],
            /// The rows with skips in each of [`Artifact::ALL`], before the commit of a finalization.
            pub(super) old_skip_rows: [u64; Artifact::ALL.len()],
            /// The same after the commit, in parts that have a new format.
            pub(super) new_skip_rows: [u64; Artifact::ALL.len()],
            kafka: KafkaCounts,
            pub(super) keyed: KeyedCounts,
        }

        impl ClusterCounts {
            fn add(&mut self, other: &Self) {
                $(self.$field += other.$field;)*
                self.step_crashes.iter_mut().zip(other.step_crashes).for_each(|(sum, count)| *sum += count);
                self.old_skip_rows.iter_mut().zip(other.old_skip_rows).for_each(|(sum, count)| *sum += count);
                self.new_skip_rows.iter_mut().zip(other.new_skip_rows).for_each(|(sum, count)| *sum += count);
                self.kafka.add(other.kafka);
                self.keyed.add(other.keyed);
            }
        }
    };
}

counts! {
    acks,
    rejections,
    /// Acknowledged appends to Standard streams.
    standard_acks,
    /// Leases granted.
    leases,
    /// Sessions that resumed after a failure.
    resumed,
    /// Batches that idempotent writers sent again although they may have been stored.
    retries,
    /// Such retries that failed with `outcome_unknown`.
    forgotten,
    /// Turns that subscription sessions have read.
    turns,
    /// Events that report a trim.
    trim_events,
    /// Events for sequence numbers without records.
    empty_events,
    /// Acknowledged commits of named consumers.
    cursor_commits,
    /// Cursors in them whose streams were deleted.
    deleted_cursors,
    /// Events that a member has failed.
    failed_events,
    /// Cursors that were refused because they followed such an event.
    refused_cursors,
    /// Commits that were rejected because their cursors were from before a recovery.
    stale_commits,
    /// Sessions of members that a group has ended.
    expired_sessions,
    /// Streams that went from one member to another while both were known to be alive.
    handovers,
    /// Seeks after which a stream was delivered again.
    replays,
    /// Attachments of unnamed subscriptions after their start.
    unnamed_reattachments,
    consumers_deleted,
    /// Installations that arrived after the removal of their consumer.
    late_installations,
    forwarded,
    /// Queries for the outcomes of forwarded appends.
    outcome_queries,
    /// Reads that were served after a query for the leader's index.
    follower_reads,
    messages,
    terms,
    /// Snapshots installed.
    snapshots,
    /// Configuration entries committed.
    configurations,
    joins,
    removals,
    /// Groups that were recovered from a lost quorum.
    recoveries,
    metadata_recoveries,
    /// Orders for a recovery that were replaced before their node had executed them.
    void_orders,
    /// Parts of transactions that were aborted after a rewind, without their coordinator's decision.
    aborted_parts,
    /// Times at which all nodes got old copies of their directories.
    copies_returned,
    /// Such times after which all groups passed the abandoned term and index before they reached the bucket.
    histories_passed,
    /// Deployments that halted, because their bucket had another history.
    halts,
    /// Halts after which the operator kept the local history.
    histories_abandoned,
    /// Restores from the tier on which the run continued.
    restores,
    /// Rewinds of a group that the operator has confirmed.
    confirmations,
    /// Finalizations that have committed a feature level.
    finalizations,
    /// Such commits while faults were active.
    disturbed_finalizations,
    /// Attempts to finalize that have ended early.
    failed_finalizations,
    /// Restores and old copies that have reached the finalized level of their tier.
    levels_regained,
    /// Messages of peers that have raised the feature level of a node.
    raises_by_peers,
    kills,
    partitions,
    pauses,
    zone_outages,
    disks_lost,
    drives_failed,
    /// Drives that were removed for good, with or without a successor.
    drives_replaced,
    backups_restored,
    corruptions,
    /// Bits that have flipped in old records.
    rotted_bits,
    /// Faults of the damage scenario in local files, and in the bucket.
    files_damaged,
    objects_damaged,
    /// Records whose last intact copy such a fault has destroyed.
    last_copies_damaged,
    ranges_marked_lost,
    /// Chunks stored in the tier.
    chunks,
    tier_reads,
    /// Objects deleted from the tier.
    deleted,
    /// Merges of chunks.
    merged,
    /// Chunks that survivors have copied in a recovery.
    adopted,
    /// Catalogs that were stored as deltas.
    deltas,
}

impl Scenario {
    /// Runs one seed. Call [`crate::run::catch_panics`] first.
    pub(crate) fn run(self, seed: u64, check_interval: CheckInterval, trace: Option<File>) -> ClusterRunResult {
        let scenario = self.resolve(seed);
        let mut cluster = Cluster::new(seed, scenario, check_interval, trace.map(BufWriter::new));
        if scenario.fills_logs(seed) {
            cluster.start_log_filler();
        }
        let violation = catch(|| {
            match scenario.kind {
                ScenarioKind::Faults | ScenarioKind::Operator(_) | ScenarioKind::Swarm(_) => cluster.run(seed),
                ScenarioKind::Lasting => lasting::run(&mut cluster, seed),
                ScenarioKind::StalledGroup => stalled_group::run(&mut cluster),
                ScenarioKind::SlowNodes => slow_nodes::run(&mut cluster, seed),
                ScenarioKind::Races => races::run(&mut cluster),
                ScenarioKind::Damage => damage::run(&mut cluster),
            }?;
            cluster.check_all_shards()
        })
        .err()
        .map(|problem| cluster.explain_divergence(problem));
        let mut report = String::new();
        if violation.is_some() {
            report = format!("{scenario:?}\n");
            // A shard that has panicked may do so again. The report then ends there.
            drop(catch(|| cluster.write_report(&mut report).map_err(|error| violation!("{error}"))));
        }
        let Cluster { now_us: simulated_us, counts, oracle, tier, kafka, .. } = cluster;
        let kafka = kafka.as_ref().map(KafkaWorkload::counts).unwrap_or_default();
        let terms = oracle.leaders.len() as u64;
        let TierCounts { chunks, reads: tier_reads, deleted, merged, adopted, deltas, uploaded_bytes: _ } = tier.counts;
        let counts = ClusterCounts { terms, chunks, tier_reads, deleted, merged, adopted, deltas, kafka, ..counts };
        ClusterRunResult { simulated_us, violation, report, counts, digests: oracle.digests }
    }
}

/// Parameters of a range of runs.
#[derive(Debug)]
pub(crate) struct SeedRange {
    /// Half-open range of seeds.
    pub(crate) seeds: (u64, u64),
    pub(crate) scenario: Scenario,
    pub(crate) check_interval: CheckInterval,
    /// Number of threads.
    pub(crate) jobs: usize,
    /// Wall-clock time after which no new seed starts.
    pub(crate) within: Option<Duration>,
    /// Runs each seed twice to check determinism.
    pub(crate) twice: bool,
    /// Fails unless every step of a move has triggered a crash, or with consumers, unless all their cases occurred.
    pub(crate) needs_coverage: bool,
}

/// The part of a seed's result that all scenarios have.
pub(crate) struct SeedOutcome {
    pub(crate) simulated_us: u64,
    pub(crate) has_violation: bool,
}

impl SeedRange {
    /// Calls `run` for each seed until one has a violation, and prints the speed. The first seed receives the trace
    /// file. `init_thread` is called on each thread first.
    pub(crate) fn for_each(
        &self,
        trace: Option<File>,
        init_thread: impl Fn() + Sync,
        run: impl Fn(u64, Option<File>) -> SeedOutcome + Sync,
    ) -> ExitCode {
        let started = Instant::now();
        let next = AtomicU64::new(self.seeds.0);
        let has_failed = AtomicBool::new(false);
        let seeds_count = AtomicU64::new(0);
        let simulated_us = AtomicU64::new(0);
        let trace = Mutex::new(trace);
        let work = || {
            init_thread();
            while self.within.is_none_or(|within| started.elapsed() < within) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= self.seeds.1 || has_failed.load(Ordering::Relaxed) {
                    break;
                }
                let trace = trace.lock().expect("lock is not poisoned").take();
                let outcome = run(seed, trace);
                has_failed.fetch_or(outcome.has_violation, Ordering::Relaxed);
                seeds_count.fetch_add(1, Ordering::Relaxed);
                simulated_us.fetch_add(outcome.simulated_us, Ordering::Relaxed);
            }
        };
        std::thread::scope(|scope| (0..self.jobs).for_each(|_| drop(scope.spawn(work))));
        print_speed(seeds_count.into_inner(), simulated_us.into_inner(), started.elapsed(), self.jobs);
        if has_failed.into_inner() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
    }
}

/// Runs the cluster simulation for each seed; see [`SeedRange::for_each`].
pub(crate) fn run_seeds(all: &SeedRange, trace: Option<File>, init_thread: impl Fn() + Sync) -> ExitCode {
    let scenario = all.scenario;
    let total = Mutex::new(ClusterCounts::default());
    let code = all.for_each(trace, init_thread, |seed, trace| {
        let result = scenario.run(seed, all.check_interval, trace);
        let differs = || all.twice && scenario.run(seed, all.check_interval, None) != result;
        let violation = result.violation.clone().or_else(|| differs().then(|| violation!("two runs differ")));
        if let Some(message) = &violation {
            let report = &result.report;
            let after_ms = result.simulated_us / 1000;
            println!(
                "{report}\nseed {seed}, after {after_ms} ms: INVARIANT VIOLATED\n  {message}\n\nto reproduce:\n  \
                 millrace-sim --seed {seed} {scenario}\n"
            );
        }
        total.lock().expect("lock is not poisoned").add(&result.counts);
        SeedOutcome { simulated_us: result.simulated_us, has_violation: violation.is_some() }
    });
    let counts = total.into_inner().expect("lock is not poisoned");
    counts.print_workload(&scenario);
    if scenario.has_upgrade {
        counts.print_upgrade();
    }
    counts.print_faults();
    if all.needs_coverage && !counts.has_coverage(&scenario) { ExitCode::FAILURE } else { code }
}

impl ClusterCounts {
    fn has_coverage(&self, scenario: &Scenario) -> bool {
        if scenario.has_consumers {
            self.consumer_points(scenario).all(|(count, _)| count > 0)
        } else {
            !self.step_crashes.contains(&0)
        }
    }

    /// Returns the coverage points of consumers and subscriptions, with their counts.
    fn consumer_points(&self, scenario: &Scenario) -> impl Iterator<Item = (u64, &'static str)> {
        let points = [
            (self.turns, "turns"),
            (self.trim_events, "trims reported"),
            (self.cursor_commits, "commits"),
            (self.deleted_cursors, "cursors of deleted streams"),
            (self.failed_events, "events failed"),
            (self.refused_cursors, "cursors refused"),
            (self.expired_sessions, "sessions expired"),
            (self.handovers, "streams handed over"),
            (self.replays, "replays after a seek"),
            (self.unnamed_reattachments, "unnamed subscriptions attached again"),
            (self.consumers_deleted, "consumers deleted"),
            (self.late_installations, "late installations"),
        ];
        points.into_iter().chain(scenario.has_kafka.then_some((self.empty_events, "events without records")))
    }

    fn print_workload(&self, scenario: &Scenario) {
        let Self { acks, rejections, messages, terms, snapshots, leases, resumed, .. } = self;
        println!("{acks} appends acknowledged, {rejections} rejected; {leases} leases, {resumed} sessions resumed");
        println!("{messages} messages, {terms} terms, {snapshots} snapshots installed");
        let Self { forwarded, outcome_queries, follower_reads, configurations, joins, removals, recoveries, .. } = self;
        println!("{forwarded} requests forwarded, {outcome_queries} outcome queries, {follower_reads} follower reads");
        println!("{configurations} configurations, {joins} nodes joined, {removals} removed, {recoveries} recoveries");
        if recoveries + self.metadata_recoveries > 0 {
            println!("{} recoveries of group 0", self.metadata_recoveries);
            println!("{} orders for a recovery were repeated", self.void_orders);
            println!("{} parts of transactions were aborted after a rewind", self.aborted_parts);
        }
        let Self { copies_returned, histories_passed, halts, histories_abandoned, restores, .. } = self;
        if copies_returned + restores > 0 {
            println!("{copies_returned} returns on old copies, {histories_passed} beyond the abandoned term and index");
            println!("{halts} halts, {histories_abandoned} kept their own history; {restores} restores from the tier");
        }
        let is_swarm = matches!(scenario.kind, ScenarioKind::Swarm(_));
        if self.chunks > 0 {
            let Self { chunks, tier_reads, merged, deleted, .. } = self;
            println!("{chunks} chunks stored in the tier, {tier_reads} reads, {merged} merges, {deleted} deleted");
            println!("{} chunks copied by survivors, {} rewinds confirmed", self.adopted, self.confirmations);
            println!("{} catalogs stored as deltas", self.deltas);
            println!("{} appends to Standard streams acknowledged", self.standard_acks);
        }
        if scenario.has_writers || is_swarm {
            println!("{} retries of idempotent writers, {} with an unknown outcome", self.retries, self.forgotten);
        }
        if scenario.has_keys {
            println!("{}", self.keyed);
        }
        if scenario.has_consumers || is_swarm {
            println!("consumers and subscriptions:");
            self.consumer_points(scenario).for_each(|(count, point)| println!("  {count:>8}  {point}"));
            println!("  {:>8}  commits from before a recovery", self.stale_commits);
        }
        if scenario.has_kafka || is_swarm {
            let KafkaCounts { batches, retries, commits, generations, compaction_passes, removals, .. } = self.kafka;
            println!("{batches} Kafka batches acknowledged, {retries} repeatedly; {commits} commits");
            println!("{compaction_passes} compaction passes; {removals} removed records verified");
            let KafkaCounts { transactions, assigned_partitions, .. } = self.kafka;
            println!("{transactions}; {generations} assignments, {assigned_partitions} partitions assigned to members");
        }
    }

    fn print_upgrade(&self) {
        let Self { finalizations, disturbed_finalizations: disturbed, failed_finalizations: failed, .. } = self;
        println!("{finalizations} finalizations, {disturbed} of them during faults; {failed} failed attempts");
        let Self { levels_regained, raises_by_peers, .. } = self;
        println!("{levels_regained} levels regained after a rewind, {raises_by_peers} raised by a peer");
        println!("rows with skips, before and after finalization:");
        for (at, artifact) in Artifact::ALL.iter().enumerate() {
            println!("  {:>8}  {:>8}  {artifact:?}", self.old_skip_rows[at], self.new_skip_rows[at]);
        }
    }

    fn print_faults(&self) {
        let Self { kills, partitions, pauses, zone_outages, disks_lost, backups_restored, corruptions, .. } = self;
        println!(
            "faults: {kills} kills, {partitions} partitions, {pauses} pauses, {zone_outages} zone outages, \
             {disks_lost} disks lost, {backups_restored} backups restored, {corruptions} logs corrupted, {} old \
             records corrupted",
            self.rotted_bits
        );
        let Self { files_damaged, objects_damaged, last_copies_damaged, ranges_marked_lost, .. } = self;
        if files_damaged + objects_damaged > 0 {
            println!("{files_damaged} files and {objects_damaged} objects damaged");
            println!("{last_copies_damaged} records left without a copy, {ranges_marked_lost} ranges marked as lost");
        }
        if self.drives_failed > 0 {
            println!("{} drives failed, {} replaced", self.drives_failed, self.drives_replaced);
        }
        if self.configurations > 0 {
            println!("crashes at the steps of a move:");
            MoveStep::ALL.iter().zip(self.step_crashes).for_each(|(step, count)| println!("  {count:>8}  {step:?}"));
        }
    }
}
