//! Clients of the storage-class simulation, each with its own worker.
//!
//! They use few names, so streams of all classes succeed each other under one name while requests are in flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::class::{Next, Search};
use engine::event::{
    Append, Op, Provision, Read, ReadLimits, ReadStart, Reply, ReplyTo, Request, SessionId, StreamSpec, Target,
};
use model::claim::Ticket;
use model::config::MeteredClass;
use model::{BasinName, Failure, GroupId, Outcome, Rejected, Slot, StreamConfig, StreamId, StreamName, Unavailable};

use super::names::Deed;
use super::owners::SeatId;
use super::{Broken, CLIENTS, Classes, NODES, SHARDS, What};
use crate::payload::{self, Attempt, BODY_BYTES_MIN, Part};

/// A client that performs one operation at a time.
#[derive(Default)]
pub(super) struct Client {
    /// Cached class group of each name.
    hints: BTreeMap<usize, GroupId>,
    /// The stream that the client last appended to.
    stream: Option<(usize, GroupId, StreamId)>,
    session: Option<Session>,
    /// Result of the client's last request.
    pub(super) answer: Option<Result<Reply, Failure>>,
}

/// An append session. Its inputs are pipelined to one node.
struct Session {
    id: SessionId,
    seat: SeatId,
    stream: (usize, GroupId, StreamId),
    unsent_count: u64,
    open_count: u64,
    /// The first input that was not appended.
    failed: Option<Attempt>,
}

/// A client operation on one name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wish {
    pub(super) client: usize,
    pub(super) name: usize,
    pub(super) kind: Kind,
    /// Logical start time, which also identifies the operation.
    begun: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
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
pub(super) enum Asker {
    Search(Wish, Box<Search>),
    Input(Wish),
    /// The simulator's own client, for requests that do not address a stream.
    Own,
}

pub(super) struct Sending(Asker, Op);

impl Classes {
    pub(super) fn act(&mut self, client: usize) {
        if self.clients[client].session.is_some() || self.begins_session(client) {
            return self.send_input(client);
        }
        let name = self.rng.at(NAMES_COUNT);
        let (class, stays) = (self.rng.pick(&CLASSES), name < STAYING_COUNT);
        let class = if stays { CLASSES[name % 2] } else { class };
        let kind = match self.rng.below(16) {
            0 | 1 => Kind::Create(class),
            2 => Kind::Ensure(class),
            3 | 4 if !stays => Kind::Delete,
            5 => Kind::Config,
            6 | 7 => Kind::Tail,
            8 => Kind::Read(ReadStart::TailOffset(self.rng.skewed(300, 1) as u64)),
            9 | 10 => Kind::Append(Some(class)),
            _ => Kind::Append(None),
        };
        self.wish(client, name, kind);
    }

    pub(super) fn wish(&mut self, client: usize, name: usize, kind: Kind) {
        let (wish, target) = (Wish { client, name, kind, begun: self.number() }, self.target(name));
        let op = match kind {
            Kind::Create(class) => Op::CreateStream { target, spec: spec(class), request_key: None },
            Kind::Ensure(class) => Op::EnsureStream { target, spec: spec(class) },
            Kind::Append(class) => Op::Append(Append { create: class.map(spec), ..self.append(wish, target) }),
            Kind::Tail => Op::CheckTail { target, create: None },
            Kind::Read(start) => {
                let limits = ReadLimits { batches: 1, ..ReadLimits::default() };
                Op::Read(Read { start, goes_on: false, ..Read::further(target, 0, limits) })
            }
            Kind::Config => Op::GetStreamConfig { target },
            Kind::Delete => Op::DeleteStream { target },
        };
        let (search, op) = Search::begin(op, self.clients[client].hints.get(&name).copied());
        self.send(Sending(Asker::Search(wish, Box::new(search)), op));
    }

    /// Sends a request that does not address a stream.
    pub(super) fn ask(&mut self, op: Op) {
        self.send(Sending(Asker::Own, op));
    }

    fn target(&self, name: usize) -> Target {
        let (basin, stream) = (basin_name(), StreamName::try_from(format!("s{name}").as_str()).expect("valid"));
        let group = self.routes.group(Slot::of(&basin, &stream));
        Target { group, basin_id: self.basin, basin, stream, incarnation: None, ticket: Ticket::default() }
    }

    fn append(&mut self, wish: Wish, target: Target) -> Append {
        let bytes = BODY_BYTES_MIN + if self.rng.one_in(10) { self.rng.at(300_000) } else { self.rng.at(100) };
        let batch = payload::batch(wish.begun, &[Part::Data(bytes, None)], None);
        Append { target, batch, match_seq_num: None, fencing_token: None, create: None, session: None, origin: None }
    }

    /// Returns the node that a worker believes to be the owner. The belief is sometimes wrong.
    fn way(&mut self, group: GroupId) -> SeatId {
        let errs = group.is_of_class() && self.has_faults && self.rng.one_in(4);
        if errs { SeatId { group, node: self.rng.below(NODES) } } else { self.owner_of(group) }
    }

    pub(super) fn send(&mut self, Sending(asker, op): Sending) {
        let seat = self.way(op.group().expect("the request addresses a group"));
        self.send_to(seat, Some(asker), op);
    }

    fn send_to(&mut self, seat: SeatId, asker: Option<Asker>, op: Op) {
        let (token, arrived_us) = (self.number(), self.now(seat.node).mono_us);
        self.pending.extend(asker.map(|asker| (token, (seat, asker))));
        self.deliver(seat, Request { reply_to: ReplyTo { front: 0, token }, arrived_us, through: None, op });
    }

    fn begins_session(&mut self, client: usize) -> bool {
        let Some(stream) = self.clients[client].stream.filter(|_| self.rng.one_in(30)) else { return false };
        let (id, seat) = (SessionId { front: 0, number: self.number() }, self.way(stream.1));
        let unsent_count = self.rng.between(2, 12);
        self.clients[client].session = Some(Session { id, seat, stream, unsent_count, open_count: 0, failed: None });
        true
    }

    /// Sends the session's next input. The worker is slow to notice a failure and end the session.
    fn send_input(&mut self, client: usize) {
        let session = self.clients[client].session.as_mut().expect("the client has a session");
        let (id, seat, (name, group, stream)) = (session.id, session.seat, session.stream);
        if session.unsent_count > 0 {
            session.unsent_count -= 1;
            session.open_count += 1;
            let wish = Wish { client, name, kind: Kind::Append(None), begun: self.number() };
            let target = Target { group, incarnation: Some(stream), ..self.target(name) };
            let append = Append { session: Some(id), ..self.append(wish, target) };
            self.send_to(seat, Some(Asker::Input(wish)), Op::Append(append));
        } else if session.open_count == 0 {
            self.clients[client].session = None;
            self.send_to(seat, None, Op::EndSession(id));
        }
        self.think(client);
    }

    fn think(&mut self, client: usize) {
        let after_us = self.rng.after(THINK_US);
        if client < CLIENTS {
            self.soon(after_us, What::Act(client));
        }
    }

    /// Handles the death of a process: its sessions stop sending, and its outstanding requests fail with an unknown
    /// outcome.
    pub(super) fn lose_links(&mut self, seat: SeatId) {
        let sessions = self.clients.iter_mut().filter_map(|client| client.session.as_mut());
        sessions.filter(|session| session.seat == seat).for_each(|session| session.unsent_count = 0);
        let open = self.pending.iter().filter(|(_, (asked, _))| *asked == seat).map(|(token, _)| *token);
        for token in open.collect::<Vec<_>>() {
            self.answer_soon(token, Reply::Failed(Unavailable::Unheard.into()));
        }
    }

    pub(super) fn answered(&mut self, token: u64, reply: Reply) -> Result<(), Broken> {
        let Some((seat, asker)) = self.pending.remove(&token) else { return Ok(()) };
        let answer = if let Reply::Failed(failure) = reply { Err(failure) } else { Ok(reply) };
        match asker {
            Asker::Search(wish, search) => self.search_on((wish, search), seat, answer),
            Asker::Input(wish) => self.input_answered(wish, answer),
            Asker::Own => {
                self.clients[CLIENTS].answer = Some(answer);
                Ok(())
            }
        }
    }

    fn search_on(
        &mut self,
        (wish, mut search): (Wish, Box<Search>),
        seat: SeatId,
        answer: Result<Reply, Failure>,
    ) -> Result<(), Broken> {
        // Vary the shard count, as if it were always in the middle of being raised.
        let shards_count = u8::try_from(self.rng.between(1, SHARDS.into())).expect("few");
        let (pause_us, op) = match search.answered(answer, || shards_count) {
            Next::Ask(op) => (0, op),
            Next::AskLater(op) => (100_000, op),
            Next::Done(answer, found) => {
                let hints = &mut self.clients[wish.client].hints;
                match found {
                    Some(group) => hints.insert(wish.name, group),
                    None => hints.remove(&wish.name),
                };
                self.think(wish.client);
                return self.fulfilled(wish, found.unwrap_or(search.target().group), answer);
            }
        };
        self.trace(seat, "forwards", &wish);
        if self.has_faults && self.rng.one_in(25) {
            self.counts.abandoned += 1;
            self.think(wish.client);
            return self.fulfilled(wish, seat.group, Err(Unavailable::Unheard.into()));
        }
        let stall_us = if self.has_faults && self.rng.one_in(25) { self.rng.after(STALL_US) } else { 0 };
        self.soon(pause_us + stall_us, What::Send(Box::new(Sending(Asker::Search(wish, search), op))));
        Ok(())
    }

    fn input_answered(&mut self, wish: Wish, answer: Result<Reply, Failure>) -> Result<(), Broken> {
        let session = self.clients[wish.client].session.as_mut().expect("a session ends only after its last reply");
        session.open_count -= 1;
        let group = session.stream.1;
        match (&answer, session.failed) {
            (Ok(_), Some(failed)) if failed < wish.begun => {
                return Err(format!("input {} of a session was appended after input {failed} had failed", wish.begun));
            }
            (Err(_), None) => session.failed = Some(wish.begun),
            (Ok(_), _) | (Err(_), Some(_)) => {}
        }
        // The deletion of the session's own stream implies nothing about the current state of the name.
        let answer = answer.map_err(|failure| match failure {
            Failure::Rejected(_) | Failure::Elsewhere(_) => Unavailable::SessionPoisoned.into(),
            Failure::Unavailable(_) | Failure::Corrupt(_) => failure,
        });
        self.fulfilled(wish, group, answer)
    }

    /// Records the result that a client received and the group that returned it.
    fn fulfilled(&mut self, wish: Wish, group: GroupId, answer: Result<Reply, Failure>) -> Result<(), Broken> {
        let (during, client) = (wish.begun..self.number(), &mut self.clients[wish.client]);
        match (&answer, wish.kind) {
            (Ok(Reply::Appended(appended)), _) => {
                self.counts.acks += 1;
                client.stream = Some((wish.name, group, appended.stream));
                self.records.found(wish.begun, (group, appended.stream, appended.start.seq_num))?;
            }
            (Ok(Reply::Read(read)), _) => self.records.read(group, read)?,
            (Ok(Reply::Stream(_, Provision::Created)), _) => self.counts.created += 1,
            (Err(failure), Kind::Append(_)) if !may_have_happened(failure) => self.records.refused(wish.begun)?,
            (Ok(_) | Err(_), _) => {}
        }
        if let Kind::Append(Some(class)) = wish.kind {
            self.names.note(wish.name, during.clone(), Deed::MayCreate(class));
        }
        deed_of(wish.kind, &answer)?.into_iter().for_each(|deed| self.names.note(wish.name, during.clone(), deed));
        client.answer = Some(answer);
        Ok(())
    }
}

/// Returns what a result reveals about the state of the name, if anything.
fn deed_of(kind: Kind, answer: &Result<Reply, Failure>) -> Result<Option<Deed>, Broken> {
    Ok(Some(match (answer, kind) {
        (Ok(Reply::Stream(_, Provision::Created)), Kind::Create(class) | Kind::Ensure(class)) => Deed::Created(class),
        (Ok(Reply::Stream(..)), Kind::Ensure(class)) => Deed::IsOf(class),
        (Ok(Reply::StreamConfig(config)), _) => {
            Deed::IsOf(MeteredClass::named(config.storage_class.as_deref().unwrap_or_default()))
        }
        (Ok(Reply::Appended(appended)), _) => Deed::Appended(appended.start.seq_num),
        (Ok(Reply::Tail(tail)) | Err(Failure::Rejected(Rejected::Unwritten(tail))), _) => Deed::EndsAt(tail.seq_num),
        (Ok(Reply::Read(read)), _) => Deed::EndsAt(read.tail.seq_num),
        (Ok(Reply::Done), Kind::Delete) => Deed::Deleted,
        (Err(Failure::Rejected(Rejected::StreamExists(..))), _)
        | (Err(Failure::Rejected(Rejected::Invalid(_))), Kind::Ensure(_)) => Deed::Exists,
        (Err(Failure::Rejected(Rejected::StreamNotFound(..) | Rejected::StreamDeleting(..))), _) => Deed::Missing,
        (Err(failure), Kind::Create(class) | Kind::Ensure(class)) if may_have_happened(failure) => {
            Deed::MayCreate(class)
        }
        (Err(failure), Kind::Append(_)) if may_have_happened(failure) => Deed::MayAppend,
        (Err(failure), Kind::Delete) if may_have_happened(failure) => Deed::MayDelete,
        (
            Err(Failure::Unavailable(_) | Failure::Rejected(Rejected::BasinDeleting(_) | Rejected::BasinNotFound(_))),
            _,
        ) => return Ok(None),
        (Ok(_) | Err(_), _) => return Err(format!("unexpected reply to {kind:?}: {answer:?}")),
    }))
}

fn may_have_happened(failure: &Failure) -> bool {
    matches!(failure, Failure::Unavailable(why) if why.outcome() == Outcome::Unknown)
}

fn spec(class: MeteredClass) -> StreamSpec {
    let storage_class = GroupId::of_class(class).and_then(GroupId::class_name).map(Into::into);
    let config = StreamConfig { storage_class, ..StreamConfig::default() }.resolve(&StreamConfig::default());
    StreamSpec { config: Arc::new(config), cipher: None }
}

pub(super) fn basin_name() -> BasinName {
    BasinName::try_from("test-basin").expect("valid")
}

pub(super) const NAMES_COUNT: usize = 7;
/// Number of names whose streams are never deleted, and so grow long.
const STAYING_COUNT: usize = 3;
const CLASSES: [MeteredClass; 3] = [MeteredClass::Standard, MeteredClass::Express, MeteredClass::Native];
const THINK_US: u64 = 30_000;
/// Longer than the time until a deleted name becomes free.
const STALL_US: u64 = 1_500_000;
