//! Simulation of storage-class shards (`millrace sim --classes`).
//!
//! Nodes take the Standard and Express shards over from each other, and one more shard holds the stream names. Workers
//! stall or crash between any two steps of a request, and fenced owners keep running unaware. The invariants are:
//!
//! - all operations on a name are linearizable, even as streams of different classes succeed each other under it;
//! - an acknowledged record is read at its position, a rejected record is never read, and no session continues after a
//!   failure;
//! - every stream has a claim, and a claim without a stream is removed once a client requests that name;
//! - a deleted basin leaves nothing behind.
//!
//! The shards, [`engine::class`] and the tier are the production code. The journal is modelled by its contract: a new
//! owner finds everything that was committed, and the previous owner can commit nothing more. The seeded tests of
//! `tiering::journal` verify that contract over failing buckets.

mod clients;
mod finish;
mod names;
mod owners;
mod records;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::BufWriter;
use std::process::ExitCode;
use std::sync::Mutex;

use engine::event::{Now, Reply};
use model::placement::Placement;
use model::{BasinId, GroupId, Routes};

use self::clients::{Asker, Client, Sending};
use self::names::Names;
use self::owners::{Happening, Journal, Seat, SeatId};
use self::records::Records;
use crate::bucket::Bucket;
use crate::cluster::Seeds;
use crate::cluster::trace::{Trace, write_line};
use crate::rng::Rng;
use crate::run::catch;

struct Classes {
    rng: Rng,
    now_us: u64,
    queue: BTreeMap<(u64, u64), What>,
    /// Last ID allocated to an event, request or session.
    last: u64,
    has_faults: bool,
    /// True while clients start new requests.
    has_load: bool,
    routes: Routes,
    /// The journal of [`NAME_SHARD`] stands for a local disk.
    journals: BTreeMap<GroupId, Journal>,
    seats: BTreeMap<SeatId, Seat>,
    tier: Bucket,
    basin: BasinId,
    /// The last client issues the simulator's own requests.
    clients: Vec<Client>,
    /// Outstanding requests, by reply token.
    pending: BTreeMap<u64, (SeatId, Asker)>,
    names: Names,
    records: Records,
    counts: Counts,
    trace: Option<Trace>,
}

enum What {
    /// A client starts an operation.
    Act(usize),
    /// A worker sends the next request of an operation.
    Send(Box<Sending>),
    Answer(u64, Box<Reply>),
    At(SeatId, Happening),
    Fault,
}

/// Statistics of one run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counts {
    acks: u64,
    created: u64,
    /// Requests whose worker crashed midway.
    abandoned: u64,
    takeovers: u64,
    /// Requests received by an owner that had already been fenced.
    fenced_asks: u64,
    chunks: u64,
    tier_reads: u64,
}

/// The result of one seed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Lived {
    pub(crate) simulated_us: u64,
    pub(crate) broken: Option<Broken>,
    counts: Counts,
}

/// Description of the violated invariant that ended a run.
type Broken = String;

/// Runs one seed. Call [`crate::run::catch_panics`] first.
pub(crate) fn run(seed: u64, minutes: u64, trace: Option<File>) -> Lived {
    let mut classes = Classes::new(seed, trace.map(BufWriter::new));
    let broken = catch(|| classes.run(minutes)).err();
    let Classes { now_us, counts, tier, .. } = classes;
    let counts = Counts { chunks: tier.counts.chunks, tier_reads: tier.counts.reads, ..counts };
    Lived { simulated_us: now_us, broken, counts }
}

/// Runs many seeds. `init_thread` is called on each thread first. The first seed is traced if `trace` is set.
pub(crate) fn run_seeds(all: &Seeds, trace: Option<File>, begin: impl Fn() + Sync) -> ExitCode {
    let (lives, minutes) = (Mutex::new(Vec::new()), all.minutes);
    let code = all.each(trace, begin, |seed, trace| {
        let lived = run(seed, minutes, trace);
        let differs = || (all.twice && run(seed, minutes, None) != lived).then(|| "two runs differ".to_owned());
        let broken = lived.broken.clone().or_else(differs);
        if let Some(what) = &broken {
            println!("seed {seed} of classes, after {} ms: INVARIANT VIOLATED\n  {what}", lived.simulated_us / 1000);
            println!("\nto reproduce:\n  millrace sim --classes --seed {seed} --minutes {minutes}\n");
        }
        lives.lock().expect("lock is not poisoned").push(lived);
        broken.is_none()
    });
    let lives = lives.into_inner().expect("lock is not poisoned");
    let sum = |of: fn(&Lived) -> u64| lives.iter().map(of).sum::<u64>();
    println!("{} seeds, {:.1} simulated hours of classes", lives.len(), sum(|it| it.simulated_us) as f64 / 3.6e9);
    println!("{} appends acknowledged, {} streams created", sum(|it| it.counts.acks), sum(|it| it.counts.created));
    println!(
        "{} chunks stored in the tier, {} reads from it",
        sum(|it| it.counts.chunks),
        sum(|it| it.counts.tier_reads)
    );
    println!(
        "{} takeovers, {} requests to a fenced owner, {} requests abandoned by a crashed worker",
        sum(|it| it.counts.takeovers),
        sum(|it| it.counts.fenced_asks),
        sum(|it| it.counts.abandoned)
    );
    code
}

impl Classes {
    fn new(seed: u64, trace: Option<Trace>) -> Self {
        let classes: Vec<_> = GroupId::STANDARD.shards(SHARDS).chain(GroupId::EXPRESS.shards(SHARDS)).collect();
        let routes = Routes::of_one_node(Placement { groups_count: 2, shards_count: 1 }).with_classes(&classes);
        let seats = classes.iter().flat_map(|group| (0..NODES).map(|node| SeatId { group: *group, node }));
        Self {
            rng: Rng::new(seed ^ 0x0c1a_55e5),
            now_us: 1_000_000,
            queue: BTreeMap::new(),
            last: 0,
            has_faults: false,
            has_load: false,
            routes,
            journals: classes.iter().chain(&[NAMES.group]).map(|group| (*group, Journal::new())).collect(),
            seats: seats.chain([NAMES]).map(|id| (id, Seat::new(id))).collect(),
            tier: Bucket::default(),
            basin: BasinId(0),
            clients: (0..=CLIENTS).map(|_| Client::default()).collect(),
            pending: BTreeMap::new(),
            names: Names::default(),
            records: Records::default(),
            counts: Counts::default(),
            trace,
        }
    }

    fn run(&mut self, minutes: u64) -> Result<(), Broken> {
        self.open_all()?;
        self.make_basin()?;
        self.storm(minutes * 60_000_000)?;
        self.prove_names()?;
        self.prove_deletion()
    }

    /// Runs clients and faults for `for_us`, then waits until every request has a reply.
    fn storm(&mut self, for_us: u64) -> Result<(), Broken> {
        (self.has_faults, self.has_load) = (true, true);
        (0..CLIENTS).for_each(|client| self.soon(1_000, What::Act(client)));
        self.soon(100_000, What::Fault);
        self.go_on(for_us)?;
        (self.has_faults, self.has_load) = (false, false);
        self.go_on(CALM_US)?;
        self.pending.values().next().map_or(Ok(()), |(seat, _)| Err(format!("{seat} never replied to a request")))
    }

    fn number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    fn soon(&mut self, after_us: u64, what: What) {
        let number = self.number();
        self.queue.insert((self.now_us + after_us, number), what);
    }

    /// Returns the clock readings of a node.
    const fn now(&self, node: u64) -> Now {
        Now { mono_us: self.now_us + node * 7_000_000, wall_ms: EPOCH_MS + self.now_us / 1000 + node * 370 }
    }

    fn go_on(&mut self, for_us: u64) -> Result<(), Broken> {
        let until_us = self.now_us + for_us;
        while let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= until_us) {
            let ((at_us, _), what) = first.remove_entry();
            self.now_us = at_us;
            match what {
                What::Act(client) if self.has_load => self.act(client),
                What::Send(sending) => self.send(*sending),
                What::Answer(token, reply) => self.answered(token, *reply)?,
                What::At(seat, happening) => self.happen(seat, happening)?,
                What::Fault if self.has_faults => {
                    self.disturb();
                    let after_us = self.rng.after(FAULT_US);
                    self.soon(after_us, What::Fault);
                }
                What::Act(_) | What::Fault => {}
            }
        }
        self.now_us = until_us;
        Ok(())
    }

    fn trace(&mut self, seat: SeatId, verb: &str, what: &dyn Debug) {
        self.trace.iter_mut().for_each(|trace| write_line(trace, self.now_us, format_args!("{seat} {verb}"), what));
    }
}

/// The shard that holds the metadata group and all data groups.
const NAMES: SeatId = SeatId { group: GroupId::METADATA, node: 0 };
/// Number of shards per class.
const SHARDS: u8 = 2;
const NODES: u64 = 3;
const CLIENTS: usize = 8;
const FAULT_US: u64 = 500_000;
/// Longer than any pause plus the time that a delayed request then needs.
const CALM_US: u64 = 40_000_000;
const EPOCH_MS: u64 = 1_700_000_000_000;
