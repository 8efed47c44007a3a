//! Simulation of storage-class shards (`millrace-sim --classes`).
//!
//! Nodes take the Standard and Express shards over from each other, and one more shard holds the stream names. Workers
//! stall or crash between any two steps of a request, and fenced owners keep running unaware. The invariants are:
//!
//! - all operations on a name are linearizable, even as streams of different classes succeed each other under it;
//! - an acknowledged record is read at its position, a rejected record is never read, and no session continues after a
//!   failure;
//! - every stream has a claim, and a claim without a stream is removed once a client requests that name;
//! - once an append to a class is acknowledged, a restore from the tier has the stream's claim and its basin;
//! - after a start on an old copy, no stream is hidden, and none returns under a recreated name (see [`rivals`]);
//! - a deleted basin leaves nothing behind.
//!
//! The shards, [`engine::storage_class`] and the tier are the production code. The journal is modelled by its contract:
//! a new owner finds everything that was committed, and the previous owner can commit nothing more. The seeded tests of
//! `tiering::journal` verify that contract over failing buckets.
//!
//! The cluster simulation also runs these clients and owners, with the names in its Raft groups: see [`in_cluster`].

mod clients;
mod finish;
mod in_cluster;
mod keyed;
mod names;
mod owners;
mod records;
mod restorable;
mod rivals;
mod sequential;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::BufWriter;
use std::process::ExitCode;
use std::sync::Mutex;

use engine::event::{Now, Reply};
use model::placement::Placement;
use model::{BasinId, FeatureLevel, GroupId, Routes};

use self::clients::{ClassClient, OutgoingRequest, Requester};
use self::in_cluster::ClusterLink;
pub(super) use self::in_cluster::StandardStreams;
use self::keyed::KeyedClients;
use self::names::NameHistories;
use self::owners::{OwnerEvent, SimJournal, SimOwner, SimOwnerId};
use self::records::RecordPositions;
use self::restorable::RestoreChecks;
pub(crate) use self::sequential::SequentialStandardStreams;
use crate::bucket::Bucket;
use crate::cluster::scenario::Scenario;
use crate::cluster::trace::{TraceFile, write_line};
use crate::cluster::{SeedOutcome, SeedRange};
use crate::keyed::{ACT_US, KeyLimits, KeyedCounts};
use crate::rng::Rng;
use crate::run::catch;
use crate::violation::{ScenarioViolation, violation};

struct ClassSim {
    rng: Rng,
    now_us: u64,
    queue: BTreeMap<(u64, u64), ClassEvent>,
    /// Last ID allocated to an event, request or session.
    last_id: u64,
    has_faults: bool,
    /// True while clients start new requests.
    has_load: bool,
    routes: Routes,
    /// The level whose formats the shards may write.
    feature_level: FeatureLevel,
    /// Present if the Raft groups of another simulation replace [`NAME_SHARD`].
    cluster: Option<ClusterLink>,
    /// The journal of [`NAME_SHARD`] stands for a local disk.
    journals: BTreeMap<GroupId, SimJournal>,
    owners: BTreeMap<SimOwnerId, SimOwner>,
    tier: Bucket,
    restore_checks: RestoreChecks,
    basin: BasinId,
    /// The last client issues the simulator's own requests.
    clients: Vec<ClassClient>,
    /// Outstanding requests, by reply token.
    pending: BTreeMap<u64, (SimOwnerId, Requester)>,
    /// Present in a run with idempotency keys and epochs.
    key_limits: Option<KeyLimits>,
    keyed: Option<KeyedClients>,
    names: NameHistories,
    records: RecordPositions,
    counts: ClassCounts,
    trace: Option<TraceFile>,
}

enum ClassEvent {
    /// A client starts an operation.
    Act(usize),
    /// A client with idempotency keys and epochs acts.
    Keyed,
    /// A worker sends the next request of an operation.
    Send(Box<OutgoingRequest>),
    Reply(u64, Box<Reply>),
    Owner(SimOwnerId, OwnerEvent),
    Fault,
}

/// Statistics of one run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ClassCounts {
    acks: u64,
    created: u64,
    /// Requests whose worker crashed midway.
    abandoned: u64,
    takeovers: u64,
    /// Requests received by an owner that had already been fenced.
    fenced_requests: u64,
    chunks: u64,
    tier_reads: u64,
    keyed: KeyedCounts,
}

/// The result of one seed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClassRunResult {
    pub(crate) simulated_us: u64,
    pub(crate) violation: Option<ScenarioViolation>,
    counts: ClassCounts,
}

/// Runs one seed. Call [`crate::run::catch_panics`] first.
pub(crate) fn run(seed: u64, minutes: u64, has_keys: bool, trace: Option<File>) -> ClassRunResult {
    let mut sim = ClassSim::new(seed, trace.map(BufWriter::new));
    sim.key_limits = has_keys.then(|| KeyLimits::of_seed(seed));
    let violation = catch(|| sim.run(seed, minutes)).err();
    let ClassSim { now_us, counts, tier, .. } = sim;
    let counts = ClassCounts { chunks: tier.counts.chunks, tier_reads: tier.counts.reads, ..counts };
    ClassRunResult { simulated_us: now_us, violation, counts }
}

/// Runs many seeds. `init_thread` is called on each thread first. The first seed is traced if `trace` is set.
pub(crate) fn run_seeds(all: &SeedRange, trace: Option<File>, init_thread: impl Fn() + Sync) -> ExitCode {
    let results = Mutex::new(Vec::new());
    let Scenario { minutes, has_keys, .. } = all.scenario;
    let code = all.for_each(trace, init_thread, |seed, trace| {
        let result = run(seed, minutes, has_keys, trace);
        let differs =
            || (all.twice && run(seed, minutes, has_keys, None) != result).then(|| violation!("two runs differ"));
        let violation = result.violation.clone().or_else(differs);
        if let Some(message) = &violation {
            println!(
                "seed {seed} of classes, after {} ms: INVARIANT VIOLATED\n  {message}",
                result.simulated_us / 1000
            );
            let keys = if has_keys { " --keys" } else { "" };
            println!("\nto reproduce:\n  millrace-sim --classes --seed {seed} --minutes {minutes}{keys}\n");
        }
        let outcome = SeedOutcome { simulated_us: result.simulated_us, has_violation: violation.is_some() };
        results.lock().expect("lock is not poisoned").push(result);
        outcome
    });
    let results = results.into_inner().expect("lock is not poisoned");
    let sum = |of: fn(&ClassRunResult) -> u64| results.iter().map(of).sum::<u64>();
    println!("{} appends acknowledged, {} streams created", sum(|it| it.counts.acks), sum(|it| it.counts.created));
    println!(
        "{} chunks stored in the tier, {} reads from it",
        sum(|it| it.counts.chunks),
        sum(|it| it.counts.tier_reads)
    );
    println!(
        "{} takeovers, {} requests to a fenced owner, {} requests abandoned by a crashed worker",
        sum(|it| it.counts.takeovers),
        sum(|it| it.counts.fenced_requests),
        sum(|it| it.counts.abandoned)
    );
    if has_keys {
        println!("{}", results.iter().map(|it| it.counts.keyed).sum::<KeyedCounts>());
    }
    code
}

impl ClassSim {
    fn new(seed: u64, trace: Option<TraceFile>) -> Self {
        let classes: Vec<_> = GroupId::STANDARD.shards(SHARDS).chain(GroupId::EXPRESS.shards(SHARDS)).collect();
        let routes = Routes::for_single_node(Placement { groups_count: 2, shards_count: 1 }).with_classes(&classes);
        let owners = classes.iter().flat_map(|group| (0..NODES).map(|node| SimOwnerId { group: *group, node }));
        Self {
            rng: Rng::new(seed ^ 0x0c1a_55e5),
            now_us: 1_000_000,
            queue: BTreeMap::new(),
            last_id: 0,
            has_faults: false,
            has_load: false,
            routes,
            feature_level: FeatureLevel::LATEST,
            cluster: None,
            journals: classes.iter().chain(&[NAME_SHARD.group]).map(|group| (*group, SimJournal::new())).collect(),
            owners: owners.chain([NAME_SHARD]).map(|id| (id, SimOwner::new(id))).collect(),
            tier: Bucket::default(),
            restore_checks: RestoreChecks::default(),
            basin: BasinId(0),
            clients: (0..=CLIENTS).map(|_| ClassClient::default()).collect(),
            pending: BTreeMap::new(),
            key_limits: None,
            keyed: None,
            names: NameHistories::default(),
            records: RecordPositions::default(),
            counts: ClassCounts::default(),
            trace,
        }
    }

    fn run(&mut self, seed: u64, minutes: u64) -> Result<(), ScenarioViolation> {
        self.open_all()?;
        self.create_basin()?;
        if self.key_limits.is_some() {
            return self.run_keyed(seed, minutes * 60_000_000);
        }
        self.run_with_faults(minutes * 60_000_000)?;
        self.verify_names()?;
        self.verify_deletion()?;
        self.verify_rivals()
    }

    /// Runs clients and faults for `for_us`, then waits until every request has a reply.
    fn run_with_faults(&mut self, for_us: u64) -> Result<(), ScenarioViolation> {
        self.start_load();
        self.run_for(for_us)?;
        self.has_faults = false;
        self.has_load = false;
        self.run_for(QUIESCE_US)?;
        self.pending.values().next().map_or(Ok(()), |(owner, _)| Err(violation!("{owner} never replied to a request")))
    }

    fn start_load(&mut self) {
        self.has_faults = true;
        self.has_load = true;
        (0..CLIENTS).for_each(|client| self.schedule(1_000, ClassEvent::Act(client)));
        self.schedule(100_000, ClassEvent::Fault);
    }

    /// Returns a random delay between two faults, or two operations of a client. Those of a cluster are longer, because
    /// they all go to one class shard.
    fn pause_us(&mut self, mean_us: u64) -> u64 {
        self.rng.delay_us(if self.cluster.is_some() { CLUSTER_PAUSE_FACTOR * mean_us } else { mean_us })
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn schedule(&mut self, after_us: u64, event: ClassEvent) {
        let id = self.next_id();
        self.queue.insert((self.now_us + after_us, id), event);
    }

    /// Returns the clock readings of a node.
    const fn now(&self, node: u64) -> Now {
        Now { mono_us: self.now_us + node * 7_000_000, wall_ms: EPOCH_MS + self.now_us / 1000 + node * 370 }
    }

    fn run_for(&mut self, for_us: u64) -> Result<(), ScenarioViolation> {
        let until_us = self.now_us + for_us;
        while let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= until_us) {
            let ((at_us, _), event) = first.remove_entry();
            self.now_us = at_us;
            match event {
                ClassEvent::Act(client) if self.has_load => self.act(client),
                ClassEvent::Keyed if self.has_load => {
                    self.act_keyed();
                    let after_us = self.rng.delay_us(ACT_US);
                    self.schedule(after_us, ClassEvent::Keyed);
                }
                ClassEvent::Send(sending) => self.send(*sending),
                ClassEvent::Reply(token, reply) => self.on_reply(token, *reply)?,
                ClassEvent::Owner(owner, owner_event) => self.handle_owner_event(owner, owner_event)?,
                ClassEvent::Fault if self.has_faults => {
                    self.inject_fault();
                    if self.rng.one_in(FAULTS_PER_OUTAGE) {
                        self.begin_catalog_outage();
                    }
                    let after_us = self.pause_us(FAULT_US);
                    self.schedule(after_us, ClassEvent::Fault);
                }
                ClassEvent::Act(_) | ClassEvent::Keyed | ClassEvent::Fault => {}
            }
        }
        self.now_us = until_us;
        Ok(())
    }

    fn trace(&mut self, owner: SimOwnerId, verb: &str, detail: &dyn Debug) {
        self.trace.iter_mut().for_each(|trace| write_line(trace, self.now_us, format_args!("{owner} {verb}"), detail));
    }
}

/// The shard that holds the metadata group and all data groups.
const NAME_SHARD: SimOwnerId = SimOwnerId { group: GroupId::METADATA, node: 0 };
/// Number of shards per class.
const SHARDS: u8 = 2;
const NODES: u64 = 3;
const CLIENTS: usize = 8;
const FAULT_US: u64 = 500_000;
const CLUSTER_PAUSE_FACTOR: u64 = 8;
const FAULTS_PER_OUTAGE: u64 = 12;
/// Longer than any pause plus the time that a delayed request then needs.
const QUIESCE_US: u64 = 40_000_000;
const EPOCH_MS: u64 = 1_700_000_000_000;
