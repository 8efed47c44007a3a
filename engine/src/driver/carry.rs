//! Carries events to a shard and its effects out: what all drivers do, but for the waiting.
//!
//! A *burst* is everything that is there at one time: the ends of device work, messages, requests. The shard takes it
//! event by event, then hears [`Event::BurstEnd`]; then all effects are carried out in order, and only then are fronts
//! and other shards woken, each once.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use model::{GroupId, ShardId};
use replication::ReplicaId;

use super::clock::Stopwatch;
use super::files::{ReadFrom, SegmentFiles, is_shortage};
use super::guard::stop_on_device_failure;
use super::housekeeper::{Housekeeper, Job};
use super::mailbox::Answer;
use super::peers::PeerLanes;
use super::seat::Seat;
use super::snapshot_events::SnapshotEvent;
use super::throttle::LatencyMonitor;
use super::tier::TierOrder;
use super::transfer::{Completion, Device, ExtentWrite, LogRead};
use crate::event::{
    Conditions, Effect, Effects, Event, GroupMessage, LogReadId, Mail, Now, Op, PeerMessage, PrepareFailure,
    ReadFailure, Reply, ReplyTo, TableJob, TierDone,
};
use crate::format::peer::Copy as SnapshotMessage;
use crate::log::Lsn;
use crate::shard::{LongestSteps, ReplicationShown, Shard, ShardStats, SnapshotProgress, StepKind};

/// A state machine that a driver can run. The second one, in the tests, needs no log format to keep a device busy.
pub(super) trait Machine: Debug {
    /// See [`Shard::start`].
    fn start(&mut self, now: Now, effects: &mut Effects);
    /// See [`Shard::step`].
    fn step(&mut self, now: Now, event: Event, effects: &mut Effects);
    /// See [`Shard::last_step`].
    fn last_step(&self) -> (StepKind, u64);
    /// See [`Shard::is_idle`].
    fn is_idle(&self) -> bool;
    /// See [`Shard::stats`].
    fn stats(&self) -> ShardStats;
    /// See [`Shard::replication_shown`].
    fn replication_shown(&self) -> ReplicationShown {
        ReplicationShown::default()
    }
    /// See [`Shard::snapshot_progress`].
    fn snapshot_progress(&self) -> SnapshotProgress {
        SnapshotProgress::default()
    }
}

impl Machine for Shard {
    fn start(&mut self, now: Now, effects: &mut Effects) {
        Self::start(self, now, effects);
    }

    fn step(&mut self, now: Now, event: Event, effects: &mut Effects) {
        Self::step(self, now, event, effects);
    }

    fn last_step(&self) -> (StepKind, u64) {
        Self::last_step(self)
    }

    fn is_idle(&self) -> bool {
        Self::is_idle(self)
    }

    fn stats(&self) -> ShardStats {
        Self::stats(self)
    }

    fn replication_shown(&self) -> ReplicationShown {
        Self::replication_shown(self)
    }

    fn snapshot_progress(&self) -> SnapshotProgress {
        Self::snapshot_progress(self)
    }
}

/// How a driver goes on after a burst without work.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rest {
    /// Something came: no rest.
    None,
    /// Until the doorbell is readable, or until this time on the clock of [`Now::mono_us`].
    Until(Option<u64>),
    /// For good.
    Stop,
}

/// How the writes of a burst are made.
#[derive(Debug, Clone, Copy)]
enum Way {
    /// By the device, while the shard goes on.
    Device,
    /// On this thread: that saves two thread switches, and costs that nothing else is done meanwhile. Never beside other nodes, which wait
    /// for a word that this one is still there, however long the device takes.
    Here,
    /// By the device, when the next burst begins. Other nodes are sent the entry first: their copy has the network before it, there and back,
    /// so it is theirs that an append waits for.
    BehindMail,
}

/// A shard, its device and its place in the node.
#[derive(Debug)]
pub(super) struct Carrier<M, D> {
    machine: M,
    device: D,
    files: SegmentFiles,
    housekeeper: Housekeeper,
    seat: Seat,
    effects: Effects,
    /// Ended work that the machine has not heard of.
    ended: Vec<Completion>,
    /// What other nodes are told in this burst, without frames.
    together: BTreeMap<ReplicaId, Vec<(GroupId, PeerMessage)>>,
    /// The health reports of this burst. They are batched separately, because equal reports are encoded once.
    reports: BTreeMap<ReplicaId, Vec<(GroupId, PeerMessage)>>,
    /// Writes of this burst; between two bursts, the one that goes [`Way::BehindMail`].
    writes: Vec<ExtentWrite>,
    /// Follows that were cancelled in this burst, to be confirmed behind its answers.
    cancelled: Vec<(u16, u64)>,
    timer_at_us: Option<u64>,
    /// By target: messages that found its queue full. Few: one per group for every basin that is being deleted.
    outbox: Vec<VecDeque<(GroupId, GroupMessage)>>,
    /// By front, by shard: woken at the end of the burst.
    wake_fronts: Vec<bool>,
    wake_shards: Vec<bool>,
    /// The lane to begin with, so that no front is always first.
    first_lane: usize,
    /// Requests taken since the last write was handed out.
    requests_since_write: usize,
    /// See [`Carrier::way_to_write`].
    write_here_requests_max: usize,
    drain_told: bool,
    shown_us: u64,
    /// Nothing has happened since.
    is_shown: bool,
    /// State after the previous burst.
    snapshot: SnapshotProgress,
    /// The health conditions that were logged last.
    health: Conditions,
    told: Told,
    measure: Measure,
    latency: LatencyMonitor,
}

/// What steps take in processor time.
#[derive(Debug, Default)]
struct Measure {
    watch: Stopwatch,
    longest: LongestSteps,
}

impl Measure {
    fn step(&mut self, machine: &mut impl Machine, now: Now, event: Event, effects: &mut Effects) {
        self.watch.before(StepKind::of(&event));
        machine.step(now, event, effects);
        let (kind, units) = machine.last_step();
        if let Some(cpu_ns) = self.watch.after(units) {
            self.longest.measured(kind, cpu_ns);
        }
    }
}

/// What was last said about work that failed and is tried again, by a full log with every write.
#[derive(Debug, Default)]
struct Told([(String, u64); WORKS_COUNT]);

/// Work that is tried again.
#[derive(Debug, Clone, Copy)]
enum TriedAgain {
    Segment,
    Checkpoint,
    Read,
    Tables,
    Tier,
}

impl Told {
    /// Whether to say it, since it is something else or long ago. Which file or object it was is nothing else.
    fn is_news(&mut self, work: TriedAgain, reason: &str, now_us: u64) -> bool {
        let (told, at_us) = &mut self.0[work as usize];
        let is_same = *told == reason || matches!(work, TriedAgain::Read | TriedAgain::Tier) && !told.is_empty();
        if is_same && now_us < *at_us + TELL_US {
            return false;
        }
        (*told, *at_us) = (reason.to_owned(), now_us);
        true
    }
}

/// What of an event has failed and is tried again, and why.
fn failure(event: &Event) -> Option<(TriedAgain, &str)> {
    match event {
        Event::SegmentFailed { reason, .. } => Some((TriedAgain::Segment, reason)),
        Event::TableFailed { reason, .. } => Some((TriedAgain::Tables, reason)),
        Event::Tier(TierDone::Stored(_, Err(reason))) => Some((TriedAgain::Tier, reason)),
        Event::CheckpointFailed { reason, .. } => Some((TriedAgain::Checkpoint, reason)),
        Event::LogRead { result: Err(ReadFailure::NotNow(reason)), .. } => Some((TriedAgain::Read, reason)),
        Event::Tier(TierDone::Read(_, Err(tiering::Failure::NotNow(reason)))) => Some((TriedAgain::Read, reason)),
        Event::LogRead { .. }
        | Event::Request(_)
        | Event::BurstEnd
        | Event::ExtentDurable { .. }
        | Event::SegmentReady { .. }
        | Event::CheckpointWritten
        | Event::TableDone(_)
        | Event::Tier(_)
        | Event::Resumed
        | Event::Timer
        | Event::Group { .. }
        | Event::Peer { .. }
        | Event::Drain => None,
    }
}

impl<M: Machine, D: Device> Carrier<M, D> {
    pub(super) fn new(machine: M, device: D, files: SegmentFiles, housekeeper: Housekeeper, seat: Seat) -> Self {
        let shards_count = seat.shared.inboxes.len();
        let fronts_count = seat.shared.fronts.len();
        Self {
            machine,
            device,
            files,
            housekeeper,
            effects: Effects::default(),
            ended: Vec::new(),
            together: BTreeMap::new(),
            reports: BTreeMap::new(),
            writes: Vec::new(),
            cancelled: Vec::new(),
            timer_at_us: None,
            outbox: vec![VecDeque::new(); shards_count],
            wake_fronts: vec![false; fronts_count],
            wake_shards: vec![false; shards_count],
            first_lane: 0,
            requests_since_write: 0,
            write_here_requests_max: usize::MAX,
            drain_told: false,
            shown_us: 0,
            is_shown: false,
            snapshot: SnapshotProgress::default(),
            health: Conditions::default(),
            told: Told::default(),
            measure: Measure::default(),
            latency: LatencyMonitor::new(seat.shared.throttle.clone()),
            seat,
        }
    }

    /// Makes writes on this thread only for so many requests: a thread that also serves connections does better to go on
    /// with the others.
    pub(super) const fn write_here_for(&mut self, requests_max: usize) {
        self.write_here_requests_max = requests_max;
    }

    /// Lets the machine begin. Once, before the first burst.
    pub(super) fn start(&mut self) {
        let now = self.seat.shared.clock.now();
        self.machine.start(now, &mut self.effects);
        self.carry_out();
        self.show(now.mono_us);
    }

    /// Takes one burst; returns how many things were in it.
    pub(super) fn burst(&mut self) -> usize {
        if self.holds_write() {
            self.hand_to_device();
        }
        if !self.has_work() {
            return 0;
        }
        let now = self.seat.shared.clock.now();
        self.measure.watch.reset();
        let (count, now) = self.take(now);
        if count == 0 {
            return 0;
        }
        self.measure.step(&mut self.machine, now, Event::BurstEnd, &mut self.effects);
        self.carry_out();
        if let Some(peers) = &self.seat.shared.peers {
            let before = std::mem::replace(&mut self.snapshot, self.machine.snapshot_progress());
            peers.leaders.snapshot_events.record_change(before, self.snapshot);
        }
        self.is_shown = false;
        if now.mono_us - self.shown_us >= SHOW_US {
            self.show(now.mono_us);
        }
        count
    }

    /// Whether a write waits for the next burst, so that what other nodes were told can leave before it.
    pub(super) const fn holds_write(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Called after a burst with little work, or none. Unless it returns [`Rest::None`], the next thing that comes rings the doorbell,
    /// and the driver calls [`Carrier::woken`] after its rest.
    pub(super) fn rest(&mut self) -> Rest {
        if self.stopped() {
            return Rest::Stop;
        }
        let show_at_us = self.show_soon();
        self.seat.inbox().doorbell.announce_sleep();
        if self.has_news() || self.holds_write() {
            self.seat.inbox().doorbell.awake();
            return Rest::None;
        }
        let retry_at_us =
            self.outbox.iter().any(|queue| !queue.is_empty()).then(|| self.seat.shared.clock.mono_us() + RETRY_US);
        Rest::Until([self.timer_at_us, retry_at_us, show_at_us].into_iter().flatten().min())
    }

    /// The driver's rest is over.
    pub(super) fn woken(&self) {
        self.seat.inbox().doorbell.awake();
    }

    /// Whether the thread shall end.
    pub(super) fn stopped(&self) -> bool {
        self.seat.inbox().stop.load(Ordering::Acquire)
    }

    /// Whether something is under way whose end will ring the doorbell.
    pub(super) fn is_waiting_for_device(&self) -> bool {
        self.device.in_flight() > 0
    }

    /// Shows what it has come to, unless that was done a moment ago: then it returns when to do it. It costs a tenth of a small request.
    fn show_soon(&mut self) -> Option<u64> {
        if self.is_shown {
            return None;
        }
        let (now_us, due_us) = (self.seat.shared.clock.mono_us(), self.shown_us + SHOW_US);
        if !self.drain_told && now_us < due_us {
            // Other nodes say something before long.
            return self.seat.shared.peers.is_none().then_some(due_us);
        }
        self.show(now_us);
        None
    }

    fn show(&mut self, now_us: u64) {
        (self.shown_us, self.is_shown) = (now_us, true);
        let drained = self.drain_told && self.machine.is_idle() && self.outbox.iter().all(VecDeque::is_empty);
        let mut stats = self.machine.stats();
        stats.longest_steps = LongestSteps { work: stats.longest_steps.work, ..self.measure.longest };
        let (conditions, previous) = (stats.health, std::mem::replace(&mut self.health, stats.health));
        if conditions != previous {
            tracing::info!(shard = self.seat.shard.0, ?conditions, ?previous, "health conditions changed");
        }
        self.seat.board().show(stats, drained);
        if let Some(peers) = &self.seat.shared.peers {
            peers.leaders.show(self.seat.shard, self.machine.replication_shown());
        }
    }

    /// Whether something has come, or ended.
    fn has_news(&mut self) -> bool {
        self.seat.inbox().has_any(self.drain_told) || self.device.has_ended() || !self.ended.is_empty()
    }

    /// Whether a burst may find something.
    fn has_work(&mut self) -> bool {
        self.has_news()
            || self.outbox.iter().any(|queue| !queue.is_empty())
            || self.timer_at_us.is_some_and(|at_us| at_us <= self.seat.shared.clock.mono_us())
    }

    /// Hands the machine everything that is there; returns how much that was, and the time behind it.
    fn take(&mut self, now: Now) -> (usize, Now) {
        let Self { machine, device, files, seat, effects, ended, told, measure, .. } = self;
        let inbox = seat.inbox();
        let mut count = 0;
        let mut step = |event| {
            count += 1;
            measure.step(machine, now, event, effects);
        };
        device.reap(ended);
        let tiered = std::iter::from_fn(|| inbox.tiered.pop()).map(Completion::Event);
        for completion in ended.drain(..).chain(std::iter::from_fn(|| inbox.completions.pop())).chain(tiered) {
            match completion {
                Completion::Event(event) => {
                    if let Some((work, reason)) = failure(&event)
                        && told.is_news(work, reason, now.mono_us)
                    {
                        tracing::warn!("shard {}: {reason}; it is tried again", seat.shard.0);
                    }
                    if let Event::SegmentFailed { why: PrepareFailure::NotNow, .. } = event {
                        // The next attempt finds a descriptor more.
                        files.close_idle();
                    }
                    step(event);
                }
                Completion::Ready(segment, file) => {
                    files.add(segment, file);
                    step(Event::SegmentReady { segment });
                }
                Completion::Fatal(reason) => stop_on_device_failure(&reason),
            }
        }
        // No more than one lap: what comes meanwhile is for the next burst.
        for _ in 0..inbox.messages.len() {
            let Some((to, message)) = inbox.messages.pop() else { break };
            step(Event::Group { to, message });
        }
        for _ in 0..inbox.heard.len() {
            let Some((from, mail)) = inbox.heard.pop() else { break };
            match mail {
                Mail::Replica(group, message, frames) => {
                    step(Event::Peer { from, group, message, frames: frames.into_iter().next().unwrap_or_default() });
                }
                Mail::Group(to, message) => step(Event::Group { to, message }),
                Mail::Replicas(messages) => {
                    for (group, message) in messages {
                        step(Event::Peer { from, group, message, frames: Bytes::new() });
                    }
                }
            }
        }
        if self.timer_at_us.is_some_and(|at_us| at_us <= now.mono_us) {
            self.timer_at_us = None;
            step(Event::Timer);
        }
        if !self.drain_told && inbox.drain.load(Ordering::Acquire) {
            self.drain_told = true;
            step(Event::Drain);
        }
        count += usize::from(self.outbox.iter().any(|queue| !queue.is_empty()) && self.retry_outbox());
        count += self.take_requests(now);
        // Behind a lone one the clock that was just read is as good: it costs as much as the step.
        (count, if count > 1 { self.seat.shared.clock.now() } else { now })
    }

    fn take_requests(&mut self, mut now: Now) -> usize {
        let Self { machine, seat, effects, cancelled, measure, .. } = self;
        let inbox = seat.inbox();
        let lanes = &inbox.lanes;
        let mut taken = 0;
        for n in 0..lanes.len() {
            let lane = &lanes[(self.first_lane + n) % lanes.len()];
            for _ in 0..BURST_REQUESTS_MAX / lanes.len() {
                let Some(request) = lane.take() else { break };
                if let Op::CancelFollow(token) = request.op {
                    cancelled.push((request.reply_to.front, token));
                }
                measure.step(machine, now, Event::Request(request), effects);
                taken += 1;
                if taken % CLOCK_STEPS == 0 {
                    now = seat.shared.clock.now();
                    measure.watch.reset();
                }
            }
        }
        self.first_lane = (self.first_lane + 1) % lanes.len().max(1);
        self.requests_since_write += taken;
        taken
    }

    /// Carries out all effects, in order, and wakes whom they concern.
    fn carry_out(&mut self) {
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain() {
            self.carry(effect);
        }
        self.effects = effects;
        while let Some((to, messages)) = self.reports.pop_first().or_else(|| self.together.pop_first()) {
            self.post(to, Mail::together(messages));
        }
        for (front, token) in std::mem::take(&mut self.cancelled) {
            self.answer(front, Answer::FollowOver(token));
        }
        let way = self.way_to_write();
        if !self.writes.is_empty() {
            self.requests_since_write = 0;
        }
        match way {
            Way::Here => {
                // Whoever was answered need not wait for the device.
                self.wake();
                for write in self.writes.drain(..) {
                    self.ended.push(write.perform(self.seat.shared.durability));
                }
            }
            Way::BehindMail => self.wake(),
            Way::Device => {
                self.hand_to_device();
                self.wake();
            }
        }
    }

    /// How the writes of this burst are made. Only a lone one is worth a way of its own: small, for few requests, nothing under way, nobody
    /// waiting to be heard.
    fn way_to_write(&self) -> Way {
        let is_lone = self.writes.len() == 1
            && self.writes[0].bytes.len() <= self.seat.shared.write_here_bytes_max
            && self.requests_since_write <= self.write_here_requests_max
            && self.device.in_flight() == 0
            && !self.seat.inbox().has_requests();
        match &self.seat.shared.peers {
            None if is_lone => Way::Here,
            Some(_) if is_lone && self.requests_since_write > 0 => Way::BehindMail,
            None | Some(_) => Way::Device,
        }
    }

    fn hand_to_device(&mut self) {
        for write in self.writes.drain(..) {
            self.device.write(write);
        }
        self.device.submit();
    }

    fn carry(&mut self, effect: Effect) {
        match effect {
            Effect::Reply { to: ReplyTo { front, token }, reply } => {
                if let Reply::Appended(appended) = &reply {
                    self.latency.record_append(&appended.times);
                }
                self.answer(front, Answer::Reply(token, reply));
            }
            Effect::Publish(change) => self.seat.shared.basins.apply(change),
            Effect::PublishToken(change) => self.seat.shared.tokens.apply(change),
            Effect::WriteExtent { lsn, segment, offset, bytes } => {
                let file = self.files.for_write(segment);
                self.housekeeper.note_written(Lsn(lsn.0 + bytes.len() as u64));
                self.latency.record_write(bytes.len());
                self.writes.push(ExtentWrite { lsn, file, offset, bytes });
            }
            Effect::ReadLog { id, segment, offset, len } => self.read(id, ReadFrom::Segment(segment), offset, len),
            Effect::ReadTable { id, table, offset, len } => self.read(id, ReadFrom::Table(table), offset, len),
            Effect::Table(job) => {
                if let TableJob::Remove(tables) = &job {
                    tables.iter().for_each(|table| self.files.forget(ReadFrom::Table(*table)));
                }
                self.housekeeper.give_tables(job);
            }
            Effect::Tier(job) => {
                let tier = self.seat.shared.tier.as_ref().expect("only a shard with a tier asks for it");
                let inbox = Arc::clone(self.seat.inbox());
                tier.give(TierOrder::new(
                    (self.seat.shard, self.seat.shared.throttle.clone()),
                    job,
                    &self.files,
                    inbox,
                ));
            }
            Effect::Pause => self.ended.push(Completion::Event(Event::Resumed)),
            Effect::PrepareSegment { segment, recycled, header } => {
                if let Some(recycled) = recycled {
                    self.files.forget(ReadFrom::Segment(recycled));
                }
                self.housekeeper.give(Job::Prepare { segment, recycled, header });
            }
            Effect::Checkpoint(part) => self.housekeeper.give(Job::Checkpoint(part)),
            Effect::SetTimer { at_us } => self.timer_at_us = Some(at_us),
            Effect::PublishLeader { group, leader, term } => {
                self.peers().leaders.tell(group, leader, term);
                let routes = &self.seat.shared.routes;
                for (_, class) in routes.classes().iter().filter(|(class, _)| routes.host_of(*class) == group) {
                    self.wake_shards[usize::from(class.0)] = true;
                }
            }
            Effect::SendPeer { to, group, message, frames } => {
                if let PeerMessage::Copy(SnapshotMessage::Rows { next: None, .. }) = message {
                    self.peers().leaders.snapshot_events.record(SnapshotEvent::Sent(to), group);
                }
                if matches!(message, PeerMessage::Health(_)) {
                    self.reports.entry(to).or_default().push((group, message));
                } else if frames.is_empty() && matches!(message, PeerMessage::Consensus(_)) {
                    self.together.entry(to).or_default().push((group, message));
                } else {
                    self.post(to, Mail::Replica(group, message, frames));
                }
            }
            Effect::SendGroup { to, message } => {
                let shard = self.seat.shared.routes.shard(to).expect("one node has all groups");
                if let Some(peers) = &self.seat.shared.peers {
                    // Whoever leads it hears it.
                    let front = self.front_with_links();
                    peers.post_all(front, to, &message);
                    self.wake_fronts[front] = true;
                }
                self.outbox[usize::from(shard.0)].push_back((to, message));
                self.send_outbox(shard);
            }
        }
    }

    fn peers(&self) -> &PeerLanes {
        self.seat.shared.peers.as_ref().expect("only a node with peers has something for them")
    }

    fn post(&mut self, to: ReplicaId, mail: Mail) {
        let front = self.front_with_links();
        self.peers().post(front, to, mail);
        self.wake_fronts[front] = true;
    }

    /// The front that sends what this shard has for other nodes: with the inline driver the one that it runs on.
    fn front_with_links(&self) -> usize {
        usize::from(self.seat.shard.0) % self.seat.shared.fronts.len()
    }

    fn read(&mut self, id: LogReadId, from: ReadFrom, offset: u64, len: u32) {
        match self.files.for_read(from) {
            Ok(file) => {
                let read = LogRead::new(id, file, offset, len);
                self.device.read(if self.seat.shared.throttle.is_active() { read.in_parts() } else { read });
            }
            Err(error) => {
                let reason = format!("open a file of the log for reading: {error}");
                let failure =
                    if is_shortage(&error) { ReadFailure::NotNow(reason) } else { ReadFailure::Device(reason) };
                self.ended.push(Completion::Event(Event::LogRead { id, result: Err(failure) }));
            }
        }
    }

    fn answer(&mut self, front: u16, answer: Answer) {
        self.seat.inbox().lanes[usize::from(front)].put(answer);
        self.wake_fronts[usize::from(front)] = true;
    }

    /// Moves messages to their target, as far as it has room; true when some went.
    fn send_outbox(&mut self, to: ShardId) -> bool {
        let queue = &mut self.outbox[usize::from(to.0)];
        let mut sent = false;
        while let Some(message) = queue.pop_front() {
            if let Err(message) = self.seat.shared.inboxes[usize::from(to.0)].messages.push(message) {
                queue.push_front(message);
                break;
            }
            sent = true;
        }
        self.wake_shards[usize::from(to.0)] |= sent;
        sent
    }

    fn retry_outbox(&mut self) -> bool {
        let shards_count = u16::try_from(self.outbox.len()).expect("shards are numbered with 16 bits");
        (0..shards_count).fold(false, |sent, to| self.send_outbox(ShardId(to)) | sent)
    }

    fn wake(&mut self) {
        for (front, wake) in self.seat.shared.fronts.iter().zip(&mut self.wake_fronts) {
            if std::mem::take(wake) {
                front.ring();
            }
        }
        for (inbox, wake) in self.seat.shared.inboxes.iter().zip(&mut self.wake_shards) {
            if std::mem::take(wake) {
                inbox.doorbell.ring();
            }
        }
    }
}

/// Requests of one burst: some hundred microseconds of work, so that ended writes are heard of in time.
const BURST_REQUESTS_MAX: usize = 1024;
/// Requests between two looks at the clock.
const CLOCK_STEPS: usize = 64;
/// How old the shown figures of a busy shard get.
pub(super) const SHOW_US: u64 = 50_000;
/// Kinds of [`TriedAgain`].
const WORKS_COUNT: usize = 5;
/// How often the same failure is logged.
const TELL_US: u64 = 10_000_000;
/// When to try again to give a shard with a full queue its messages.
const RETRY_US: u64 = 1000;
