//! The event loop that all drivers share: it delivers events to a shard and executes the shard's effects. Drivers
//! differ only in how they wait.
//!
//! A *burst* is all input that is available at one time: I/O completions, messages and requests. The shard processes it
//! event by event, followed by [`Event::BurstEnd`]. The loop then executes all effects in order, and finally wakes each
//! affected worker and shard once.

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
use crate::format::peer::Copy;
use crate::log::Lsn;
use crate::shard::{LongestSteps, ReplicationShown, Shard, ShardStats, SnapshotProgress, StepKind};

/// A state machine that a driver can run: a [`Shard`], or a test double that exercises the I/O without a log format.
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

/// The action that a driver takes after a burst with no more work.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rest {
    /// New input has arrived, so run another burst.
    None,
    /// Sleep until the doorbell is readable, or until this time on the clock of [`Now::mono_us`].
    Until(Option<u64>),
    /// The shard is stopping, so exit the loop.
    Stop,
}

/// The way in which the writes of a burst are issued.
#[derive(Debug, Clone, Copy)]
enum Way {
    /// Submit them to the device asynchronously.
    Device,
    /// Write synchronously on this thread, which saves two thread switches but blocks other work. Never used in a
    /// cluster, where peers expect heartbeats however slow the device is.
    Here,
    /// Submit the write at the start of the next burst, after the entry has been sent to the followers. Their
    /// acknowledgements include a network round trip, so they determine the latency of the append.
    BehindMail,
}

/// The event loop of one shard, with its device and its connections to the rest of the node.
#[derive(Debug)]
pub(super) struct Carrier<M, D> {
    machine: M,
    device: D,
    files: SegmentFiles,
    housekeeper: Housekeeper,
    seat: Seat,
    effects: Effects,
    /// Completions that have not been delivered to the state machine yet.
    ended: Vec<Completion>,
    /// Raft messages of this burst that carry no frames, batched by peer.
    together: BTreeMap<ReplicaId, Vec<(GroupId, PeerMessage)>>,
    /// The health reports of this burst. They are batched separately, because equal reports are encoded once.
    reports: BTreeMap<ReplicaId, Vec<(GroupId, PeerMessage)>>,
    /// Writes of this burst. Between bursts, holds the write deferred by [`WriteMode::AfterReplication`].
    writes: Vec<ExtentWrite>,
    /// Follow requests cancelled in this burst. The cancellations are confirmed after the burst's replies.
    cancelled: Vec<(u16, u64)>,
    timer_at_us: Option<u64>,
    /// Messages that did not fit in the destination shard's queue, indexed by shard. There is at most one per group for
    /// each basin that is being deleted.
    outbox: Vec<VecDeque<(GroupId, GroupMessage)>>,
    /// Workers to wake at the end of the burst. `wake_shards` is the same for shards.
    wake_fronts: Vec<bool>,
    wake_shards: Vec<bool>,
    /// The lane to poll first. It rotates for fairness between workers.
    first_lane: usize,
    /// Number of requests received since the last write was issued.
    requests_since_write: usize,
    /// See [`EventLoop::choose_write_mode`].
    write_here_requests_max: usize,
    drain_told: bool,
    shown_us: u64,
    /// True if nothing has happened since the statistics were last published.
    is_shown: bool,
    /// Snapshot progress after the previous burst.
    snapshot: SnapshotProgress,
    /// The health conditions that were logged last.
    health: Conditions,
    told: Told,
    measure: Measure,
    latency: LatencyMonitor,
}

/// Measures the CPU time of steps.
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

/// Rate limiter for log lines about retried failures, which a full log can cause on every write. Holds the last logged
/// reason and time for each operation.
#[derive(Debug, Default)]
struct Told([(String, u64); WORKS_COUNT]);

/// An operation that the shard retries after a failure.
#[derive(Debug, Clone, Copy)]
enum TriedAgain {
    Segment,
    Checkpoint,
    Read,
    Tables,
    Tier,
}

impl Told {
    /// Returns whether to log a failure: its reason has changed, or the interval has elapsed. Failures of reads and
    /// uploads count as the same whichever file or object they name.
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

/// Returns the operation and the reason if `event` reports a failure that will be retried.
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

    /// Limits blocking writes to extents with at most `requests_max` requests. A thread that also serves connections
    /// should otherwise keep serving them.
    pub(super) const fn write_here_for(&mut self, requests_max: usize) {
        self.write_here_requests_max = requests_max;
    }

    /// Starts the state machine. Call this once, before the first burst.
    pub(super) fn start(&mut self) {
        let now = self.seat.shared.clock.now();
        self.machine.start(now, &mut self.effects);
        self.carry_out();
        self.show(now.mono_us);
    }

    /// Processes one burst and returns the number of events in it.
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

    /// Returns whether a write is deferred to the next burst, so that messages to peers can be sent first.
    pub(super) const fn holds_write(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Prepares to sleep after a burst with little or no work. Unless this returns [`IdleAction::Continue`], the next
    /// input rings the doorbell, and the driver must call [`EventLoop::on_wake`] after sleeping.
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

    /// Reports that the driver has woken up.
    pub(super) fn woken(&self) {
        self.seat.inbox().doorbell.awake();
    }

    /// Returns whether the loop must exit.
    pub(super) fn stopped(&self) -> bool {
        self.seat.inbox().stop.load(Ordering::Acquire)
    }

    /// Returns whether I/O is in flight whose completion will ring the doorbell.
    pub(super) fn is_waiting_for_device(&self) -> bool {
        self.device.in_flight() > 0
    }

    /// Publishes the statistics. If they were published recently, returns the time at which to do so instead, because
    /// publishing costs a tenth of a small request.
    fn show_soon(&mut self) -> Option<u64> {
        if self.is_shown {
            return None;
        }
        let (now_us, due_us) = (self.seat.shared.clock.mono_us(), self.shown_us + SHOW_US);
        if !self.drain_told && now_us < due_us {
            // In a cluster, the next heartbeat wakes the loop soon enough.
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

    /// Returns whether any input or completion is waiting.
    fn has_news(&mut self) -> bool {
        self.seat.inbox().has_any(self.drain_told) || self.device.has_ended() || !self.ended.is_empty()
    }

    /// Returns whether a burst may have work to do.
    fn has_work(&mut self) -> bool {
        self.has_news()
            || self.outbox.iter().any(|queue| !queue.is_empty())
            || self.timer_at_us.is_some_and(|at_us| at_us <= self.seat.shared.clock.mono_us())
    }

    /// Delivers all available events to the state machine. Returns their number and the time afterwards.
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
                        tracing::warn!(shard = seat.shard.0, operation = ?work, error = %reason, "storage operation failed; retrying");
                    }
                    if let Event::SegmentFailed { why: PrepareFailure::NotNow, .. } = event {
                        // Free a file descriptor for the retry.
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
        // Take only the messages that are already queued. Later ones belong to the next burst.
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
        // After a single event, reuse the timestamp: reading the clock costs as much as the step.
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

    /// Executes all effects in order, and wakes the affected workers and shards.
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
                // Wake the workers first, so that finished replies do not wait for the write.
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

    /// Chooses how to issue the writes of this burst. Only a lone write gets special treatment: it is small and covers
    /// few requests, no I/O is in flight, and no requests are queued.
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
                let tier = self.seat.shared.tier.as_ref().expect("only a shard with a tier emits tier jobs");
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
                if let PeerMessage::Copy(Copy::Rows { next: None, .. }) = message {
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
                let shard = self.seat.shared.routes.shard(to).expect("every node has all groups");
                if let Some(peers) = &self.seat.shared.peers {
                    // Broadcast the message. The node that leads the group processes it.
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
        self.seat.shared.peers.as_ref().expect("only a node with peers emits peer effects")
    }

    fn post(&mut self, to: ReplicaId, mail: Mail) {
        let front = self.front_with_links();
        self.peers().post(front, to, mail);
        self.wake_fronts[front] = true;
    }

    /// Returns the worker that sends this shard's messages to peers. With the inline driver, the shard runs on that
    /// worker.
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
                let reason = format!("cannot open a log file for reading: {error}");
                let failure =
                    if is_shortage(&error) { ReadFailure::NotNow(reason) } else { ReadFailure::Device(reason) };
                self.ended.push(Completion::Event(Event::LogRead { id, result: Err(failure) }));
            }
        }
    }

    fn answer(&mut self, front: u16, response: Answer) {
        self.seat.inbox().lanes[usize::from(front)].put(response);
        self.wake_fronts[usize::from(front)] = true;
    }

    /// Moves queued messages to shard `to` until its inbox is full. Returns whether any were moved.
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

/// Maximum requests per burst. They take a few hundred microseconds, so write completions are handled promptly.
const BURST_REQUESTS_MAX: usize = 1024;
/// Number of requests between two clock reads.
const CLOCK_STEPS: usize = 64;
/// Maximum age of a busy shard's published statistics, in microseconds.
pub(super) const SHOW_US: u64 = 50_000;
/// Number of [`RetriedOperation`] variants.
const WORKS_COUNT: usize = 5;
/// Minimum interval between log lines for the same failure, in microseconds.
const TELL_US: u64 = 10_000_000;
/// Delay before resending messages to a shard whose queue was full, in microseconds.
const RETRY_US: u64 = 1000;
