//! Mutation testing of the simulator: each bug in `model::planted_bugs` is enabled in turn, and some seed must detect
//! it.
//!
//! A seed counts only if it passes without the bug. This control run ensures that the planted bug caused the violation.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use model::planted_bugs::{Mutation, choose};

use crate::cluster::CheckInterval;
use crate::cluster::classes;
use crate::cluster::scenario::{Procedure, Scenario, ScenarioKind};
use crate::coverage::Fault;
use crate::plan::Plan;
use crate::restore::RestoreClients;
use crate::run::{catch, catch_panics, run};
use crate::violation::{Rule, Violation};
use crate::{erasure, overload, restore};

/// Options of `millrace-sim` that require the `mutations` feature.
#[derive(Debug, Clone, Args)]
pub struct MutantArgs {
    /// Enable this planted bug, or print all names with `list`
    #[arg(long, value_name = "NAME")]
    pub mutant: Option<String>,
    /// Run seeds against every planted bug until each is caught
    #[arg(long, conflicts_with = "mutant")]
    pub mutants: bool,
    /// Test only these planted bugs (comma-separated)
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Report a planted bug as missed after this many seeds
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub seeds_max: u64,
    /// Simulated minutes per seed
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub mutant_minutes: u64,
    /// Report a planted bug as missed after this many seconds of real time
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub seconds_max: u64,
    /// Number of planted bugs to test in parallel. Set from the simulator's `--jobs`.
    #[arg(skip = 1usize)]
    pub jobs: usize,
}

/// Handles the planted-bug options. Returns `None` if the normal simulation should run, possibly with a bug enabled.
#[must_use]
pub fn mutants_command(args: &MutantArgs) -> Option<ExitCode> {
    let Some(name) = &args.mutant else {
        return args.mutants.then(|| run_all(args).unwrap_or_else(|error| usage_error(&error)));
    };
    if name == "list" {
        simulated_bugs().for_each(|m| println!("{:28} {}", m.name(), m.bug()));
        return Some(ExitCode::SUCCESS);
    }
    find_mutation(name).map(|mutation| PLANTED.get_or_init(|| mutation)).err().map(|error| usage_error(&error))
}

/// The bug enabled for all runs of this process, if any.
static PLANTED: OnceLock<Mutation> = OnceLock::new();

/// Enables the selected bug for the shards on this thread.
pub(crate) fn plant() {
    choose(PLANTED.get().copied());
}

fn usage_error(error: &anyhow::Error) -> ExitCode {
    eprintln!("millrace-sim: {error:#}");
    ExitCode::from(2)
}

fn find_mutation(name: &str) -> anyhow::Result<Mutation> {
    let found = simulated_bugs().find(|m| m.name() == name);
    found.with_context(|| format!("unknown planted bug `{name}`; run with `--mutant list` to see the valid names"))
}

/// Returns the bugs in code that the simulator runs. A unit test of the driver catches the remaining one.
fn simulated_bugs() -> impl Iterator<Item = Mutation> {
    Mutation::ALL.iter().copied().filter(|mutation| *mutation != Mutation::FailedShardAcknowledges)
}

/// Details of the run that caught a planted bug.
#[derive(Debug, Clone)]
struct Detection {
    /// Number of seeds tried, starting at 1 and including the one that caught the bug.
    seeds: u64,
    rule: Rule,
    message: String,
}

/// The result of testing one planted bug.
#[derive(Debug, Clone)]
enum Verdict {
    Caught(Detection),
    Missed { seeds: u64 },
}

/// A seed and the scenario to run it in.
type ScenarioSeed = (u64, MutantScenario);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MutantScenario {
    SingleNode { has_tier: bool },
    Cluster(Scenario),
    Classes,
    Erasure,
    Overload,
    Restore { has_kafka: bool, has_consumers: bool },
}

impl MutantScenario {
    /// Returns the scenario that can reveal the bug.
    fn for_mutation(mutation: Mutation) -> Self {
        let has_tier = mutation.needs_tier();
        let has_kafka = mutation.needs_kafka();
        let has_writers = mutation.needs_writers();
        let has_consumers = mutation.needs_consumers();
        let cluster = Scenario {
            kind: ScenarioKind::Faults,
            nodes_count: 3,
            minutes: 1,
            has_tier,
            has_kafka,
            has_writers,
            has_keys: KEY_BUGS.contains(&mutation),
            has_consumers,
            is_multi_shard: false,
            has_upgrade: false,
        };
        let operated = |procedure| Scenario { kind: ScenarioKind::Operator(procedure), ..cluster };
        if SCALE_BUGS.contains(&mutation) {
            Self::Cluster(Scenario { nodes_count: 12, minutes: 2, is_multi_shard: true, ..operated(Procedure::Scale) })
        } else if RACE_BUGS.contains(&mutation) {
            let is_multi_shard = mutation == Mutation::AgentForgetsShard;
            // Without a tier, few tables live long enough to be merged.
            let has_tier = mutation == Mutation::EarlierReplicaRowsLive;
            Self::Cluster(Scenario { kind: ScenarioKind::Races, has_tier, is_multi_shard, ..cluster })
        } else if mutation == Mutation::CursorSurvivesRecovery {
            Self::Cluster(Scenario { minutes: 2, has_tier: false, has_consumers: true, ..operated(Procedure::Recover) })
        } else if RECOVERY_BUGS.contains(&mutation) {
            Self::Cluster(Scenario { minutes: 2, has_tier: true, ..operated(Procedure::Recover) })
        } else if COPY_BUGS.contains(&mutation) {
            Self::Cluster(Scenario { nodes_count: 1, minutes: 3, has_tier: true, ..operated(Procedure::Copies) })
        } else if matches!(mutation, Mutation::SkipTimesIgnoreLevel | Mutation::DeltasIgnoreLevel) {
            Self::Cluster(Scenario { nodes_count: 1, has_upgrade: true, ..operated(Procedure::Copies) })
        } else if matches!(mutation, Mutation::LevelCommittedEarly | Mutation::EntriesBatchedEarly) {
            Self::Cluster(Scenario { has_upgrade: true, ..cluster })
        } else if mutation == Mutation::AdoptionSkipsFence {
            Self::Cluster(Scenario { minutes: 2, has_tier: true, has_upgrade: true, ..operated(Procedure::Copies) })
        } else if mutation == Mutation::TermUsedBeforeDurable {
            Self::Cluster(operated(Procedure::Grow))
        } else if mutation == Mutation::HeartbeatCommitClamped {
            Self::Cluster(operated(Procedure::Backups))
        } else if mutation == Mutation::CleanerKeepsJoinedRecords {
            Self::Cluster(Scenario { has_tier: false, ..cluster })
        } else if matches!(mutation, Mutation::RebuildOmitsRows | Mutation::CorruptTableKept) {
            Self::Cluster(Scenario { kind: ScenarioKind::Damage, nodes_count: 1, has_tier: false, ..cluster })
        } else if mutation == Mutation::RebuildIndexesOverwritten {
            Self::Cluster(Scenario { kind: ScenarioKind::Damage, has_tier: false, ..cluster })
        } else if DAMAGE_BUGS.contains(&mutation) {
            let needs_follower = matches!(mutation, Mutation::OmittedRecordsEvicted | Mutation::FollowerReleasesChunk);
            let nodes_count = if needs_follower { 3 } else { 1 };
            Self::Cluster(Scenario { kind: ScenarioKind::Damage, nodes_count, has_tier: true, ..cluster })
        } else if mutation == Mutation::FollowersSkipErasure {
            Self::Cluster(Scenario { has_tier: true, ..cluster })
        } else if OVERLOAD_BUGS.contains(&mutation) {
            Self::Overload
        } else if ERASURE_BUGS.contains(&mutation) {
            Self::Erasure
        } else if mutation.needs_drives() {
            Self::Cluster(operated(Procedure::Drives))
        } else if mutation.needs_class_shards() {
            Self::Classes
        } else if mutation.needs_lasting_fault() {
            Self::Cluster(Scenario { kind: ScenarioKind::Lasting, ..cluster })
        } else if SLOW_NODE_BUGS.contains(&mutation) {
            Self::Cluster(Scenario { kind: ScenarioKind::SlowNodes, ..cluster })
        } else if mutation.needs_stalled_group() {
            Self::Cluster(Scenario { kind: ScenarioKind::StalledGroup, ..cluster })
        } else if mutation.needs_restore() {
            Self::Restore { has_kafka, has_consumers }
        } else if mutation == Mutation::MarkerYieldsNoCursor {
            Self::Cluster(Scenario { nodes_count: 1, has_kafka: true, ..cluster })
        } else if mutation.needs_cluster() || has_writers || has_consumers || cluster.has_keys {
            Self::Cluster(cluster)
        } else if has_kafka {
            Self::Cluster(Scenario { nodes_count: 1, ..cluster })
        } else {
            Self::SingleNode { has_tier }
        }
    }
}

/// Runs seeds, and caches the results of the control runs.
#[derive(Debug)]
struct MutantRunner {
    minutes: u64,
    control: Mutex<BTreeMap<ScenarioSeed, Option<String>>>,
}

impl MutantRunner {
    fn new(minutes: u64) -> Self {
        Self { minutes, control: Mutex::new(BTreeMap::new()) }
    }

    /// Runs one seed, and returns its violation, if any.
    fn run(&self, (seed, scenario): ScenarioSeed, mutation: Option<Mutation>) -> Option<Violation> {
        choose(mutation);
        let result = match scenario {
            MutantScenario::SingleNode { has_tier } => {
                let plan =
                    Plan { seed, minutes: self.minutes, faults: Fault::ALL.to_vec(), load_percent: 100, has_tier };
                run(&plan, None).violation.map(|(violation, _)| violation)
            }
            MutantScenario::Cluster(scenario) => {
                let result = scenario.run(seed, CheckInterval::SAMPLED, None);
                let rule = if scenario.has_kafka { Rule::Kafka } else { Rule::Replicated };
                let rule = if scenario.has_consumers { Rule::Subscriptions } else { rule };
                let rule = if scenario.has_upgrade { Rule::FeatureLevels } else { rule };
                let rule = if scenario.has_keys { Rule::Keys } else { rule };
                result.violation.map(|violation| violation.with_rule(rule))
            }
            MutantScenario::Restore { has_kafka, has_consumers } => {
                let outcome = restore::run(seed, 1, RestoreClients { has_kafka, has_consumers, has_keys: false });
                outcome.violation.map(|violation| violation.with_rule(Rule::Restore))
            }
            MutantScenario::Erasure => {
                catch(|| erasure::run(seed)).err().map(|violation| violation.with_rule(Rule::Erasure))
            }
            MutantScenario::Overload => {
                catch(|| overload::run(seed, 8)).err().map(|violation| violation.with_rule(Rule::Overload))
            }
            MutantScenario::Classes => {
                classes::run(seed, 1, false, None).violation.map(|violation| violation.with_rule(Rule::Classes))
            }
        };
        choose(None);
        result
    }

    /// Returns the violation that this seed produces without a planted bug, if any.
    fn control(&self, seed: ScenarioSeed) -> Option<String> {
        let known = self.control.lock().expect("lock is not poisoned").get(&seed).cloned();
        known.unwrap_or_else(|| {
            let failure = self.run(seed, None).map(|violation| violation.to_string());
            self.control.lock().expect("lock is not poisoned").insert(seed, failure.clone());
            failure
        })
    }

    fn search(&self, mutation: Mutation, args: &MutantArgs) -> Verdict {
        let started = Instant::now();
        for seed in 1..=args.seeds_max {
            if started.elapsed() > Duration::from_secs(args.seconds_max) {
                return Verdict::Missed { seeds: seed - 1 };
            }
            let scenario_seed = (seed, MutantScenario::for_mutation(mutation));
            if let Some(violation) = self.run(scenario_seed, Some(mutation))
                && self.control(scenario_seed).is_none()
            {
                let rule = violation.rule;
                let message = violation.message;
                return Verdict::Caught(Detection { seeds: seed, rule, message });
            }
        }
        Verdict::Missed { seeds: args.seeds_max }
    }
}

/// Tests bugs on several threads, printing each result as it completes.
fn search_all(args: &MutantArgs) -> anyhow::Result<BTreeMap<Mutation, Verdict>> {
    let mut mutations = args.only.iter().map(|name| find_mutation(name)).collect::<anyhow::Result<Vec<_>>>()?;
    if mutations.is_empty() {
        mutations.extend(simulated_bugs());
    }
    let runner = MutantRunner::new(args.mutant_minutes);
    let next = AtomicUsize::new(0);
    let results = Mutex::new(BTreeMap::new());
    catch_panics();
    std::thread::scope(|scope| {
        for _ in 0..args.jobs.max(1) {
            scope.spawn(|| {
                while let Some(mutation) = mutations.get(next.fetch_add(1, Ordering::Relaxed)).copied() {
                    let verdict = runner.search(mutation, args);
                    match &verdict {
                        Verdict::Caught(Detection { seeds, rule, message }) => {
                            let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
                            println!("{:28} {seeds:>6}  {}: {message}", mutation.name(), rule.name());
                        }
                        Verdict::Missed { seeds } => println!("{:28} {seeds:>6}  MISSED", mutation.name()),
                    }
                    results.lock().expect("lock is not poisoned").insert(mutation, verdict);
                }
            });
        }
    });
    Ok(results.into_inner().expect("lock is not poisoned"))
}

fn run_all(args: &MutantArgs) -> anyhow::Result<ExitCode> {
    let results = search_all(args)?;
    let caught_count = results.values().filter(|verdict| matches!(verdict, Verdict::Caught(_))).count();
    let missed_count = results.len() - caught_count;
    println!("{caught_count} passed, {missed_count} failed");
    Ok(if missed_count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The bugs that need aimed faults.
const RACE_BUGS: [Mutation; 11] = [
    Mutation::SoleVoterCommitsPastChange,
    Mutation::IncompleteCacheReportsAbsence,
    Mutation::SnapshotLowersVote,
    Mutation::EarlierReplicaRowsLive,
    Mutation::LateRelocationReachesSuccessor,
    Mutation::DroppedBasinsInherited,
    Mutation::DownNodeRenewsLease,
    Mutation::NoDeadBand,
    Mutation::AgentForgetsShard,
    Mutation::OldReportAccepted,
    Mutation::TransferBeforeDemotionSkipped,
];
/// The bugs that need the recovery of a lost quorum, with a tier.
const RECOVERY_BUGS: [Mutation; 5] = [
    Mutation::RecoveryRevivesStream,
    Mutation::RecoveryKeepsStaleChunks,
    Mutation::RecoveryForgetsClaims,
    Mutation::RecoveryReusesSeqNums,
    Mutation::RecoveryKeepsLeaseToken,
];
/// The bugs that need clients with idempotency keys and epochs.
const KEY_BUGS: [Mutation; 3] =
    [Mutation::KeyExpiresEarly, Mutation::EpochNotInCheckpoint, Mutation::PendingEpochIgnored];
/// The bugs that need old copies of all directories.
const COPY_BUGS: [Mutation; 2] = [Mutation::ForeignHistoryIgnored, Mutation::ForeignChunkIgnored];
/// The bugs that need replicas to move, or nodes to be down for long.
const SCALE_BUGS: [Mutation; 13] = [
    Mutation::OldHalfIgnored,
    Mutation::RecoveryTwoConfigurationsBehind,
    Mutation::ConfigurationNotInCheckpoint,
    Mutation::MemberIdReused,
    Mutation::AgentCreatesVoter,
    Mutation::AgentActsOnTarget,
    Mutation::AgentActsOnOldReport,
    Mutation::RemovalDeletesChunks,
    Mutation::MapSkipsSnapshot,
    Mutation::OldTargetFollowed,
    Mutation::NodeRemovedEarly,
    Mutation::OutageIgnored,
    Mutation::DemotedLeaderStays,
];
/// Maximum number of characters printed of a violation message.
const MESSAGE_CHARS_MAX: usize = 140;
/// The bugs that need a damaged index table, chunk or segment.
const DAMAGE_BUGS: [Mutation; 8] = [
    Mutation::CorruptTableFreesSegments,
    Mutation::EvictionSkipsVerification,
    Mutation::OmittedRecordsEvicted,
    Mutation::MergeReportsNoChunk,
    Mutation::ReportedChunkEvicted,
    Mutation::FollowerReleasesChunk,
    Mutation::CorruptChunkDropped,
    Mutation::TruncatedChunkTakenAsWhole,
];
const OVERLOAD_BUGS: [Mutation; 4] =
    [Mutation::WindowReorders, Mutation::FlowKeepsItsTurn, Mutation::GroupKeepsItsTurn, Mutation::BackgroundStarves];
const SLOW_NODE_BUGS: [Mutation; 5] = [
    Mutation::SlownessIgnored,
    Mutation::GoalIgnored,
    Mutation::SlownessIgnoresPeers,
    Mutation::SlowNodeStopsProbing,
    Mutation::FlappingNodeForgiven,
];
/// The bugs that leave deleted bytes beyond the erasure deadline.
const ERASURE_BUGS: [Mutation; 6] = [
    Mutation::CorruptionStopsErasure,
    Mutation::RewriteKeepsTrimmedRecords,
    Mutation::LeftoversForgotten,
    Mutation::ReplayedDeletionPostponed,
    Mutation::CleanerCopiesTrimmedFrames,
    Mutation::MergePostponesPurge,
];

#[cfg(test)]
#[path = "mutants_tests.rs"]
mod tests;
