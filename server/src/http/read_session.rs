//! The response body of a read session. Encodes the cursor's output as s2s frames, server-sent events or gRPC messages.
//!
//! Memory is bounded: a session holds one reply that is being sent and one that is prefetched, and it is polled only as
//! fast as the client reads.

use std::rc::Rc;
use std::task::{Context, Poll};

use api::compression::Compressor;
use api::grpc::read as grpc;
use api::s2s::{self, Flags};
use api::sse::{self, EventId};
use api::{ApiError, Compression, Format};
use bytes::Bytes;
use engine::event::ReadBatch;
use model::stored::tail_field;
use model::{BasinId, BasinName, Failure, Position, Unavailable};

use super::Front;
use super::cursor::{Cursor, Step};
use super::ledger::chunk::{CHUNK_BYTES, Chunk};
use super::ledger::{Charge, Purpose};
use super::pieces::Pieces;
use super::session::Place;
use crate::clock::now_ms;
use crate::encryption::Sealer;
use crate::meters::Meter;
use crate::phase::Phase;

/// Encoding pauses once this many bytes are ready to send.
const READY_BYTES_MAX: usize = 128 << 10;

/// An open read session.
pub(crate) struct ReadSession {
    front: Rc<Front>,
    basin: (BasinId, BasinName),
    /// The last minute that was metered as a read operation.
    counted_minute: u32,
    place: Place,
    cursor: Cursor,
    sealer: Option<Sealer>,
    wire: Wire,
    pieces: Pieces,
    /// Memory charge for `buffer`.
    held: Charge,
    over: bool,
    /// The error that ended the session.
    ended: Option<ApiError>,
    told_to_reconnect: bool,
}

/// The wire format of a read session.
pub(crate) enum Wire {
    /// s2s frames.
    S2s(Compression, Compressor),
    /// Server-sent events, with the delivery progress so far.
    Sse(Format, EventId),
    /// Messages of `ReadSession`.
    Grpc(Responses),
}

/// Encoder state of a gRPC `ReadSession`.
pub(crate) struct Responses {
    /// Compressor for the messages.
    pub(crate) compressor: Compressor,
    /// True if the client requested heartbeats.
    pub(crate) heartbeats: bool,
    /// True once any record has been sent.
    pub(crate) has_records: bool,
}

impl ReadSession {
    /// Creates a session that starts at the position of `cursor`.
    #[must_use]
    pub(crate) fn new(
        front: &Rc<Front>,
        basin: (BasinId, BasinName),
        place: Place,
        cursor: Cursor,
        sealer: Option<Sealer>,
        wire: Wire,
    ) -> Self {
        Self {
            held: Charge::new(cursor.party(), Purpose::Sessions),
            front: Rc::clone(front),
            basin,
            counted_minute: 0,
            place,
            cursor,
            sealer,
            wire,
            pieces: Pieces::default(),
            over: false,
            ended: None,
            told_to_reconnect: false,
        }
    }

    /// Polls for the next chunk of the response body.
    pub(crate) fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Chunk>> {
        self.place.polled(cx);
        self.held.is_ours();
        self.cursor.held().is_ours();
        self.notice_phase();
        self.count_minute();
        if !self.over
            && let Err(error) = self.place.check()
        {
            self.fail(&error);
        }
        while !self.over && self.pieces.len() < READY_BYTES_MAX {
            match self.cursor.poll_step(self.pieces.len() == 0, cx) {
                Poll::Ready(step) => self.encode(step),
                Poll::Pending => break,
            }
        }
        let ready_bytes = self.pieces.len();
        // Re-encoded data does not pin the shard's buffers.
        self.held.settle(if self.passes_on() { ready_bytes.max(self.held.bytes()) } else { ready_bytes });
        match self.pieces.pop() {
            Some(piece) => {
                self.place.gave();
                // Each chunk takes a proportional part of the charge for the pinned memory.
                let bytes = self.held.bytes() * piece.len() / ready_bytes;
                let mut charge = self.held.split(bytes);
                if piece.len() < CHUNK_BYTES {
                    charge.settle(bytes + CHUNK_BYTES);
                }
                // Until the next poll, the session waits for the client.
                self.held.moved();
                self.cursor.held().moved();
                Poll::Ready(Some(Chunk::new(piece, charge)))
            }
            None if self.over => Poll::Ready(None),
            None => Poll::Pending,
        }
    }

    /// Returns true if records are sent directly from the shard's buffers.
    const fn passes_on(&self) -> bool {
        matches!(self.wire, Wire::S2s(Compression::None, _)) && self.sealer.is_none()
    }

    /// Meters one streaming read operation per minute. Heartbeats ensure that this runs every minute.
    fn count_minute(&mut self) {
        let minute = self.front.back.meters.minute();
        if std::mem::replace(&mut self.counted_minute, minute) != minute {
            self.meter(Meter::READ_STREAMING, 1);
        }
    }

    fn meter(&self, meter: Meter, n: u64) {
        self.front.back.meters.basin((self.basin.0, &self.basin.1), meter, n);
    }

    fn notice_phase(&mut self) {
        match self.front.back.ending.phase() {
            Phase::Serving => {}
            Phase::Draining => {
                if !std::mem::replace(&mut self.told_to_reconnect, true) {
                    self.cursor.heartbeat_now();
                }
            }
            Phase::Ending | Phase::Closing => {
                if !self.over {
                    self.fail(&Failure::from(Unavailable::Draining).into());
                }
            }
        }
    }

    fn encode(&mut self, step: Step) {
        match step {
            Step::Batch(batch, tail, charge) => {
                match self.sealer.as_ref().map(|sealer| sealer.open(&batch)) {
                    None => self.batch(&batch, tail),
                    Some(Ok(opened)) => self.batch(&opened, tail),
                    Some(Err(error)) => self.fail(&error),
                }
                self.held.join(charge);
            }
            Step::Heartbeat(tail) => self.heartbeat(tail),
            Step::End => {
                self.over = true;
                match &mut self.wire {
                    Wire::S2s(..) => {}
                    Wire::Sse(..) => self.pieces.copy(sse::DONE.as_bytes()),
                    Wire::Grpc(responses) => {
                        // A client that received no records gets the tail instead.
                        if let (false, Some(tail)) = (responses.has_records, self.cursor.reached_tail()) {
                            self.pieces.put(grpc::tail_response(tail).framed(&mut responses.compressor).into());
                        }
                    }
                }
            }
            Step::Failed(failure) => self.fail(&failure.into()),
        }
    }

    fn batch(&mut self, batch: &ReadBatch, tail: Option<Position>) {
        self.meter(Meter::READ_BYTES, batch.metered_bytes);
        match &mut self.wire {
            Wire::S2s(compression, compressor) => {
                let tail = tail.map(tail_field).unwrap_or_default();
                let reconnect_advised = self.told_to_reconnect;
                if *compression != Compression::None {
                    let mut parts: Vec<&[u8]> = batch.runs.iter().map(|run| &**run).collect();
                    parts.push(&tail);
                    if let Some(payload) = compressor.compress(&parts) {
                        let flags = Flags { compression: *compression, reconnect_advised };
                        self.pieces.copy(&s2s::frame_header(payload.len(), flags));
                        self.pieces.put(payload.into());
                        return;
                    }
                }
                let len = batch.runs.iter().map(Bytes::len).sum::<usize>() + tail.len();
                self.pieces.copy(&s2s::frame_header(len, Flags { compression: Compression::None, reconnect_advised }));
                for run in &batch.runs {
                    self.pieces.put(run.clone());
                }
                self.pieces.copy(&tail);
            }
            Wire::Sse(format, delivered) => {
                let runs: Vec<&[u8]> = batch.runs.iter().map(|run| &**run).collect();
                match sse::batch(&runs, tail, *format, delivered) {
                    Ok(event) => self.pieces.put(event.into()),
                    Err(failure) => {
                        tracing::error!(error = ?failure, "cannot decode a stored batch");
                        self.fail(&failure.into());
                    }
                }
            }
            Wire::Grpc(responses) => match grpc::batch_response(&batch.runs) {
                Ok(response) => {
                    responses.has_records = true;
                    self.pieces.put(response.framed(&mut responses.compressor).into());
                }
                Err(_) => self.fail(&grpc_damage()),
            },
        }
    }

    fn heartbeat(&mut self, tail: Position) {
        match &mut self.wire {
            Wire::S2s(..) => {
                let payload = tail_field(tail);
                let flags = Flags { compression: Compression::None, reconnect_advised: self.told_to_reconnect };
                self.pieces.copy(&s2s::frame_header(payload.len(), flags));
                self.pieces.copy(&payload);
            }
            Wire::Sse(..) => {
                self.pieces.copy(sse::ping(now_ms(), tail).as_bytes());
            }
            Wire::Grpc(responses) if responses.heartbeats => {
                self.pieces.copy(&grpc::heartbeat_response().framed(&mut responses.compressor));
            }
            Wire::Grpc(_) => {}
        }
    }

    fn fail(&mut self, error: &ApiError) {
        self.over = true;
        let shown = self.place.shown(error);
        match self.wire {
            Wire::S2s(..) => self.pieces.put(s2s::terminal(&shown)),
            Wire::Sse(..) => self.pieces.copy(sse::error(&shown).as_bytes()),
            // gRPC sends the error in trailers.
            Wire::Grpc(_) => {}
        }
        self.ended = Some(error.clone());
    }

    /// Takes the error that ended the session, if any.
    pub(crate) fn take_ended(&mut self) -> Option<ApiError> {
        self.ended.take()
    }
}

/// Logs and returns the error for a stored batch that cannot be decoded.
pub(crate) fn grpc_damage() -> ApiError {
    let what = "cannot decode a stored batch";
    tracing::error!("{what}");
    Failure::Corrupt(what.into()).into()
}
