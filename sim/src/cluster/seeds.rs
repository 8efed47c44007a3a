//! Many clusters, a seed each, and what came of them together.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufWriter;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use model::GroupId;

use super::operator::Procedure;
use super::{Cluster, Counts};
use crate::bucket::TierCounts;
use crate::run::catch;

/// What came of one seed.
#[derive(Debug)]
pub(crate) struct Lived {
    pub(crate) simulated_us: u64,
    pub(crate) broken: Option<String>,
    pub(super) counts: Counts,
    /// Of every state that replicas have agreed on.
    pub(super) digests: BTreeMap<(GroupId, u64), u32>,
}

/// Lives through one seed. Call [`crate::run::catch_panics`] before.
pub(crate) fn run(
    seed: u64,
    nodes_count: u16,
    minutes: u64,
    has_tier: bool,
    procedure: Option<Procedure>,
    trace: Option<File>,
) -> Lived {
    let mut cluster = Cluster { trace: trace.map(BufWriter::new), ..Cluster::new(seed, nodes_count, has_tier) };
    procedure.into_iter().for_each(|procedure| cluster.begin_operating(procedure));
    match seed % GROWS {
        _ if procedure.is_some() => {}
        0 if nodes_count > 1 => cluster.begin_alone(),
        1 if nodes_count > 2 => cluster.begin_smaller(),
        _ if seed.is_multiple_of(FLOODS) => cluster.begin_flood(),
        _ => {}
    }
    let broken = catch(|| cluster.run(minutes)).err();
    let Cluster { now_us: simulated_us, counts, digests, tier, .. } = cluster;
    let TierCounts { chunks, reads: tier_reads, deleted, merged } = tier.counts;
    let counts = Counts { chunks, tier_reads, deleted, merged, ..counts };
    Lived { simulated_us, broken, counts, digests }
}

/// Of so many seeds one begins with a single node, which the others join, and in another nodes come and go.
const GROWS: u64 = 5;
/// Of so many of the others one has logs that get full. Not of those: here nobody waits with a vote until the new node has all.
const FLOODS: u64 = 3;

/// What to run.
#[derive(Debug)]
pub(crate) struct Seeds {
    /// From one to before another.
    pub(crate) seeds: (u64, u64),
    pub(crate) nodes: u16,
    /// Simulated, before faults stop.
    pub(crate) minutes: u64,
    /// Threads.
    pub(crate) jobs: usize,
    /// No seed is begun later.
    pub(crate) within: Option<Duration>,
    /// Each, to compare.
    pub(crate) twice: bool,
    pub(crate) has_tier: bool,
    pub(crate) procedure: Option<Procedure>,
}

impl Seeds {
    /// Gives them to `run` until it says that one was not lived through. The first gets the file for its trace; `begin` is called on each thread before.
    pub(crate) fn each(
        &self,
        trace: Option<File>,
        begin: impl Fn() + Sync,
        run: impl Fn(u64, Option<File>) -> bool + Sync,
    ) -> ExitCode {
        let (started, next) = (Instant::now(), AtomicU64::new(self.seeds.0));
        let (is_broken, trace) = (AtomicBool::new(false), Mutex::new(trace));
        let work = || {
            begin();
            while self.within.is_none_or(|within| started.elapsed() < within) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= self.seeds.1 || is_broken.load(Ordering::Relaxed) {
                    break;
                }
                let trace = trace.lock().expect("nothing panics under it").take();
                is_broken.fetch_or(!run(seed, trace), Ordering::Relaxed);
            }
        };
        std::thread::scope(|scope| (0..self.jobs).for_each(|_| drop(scope.spawn(work))));
        if is_broken.into_inner() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
    }
}

/// Runs them as clusters; see [`Seeds::each`].
pub(crate) fn run_seeds(all: &Seeds, trace: Option<File>, begin: impl Fn() + Sync) -> ExitCode {
    let &Seeds { nodes, minutes, jobs, twice, has_tier, procedure, .. } = all;
    let (started, total) = (Instant::now(), Mutex::new((0, Counts::default())));
    let code = all.each(trace, begin, |seed, trace| {
        let lived = run(seed, nodes, minutes, has_tier, procedure, trace);
        let is_other = || twice && run(seed, nodes, minutes, has_tier, procedure, None).digests != lived.digests;
        let broken = lived.broken.clone().or_else(|| is_other().then(|| "two runs differ".to_owned()));
        if let Some(what) = &broken {
            println!("seed {seed} of {nodes} nodes, after {} ms: BROKEN RULE\n  {what}", lived.simulated_us / 1000);
            println!(
                "\nto see it again:\n  millrace sim --nodes {nodes} --seed {seed} --minutes {minutes}{}{}\n",
                if has_tier { " --tier" } else { "" },
                procedure.map(|procedure| format!(" --operator {procedure:?}").to_lowercase()).unwrap_or_default()
            );
        }
        let mut total = total.lock().expect("nothing panics under it");
        total.0 += lived.simulated_us;
        total.1.add(lived.counts);
        broken.is_none()
    });
    let (
        simulated_us,
        Counts {
            acks,
            refusals,
            leases,
            resumed,
            recalled,
            known,
            kills,
            cuts,
            pauses,
            messages,
            terms,
            copies,
            replaced,
            steps_interrupted,
            backups_restored,
            damaged,
            chunks,
            tier_reads,
            deleted,
            merged,
        },
    ) = total.into_inner().expect("nothing panics under it");
    let (hours, seconds) = (simulated_us as f64 / 3.6e9, started.elapsed().as_secs_f64().max(0.001));
    let speed = hours * 3600.0 / seconds / jobs as f64;
    println!(
        "{hours:.1} simulated hours of {nodes} nodes in {seconds:.1} s: {speed:.0} times real time on each thread"
    );
    println!(
        "{acks} appends acknowledged, {refusals} refused, {messages} messages, {terms} terms, {copies} groups copied"
    );
    if has_tier {
        println!("{chunks} chunks stored in the tier, {tier_reads} reads from it, {merged} merges, {deleted} deleted");
    }
    if procedure.is_some() {
        println!("{steps_interrupted} membership commands interrupted, {backups_restored} backups restored");
    }
    println!("{leases} leases given; {resumed} times a session went on with another node");
    println!(
        "{recalled} appends whose node was not heard of again; of {known} another one knew what had become of them"
    );
    println!(
        "{} faults: {kills} kills, {cuts} cuts, {pauses} pauses, {replaced} disks lost, {damaged} logs damaged",
        kills + cuts + pauses + replaced + damaged
    );
    code
}

impl Counts {
    fn add(&mut self, other: Self) {
        self.acks += other.acks;
        self.refusals += other.refusals;
        self.leases += other.leases;
        self.resumed += other.resumed;
        self.recalled += other.recalled;
        self.known += other.known;
        self.kills += other.kills;
        self.chunks += other.chunks;
        self.merged += other.merged;
        self.deleted += other.deleted;
        self.tier_reads += other.tier_reads;
        self.cuts += other.cuts;
        self.pauses += other.pauses;
        self.messages += other.messages;
        self.terms += other.terms;
        self.copies += other.copies;
        self.replaced += other.replaced;
        self.steps_interrupted += other.steps_interrupted;
        self.backups_restored += other.backups_restored;
        self.damaged += other.damaged;
    }
}
