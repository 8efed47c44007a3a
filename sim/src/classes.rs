//! The shards of the storage classes Standard and Express, on nodes that take them from each other, and a shard that has the names. Fronts stall and end
//! between any two steps of a request; owners go on without knowing that they are none any more. What has to hold:
//!
//! - all that is done with a name is linearizable, whichever classes its streams are of, one after the other;
//! - what is acknowledged is read at its place, what was refused is nowhere, and no session goes on behind a failure;
//! - no stream is left without a claim, and no claim without a stream once somebody has asked for it;
//! - a basin that is deleted leaves nothing.
//!
//! Shards, [`engine::class`] and the tier are the real ones. A journal is what it promises to be here: whoever opens it finds all that was committed,
//! and whoever had it before commits nothing more. That the real one is so over buckets that fail, the seeds of `tiering::journal` prove.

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
    /// Numbers events, requests and sessions.
    last: u64,
    has_faults: bool,
    /// Whether clients begin anything.
    has_load: bool,
    routes: Routes,
    /// That of [`NAMES`] is a disk.
    journals: BTreeMap<GroupId, Journal>,
    seats: BTreeMap<SeatId, Seat>,
    tier: Bucket,
    basin: BasinId,
    /// The last one is the simulator's own.
    clients: Vec<Client>,
    /// Who waits for what, by its token.
    pending: BTreeMap<u64, (SeatId, Asker)>,
    names: Names,
    records: Records,
    counts: Counts,
    trace: Option<Trace>,
}

enum What {
    /// A client begins something.
    Act(usize),
    /// Its front goes on with that.
    Send(Box<Sending>),
    Answer(u64, Box<Reply>),
    At(SeatId, Happening),
    Fault,
}

/// What a run had.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counts {
    acks: u64,
    created: u64,
    /// Requests whose front ended on the way.
    abandoned: u64,
    takeovers: u64,
    /// Requests that an owner got who was none any more.
    fenced_asks: u64,
    chunks: u64,
    tier_reads: u64,
}

/// What came of one seed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Lived {
    pub(crate) simulated_us: u64,
    pub(crate) broken: Option<Broken>,
    counts: Counts,
}

/// Why a run has ended.
type Broken = String;

/// Lives through one seed. Call [`crate::run::catch_panics`] before.
pub(crate) fn run(seed: u64, minutes: u64, trace: Option<File>) -> Lived {
    let mut classes = Classes::new(seed, trace.map(BufWriter::new));
    let broken = catch(|| classes.run(minutes)).err();
    let Classes { now_us, counts, tier, .. } = classes;
    let counts = Counts { chunks: tier.counts.chunks, tier_reads: tier.counts.reads, ..counts };
    Lived { simulated_us: now_us, broken, counts }
}

/// Runs many; `begin` is called on each thread before. The first is traced, if there is a file for that.
pub(crate) fn run_seeds(all: &Seeds, trace: Option<File>, begin: impl Fn() + Sync) -> ExitCode {
    let (lives, minutes) = (Mutex::new(Vec::new()), all.minutes);
    let code = all.each(trace, begin, |seed, trace| {
        let lived = run(seed, minutes, trace);
        let differs = || (all.twice && run(seed, minutes, None) != lived).then(|| "two runs differ".to_owned());
        let broken = lived.broken.clone().or_else(differs);
        if let Some(what) = &broken {
            println!("seed {seed} of classes, after {} ms: BROKEN RULE\n  {what}", lived.simulated_us / 1000);
            println!("\nto see it again:\n  millrace sim --classes --seed {seed} --minutes {minutes}\n");
        }
        lives.lock().expect("nothing panics under it").push(lived);
        broken.is_none()
    });
    let lives = lives.into_inner().expect("nothing panics under it");
    let sum = |of: fn(&Lived) -> u64| lives.iter().map(of).sum::<u64>();
    println!("{} seeds, {:.1} simulated hours of classes", lives.len(), sum(|it| it.simulated_us) as f64 / 3.6e9);
    println!("{} appends acknowledged, {} streams created", sum(|it| it.counts.acks), sum(|it| it.counts.created));
    println!(
        "{} chunks stored in the tier, {} reads from it",
        sum(|it| it.counts.chunks),
        sum(|it| it.counts.tier_reads)
    );
    println!(
        "{} takeovers, {} requests to an owner who was fenced, {} whose front ended on the way",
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

    /// Has clients and faults for so long, and then waits until all is answered.
    fn storm(&mut self, for_us: u64) -> Result<(), Broken> {
        (self.has_faults, self.has_load) = (true, true);
        (0..CLIENTS).for_each(|client| self.soon(1_000, What::Act(client)));
        self.soon(100_000, What::Fault);
        self.go_on(for_us)?;
        (self.has_faults, self.has_load) = (false, false);
        self.go_on(CALM_US)?;
        self.pending.values().next().map_or(Ok(()), |(seat, _)| Err(format!("{seat} leaves a request unanswered")))
    }

    fn number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    fn soon(&mut self, after_us: u64, what: What) {
        let number = self.number();
        self.queue.insert((self.now_us + after_us, number), what);
    }

    /// What the clocks of a node show.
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

/// The shard that has the metadata and all data groups.
const NAMES: SeatId = SeatId { group: GroupId::METADATA, node: 0 };
/// Of each class.
const SHARDS: u8 = 2;
const NODES: u64 = 3;
const CLIENTS: usize = 8;
const FAULT_US: u64 = 500_000;
/// Longer than any pause, and than any request takes behind it.
const CALM_US: u64 = 40_000_000;
const EPOCH_MS: u64 = 1_700_000_000_000;
