//! The driver of a storage-class shard, whose log is a journal in object storage (ADR 0031). Each such shard has its
//! own thread.
//!
//! ```text
//! this node leads the host group -> open the journal, which fences the previous owner -> recover -> serve
//!   -> leadership moves, the buckets fail or the node stops -> fail all pending requests and drop the local state
//! ```
//!
//! The host group ([`model::Routes::host_of`]) only selects the node that tries to open the shard. The journal's
//! fencing guarantees that two nodes never both acknowledge writes.

mod life;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};

use crossbeam_channel::{Receiver, TryRecvError, bounded};
use model::{BasinId, GroupId, ShardId, Unavailable};

use self::life::{Life, Said};
use super::doorbell::sleep_on;
use super::guard::StopOnPanic;
use super::journal::{Begin, JournalDesk};
use super::mailbox::Answer;
use super::seat::Seat;
use crate::class::{Asked, Told};
use crate::event::{ClassAsk, Event, GroupMessage, Mail, Now, Op, Reply, ReplyTo, Request};
use crate::shard::{ShardConfig, ShardStats};

/// Everything needed to open a storage-class shard.
#[derive(Debug, Clone)]
pub(super) struct ClassRoom {
    pub(super) seat: Seat,
    pub(super) group: GroupId,
    pub(super) config: ShardConfig,
    pub(super) journals: JournalDesk,
    /// Scratch directory. Each incarnation of the shard keeps local copies of the journal's files in a subdirectory.
    pub(super) dir: PathBuf,
}

/// Starts the shard's thread, which runs until the inbox's stop flag is set.
pub(super) fn start(room: ClassRoom) -> std::io::Result<JoinHandle<()>> {
    thread::Builder::new().name(format!("class-{}", room.name())).spawn(move || {
        let _guard = StopOnPanic;
        // Remove files left by a killed process.
        let _ = std::fs::remove_dir_all(&room.dir);
        Owner::new(room).run();
    })
}

impl ClassRoom {
    fn name(&self) -> &'static str {
        self.group.class_name().expect("the group belongs to a storage class")
    }

    /// Returns the term in which this node leads the host group, if it does. On a single node this is always 0.
    fn term(&self) -> Option<u64> {
        self.seat.shared.peers.as_ref().map_or(Some(0), |peers| peers.leaders.term_here(self.group))
    }
}

/// Opens and closes one storage-class shard as this node gains and loses ownership of it.
struct Owner {
    room: ClassRoom,
    /// The term to which `state` belongs. See [`ClassShardSetup::term`].
    term: Option<u64>,
    state: State,
    lives_count: u64,
    /// Received requests that have not been processed, in order. The lanes bound their number.
    waiting: VecDeque<Request>,
    asked: Asked,
    /// Basins to drop once the shard is open. Only the latest [`DROPS_MAX`] are kept. The metadata group resends
    /// unacknowledged drops.
    drops: VecDeque<BasinId>,
    shown_us: u64,
    /// Time at which a failure was last logged.
    told_us: Option<u64>,
    /// Times of the first and the last failure in the current series.
    failed_us: Option<(u64, u64)>,
}

enum State {
    /// Another node owns the shard, or this node waits until `until_us` before opening it.
    Closed {
        until_us: u64,
    },
    Opening(Receiver<Result<Option<Box<Life>>, String>>),
    /// No stream of this class was ever created, so it has no journal and incurs no cost.
    Unused,
    Open(Box<Life>),
}

impl Owner {
    fn new(room: ClassRoom) -> Self {
        Self {
            asked: Asked::new(room.seat.shared.peers.is_none()),
            room,
            term: None,
            state: State::Closed { until_us: 0 },
            lives_count: 0,
            waiting: VecDeque::new(),
            drops: VecDeque::new(),
            shown_us: 0,
            told_us: None,
            failed_us: None,
        }
    }

    fn run(mut self) {
        let inbox = Arc::clone(self.room.seat.inbox());
        while !inbox.stop.load(Ordering::Acquire) {
            let is_draining = inbox.drain.load(Ordering::Acquire);
            let term = self.room.term();
            let now = self.room.seat.shared.clock.now();
            self.turn(now, term.filter(|_| !is_draining));
            self.show(now, is_draining);
            let life = if let State::Open(life) = &self.state { Some(life) } else { None };
            let bells: Vec<_> = [&inbox.doorbell].into_iter().chain(life.map(|life| life.doorbell())).collect();
            let has_news = || {
                let is_opened = matches!(&self.state, State::Opening(opened) if !opened.is_empty());
                inbox.has_any(is_draining)
                    || self.room.term() != term
                    || is_opened
                    || life.is_some_and(|it| it.has_news())
            };
            let now_us = self.room.seat.shared.clock.mono_us();
            sleep_on(&bells, self.next_us().map(|at_us| at_us.saturating_sub(now_us)), has_news);
        }
    }

    /// Returns the time of the next timed action, if there is one.
    fn next_us(&self) -> Option<u64> {
        let late_us = self.waiting.front().map(|first| first.arrived_us + WAIT_US);
        match &self.state {
            State::Closed { until_us } => self.term.map(|_| *until_us),
            State::Opening(_) | State::Unused => late_us,
            State::Open(life) => life.timer_at_us().into_iter().chain(late_us).min(),
        }
    }

    /// Processes all pending input. `term` is the term in which this node should now own the shard, if any.
    fn turn(&mut self, now: Now, term: Option<u64>) {
        let inbox = Arc::clone(self.room.seat.inbox());
        for lane in &inbox.lanes {
            self.waiting.extend(std::iter::from_fn(|| lane.take()).take(BURST_REQUESTS_MAX));
        }
        // A correct peer sends only group messages to a class shard.
        let mailed = std::iter::from_fn(|| inbox.heard.pop())
            .filter_map(|(_, mail)| if let Mail::Group(to, message) = mail { Some((to, message)) } else { None });
        for (_, message) in std::iter::from_fn(|| inbox.messages.pop()).chain(mailed) {
            let GroupMessage::DropBasin(basin) = message else { continue };
            if self.drops.len() == DROPS_MAX {
                self.drops.pop_front();
            }
            self.drops.push_back(basin);
            if matches!(self.state, State::Unused) {
                self.tell_metadata(GroupMessage::BasinDropped(basin, self.room.group));
            }
        }
        self.hear_opened(now);
        self.serve(now, term == self.term);
        // Let accepted writes finish first. Each either becomes durable or is rejected by the journal.
        if term != self.term && !self.asked.is_busy() {
            self.asked.give_up(&self.why_not_here(), &Unavailable::Unheard);
            (self.term, self.state) = (term, State::Closed { until_us: 0 });
        }
        self.open_in_time(now);
        self.turn_away(now, term);
        self.tell_fronts();
    }

    fn tell_fronts(&mut self) {
        let seat = &self.room.seat;
        let mut is_told = vec![false; seat.shared.fronts.len()];
        for (ReplyTo { front, token }, told) in self.asked.told() {
            seat.inbox().lanes[usize::from(front)].put(match told {
                Told::Reply(reply) => Answer::Reply(token, reply),
                Told::FollowOver => Answer::FollowOver(token),
            });
            is_told[usize::from(front)] = true;
        }
        seat.shared.fronts.iter().zip(is_told).filter(|(_, is_told)| *is_told).for_each(|(front, _)| front.ring());
    }

    fn why_not_here(&self) -> Unavailable {
        if self.room.seat.inbox().drain.load(Ordering::Acquire) {
            Unavailable::Draining
        } else {
            Unavailable::NotLeading
        }
    }

    /// Delivers completions to the shard, and also requests if this node still owns it.
    fn serve(&mut self, now: Now, is_ours: bool) {
        let State::Open(life) = &mut self.state else { return };
        life.hear(now);
        if is_ours && life.is_ready() {
            for basin in self.drops.drain(..) {
                life.step(now, Event::Group { to: self.room.group, message: GroupMessage::DropBasin(basin) });
            }
            for request in self.waiting.drain(..).filter_map(|request| self.asked.admit(request)) {
                life.step(now, Event::Request(request));
            }
        }
        let (said, carried) = life.end_burst(now);
        for said in said {
            match said {
                Said::Reply(to, reply) => self.asked.answer(to, reply),
                Said::Group(message) => self.tell_metadata(message),
                Said::Confirmed => self.asked.confirmed(),
            }
        }
        self.asked.end_burst();
        match (carried, &self.state) {
            (Err(why), _) => self.fail(now, &why),
            (Ok(()), State::Open(life)) if self.asked.begin_round() => life.confirm(),
            (Ok(()), _) => {}
        }
    }

    fn tell_metadata(&self, message: GroupMessage) {
        let shared = &self.room.seat.shared;
        if let Some(peers) = &shared.peers
            && let Some(leader) = peers.leaders.elsewhere(GroupId::METADATA)
        {
            peers.post(0, leader, Mail::Group(GroupId::METADATA, message));
            return shared.fronts[0].ring();
        }
        let inbox = &shared.inboxes[usize::from(METADATA_SHARD.0)];
        // If the queue is full, the metadata group resends its request.
        let _ = inbox.messages.push((GroupId::METADATA, message));
        inbox.doorbell.ring();
    }

    /// Starts opening the journal if an attempt is due.
    fn open_in_time(&mut self, now: Now) {
        let is_due = match &self.state {
            State::Closed { until_us } => self.term.is_some() && now.mono_us >= *until_us,
            State::Unused => self.waiting.iter().any(|request| needs_shard(&request.op)),
            State::Opening(_) | State::Open(_) => false,
        };
        if !is_due {
            return;
        }
        let wants_ticket = |request: &Request| matches!(request.op, Op::OfClass { ask: ClassAsk::Ticket, .. });
        let begin = if self.waiting.iter().any(wants_ticket) { Begin::IfMissing } else { Begin::Never };
        self.lives_count += 1;
        let (room, dir) = (self.room.clone(), self.room.dir.join(self.lives_count.to_string()));
        let (done, opened) = bounded(1);
        // The thread is never joined: the bucket may be slow, and abandoning the attempt at shutdown loses nothing.
        let opening = thread::Builder::new().name("class-opens".to_owned()).spawn(move || {
            let _guard = StopOnPanic;
            let _ = done.send(Life::open(&room, dir, begin).map(|life| life.map(Box::new)));
            room.seat.inbox().doorbell.ring();
        });
        match opening {
            Ok(_) => self.state = State::Opening(opened),
            Err(error) => self.fail(now, &format!("cannot start the thread that opens the journal: {error}")),
        }
    }

    fn hear_opened(&mut self, now: Now) {
        let State::Opening(opened) = &self.state else { return };
        match opened.try_recv() {
            Ok(Ok(Some(mut life))) => {
                tracing::info!(class = self.room.name(), streams = life.stats().streams_count, "acquired storage-class shard");
                life.start(now);
                (self.state, self.told_us) = (State::Open(life), None);
            }
            Ok(Ok(None)) => {
                self.state = State::Unused;
                self.drops.iter().for_each(|it| self.tell_metadata(GroupMessage::BasinDropped(*it, self.room.group)));
                // A claimed name implies that a journal existed, so this node is configured with different buckets.
                self.refuse_waiting(|request| request.op.target().is_some(), &Unavailable::TierAway);
            }
            Ok(Err(why)) => self.fail(now, &why),
            Err(TryRecvError::Empty | TryRecvError::Disconnected) => {}
        }
    }

    /// Replies to the waiting requests that cannot be served, have timed out or need no shard.
    fn turn_away(&mut self, now: Now, term: Option<u64>) {
        if term.is_none() {
            return self.refuse_waiting(|_| true, &self.why_not_here());
        }
        match self.state {
            State::Closed { .. } => self.refuse_waiting(|_| true, &Unavailable::TierAway),
            State::Unused => {
                for request in self.waiting.drain(..) {
                    if let Op::OfClass { ask: ClassAsk::Storage(_), .. } = request.op {
                        self.asked.reply(request.reply_to, Reply::Stored(Vec::new()));
                    } else {
                        self.asked.refuse(request, Unavailable::TierAway);
                    }
                }
            }
            State::Opening(_) | State::Open(_) => {
                let late_count = self.waiting.iter().take_while(|it| now.mono_us >= it.arrived_us + WAIT_US).count();
                for late in self.waiting.drain(..late_count) {
                    self.asked.refuse(late, Unavailable::TierAway);
                }
            }
        }
    }

    fn refuse_waiting(&mut self, is_meant: impl Fn(&Request) -> bool, why: &Unavailable) {
        for request in std::mem::take(&mut self.waiting) {
            if is_meant(&request) {
                self.asked.refuse(request, why.clone());
            } else {
                self.waiting.push_back(request);
            }
        }
    }

    /// Closes the shard after a journal failure, and schedules a retry.
    fn fail(&mut self, now: Now, why: &str) {
        if self.room.term() == self.term {
            if self.told_us.is_none_or(|at_us| now.mono_us >= at_us + TELL_US) {
                tracing::warn!(class = self.room.name(), error = %why, "storage class unavailable; retrying");
                self.told_us = Some(now.mono_us);
            }
            self.asked.give_up(&Unavailable::TierAway, &Unavailable::TierLate);
        } else {
            self.asked.give_up(&Unavailable::NotLeading, &Unavailable::Unheard);
        }
        // Back off, because each attempt leaves objects behind and may read the whole journal.
        let first_us =
            self.failed_us.filter(|(_, last_us)| now.mono_us < last_us + WELL_US).map_or(now.mono_us, |it| it.0);
        self.failed_us = Some((first_us, now.mono_us));
        let pause_us = ((now.mono_us - first_us) / 16).clamp(RETRY_US_MIN, RETRY_US_MAX);
        self.state = State::Closed { until_us: now.mono_us + pause_us };
    }

    fn show(&mut self, now: Now, is_draining: bool) {
        let stats = match &self.state {
            // The shard's timer fires every second, which bounds the age of the statistics.
            State::Open(_) if !is_draining && now.mono_us < self.shown_us + SHOW_US => return,
            State::Open(life) => life.stats(),
            State::Closed { .. } | State::Opening(_) => {
                ShardStats { is_class_unavailable: self.term.is_some() && self.told_us.is_some(), ..Default::default() }
            }
            State::Unused => ShardStats::default(),
        };
        self.shown_us = now.mono_us;
        self.room.seat.board().show(stats, is_draining && self.term.is_none());
    }
}

/// Returns whether `op` requires the class to have a journal.
const fn needs_shard(op: &Op) -> bool {
    op.target().is_some() || matches!(op, Op::OfClass { ask: ClassAsk::Ticket, .. })
}

/// The shard that holds the metadata group.
const METADATA_SHARD: ShardId = ShardId(0);
/// Maximum requests taken from each lane per burst.
const BURST_REQUESTS_MAX: usize = 1024;
const DROPS_MAX: usize = 1024;
/// Maximum time that a request waits for the journal to open, in microseconds.
const WAIT_US: u64 = 10_000_000;
/// Bounds of the retry backoff, which grows with the duration of the outage. Requests are rejected immediately during
/// the backoff.
const RETRY_US_MIN: u64 = 1_000_000;
const RETRY_US_MAX: u64 = 30_000_000;
/// The backoff resets after this many microseconds without a failure.
const WELL_US: u64 = 120_000_000;
/// Interval between log lines about a persistent failure, in microseconds.
const TELL_US: u64 = 10_000_000;
const SHOW_US: u64 = 50_000;
