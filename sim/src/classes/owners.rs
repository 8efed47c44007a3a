//! Simulated owners of class shards, including fenced ones, and their journals.
//!
//! This models what `engine::driver::class` does with threads and files.

use std::collections::VecDeque;
use std::fmt;

use engine::class::{Asked, Told};
use engine::event::{Effect, Effects, Event, GroupMessage, Reply, Request, TierJob};
use engine::shard::{Shard, ShardConfig};
use model::{GroupId, Routes, Unavailable};

use super::{Broken, Classes, NAMES, NODES, What};
use crate::cluster::{SEGMENT_BYTES, small_shard};
use crate::disk::{Disk, Work, WorkId};

/// Identifies one node's instance of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeatId {
    pub(super) group: GroupId,
    pub(super) node: u64,
}

impl fmt::Display for SeatId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on n{}", self.group.class_name().unwrap_or("names"), self.node)
    }
}

pub(super) struct Journal {
    /// The node that should own the shard.
    pub(super) owner: u64,
    /// Epoch of the owner that opened the journal last.
    epoch: u64,
    /// Committed contents of the journal.
    files: Disk,
}

pub(super) struct Seat {
    /// Tracker of in-flight requests. It outlives a shard, but not the process.
    asked: Asked,
    /// Received requests, in order.
    lane: VecDeque<Request>,
    life: Option<Life>,
    paused_until_us: u64,
}

/// One incarnation of a shard, from recovery until it closes.
struct Life {
    epoch: u64,
    shard: Shard,
    /// Local copy of the journal's files.
    disk: Disk,
    is_ready: bool,
    /// Writes for the next journal object.
    writes: Vec<(WorkId, Work)>,
    /// Whole-file uploads, which are committed with some later object.
    puts: Vec<(WorkId, Work)>,
    wants_confirmation: bool,
    is_committing: bool,
    timer_us: Option<u64>,
}

/// An event at one owner.
pub(super) enum Happening {
    /// The owner polls its request queue.
    Look,
    /// The owner takes over the journal if the shard is assigned to it.
    Open,
    Message(GroupId, GroupMessage),
    /// An event for the incarnation with this epoch.
    Own(u64, Own),
}

pub(super) enum Own {
    /// A journal object reaches the buckets, unless the owner has been fenced.
    Commit(Vec<(WorkId, Work)>, Confirms),
    /// The owner learns that the object was committed.
    Committed(Vec<WorkId>, Confirms),
    DiskEnd(WorkId),
    Timer(u64),
    Resumed,
    /// The owner learns that the shard is assigned to another node.
    Deposed,
}

/// True if replies are waiting for this round to confirm ownership.
type Confirms = bool;

impl Journal {
    pub(super) fn new() -> Self {
        Self { owner: 0, epoch: 0, files: Disk::new(SEGMENT_BYTES) }
    }
}

impl Seat {
    pub(super) fn new(id: SeatId) -> Self {
        Self { asked: Asked::new(id == NAMES), lane: VecDeque::new(), life: None, paused_until_us: 0 }
    }
}

impl Classes {
    /// Returns the owner to which a shard is assigned.
    pub(super) fn owner_of(&self, group: GroupId) -> SeatId {
        if group.is_of_class() { SeatId { group, node: self.journals[&group].owner } } else { NAMES }
    }

    /// Returns the shard that runs at the assigned owner.
    pub(super) fn shard_of(&self, group: GroupId) -> Result<&Shard, Broken> {
        let id = self.owner_of(group);
        self.seats[&id].life.as_ref().map(|life| &life.shard).ok_or_else(|| format!("{id} did not restart"))
    }

    /// Restarts every shard from its journal alone.
    pub(super) fn open_all(&mut self) -> Result<(), Broken> {
        for id in self.seats.keys().copied().collect::<Vec<_>>() {
            self.end_life(id);
        }
        self.go_on(2 * OPEN_US)
    }

    pub(super) fn deliver(&mut self, id: SeatId, request: Request) {
        self.seat(id).lane.push_back(request);
        let after_us = self.rng.between(5, 900);
        self.soon(after_us, What::At(id, Happening::Look));
    }

    pub(super) fn disturb(&mut self) {
        let groups: Vec<_> = self.journals.keys().copied().collect();
        let (group, node, for_us) = (self.rng.pick(&groups), self.rng.below(NODES), self.rng.below(PAUSE_US));
        let id = self.owner_of(group);
        match self.rng.below(6) {
            0 => self.kill(id),
            1 => self.seat(id).paused_until_us = self.now_us + for_us,
            // The owner loses access to its buckets.
            2 => self.end_life(id),
            _ if id != NAMES && node != id.node => {
                if let Some(epoch) = self.seat(id).life.as_ref().map(|life| life.epoch) {
                    self.soon(for_us, What::At(id, Happening::Own(epoch, Own::Deposed)));
                }
                self.journal(id).owner = node;
                self.end_life(SeatId { group, node });
            }
            _ => {}
        }
    }

    fn seat(&mut self, id: SeatId) -> &mut Seat {
        self.seats.get_mut(&id).expect("every node has an entry for every shard")
    }

    fn journal(&mut self, id: SeatId) -> &mut Journal {
        self.journals.get_mut(&id.group).expect("every shard has a journal")
    }

    fn life(&mut self, id: SeatId) -> &mut Life {
        self.seat(id).life.as_mut().expect("the shard is open")
    }

    fn kill(&mut self, id: SeatId) {
        self.trace(id, "dies", &());
        *self.seat(id) = Seat::new(id);
        self.lose_links(id);
        self.end_life(id);
    }

    /// Closes the shard and fails its outstanding requests. The node reopens the journal if it is still the owner.
    fn end_life(&mut self, id: SeatId) {
        self.trace(id, "closes", &());
        let seat = self.seat(id);
        seat.life = None;
        seat.asked.give_up(&Unavailable::TierAway, &Unavailable::TierLate);
        self.tell_fronts(id);
        let after_us = self.rng.after(OPEN_US / 8);
        self.soon(after_us, What::At(id, Happening::Open));
    }

    pub(super) fn happen(&mut self, id: SeatId, happening: Happening) -> Result<(), Broken> {
        let left_us = self.seats[&id].paused_until_us.saturating_sub(self.now_us);
        if left_us > 0 {
            self.soon(left_us, What::At(id, happening));
            return Ok(());
        }
        let mut effects = Effects::default();
        let life = self.seats[&id].life.as_ref();
        match happening {
            Happening::Open if life.is_none() && self.owner_of(id.group) == id => self.open(id, &mut effects)?,
            Happening::Message(to, message) if life.is_some_and(|life| life.is_ready) => {
                self.step(id, Event::Group { to, message }, &mut effects);
            }
            Happening::Own(epoch, own) if life.is_some_and(|life| life.epoch == epoch) => {
                self.hear(id, own, &mut effects)
            }
            Happening::Look | Happening::Open | Happening::Message(..) | Happening::Own(..) => {}
        }
        self.take_requests(id, &mut effects);
        if self.seats[&id].life.is_some() {
            self.step(id, Event::BurstEnd, &mut effects);
            self.life(id).shard.check();
            effects.drain().for_each(|effect| self.carry(id, effect));
            self.begin_commit(id);
        }
        self.tell_fronts(id);
        Ok(())
    }

    fn open(&mut self, id: SeatId, effects: &mut Effects) -> Result<(), Broken> {
        let routes = if id == NAMES { self.routes.clone() } else { Routes::of_class(id.group) };
        let config = ShardConfig {
            directory_id: id.group.0.into(),
            in_flight_max: 8,
            checkpoint_log_bytes: SEGMENT_BYTES,
            ..small_shard(routes, true)
        };
        let (now, journal) = (self.now(id.node), self.journal(id));
        journal.epoch += 1;
        // An incomplete file upload leaves nothing behind.
        journal.files.forget();
        let (mut shard, recovered) = Shard::recover(config, &journal.files).map_err(|error| error.text)?;
        journal.files.keep_tables(None, &recovered.tables);
        shard.start(now, effects);
        let life = Life {
            epoch: journal.epoch,
            shard,
            disk: journal.files.clone(),
            is_ready: false,
            writes: Vec::new(),
            puts: Vec::new(),
            wants_confirmation: false,
            is_committing: false,
            timer_us: None,
        };
        self.seat(id).life = Some(life);
        self.counts.takeovers += 1;
        Ok(())
    }

    fn hear(&mut self, id: SeatId, own: Own, effects: &mut Effects) {
        match own {
            Own::Commit(works, confirms) => self.commit(id, works, confirms),
            Own::Committed(works, confirms) => {
                self.life(id).is_committing = false;
                works.into_iter().for_each(|work| self.end_work(id, work, effects));
                if confirms {
                    self.seat(id).asked.confirmed();
                }
            }
            Own::DiskEnd(work) => self.end_work(id, work, effects),
            Own::Timer(at_us) => {
                if self.life(id).timer_us.take_if(|set_us| *set_us == at_us).is_some() {
                    self.step(id, Event::Timer, effects);
                }
            }
            Own::Resumed => self.step(id, Event::Resumed, effects),
            Own::Deposed => self.end_life(id),
        }
    }

    fn take_requests(&mut self, id: SeatId, effects: &mut Effects) {
        let (is_owner, epoch) = (self.owner_of(id.group) == id, self.journal(id).epoch);
        let life = self.seats[&id].life.as_ref().map(|life| (life.is_ready, life.epoch));
        if life.map_or(is_owner, |(is_ready, _)| !is_ready) {
            return;
        }
        while let Some(request) = self.seat(id).lane.pop_front() {
            if life.is_none() {
                self.seat(id).asked.refuse(request, Unavailable::NotLeading);
            } else if let Some(request) = self.seat(id).asked.admit(request) {
                self.counts.fenced_asks += u64::from(life != Some((true, epoch)));
                self.step(id, Event::Request(request), effects);
            }
        }
    }

    fn step(&mut self, id: SeatId, event: Event, effects: &mut Effects) {
        if !matches!(event, Event::BurstEnd) {
            self.trace(id, "receives", &event);
        }
        let (now, life) = (self.now(id.node), self.life(id));
        life.is_ready |= matches!(event, Event::ExtentDurable { .. });
        life.shard.step(now, event, effects);
    }

    fn end_work(&mut self, id: SeatId, work: WorkId, effects: &mut Effects) {
        let mishap = (self.has_faults && self.rng.one_in(20)).then(|| self.rng.percent(50));
        let disk = &mut self.seats.get_mut(&id).and_then(|seat| seat.life.as_mut()).expect("the shard is open").disk;
        if let Some(event) = disk.finish(work).and_then(|ended| disk.told(ended, &mut self.tier, mishap)) {
            self.step(id, event, effects);
        }
    }

    fn own(&mut self, id: SeatId, after_us: u64, own: Own) {
        let epoch = self.life(id).epoch;
        self.soon(after_us, What::At(id, Happening::Own(epoch, own)));
    }

    fn carry(&mut self, id: SeatId, effect: Effect) {
        self.trace(id, "emits", &effect);
        match Work::of(effect) {
            Ok(Work::Tier(TierJob::Know(group, change))) => self.life(id).disk.known.apply(group, change),
            Ok(work) => self.begin(id, work),
            Err(Effect::Reply { to, reply }) => self.seat(id).asked.answer(to, reply),
            Err(Effect::Pause) => self.own(id, 10, Own::Resumed),
            Err(Effect::SetTimer { at_us }) => {
                self.life(id).timer_us = Some(at_us);
                self.own(id, at_us.saturating_sub(self.now(id.node).mono_us), Own::Timer(at_us));
            }
            Err(Effect::SendGroup { to, message }) => {
                let group = self.owner_of(to).group;
                for seat in self.seats.keys().copied().filter(|seat| seat.group == group).collect::<Vec<_>>() {
                    let after_us = self.rng.between(10, 900);
                    self.soon(after_us, What::At(seat, Happening::Message(to, message.clone())));
                }
            }
            // Simulated workers do not use published basins.
            Err(_) => {}
        }
    }

    fn begin(&mut self, id: SeatId, work: Work) {
        let (after_us, life) = (self.rng.after(ROUND_US), self.life(id));
        let begun = life.disk.begin(work.clone());
        match work {
            Work::Write { .. } | Work::Prepare { .. } => life.writes.push((begun, work)),
            Work::Checkpoint(_) | Work::Table(_) => life.puts.push((begun, work)),
            Work::Read { .. } | Work::ReadTable { .. } | Work::Tier(_) => self.own(id, after_us, Own::DiskEnd(begun)),
        }
    }

    /// Starts a journal commit unless one is in flight.
    fn begin_commit(&mut self, id: SeatId) {
        let (after_us, are_put) = (self.rng.after(ROUND_US), self.rng.one_in(3));
        let Seat { asked, life: Some(life), .. } = self.seat(id) else { return };
        life.wants_confirmation |= asked.begin_round();
        if life.is_committing || (life.writes.is_empty() && life.puts.is_empty() && !life.wants_confirmation) {
            return;
        }
        let mut works = std::mem::take(&mut life.writes);
        if are_put {
            works.append(&mut life.puts);
        }
        life.is_committing = true;
        let confirms = std::mem::take(&mut life.wants_confirmation);
        self.own(id, after_us, Own::Commit(works, confirms));
    }

    fn commit(&mut self, id: SeatId, works: Vec<(WorkId, Work)>, confirms: Confirms) {
        if self.life(id).epoch != self.journal(id).epoch {
            return self.end_life(id);
        }
        let ids = works.iter().map(|(id, _)| *id).collect();
        works.into_iter().for_each(|(_, work)| self.journal(id).files.perform(work));
        let after_us = self.rng.after(ROUND_US);
        self.own(id, after_us, Own::Committed(ids, confirms));
    }

    fn tell_fronts(&mut self, id: SeatId) {
        for (to, told) in self.seat(id).asked.told().collect::<Vec<_>>() {
            let Told::Reply(reply) = told else { unreachable!("this simulation has no follow requests") };
            self.answer_soon(to.token, reply);
        }
    }

    /// Schedules a reply. Replies arrive in the order in which they are sent.
    pub(super) fn answer_soon(&mut self, token: u64, reply: Reply) {
        self.soon(100, What::Answer(token, Box::new(reply)));
    }
}

/// One-way latency to the buckets.
const ROUND_US: u64 = 5_000;
const OPEN_US: u64 = 1_000_000;
const PAUSE_US: u64 = 2_000_000;
