//! The `millrace-sim` command: runs seeds, reports the results, and prints how to reproduce a failure.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use clap::Args;
use history::write_jsonl;

use crate::cluster::scenario::{Procedure, Scenario, ScenarioKind, SwarmProcedures};
use crate::cluster::{CheckInterval, SeedRange, classes, run_seeds};
use crate::coverage::{Coverage, Fault};
use crate::plan::Plan;
use crate::run::{RunResult, catch_panics, print_speed, run};
use crate::single_node::RunCounts;
use crate::trace::TraceSink;

/// Settings of `millrace-sim`.
#[derive(Debug, Clone, Args)]
pub struct SimArgs {
    /// Seed to run. The same seed always produces the same run
    #[arg(long, value_name = "N", conflicts_with = "seeds")]
    pub seed: Option<u64>,
    /// Range of seeds to run, from A up to but excluding B
    #[arg(long, value_name = "A..B", value_parser = parse_seeds)]
    pub seeds: Option<(u64, u64)>,
    /// Number of nodes, in three zones. Up to five create the cluster; of more, three do and the others join
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=30))]
    pub nodes: u16,
    /// Simulated minutes of fault injection per seed
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub minutes: u64,
    /// Client load in percent. A lower load leaves more time for faults
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub load: u64,
    /// Enable tiered storage, so that the log releases records after uploading them
    #[arg(long)]
    pub tier: bool,
    /// Simulate ownership changes of Standard and Express class shards, and the claims on their stream names
    #[arg(long, conflicts_with_all = ["nodes", "tier", "list"])]
    pub classes: bool,
    /// The work that an operator does on a cluster while faults continue
    #[arg(long, value_name = "PROCEDURE", conflicts_with_all = ["classes", "restore", "list"])]
    pub operator: Option<Procedure>,
    /// Let each seed choose among a tier, Kafka, consumers, writers, several shards, drives, resizing, recovery and
    /// old copies
    #[arg(long, conflicts_with_all = ["classes", "operator", "list", "lasting", "stalled_group", "races", "restore"])]
    pub swarm: bool,
    /// Apply one lasting bucket or network fault to a cluster with a tier, and check that appends continue meanwhile
    #[arg(long, conflicts_with_all = ["classes", "multi_shard", "operator", "list"])]
    pub lasting: bool,
    /// Drop all messages of one group of a cluster, and check that the other groups keep serving from the same log
    #[arg(long, conflicts_with_all = ["classes", "multi_shard", "operator", "list", "lasting", "restore", "kafka"])]
    pub stalled_group: bool,
    /// Grow a cluster to five nodes, and aim faults at narrow races in moves, snapshots and forwarding
    #[arg(long, conflicts_with_all = ["classes", "operator", "list", "lasting", "stalled_group", "restore", "kafka"])]
    pub races: bool,
    /// Corrupt, truncate and remove files and objects of one or three nodes, and check that intact copies survive
    #[arg(long, conflicts_with_all = [
        "classes", "operator", "swarm", "list", "lasting", "stalled_group", "races", "restore", "kafka", "writers",
        "consumers", "upgrade", "multi_shard",
    ])]
    pub damage: bool,
    /// Make the links, disks or CPUs of some nodes slow, and check that leaders leave only a slow minority
    #[arg(long, conflicts_with_all = [
        "classes", "operator", "swarm", "list", "lasting", "stalled_group", "races", "damage", "restore", "kafka",
        "writers", "consumers", "upgrade",
    ])]
    pub slow_nodes: bool,
    /// Simulate concurrent uploads, crashes between them, incomplete listings, and repeated restores from the bucket
    #[arg(long, conflicts_with_all = ["nodes", "tier", "list", "classes", "trace", "multi_shard", "lasting"])]
    pub restore: bool,
    /// Add Kafka producers and consumer groups. With one node, this runs the cluster scenario on that node
    #[arg(long, conflicts_with_all = ["classes", "lasting", "list"])]
    pub kafka: bool,
    /// Add idempotent writers that retry their appends. With one node, this runs the cluster scenario on that node
    #[arg(long, conflicts_with_all = ["classes", "lasting", "stalled_group", "races", "restore", "list"])]
    pub writers: bool,
    /// Add clients with idempotency keys and epochs. With one node, this runs the cluster scenario on that node
    #[arg(long, conflicts_with_all = ["lasting", "stalled_group", "races", "damage", "slow_nodes", "list"])]
    pub keys: bool,
    /// Add named consumers and unnamed subscriptions. With one node, this runs the cluster scenario on that node
    #[arg(long, conflicts_with_all = ["classes", "lasting", "stalled_group", "races", "list"])]
    pub consumers: bool,
    /// Start at an earlier feature level, and finalize the upgrade at a random time. With one node, this runs the
    /// cluster scenario on that node
    #[arg(long, conflicts_with_all = ["classes", "lasting", "stalled_group", "races", "restore", "list"])]
    pub upgrade: bool,
    /// Faults to inject: a comma-separated list, `all`, `none`, or `list` to print their names
    #[arg(long, value_name = "LIST", default_value = "all")]
    pub faults: String,
    /// Run a cluster whose nodes have up to three shards each
    #[arg(long, conflicts_with_all = ["classes", "list"])]
    pub multi_shard: bool,
    /// Write a trace of all events to this file (requires --seed)
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub trace: Option<PathBuf>,
    /// Run the sampled checks of a cluster after every step. The history is the same, but a violation is found earlier
    #[arg(long)]
    pub check_every_step: bool,
    /// Write one stream's history to this file, in the format of S2's public verification tool (requires --seed)
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub history: Option<PathBuf>,
    /// Do not start new seeds after this many seconds
    #[arg(long, value_name = "SECONDS")]
    pub within: Option<u64>,
    /// Run the seeds listed in this file, one per line: seed, minutes, faults
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "seeds"])]
    pub list: Option<PathBuf>,
    /// Number of seeds to run in parallel, each on its own thread
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub jobs: usize,
    /// Run each seed twice and check that the runs are identical
    #[arg(long)]
    pub twice: bool,
    /// Fail if any named coverage point is not reached. In a cluster, these are crashes at each step of a move
    #[arg(long)]
    pub need_coverage: bool,
}

fn parse_seeds(text: &str) -> anyhow::Result<(u64, u64)> {
    let (from, to) = text.split_once("..").context("expected a seed range of the form A..B")?;
    let number = |n: &str| n.trim().parse::<u64>().map_err(|e| anyhow!("invalid seed `{n}`: {e}"));
    let from = number(from)?;
    let to = number(to)?;
    if from < to { Ok((from, to)) } else { Err(anyhow!("the seed range is empty")) }
}

/// Runs the simulation selected by `args`.
pub fn run_command(args: &SimArgs) -> ExitCode {
    match run_all(args) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("millrace-sim: {error:#}");
            ExitCode::from(EXIT_SETTINGS)
        }
    }
}

fn run_all(args: &SimArgs) -> anyhow::Result<ExitCode> {
    let Some(faults) = parse_faults(&args.faults)? else { return Ok(ExitCode::SUCCESS) };
    catch_panics();
    let is_scripted = args.lasting || args.stalled_group || args.slow_nodes || args.races || args.damage;
    let is_cluster = args.nodes > 1 || args.multi_shard || is_scripted || args.swarm || args.operator.is_some();
    let has_more_clients = args.kafka || args.writers || args.keys || args.consumers;
    if is_cluster || args.classes || args.restore || has_more_clients || args.upgrade {
        return run_scenario(args);
    }
    let started = Instant::now();
    let plans: Box<dyn Iterator<Item = Plan> + Send> = match &args.list {
        Some(path) => Box::new(read_plans(path)?.into_iter()),
        None => {
            let seed = args.seed.unwrap_or(1);
            let (from, to) = args.seeds.unwrap_or((seed, seed + 1));
            let minutes = args.minutes;
            let load_percent = args.load;
            let has_tier = args.tier;
            let plan = move |seed| Plan { seed, minutes, faults: faults.clone(), load_percent, has_tier };
            Box::new((from..to).map(plan))
        }
    };
    let plans = Mutex::new(plans);
    let total = Mutex::new(CampaignTotals::default());
    let should_stop = AtomicBool::new(false);
    let work = || -> anyhow::Result<()> {
        #[cfg(feature = "mutations")]
        crate::mutants::plant();
        while args.within.is_none_or(|within| started.elapsed() < Duration::from_secs(within)) {
            let next = plans.lock().expect("lock is not poisoned").next();
            let Some(plan) = next.filter(|_| !should_stop.load(Ordering::Relaxed)) else { break };
            if !run_one(args, &plan, &total)? {
                should_stop.store(true, Ordering::Relaxed);
            }
        }
        Ok(())
    };
    // Each run is single-threaded, so parallel runs use one thread each.
    let results: Vec<anyhow::Result<()>> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..args.jobs.max(1)).map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join().expect("panics of a run are caught")).collect()
    });
    results.into_iter().collect::<anyhow::Result<()>>()?;
    let total = total.into_inner().expect("lock is not poisoned");
    total.print(started.elapsed(), args.jobs.max(1));
    let misses_coverage = args.need_coverage && !total.coverage.summary().2.is_empty();
    let has_failed = should_stop.into_inner() || misses_coverage;
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Runs any scenario other than that of a single node.
fn run_scenario(args: &SimArgs) -> anyhow::Result<ExitCode> {
    let has_unsupported_clients = args.operator == Some(Procedure::Copies) && (args.kafka || args.consumers);
    anyhow::ensure!(!has_unsupported_clients, "`--operator copies` runs without `--kafka` and `--consumers`");
    let kind = match args.operator {
        Some(procedure) => ScenarioKind::Operator(procedure),
        None if args.swarm => ScenarioKind::Swarm(SwarmProcedures::default()),
        None if args.lasting => ScenarioKind::Lasting,
        None if args.stalled_group => ScenarioKind::StalledGroup,
        None if args.slow_nodes => ScenarioKind::SlowNodes,
        None if args.races => ScenarioKind::Races,
        None if args.damage => ScenarioKind::Damage,
        None => ScenarioKind::Faults,
    };
    let SimArgs { nodes: nodes_count, minutes, tier: has_tier, kafka: has_kafka, multi_shard: is_multi_shard, .. } =
        *args;
    let seed = args.seed.unwrap_or(1);
    let has_writers = args.writers;
    let has_consumers = args.consumers;
    let seeds = SeedRange {
        seeds: args.seeds.unwrap_or((seed, seed + 1)),
        scenario: Scenario {
            kind,
            nodes_count,
            minutes,
            has_tier,
            has_kafka,
            has_writers,
            has_keys: args.keys,
            has_consumers,
            is_multi_shard,
            has_upgrade: args.upgrade,
        },
        check_interval: if args.check_every_step { CheckInterval::EVERY_STEP } else { CheckInterval::SAMPLED },
        jobs: args.jobs.max(1),
        within: args.within.map(Duration::from_secs),
        twice: args.twice,
        needs_coverage: args.need_coverage,
    };
    let run_seeds = if args.classes { classes::run_seeds } else { run_seeds };
    let run_seeds = if args.restore { crate::restore::run_seeds } else { run_seeds };
    Ok(run_seeds(&seeds, trace_file(args)?, || {
        #[cfg(feature = "mutations")]
        crate::mutants::plant();
    }))
}

fn trace_file(args: &SimArgs) -> anyhow::Result<Option<File>> {
    args.trace.as_deref().map(|path| File::create(path).with_context(|| cannot_write(path))).transpose()
}

fn cannot_write(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

/// Runs one plan. Returns false if it violated an invariant or was not deterministic.
fn run_one(args: &SimArgs, plan: &Plan, total: &Mutex<CampaignTotals>) -> anyhow::Result<bool> {
    let outcome = run(plan, trace_file(args)?.map(file_sink));
    total.lock().expect("lock is not poisoned").add(&outcome);
    if let Some(path) = &args.history {
        export(&outcome, path).with_context(|| cannot_write(path))?;
    }
    if args.twice {
        let second_run = run(plan, None);
        if (second_run.hash, second_run.entries_count) != (outcome.hash, outcome.entries_count) {
            println!("seed {}: two runs differ: {:016x} and {:016x}", plan.seed, outcome.hash, second_run.hash);
            return Ok(false);
        }
    }
    if let Some((violation, last)) = &outcome.violation {
        let seconds = outcome.simulated_us / 1_000_000;
        println!("seed {}, after {seconds} simulated seconds: INVARIANT VIOLATED\n  {violation}", plan.seed);
        println!("\nlast events (time, node and shard, event, values):");
        last.iter().for_each(|entry| println!("  {entry}"));
        let faults = format_faults(&plan.faults);
        println!(
            "\nto reproduce:\n  millrace-sim --seed {} --minutes {} --load {} --faults {faults}{}\n",
            plan.seed,
            plan.minutes,
            plan.load_percent,
            if plan.has_tier { " --tier" } else { "" }
        );
        return Ok(false);
    }
    if args.seed.is_some() {
        println!("seed {}: trace {:016x} of {} entries", plan.seed, outcome.hash, outcome.entries_count);
    }
    Ok(true)
}

/// Reads plans from a file. Each line is `seed minutes faults description`, and `#` starts a comment line. The faults
/// `all+tier` mean all faults with a tier.
fn read_plans(path: &Path) -> anyhow::Result<Vec<Plan>> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
    let plan_of = |(number, line): (usize, &str)| {
        let mut words = line.split_whitespace();
        let mut number_of = || words.next().and_then(|word| word.parse().ok());
        let seed = number_of();
        let minutes = number_of();
        let (faults, has_tier) = match words.next() {
            Some(word) => (Some(word.trim_end_matches("+tier")), word.ends_with("+tier")),
            None => (None, false),
        };
        match (seed, minutes, faults.map(parse_faults)) {
            (Some(seed), Some(minutes), Some(Ok(Some(faults)))) => {
                Ok(Plan { seed, minutes, faults, load_percent: 100, has_tier })
            }
            _ => Err(anyhow!("{}:{number}: expected `seed minutes faults`, found: {line}", path.display())),
        }
    };
    lines.map(plan_of).collect()
}

fn format_faults(faults: &[Fault]) -> String {
    match faults {
        [] => "none".to_owned(),
        all if all.len() == Fault::ALL.len() => "all".to_owned(),
        some => some.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(","),
    }
}

fn export(outcome: &RunResult, path: &Path) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    if let Some((_, stream)) = outcome.history.streams().next() {
        write_jsonl(stream, &mut file)?;
    }
    file.flush()
}

fn file_sink(file: File) -> TraceSink {
    let mut file = BufWriter::new(file);
    // A write error truncates the trace file but does not stop the run.
    Box::new(move |entry| drop(writeln!(file, "{entry}")))
}

fn parse_faults(list: &str) -> anyhow::Result<Option<Vec<Fault>>> {
    match list {
        "all" => return Ok(Some(Fault::ALL.to_vec())),
        "none" => return Ok(Some(Vec::new())),
        "list" => {
            Fault::ALL.iter().for_each(|fault| println!("{}", fault.name()));
            return Ok(None);
        }
        _ => {}
    }
    let find = |name: &str| {
        let found = Fault::ALL.iter().find(|fault| fault.name() == name.trim()).copied();
        found.with_context(|| format!("unknown fault `{name}`; run with `--faults list` to see the valid names"))
    };
    list.split(',').map(find).collect::<Result<_, _>>().map(Some)
}

/// Aggregate results of all seeds.
#[derive(Debug, Default)]
struct CampaignTotals {
    seeds: u64,
    simulated_us: u64,
    coverage: Coverage,
    counts: RunCounts,
}

impl CampaignTotals {
    fn add(&mut self, outcome: &RunResult) {
        self.seeds += 1;
        self.simulated_us += outcome.simulated_us;
        self.coverage.add(&outcome.coverage);
        let RunCounts { operations, acks, events, incarnations } = outcome.counts;
        self.counts.operations += operations;
        self.counts.acks += acks;
        self.counts.events += events;
        self.counts.incarnations += incarnations;
    }

    fn print(&self, elapsed: Duration, jobs: usize) {
        print_speed(self.seeds, self.simulated_us, elapsed, jobs);
        let RunCounts { operations, acks, events, incarnations } = self.counts;
        println!(
            "{operations} operations, {acks} appends acknowledged, {events} events, {incarnations} process starts"
        );
        println!("{} faults:", self.coverage.faults_count());
        for (fault, count) in self.coverage.faults() {
            println!("  {count:>10}  {}", fault.name());
        }
        let (reached, all, missed) = self.coverage.summary();
        println!("coverage: {reached} of {all} named points reached");
        // A small number of seeds is not expected to reach every point.
        if self.seeds < FULL_COVERAGE_SEEDS {
            return;
        }
        for name in missed.iter().take(MISSED_PRINTED_MAX) {
            println!("  not reached: {name}");
        }
        if missed.len() > MISSED_PRINTED_MAX {
            println!("  and {} more", missed.len() - MISSED_PRINTED_MAX);
        }
    }
}

/// Exit code for invalid settings.
const EXIT_SETTINGS: u8 = 2;
/// Number of seeds that should reach every coverage point.
const FULL_COVERAGE_SEEDS: u64 = 200;
/// Maximum number of missed points to print.
const MISSED_PRINTED_MAX: usize = 40;
