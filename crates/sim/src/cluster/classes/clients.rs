//! Clients of the storage-class simulation, each with its own worker.
//!
//! They use few names, so streams of all classes succeed each other under one name while requests are in flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::event::{
    Append, Op, Provision, Read, ReadLimits, ReadStart, Reply, ReplyTo, Request, SessionId, StreamSpec, Target,
};
use engine::storage_class::{ClassRouter, RoutingStep};
use model::claim::CreateToken;
use model::config::MeteredClass;
use model::omitted_limits::OmittedLimits;
use model::{
    BasinName, Failure, GroupId, Holder, Outcome, Rejected, Slot, StreamConfig, StreamId, StreamName, Unavailable,
};

use super::names::Observation;
use super::owners::SimOwnerId;
use super::{CLIENTS, ClassEvent, ClassSim, NODES, SHARDS};
use crate::payload::{self, Attempt, BODY_BYTES_MIN, RecordSpec};
use crate::violation::{ScenarioViolation, violation};

/// A client that performs one operation at a time.
#[derive(Default)]
pub(super) struct ClassClient {
    /// Cached class group of each name.
    pub(super) hints: BTreeMap<usize, GroupId>,
    /// The stream that the client last appended to.
    stream: Option<(usize, GroupId, StreamId)>,
    session: Option<ClassSession>,
    /// Result of the client's last request.
    pub(super) result: Option<Result<Reply, Failure>>,
}

/// An append session. Its inputs are pipelined to one node.
struct ClassSession {
    id: SessionId,
    owner: SimOwnerId,
    stream: (usize, GroupId, StreamId),
    unsent_count: u64,
    open_count: u64,
    /// The first input that was not appended.
    failed: Option<Attempt>,
}

/// A client operation on one name.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientOp {
    pub(super) client: usize,
    pub(super) name: usize,
    pub(super) kind: ClientOpKind,
    /// Logical start time, which also identifies the operation.
    start_id: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum ClientOpKind {
    Create(MeteredClass),
    Ensure(MeteredClass),
    /// An append that creates a missing stream in the given class, if any.
    Append(Option<MeteredClass>),
    Tail,
    Read(ReadStart),
    Config,
    Delete,
}

/// The party that waits for a reply.
pub(super) enum Requester {
    Search(ClientOp, Box<ClassRouter>),
    Input(ClientOp),
    Keyed(KeyedRequest),
    /// The simulator's own client, for requests that do not address a stream.
    Simulator,
}

/// A request of the workload of keys and epochs.
pub(super) struct KeyedRequest {
    pub(super) id: u64,
    pub(super) group: GroupId,
    /// Present if the request has only the name of its stream.
    pub(super) router: Option<Box<ClassRouter>>,
}

pub(super) struct OutgoingRequest(pub(super) Requester, pub(super) Op);

impl ClassSim {
    pub(super) fn act(&mut self, client: usize) {
        if self.clients[client].session.is_some() || self.try_start_session(client) {
            return self.send_input(client);
        }
        if self.cluster.is_some() {
            return self.act_in_cluster(client);
        }
        let name = self.rng.index(NAMES_COUNT);
        let class = self.rng.pick(&CLASSES);
        let is_permanent = name < PERMANENT_NAMES_COUNT;
        let class = if is_permanent { CLASSES[name % 2] } else { class };
        let kind = match self.rng.below(16) {
            0 | 1 => ClientOpKind::Create(class),
            2 => ClientOpKind::Ensure(class),
            3 | 4 if !is_permanent => ClientOpKind::Delete,
            5 => ClientOpKind::Config,
            6 | 7 => ClientOpKind::Tail,
            8 => ClientOpKind::Read(ReadStart::TailOffset(self.rng.skewed(300, 1) as u64)),
            9 | 10 => ClientOpKind::Append(Some(class)),
            _ => ClientOpKind::Append(None),
        };
        self.start_op(client, name, kind);
    }

    pub(super) fn start_op(&mut self, client: usize, name: usize, kind: ClientOpKind) {
        let client_op = ClientOp { client, name, kind, start_id: self.next_id() };
        let target = self.target(name);
        let op = match kind {
            ClientOpKind::Create(class) => Op::CreateStream { target, spec: spec(class), request_key: None },
            ClientOpKind::Ensure(class) => Op::EnsureStream { target, spec: spec(class), omitted: OmittedLimits::NONE },
            ClientOpKind::Append(class) => {
                Op::Append(Append { create: class.map(spec), ..self.append(client_op, target) })
            }
            ClientOpKind::Tail => Op::CheckTail { target, create: None },
            ClientOpKind::Read(start) => {
                let batches = if client == CLIENTS { 16 } else { 1 };
                let limits = ReadLimits { batches, ..ReadLimits::default() };
                Op::Read(Read { start, is_continuation: false, ..Read::continuation(target, 0, limits) })
            }
            ClientOpKind::Config => Op::GetStreamConfig { target },
            ClientOpKind::Delete => {
                self.restore_checks.begin_deletion(name, client_op.start_id);
                Op::DeleteStream { target }
            }
        };
        let hint = self.clients[client].hints.get(&name).copied();
        let (search, op) = ClassRouter::begin(op, hint, self.feature_level);
        self.send(OutgoingRequest(Requester::Search(client_op, Box::new(search)), op));
    }

    /// Sends a request that does not address a stream.
    pub(super) fn send_control_request(&mut self, op: Op) {
        self.send(OutgoingRequest(Requester::Simulator, op));
    }

    pub(super) fn target(&self, name: usize) -> Target {
        self.named_target(&format!("s{name}"))
    }

    pub(super) fn named_target(&self, name: &str) -> Target {
        let basin = basin_name();
        let stream = StreamName::try_from(name).expect("valid");
        let group = self.routes.group(Slot::of(&basin, &stream));
        Target {
            group,
            basin_id: self.basin,
            basin,
            stream,
            stream_id: None,
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        }
    }

    fn append(&mut self, client_op: ClientOp, target: Target) -> Append {
        let is_large = self.cluster.is_none() && self.rng.one_in(10);
        let bytes = BODY_BYTES_MIN + if is_large { self.rng.index(300_000) } else { self.rng.index(100) };
        let batch = payload::batch(client_op.start_id, &[RecordSpec::Data(bytes, None)], None);
        Append::new(target, batch)
    }

    /// Returns the node that a worker believes to be the owner. The belief is sometimes wrong.
    pub(super) fn presumed_owner(&mut self, group: GroupId) -> SimOwnerId {
        let is_misrouted = group.is_class_group() && self.has_faults && self.rng.one_in(4);
        if is_misrouted { SimOwnerId { group, node: self.rng.below(NODES) } } else { self.owner_of(group) }
    }

    pub(super) fn send(&mut self, OutgoingRequest(requester, op): OutgoingRequest) {
        let owner = self.presumed_owner(op.group().expect("the request addresses a group"));
        self.send_to(owner, Some(requester), op);
    }

    pub(super) fn send_to(&mut self, owner: SimOwnerId, requester: Option<Requester>, op: Op) {
        let token = self.next_id();
        let arrived_us = self.now(owner.node).mono_us;
        self.pending.extend(requester.map(|requester| (token, (owner, requester))));
        self.deliver(owner, Request { reply_to: ReplyTo { worker: 0, token }, arrived_us, forwarded_by: None, op });
    }

    fn try_start_session(&mut self, client: usize) -> bool {
        let Some(stream) = self.clients[client].stream.filter(|_| self.rng.one_in(30)) else { return false };
        let id = SessionId { worker: 0, number: self.next_id() };
        let owner = self.presumed_owner(stream.1);
        let unsent_count = self.rng.between(2, 12);
        self.clients[client].session =
            Some(ClassSession { id, owner, stream, unsent_count, open_count: 0, failed: None });
        true
    }

    /// Sends the session's next input. The worker is slow to notice a failure and end the session.
    fn send_input(&mut self, client: usize) {
        let session = self.clients[client].session.as_mut().expect("the client has a session");
        let id = session.id;
        let owner = session.owner;
        let (name, group, stream) = session.stream;
        if session.unsent_count > 0 {
            session.unsent_count -= 1;
            session.open_count += 1;
            let client_op = ClientOp { client, name, kind: ClientOpKind::Append(None), start_id: self.next_id() };
            let target = Target { group, stream_id: Some(stream), ..self.target(name) };
            let append = Append { session: Some(id), ..self.append(client_op, target) };
            self.send_to(owner, Some(Requester::Input(client_op)), Op::Append(append));
        } else if session.open_count == 0 {
            self.clients[client].session = None;
            self.send_to(owner, None, Op::EndSession(id));
        }
        self.schedule_next_op(client);
    }

    fn schedule_next_op(&mut self, client: usize) {
        let after_us = self.pause_us(THINK_US);
        if client < CLIENTS {
            self.schedule(after_us, ClassEvent::Act(client));
        }
    }

    /// Handles the death of a process: its sessions stop sending, and its outstanding requests fail with an unknown
    /// outcome.
    pub(super) fn fail_requests_to(&mut self, owner: SimOwnerId) {
        let sessions = self.clients.iter_mut().filter_map(|client| client.session.as_mut());
        sessions.filter(|session| session.owner == owner).for_each(|session| session.unsent_count = 0);
        let open = self.pending.iter().filter(|(_, (target_owner, _))| *target_owner == owner).map(|(token, _)| *token);
        for token in open.collect::<Vec<_>>() {
            self.schedule_reply(token, Reply::Failed(Unavailable::LeaderUnreachable.into()));
        }
    }

    pub(super) fn on_reply(&mut self, token: u64, reply: Reply) -> Result<(), ScenarioViolation> {
        let Some((owner, requester)) = self.pending.remove(&token) else { return Ok(()) };
        let result = if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(reply) };
        match requester {
            Requester::Search(client_op, search) => self.continue_search(client_op, search, owner, result),
            Requester::Input(client_op) => self.on_input_reply(client_op, result),
            Requester::Keyed(request) => self.on_keyed_reply(request, result),
            Requester::Simulator => {
                self.clients[CLIENTS].result = Some(result);
                Ok(())
            }
        }
    }

    fn continue_search(
        &mut self,
        client_op: ClientOp,
        mut search: Box<ClassRouter>,
        owner: SimOwnerId,
        result: Result<Reply, Failure>,
    ) -> Result<(), ScenarioViolation> {
        // Vary the shard count, as if it were always in the middle of being raised.
        let shards_max = if self.cluster.is_some() { 1 } else { SHARDS };
        let shards_count = u8::try_from(self.rng.between(1, shards_max.into())).expect("few");
        let (pause_us, op) = match search.on_result(result, || shards_count) {
            RoutingStep::Send(op) => (0, op),
            RoutingStep::SendAfterDelay(op) => (100_000, op),
            RoutingStep::Done(result, found) => {
                let hints = &mut self.clients[client_op.client].hints;
                match found {
                    Some(group) => hints.insert(client_op.name, group),
                    None => hints.remove(&client_op.name),
                };
                self.schedule_next_op(client_op.client);
                return self.complete_op(client_op, found.unwrap_or(search.target().group), result);
            }
        };
        self.trace(owner, "forwards", &client_op);
        if self.has_faults && self.rng.one_in(25) {
            self.counts.abandoned += 1;
            self.schedule_next_op(client_op.client);
            return self.complete_op(client_op, owner.group, Err(Unavailable::LeaderUnreachable.into()));
        }
        let stall_us = if self.has_faults && self.rng.one_in(25) { self.rng.delay_us(STALL_US) } else { 0 };
        self.schedule(
            pause_us + stall_us,
            ClassEvent::Send(Box::new(OutgoingRequest(Requester::Search(client_op, search), op))),
        );
        Ok(())
    }

    fn on_input_reply(&mut self, client_op: ClientOp, result: Result<Reply, Failure>) -> Result<(), ScenarioViolation> {
        let session =
            self.clients[client_op.client].session.as_mut().expect("a session ends only after its last reply");
        session.open_count -= 1;
        let group = session.stream.1;
        match (&result, session.failed) {
            (Ok(_), Some(failed)) if failed < client_op.start_id => {
                return Err(violation!(
                    "input {} of a session was appended after input {failed} had failed",
                    client_op.start_id
                ));
            }
            (Err(_), None) => session.failed = Some(client_op.start_id),
            (Ok(_), _) | (Err(_), Some(_)) => {}
        }
        // The deletion of the session's own stream implies nothing about the current state of the name.
        let result = result.map_err(|failure| match failure {
            Failure::Rejected(_) | Failure::Redirect(_) => Unavailable::SessionPoisoned.into(),
            Failure::Unavailable(_) | Failure::Corrupt(_) => failure,
        });
        self.complete_op(client_op, group, result)
    }

    /// Records the result that a client received and the group that returned it.
    fn complete_op(
        &mut self,
        client_op: ClientOp,
        group: GroupId,
        result: Result<Reply, Failure>,
    ) -> Result<(), ScenarioViolation> {
        let interval = client_op.start_id..self.next_id();
        match (&result, client_op.kind) {
            (Ok(Reply::Appended(appended)), _) => {
                self.counts.acks += 1;
                self.clients[client_op.client].stream = Some((client_op.name, group, appended.stream));
                self.records.record_position(client_op.start_id, (group, appended.stream, appended.start.seq_num))?;
            }
            (Ok(Reply::Read(read)), _) => self.records.read(group, read)?,
            (Ok(Reply::Stream(_, Provision::Created)), _) => self.counts.created += 1,
            (Err(failure), ClientOpKind::Append(_)) if !may_have_happened(failure) => {
                self.records.record_rejected(client_op.start_id)?
            }
            (Ok(_) | Err(_), _) => {}
        }
        if let ClientOpKind::Append(Some(class)) = client_op.kind {
            self.names.record(client_op.name, interval.clone(), Observation::MayCreate(class));
        }
        observation_of(client_op.kind, &result)?
            .into_iter()
            .for_each(|observation| self.names.record(client_op.name, interval.clone(), observation));
        if matches!(client_op.kind, ClientOpKind::Delete) {
            self.restore_checks.end_deletion(client_op.name, interval.start, interval.end);
        }
        if let Some(link) = &mut self.cluster {
            link.check_result(client_op.name, interval.start, interval.end, &result)?;
        } else if let Ok(Reply::Appended(appended)) = &result
            && group.is_class_group()
        {
            self.check_restorable(client_op.name, interval.start, group, appended.stream)?;
        }
        self.clients[client_op.client].result = Some(result);
        Ok(())
    }
}

/// Returns what a result reveals about the state of the name, if anything.
fn observation_of(
    kind: ClientOpKind,
    result: &Result<Reply, Failure>,
) -> Result<Option<Observation>, ScenarioViolation> {
    Ok(Some(match (result, kind) {
        (Ok(Reply::Stream(_, Provision::Created)), ClientOpKind::Create(class) | ClientOpKind::Ensure(class)) => {
            Observation::Created(class)
        }
        (Ok(Reply::Stream(..)), ClientOpKind::Ensure(class)) => Observation::HasClass(class),
        (Ok(Reply::StreamConfig(config)), _) => {
            Observation::HasClass(MeteredClass::from_name(config.storage_class.as_deref().unwrap_or_default()))
        }
        (Ok(Reply::Appended(appended)), _) => Observation::Appended(appended.start.seq_num),
        (Ok(Reply::Tail(tail)) | Err(Failure::Rejected(Rejected::Unwritten(tail))), _) => {
            Observation::EndsAt(tail.seq_num)
        }
        (Ok(Reply::Read(read)), _) => Observation::EndsAt(read.tail.seq_num),
        (Ok(Reply::Done), ClientOpKind::Delete) => Observation::Deleted,
        (Err(Failure::Rejected(Rejected::StreamExists(..))), _)
        | (Err(Failure::Rejected(Rejected::Invalid(_))), ClientOpKind::Ensure(_)) => Observation::Exists,
        (Err(Failure::Rejected(Rejected::StreamNotFound(..) | Rejected::StreamDeleting(..))), _) => {
            Observation::Missing
        }
        (Err(failure), ClientOpKind::Create(class) | ClientOpKind::Ensure(class)) if may_have_happened(failure) => {
            Observation::MayCreate(class)
        }
        (Err(failure), ClientOpKind::Append(_)) if may_have_happened(failure) => Observation::MayAppend,
        (Err(failure), ClientOpKind::Delete) if may_have_happened(failure) => Observation::MayDelete,
        (
            Err(Failure::Unavailable(_) | Failure::Rejected(Rejected::BasinDeleting(_) | Rejected::BasinNotFound(_))),
            _,
        ) => return Ok(None),
        (Ok(_) | Err(_), _) => return Err(violation!("unexpected reply to {kind:?}: {result:?}")),
    }))
}

fn may_have_happened(failure: &Failure) -> bool {
    matches!(failure, Failure::Unavailable(cause) if cause.outcome() == Outcome::Unknown)
}

pub(super) fn spec(class: MeteredClass) -> StreamSpec {
    let storage_class = GroupId::for_class(class).and_then(GroupId::class_name).map(Into::into);
    let config = StreamConfig { storage_class, ..StreamConfig::default() }.resolve(&StreamConfig::default());
    StreamSpec { config: Arc::new(config), cipher: None }
}

pub(super) fn basin_name() -> BasinName {
    BasinName::try_from("test-basin").expect("valid")
}

pub(super) const NAMES_COUNT: usize = 7;
/// Number of names whose streams are never deleted, and so grow long.
const PERMANENT_NAMES_COUNT: usize = 3;
pub(super) const CLASSES: [MeteredClass; 3] = [MeteredClass::Standard, MeteredClass::Express, MeteredClass::Native];
const THINK_US: u64 = 30_000;
/// Longer than the time until a deleted name becomes free.
const STALL_US: u64 = 1_500_000;
