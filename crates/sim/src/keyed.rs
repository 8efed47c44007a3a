//! The workload of idempotency keys and epochs (`millrace-sim --keys`).
//!
//! Several clients share the keys of each stream, and repeat each other's appends through other nodes, with and without
//! writers and sessions. They raise the epoch, send stale ones and clear it. One more client repeats the acquisition of
//! [leases]. The oracle is in [`history`].
//!
//! The workload has its own random generator and performs no I/O, so the cluster, class and restore scenarios share it.

mod history;
mod leases;
mod stream;

use std::collections::BTreeMap;
use std::fmt;
use std::iter::Sum;

use engine::event::{Append, AppendEpoch, AppendIdentity, Op, Reply, SessionId, StreamSpec, Target};
use engine::idempotency::KEY_BYTES;
use engine::shard::ShardConfig;
use model::writer::{AppendWriter, WriterTag};
use model::{Epoch, Failure, GroupId, IdempotencyKey, KeyedBatch, Rejected, Unavailable};

use self::history::{Content, Incarnation, Outcome, Request};
use self::leases::LeaseCycle;
use self::stream::KeyedStream;
use crate::payload::{self, BODY_BYTES_MIN, RecordSpec};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// The window and the bound of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyLimits {
    window_us: u64,
    keys_max: usize,
}

pub(crate) struct KeyedWorkload {
    rng: Rng,
    limits: KeyLimits,
    /// The configurations from which a new stream gets one.
    specs: Vec<StreamSpec>,
    streams: Vec<KeyedStream>,
    clients: Vec<Client>,
    leases: LeaseCycle,
    pending: BTreeMap<u64, Pending>,
    last_id: u64,
    /// The time from which the workload only reads.
    stopped_us: Option<u64>,
    counts: KeyedCounts,
}

/// The next step of one client.
pub(crate) enum Action {
    /// Sends requests to one node, in order. Each has an ID for [`KeyedWorkload::on_reply`].
    Send(Vec<(u64, Op)>),
    /// Ends a session at the node that received its appends.
    EndSession(SessionId),
}

/// The cases that one or more runs have reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeyedCounts([u64; CASES.len()]);

#[derive(Clone, Copy)]
enum Case {
    Repeat,
    Conflict,
    Expired,
    Full,
    StaleEpoch,
    Cleared,
    Rewound,
    Recreated,
}

#[derive(Default)]
struct Client {
    /// The appends of the latest burst, and whether each is acknowledged.
    burst: Vec<(PlannedAppend, bool)>,
    open_count: usize,
    session: Option<SessionId>,
    writer: Option<Writer>,
}

#[derive(Clone, Copy)]
struct Writer {
    id: u64,
    next_num: u32,
}

#[derive(Clone, Copy)]
struct PlannedAppend {
    content: Content,
    epoch: u64,
    may_raise: bool,
    match_seq_num: Option<u64>,
    known_tail: u64,
    is_retry: bool,
}

#[derive(Clone, Copy)]
enum Pending {
    Upkeep {
        stream: usize,
    },
    /// `request` is an index into the stream's history, and `position` one into the client's burst.
    Append {
        client: usize,
        request: usize,
        position: usize,
    },
    Clear {
        stream: usize,
        request: usize,
    },
    Lease,
}

impl KeyLimits {
    /// The windows are about as long as the steps of the clocks and the times between failovers.
    pub(crate) fn of_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x6c69_6d69_7473);
        Self { window_us: rng.pick(&[1_000_000, 2_000_000, 4_000_000]), keys_max: rng.pick(&[40, 100_000, 100_000]) }
    }

    pub(crate) fn apply(self, config: &mut ShardConfig) {
        config.idempotency_window_us = self.window_us;
        config.idempotency_keys_bytes_max = self.keys_max * KEY_BYTES;
    }
}

impl KeyedWorkload {
    /// `target` returns the address of a name in the group that owns it.
    pub(crate) fn new(seed: u64, specs: Vec<StreamSpec>, target: impl Fn(&str) -> Target) -> Self {
        let stream = |index| KeyedStream::new(target(&format!("keyed{index}")), index > 0, index < STREAMS - 1);
        Self {
            rng: Rng::new(seed ^ 0x6b65_7973),
            limits: KeyLimits::of_seed(seed),
            specs,
            streams: (0..STREAMS).map(stream).collect(),
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            leases: LeaseCycle::new(target("leased")),
            pending: BTreeMap::new(),
            last_id: 0,
            stopped_us: None,
            counts: KeyedCounts::default(),
        }
    }

    /// Returns the addresses of all names.
    pub(crate) fn targets(&self) -> impl Iterator<Item = Target> {
        self.streams.iter().map(|stream| stream.name.clone()).chain([self.leases.name.clone()])
    }

    /// Lets a random client act, if it waits for no reply.
    pub(crate) fn act(&mut self, now_us: u64) -> Option<Action> {
        let client = self.rng.index(CLIENTS);
        let stream = client % STREAMS;
        let spec = self.specs[self.rng.index(self.specs.len())].clone();
        let has_load = self.stopped_us.is_none();
        if self.clients[client].open_count == 0
            && let Some(session) = self.clients[client].session.take()
        {
            return Some(Action::EndSession(session));
        }
        let requests = match self.streams[stream].writable().filter(|_| has_load && !self.rng.one_in(6)) {
            Some(_) if self.rng.one_in(10) => {
                let op = self.leases.next_request(now_us, spec)?;
                vec![self.track(Pending::Lease, op)]
            }
            Some(incarnation) if self.streams[stream].known_epoch > 0 && self.rng.one_in(100) => {
                vec![self.clear_epoch(now_us, stream, incarnation)]
            }
            Some(incarnation) if self.clients[client].open_count == 0 => self.send_burst(now_us, client, incarnation),
            None if self.streams[stream].upkeep_sent_us.is_none() => {
                self.streams[stream].upkeep_sent_us = Some(now_us);
                let op = self.streams[stream].choose_upkeep(&mut self.rng, spec, has_load);
                vec![self.track(Pending::Upkeep { stream }, op)]
            }
            Some(_) | None => return None,
        };
        Some(Action::Send(requests))
    }

    /// Handles the reply that `group` has sent. A request whose node has died gets `LeaderUnreachable`.
    pub(crate) fn on_reply(
        &mut self,
        now_us: u64,
        id: u64,
        group: GroupId,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        let Some(pending) = self.pending.remove(&id) else { return Ok(()) };
        let Some(stream) = pending.stream() else { return self.leases.on_reply(now_us, group, reply) };
        if matches!(
            reply,
            Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..) | Rejected::StreamDeleting(..)))
        ) || (matches!(reply, Reply::Failed(Failure::Redirect(_))) && !self.streams[stream].is_permanent)
        {
            return if self.streams[stream].is_permanent {
                Err(violation!("a stream with keys has disappeared: {reply:?}"))
            } else {
                self.restart(stream, false)
            };
        }
        match pending {
            Pending::Append { client, request, position } => {
                let outcome = self.settle(now_us, stream, request, &reply)?;
                let client = &mut self.clients[client];
                client.open_count -= 1;
                client.burst[position].1 = matches!(outcome, Outcome::Appended { .. });
                if matches!(reply, Reply::Failed(Failure::Rejected(_))) {
                    client.writer = None;
                }
                Ok(())
            }
            Pending::Clear { request, .. } => self.settle(now_us, stream, request, &reply).map(drop),
            Pending::Upkeep { .. } | Pending::Lease => self.streams[stream].on_upkeep_reply(now_us, group, reply),
        }
    }

    /// Checks the history of a group's streams so far, and starts a new one.
    pub(crate) fn rewind(&mut self, now_us: u64, group: GroupId) -> Result<(), ScenarioViolation> {
        if self.leases.name.group == group {
            self.pending.retain(|_, pending| pending.stream().is_some());
            self.leases.restart(now_us);
        }
        for stream in 0..STREAMS {
            if self.streams[stream].name.group == group {
                self.counts.count(Case::Rewound, self.streams[stream].writable().is_some().into());
                self.restart(stream, true)?;
            }
        }
        Ok(())
    }

    /// Ends the load. Returns true once every stream has been read to its end since the last reply to an append.
    pub(crate) fn drain(&mut self, now_us: u64) -> bool {
        if self.pending.values().any(|pending| !matches!(pending, Pending::Upkeep { .. })) {
            self.stopped_us = Some(now_us);
        }
        let stopped_us = *self.stopped_us.get_or_insert(now_us);
        self.streams.iter().all(|stream| stream.history.complete_us > stopped_us)
    }

    /// Checks the histories of the current streams.
    pub(crate) fn finish(mut self) -> Result<KeyedCounts, ScenarioViolation> {
        (0..STREAMS).try_for_each(|stream| self.restart(stream, false))?;
        self.counts.count(Case::Recreated, self.leases.recreations_count);
        Ok(self.counts)
    }

    fn restart(&mut self, index: usize, is_rewound: bool) -> Result<(), ScenarioViolation> {
        let stream = &mut self.streams[index];
        if let Some(incarnation) = stream.incarnation.take() {
            let verified = stream.history.verify(incarnation, self.limits.window_us);
            let expired_count = verified.map_err(|problem| violation!("{}: {problem}", stream.name.stream))?;
            self.counts.count(Case::Expired, expired_count);
        }
        stream.history.restart(is_rewound);
        stream.upkeep_sent_us = None;
        self.pending.retain(|_, pending| pending.stream() != Some(index));
        for client in self.clients.iter_mut().skip(index).step_by(STREAMS) {
            *client = Client { session: client.session, ..Client::default() };
        }
        Ok(())
    }

    fn track(&mut self, pending: Pending, op: Op) -> (u64, Op) {
        self.last_id += 1;
        self.pending.insert(self.last_id, pending);
        (self.last_id, op)
    }

    fn clear_epoch(&mut self, now_us: u64, index: usize, incarnation: Incarnation) -> (u64, Op) {
        let stream = &mut self.streams[index];
        let value = stream.known_epoch + u64::from(self.rng.one_in(4));
        let request = stream.history.requests.len();
        stream.history.requests.push(Request::sent(incarnation, value, now_us));
        let epoch = Epoch::new(value).expect("the epoch is above 0");
        let op = Op::ClearEpoch { target: stream.target(incarnation), epoch };
        self.track(Pending::Clear { stream: index, request }, op)
    }

    /// Sends a few appends at once, so that the later ones meet the pending state of the earlier ones.
    fn send_burst(&mut self, now_us: u64, client: usize, incarnation: Incarnation) -> Vec<(u64, Op)> {
        self.plan_burst(client);
        self.last_id += 1;
        let Client { burst, open_count, session, writer } = &mut self.clients[client];
        let has_session = (writer.is_some() && burst.len() > 1) || self.rng.one_in(3);
        *session = has_session.then_some(SessionId { worker: 0, number: 1 << 40 | self.last_id });
        *open_count = burst.len();
        (0..burst.len()).map(|position| self.send_append(now_us, client, position, incarnation)).collect()
    }

    /// A writer sends its batches again from the first unacknowledged one. Other clients choose new appends.
    fn plan_burst(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let acked_count = client.burst.iter().take_while(|(_, is_acked)| *is_acked).count();
        client.burst.drain(..acked_count);
        if let Some(writer) = &mut client.writer {
            writer.next_num += u32::try_from(acked_count).expect("a burst is short");
            if !client.burst.is_empty() && !self.rng.one_in(5) {
                return client.burst.iter_mut().for_each(|(append, _)| append.is_retry = true);
            }
        }
        if !client.burst.is_empty() || self.rng.one_in(10) {
            client.writer = self.rng.one_in(2).then(|| Writer { id: self.rng.between(1, u64::MAX), next_num: 0 });
        }
        client.burst.clear();
        let stream = &mut self.streams[index % STREAMS];
        for _ in 0..=self.rng.skewed(3, 1) {
            let epoch = stream.choose_epoch(&mut self.rng);
            let append = PlannedAppend {
                content: stream.choose_content(&mut self.rng),
                epoch,
                may_raise: self.rng.percent(if epoch > stream.known_epoch { 90 } else { 50 }),
                match_seq_num: self.rng.one_in(10).then_some(stream.known_tail),
                known_tail: stream.known_tail,
                is_retry: false,
            };
            client.burst.push((append, false));
        }
    }

    fn send_append(&mut self, now_us: u64, client: usize, position: usize, incarnation: Incarnation) -> (u64, Op) {
        let Client { burst, session, writer, .. } = &self.clients[client];
        let PlannedAppend { content, epoch, may_raise, match_seq_num, known_tail, is_retry } = burst[position].0;
        let specs = vec![RecordSpec::Data(BODY_BYTES_MIN, None); 1 + content.number as usize % 2];
        let batch = payload::batch(content.attempt(client % STREAMS), &specs, None);
        let unacknowledged = u32::try_from(position).expect("a burst is short");
        let tag = |writer: Writer| {
            WriterTag::new(writer.id, writer.next_num + unacknowledged, unacknowledged, batch.fingerprint())
        };
        let key = || IdempotencyKey::new(&content.number.to_le_bytes()).expect("the key is short");
        let identity = AppendIdentity {
            writer: writer.map(|writer| AppendWriter { tag: tag(writer).expect("the tag is valid"), known_tail }),
            key: content.has_key.then(|| KeyedBatch::new(key(), &batch)),
            epoch: Epoch::new(epoch).map(|epoch| AppendEpoch { epoch, may_raise }),
        };
        let stream = &mut self.streams[client % STREAMS];
        let target = stream.target(incarnation);
        let append =
            Append { match_seq_num, session: *session, identity: identity.boxed(), ..Append::new(target, batch) };
        let request = stream.history.requests.len();
        let sent = Request::sent(incarnation, epoch, now_us);
        stream.history.requests.push(Request { content: Some(content), may_raise, is_retry, ..sent });
        self.track(Pending::Append { client, request, position }, Op::Append(append))
    }

    fn settle(
        &mut self,
        now_us: u64,
        stream: usize,
        index: usize,
        reply: &Reply,
    ) -> Result<Outcome, ScenarioViolation> {
        let stream = &mut self.streams[stream];
        let request = &mut stream.history.requests[index];
        request.outcome = outcome_of(reply).ok_or_else(|| violation!("unexpected reply to {request:?}: {reply:?}"))?;
        if request.outcome != Outcome::Unknown {
            request.received_us = now_us;
        }
        if let Reply::Appended(appended) = reply {
            let records_count = request.content.map(|content| 1 + u64::from(content.number % 2));
            if records_count != Some(appended.end.seq_num - appended.start.seq_num) {
                return Err(violation!("{request:?} is acknowledged with another end: {appended:?}"));
            }
            stream.known_tail = stream.known_tail.max(appended.tail.seq_num);
        }
        let is_full = matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::TooManyKeys)));
        self.counts.count(Case::Full, is_full.into());
        match request.outcome {
            Outcome::Appended { is_repeat: true, .. } => self.counts.count(Case::Repeat, 1),
            Outcome::Appended { is_repeat: false, .. } => stream.known_epoch = request.epoch,
            Outcome::KeyConflict => self.counts.count(Case::Conflict, 1),
            Outcome::EpochMismatch(epoch) => {
                stream.known_epoch = epoch;
                self.counts.count(Case::StaleEpoch, 1);
            }
            Outcome::Cleared => self.counts.count(Case::Cleared, 1),
            Outcome::Unknown | Outcome::Unavailable | Outcome::RaiseDenied | Outcome::Refused => {}
        }
        Ok(request.outcome)
    }
}

impl Pending {
    const fn stream(self) -> Option<usize> {
        match self {
            Self::Upkeep { stream } | Self::Clear { stream, .. } => Some(stream),
            Self::Append { client, .. } => Some(client % STREAMS),
            Self::Lease => None,
        }
    }
}

impl KeyedCounts {
    pub(crate) fn add(&mut self, other: Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum += count);
    }

    const fn count(&mut self, case: Case, count: u64) {
        self.0[case as usize] += count;
    }
}

impl Sum for KeyedCounts {
    fn sum<I: Iterator<Item = Self>>(runs: I) -> Self {
        let mut total = Self::default();
        runs.for_each(|counts| total.add(counts));
        total
    }
}

impl fmt::Display for KeyedCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("keys and epochs:")?;
        self.0.iter().zip(CASES).try_for_each(|(count, case)| write!(f, "\n  {count:>8}  {case}"))
    }
}

/// Returns `None` for a reply that no request of the workload may get, such as `writer_conflict`.
fn outcome_of(reply: &Reply) -> Option<Outcome> {
    if let Reply::Appended(appended) = reply {
        return Some(Outcome::Appended { first: appended.start.seq_num, is_repeat: appended.is_repeat });
    }
    let Reply::Failed(failure) = reply else { return matches!(reply, Reply::Done).then_some(Outcome::Cleared) };
    Some(match failure {
        Failure::Rejected(Rejected::IdempotencyKeyConflict) => Outcome::KeyConflict,
        Failure::Rejected(Rejected::EpochMismatch(epoch)) => Outcome::EpochMismatch(epoch.get()),
        Failure::Rejected(Rejected::EpochRaiseDenied) => Outcome::RaiseDenied,
        Failure::Rejected(Rejected::SeqNumMismatch(_)) | Failure::Unavailable(Unavailable::TooManyKeys) => {
            Outcome::Refused
        }
        Failure::Unavailable(cause) if cause.outcome() == model::Outcome::Unknown => Outcome::Unknown,
        Failure::Unavailable(_) | Failure::Rejected(Rejected::OutcomeUnknown) => Outcome::Unavailable,
        Failure::Rejected(_) | Failure::Corrupt(_) | Failure::Redirect(_) => return None,
    })
}

/// The mean time between two calls of [`KeyedWorkload::act`].
pub(crate) const ACT_US: u64 = 8_000;
/// The time after the faults in which the workload must drain, and that in which all keys must then expire.
pub(crate) const DRAIN_US_MAX: u64 = 30_000_000;
/// The first stream has no epochs, and the last is sometimes deleted.
const STREAMS: usize = 3;
const CLIENTS: usize = 4 * STREAMS;
/// The descriptions of each [`Case`].
const CASES: [&str; 8] = [
    "repeats",
    "conflicts",
    "keys stored again after their window",
    "keys refused at the bound",
    "stale epochs",
    "epochs cleared",
    "streams rewound",
    "leases of recreated streams",
];
