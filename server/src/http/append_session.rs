//! Append sessions: reads inputs from the request body, pipelines them to the shard, and sends acks in the response
//! body.
//!
//! The response body drives the session, which provides backpressure: if the client reads no acks, the session is not
//! polled and reads no input.
//!
//! Guarantees:
//! - Acks are sent strictly in input order.
//! - The first failure follows all earlier acks, and no later input is applied, because the shard poisons the session.
//! - Dropping the session notifies the shard.
//!
//! In a cluster, leadership may move during a session. An input that the old leader rejected for that reason was not
//! applied, and neither was any later input. The session resends them all in order, and the client sees only a pause.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use api::ApiError;
use bytes::BytesMut;
use engine::event::{Append, Op, Reply, SessionId, Target};
use http_body::Body;
use model::{Failure, ShardId, Unavailable};
use tokio::time::{Instant, Sleep};

use super::Front;
use super::append_wire::{self, AppendWire, ack};
use super::in_line::InLine;
use super::inflow::Inflow;
use super::ledger::chunk::{CHUNK_BYTES, Chunk};
use super::ledger::{Charge, Purpose};
use super::limits;
use super::session::Place;
use super::watch::Connection;
use crate::access::Access;
use crate::admission::Subject;
use crate::encryption::Sealer;
use crate::phase::Phase;
use crate::store::{ELECTION_LOOK, ELECTION_TIME_MAX, Pending, Unsent, unexpected};

/// Maximum unacknowledged metered bytes per session. At the limit the session stops reading.
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;
/// Maximum unacknowledged inputs per session. At the limit the session stops reading.
const IN_FLIGHT_MAX: usize = 4096;
/// Slots in the queue to a shard that are reserved for unary requests, regardless of the number of sessions.
const PLACES_LEFT: usize = 512;
/// Memory of an in-flight input in addition to its bytes: the request and the slot for its reply.
const INPUT_OVERHEAD_BYTES: usize = 512;
/// Size at which coalesced acks are sent as one chunk, in bytes.
const ACKS_BYTES_MAX: usize = 32 << 10;

/// An open append session.
pub(crate) struct AppendSession {
    front: Rc<Front>,
    connection: Rc<Connection>,
    place: Place,
    access: Access,
    subject: Subject,
    id: SessionId,
    shard: ShardId,
    target: Target,
    sealer: Option<Sealer>,
    input: Input,
    wire: AppendWire,
    /// An input that is delayed by a rate limit. No further input is read meanwhile, which slows the client down.
    held: Option<(Op, Inputs, InLine)>,
    /// Inputs to resend before any new one: an input that found the shard queue full, or the inputs that a former
    /// leader rejected.
    again: VecDeque<(Op, Inputs)>,
    election: Option<Election>,
    in_flight: VecDeque<(Pending, Inputs)>,
    in_flight_bytes: u64,
    /// Memory charge for inputs that are in flight, waiting to be sent, or unacknowledged because the client reads no
    /// acks.
    appends: Charge,
    /// The bytes that `appends_charge` must cover.
    appends_bytes: usize,
    /// Memory charge for partial inputs in the decoder.
    unfinished: Charge,
    /// The error that ends the session once all earlier inputs are acknowledged.
    ending: Option<ApiError>,
    /// The error that ended the session.
    ended: Option<ApiError>,
    over: bool,
}

/// The amounts that one input counts against the session's limits.
struct Inputs {
    metered_bytes: u64,
    held_bytes: usize,
    /// A copy of the request, kept in a cluster in case it must be resent to a new leader.
    copy: Option<Box<Op>>,
}

/// The wait for a new leader, while this node knows of none for the stream.
struct Election {
    until: Instant,
    next_look: Pin<Box<Sleep>>,
}

/// The state of the request body.
enum Input {
    Open(Inflow),
    /// No more input will be read.
    Ended,
}

impl AppendSession {
    /// Creates a session on a resolved stream.
    #[must_use]
    pub(crate) fn new(
        front: &Rc<Front>,
        connection: &Rc<Connection>,
        place: Place,
        (shard, target): (ShardId, Target),
        (access, sealer): (&Access, Option<Sealer>),
        (body, wire): (Inflow, AppendWire),
    ) -> Self {
        let party = connection.party(access, Some(target.basin_id));
        Self {
            appends: Charge::new(&party, Purpose::Appends),
            appends_bytes: 0,
            unfinished: Charge::new(&party, Purpose::Inputs),
            front: Rc::clone(front),
            connection: Rc::clone(connection),
            subject: place.subject(),
            place,
            access: access.clone(),
            id: front.back.store.new_session(),
            shard,
            target,
            sealer,
            input: Input::Open(body),
            wire,
            held: None,
            again: VecDeque::new(),
            election: None,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            ending: None,
            ended: None,
            over: false,
        }
    }

    /// Takes the error that ended the session, if any.
    pub(crate) fn take_ended(&mut self) -> Option<ApiError> {
        self.ended.take()
    }

    /// Polls for the next chunk of the response body.
    pub(crate) fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Chunk>> {
        let piece = self.poll_acks(cx);
        self.appends.settle(self.appends_bytes);
        self.unfinished.settle(self.wire.held_bytes());
        if piece.is_pending() {
            // The session waits either for the log, or for the client to send the rest of an input.
            self.appends.is_ours();
            if self.in_flight.is_empty() {
                self.unfinished.waits();
            } else {
                self.unfinished.is_ours();
            }
            return Poll::Pending;
        }
        // Until the next poll, the session waits for the client.
        self.appends.moved();
        piece.map(|piece| {
            piece.map(|acks| {
                let charge = self.appends.party().take(Purpose::Acks, acks.capacity() + CHUNK_BYTES);
                Chunk::new(acks.freeze(), charge)
            })
        })
    }

    fn poll_acks(&mut self, cx: &mut Context<'_>) -> Poll<Option<BytesMut>> {
        self.place.polled(cx);
        if self.over {
            return Poll::Ready(None);
        }
        self.take_input(cx);
        let mut piece = self.take_acks(cx);
        if self.in_flight.is_empty() && self.again.is_empty() {
            if let Some(error) = self.ending.take() {
                self.wire.put_end(&mut piece, &self.place.shown(&error));
                self.ended = Some(error);
                self.over = true;
            } else if matches!(self.input, Input::Ended) {
                self.over = true;
            }
        }
        if !piece.is_empty() {
            self.place.gave();
            return Poll::Ready(Some(piece));
        }
        if self.over { Poll::Ready(None) } else { Poll::Pending }
    }

    /// Reads and submits inputs until the body has no data, a limit is reached, or the session ends.
    fn take_input(&mut self, cx: &mut Context<'_>) {
        if self.front.back.ending.phase() >= Phase::Ending && matches!(self.input, Input::Open(_)) {
            self.end_with(Failure::from(Unavailable::Draining).into());
        }
        if matches!(self.input, Input::Open(_))
            && let Err(error) = self.place.check()
        {
            // Earlier appends are still acknowledged.
            self.end_with(error);
        }
        if !self.submit_again(cx) {
            return;
        }
        if let Some((op, inputs, turn)) = self.held.take() {
            self.admit(op, inputs, turn, cx);
        }
        while self.ending.is_none() && self.again.is_empty() && self.held.is_none() && self.has_room() {
            // Even a session with nothing in flight must not use the reserved slots.
            if self.front.back.store.places(self.shard) <= PLACES_LEFT {
                return self.front.back.store.wait_for_room(cx);
            }
            let Input::Open(body) = &mut self.input else { return };
            match self.wire.next_input() {
                Ok(Some(input)) => self.append(input, cx),
                Err(error) => self.end_with(error),
                Ok(None) => match Pin::new(body).poll_frame(cx) {
                    Poll::Pending => return,
                    Poll::Ready(Some(Ok(frame))) => {
                        if let Ok(data) = frame.into_data() {
                            self.wire.push(data);
                            self.unfinished.moved();
                        }
                    }
                    Poll::Ready(None) => {
                        let finished = self.wire.finish();
                        self.input = Input::Ended;
                        if let Err(error) = finished {
                            self.end_with(error);
                        }
                    }
                    // The client disconnected or reset the stream. Send the remaining acks in case it can still read
                    // them.
                    Poll::Ready(Some(Err(_))) => self.input = Input::Ended,
                },
            }
        }
    }

    /// Returns true if the session may submit another input.
    ///
    /// One input is always allowed, so that a worker at its memory limit still makes progress and partial inputs cannot
    /// block each other. More are allowed only while the shard queue has more free slots than this session uses, so n
    /// sessions leave 1/(n + 1) of the slots to unary requests.
    fn has_room(&self) -> bool {
        self.in_flight.is_empty()
            || (self.in_flight.len() < IN_FLIGHT_MAX
                && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
                && self.in_flight.len() < self.front.back.store.places(self.shard)
                && self.appends.party().has_room(Purpose::Appends, 1)
                && self.appends.party().has_room(Purpose::Acks, 1))
    }

    fn append(&mut self, (mut bytes, mut batch, conditions): append_wire::Input, cx: &mut Context<'_>) {
        if let Err(error) = self.access.permit_batch(&batch) {
            return self.end_with(error);
        }
        if let Some(sealer) = &self.sealer {
            batch = match sealer.seal(&batch) {
                Ok(sealed) => sealed,
                Err(error) => return self.end_with(error),
            };
            bytes = batch.bytes().len();
        }
        let (metered_bytes, held_bytes) = (batch.metered_bytes().into(), bytes + INPUT_OVERHEAD_BYTES);
        let inputs = Inputs { metered_bytes, held_bytes, copy: None };
        self.appends_bytes += inputs.held_bytes;
        let op = Op::Append(Append {
            target: self.target.clone(),
            batch,
            match_seq_num: conditions.match_seq_num,
            fencing_token: conditions.fencing_token,
            create: None,
            session: Some(self.id),
            origin: None,
        });
        self.admit(op, inputs, InLine::default(), cx);
    }

    /// Submits an input as soon as the rate limits of token, basin and stream allow.
    fn admit(&mut self, op: Op, inputs: Inputs, mut turn: InLine, cx: &mut Context<'_>) {
        match turn.poll_admitted(&self.front.limits, &self.subject, inputs.metered_bytes, cx) {
            Poll::Ready(Ok(())) => self.submit(op, inputs, cx),
            Poll::Ready(Err(limited)) => self.end_with(limited.into()),
            Poll::Pending => self.held = Some((op, inputs, turn)),
        }
    }

    /// Submits the inputs in the resend queue. Returns false if some must still wait.
    fn submit_again(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(election) = self.election.as_mut().filter(|_| !self.again.is_empty())
            && election.next_look.as_mut().poll(cx).is_pending()
        {
            return false;
        }
        while let Some((op, inputs)) = self.again.pop_front() {
            let waits = self.again.len();
            self.submit(op, inputs, cx);
            if self.again.len() > waits {
                return false;
            }
        }
        true
    }

    fn submit(&mut self, mut op: Op, mut inputs: Inputs, cx: &Context<'_>) {
        if self.front.back.store.has_peers() {
            // The session ID changes after a leader change, so set the current one.
            if let Op::Append(append) = &mut op {
                append.session = Some(self.id);
            }
            inputs.copy = Some(Box::new(op.clone()));
        }
        match self.front.back.store.by(&self.access).submit(self.shard, op) {
            Ok(pending) => {
                self.in_flight_bytes += inputs.metered_bytes;
                self.in_flight.push_back((pending, inputs));
            }
            Err(Unsent::Full(op)) => {
                self.front.back.store.wait_for_room(cx);
                self.again.push_front((*op, inputs));
            }
            Err(Unsent::Refused(why)) => self.end_with(why.into()),
        }
    }

    /// Encodes all acks that are ready.
    fn take_acks(&mut self, cx: &mut Context<'_>) -> BytesMut {
        let mut acks = BytesMut::new();
        let reconnect_advised = self.front.back.ending.phase() > Phase::Serving;
        while let Some((pending, inputs)) = self.in_flight.front_mut() {
            let Poll::Ready(reply) = Pin::new(pending).poll(cx) else { break };
            let (metered_bytes, held_bytes) = (inputs.metered_bytes, inputs.held_bytes);
            if self.is_for_another_leader(&reply) && self.begin_anew(cx) {
                break;
            }
            self.appends_bytes -= held_bytes;
            self.in_flight_bytes -= metered_bytes;
            self.in_flight.pop_front();
            if let Reply::Failed(failure) = reply {
                self.fail(failure);
                break;
            }
            if matches!(reply, Reply::OtherCipher(..)) {
                // The stream was recreated after the session opened. The batch was not appended.
                self.fail(Unavailable::Conflict.into());
                break;
            }
            let Reply::Appended(appended) = reply else { unexpected("an append", &reply) };
            self.election = None;
            self.front.metrics.appended(&appended, self.front.back.store.now_us());
            let basin = (self.target.basin_id, &self.target.basin);
            self.front.back.meters.appended(basin, &self.connection.counted, &appended, metered_bytes);
            self.wire.put_ack(&mut acks, &ack(&appended), reconnect_advised);
            if acks.len() >= ACKS_BYTES_MAX {
                break;
            }
        }
        acks
    }

    /// Returns true if the first unacknowledged input was rejected because leadership moved, even briefly.
    ///
    /// A leadership change also poisons the session, so a node that regains leadership rejects its inputs with
    /// `SessionPoisoned`. A poisoning by an earlier input is ruled out, because that failure would have arrived first.
    fn is_for_another_leader(&self, reply: &Reply) -> bool {
        let Reply::Failed(Failure::Unavailable(why)) = reply else { return false };
        self.front.back.store.has_peers() && matches!(why, Unavailable::NotLeading | Unavailable::SessionPoisoned)
    }

    /// Queues all in-flight inputs for resending under a new session ID, after a non-leader rejected the first and
    /// therefore all of them. Returns false if there has been no leader for too long.
    fn begin_anew(&mut self, cx: &mut Context<'_>) -> bool {
        let now = Instant::now();
        let until = self.election.as_ref().map_or(now + ELECTION_TIME_MAX, |election| election.until);
        if now >= until {
            return false;
        }
        let mut next_look = Box::pin(tokio::time::sleep(ELECTION_LOOK));
        // Poll once to register the waker, in case the session is not polled again before the timer fires.
        let _ = next_look.as_mut().poll(cx);
        self.election = Some(Election { until, next_look });
        self.front.back.store.end_session(self.shard, self.id);
        self.id = self.front.back.store.new_session();
        let refused = self.in_flight.drain(..).map(|(_, mut inputs)| {
            let op = inputs.copy.take().expect("inputs are copied in a cluster");
            (*op, inputs)
        });
        self.again = refused.chain(std::mem::take(&mut self.again)).collect();
        self.in_flight_bytes = 0;
        true
    }

    /// Ends the session after a failed input. Later inputs are poisoned and get no ack.
    fn fail(&mut self, failure: Failure) {
        self.held = None;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.appends_bytes = 0;
        self.again.clear();
        self.ending = None;
        self.end_with(failure.into());
    }

    /// Stops reading input and records `error`, unless an earlier error is recorded. An input that waits for a rate
    /// limit is dropped.
    fn end_with(&mut self, error: ApiError) {
        if let Some((_, inputs, _)) = self.held.take() {
            self.appends_bytes -= inputs.held_bytes;
        }
        self.ending.get_or_insert(error);
        if let Input::Open(body) = std::mem::replace(&mut self.input, Input::Ended) {
            tokio::task::spawn_local(limits::drain(body));
        }
    }
}

impl Drop for AppendSession {
    fn drop(&mut self) {
        self.front.back.store.end_session(self.shard, self.id);
    }
}
