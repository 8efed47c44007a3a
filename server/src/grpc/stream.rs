//! `StreamService`: unary and streaming appends and reads.

use api::compression::Compressor;
use api::grpc::append::{AppendInput, append_request, append_response};
use api::grpc::frame::Outgoing;
use api::grpc::{decode, read as wire, v1alpha};
use api::status::ErrorBody;
use api::{ApiError, Code, Compression};
use bytes::Bytes;
use engine::event::ReadBatch;
use model::token::Operation;
use v1alpha::{CheckTailRequest, ReadRequest, ReadSessionRequest};

use super::body::Kind;
use super::opening::Opening;
use super::refused::Refused;
use super::{Call, Reply};
use crate::http::append::{Opening as Conditions, append_batch};
use crate::http::append_wire::ack;
use crate::http::inflow::Inflow;
use crate::http::ledger::Purpose;
use crate::http::read::{self, Found, first_batch};
use crate::http::read_session::{self, Responses};
use crate::meters::Meter;
use crate::router::not_deleting;

/// An append needs at least one of these operations. Its records determine which ones.
const APPENDS: [Operation; 3] = [Operation::Append, Operation::Trim, Operation::Fence];

impl Call<'_> {
    pub(super) async fn check_tail(&self, message: Bytes) -> Result<Reply, Refused> {
        let request: CheckTailRequest = decode(message)?;
        let name = self.stream(&request.stream)?;
        let basin = self.basin(&[Operation::CheckTail], Some(&name))?;
        let tail = self.caller().check_tail(&basin, name).await?;
        let (next_seq_num, last_timestamp) = (tail.seq_num, tail.timestamp);
        Ok(Reply::of(&v1alpha::CheckTailResponse { next_seq_num, last_timestamp }))
    }

    pub(super) async fn append(&self, message: Bytes) -> Result<Reply, Refused> {
        let AppendInput { stream, batch, conditions } = append_request(message)?;
        let name = self.stream(&stream)?;
        let basin = self.basin(&APPENDS, Some(&name))?;
        let opening = Conditions::of(self.headers(), &self.access)?;
        let stream = (basin, name);
        let appended = append_batch(self.front, self.connection, &stream, &opening, (batch, conditions)).await?;
        Ok(Reply::Message(append_response(&ack(&appended)), None))
    }

    /// Starts an append session. The response starts immediately; the first message names the stream.
    pub(super) fn append_session(&self, body: Inflow, encoding: Compression) -> Result<Kind, Refused> {
        // The stream is not known yet. Its permission is checked when the first message arrives.
        let basin = self.basin(&APPENDS, None)?;
        Conditions::of(self.headers(), &self.access)?;
        not_deleting(&basin)?;
        let place = self.front.sessions.enter(&self.front.watch, self.connection)?.guarded(&self.access);
        let place =
            place.seated(self.front.limits.seat_in(self.access.token_id(), &basin.name).map_err(ApiError::from)?);
        let whose = (self.front, self.connection);
        let opening = Opening::new(whose, self.headers(), &self.access, basin, place, (body, encoding));
        Ok(Kind::Opening(Box::new(opening)))
    }

    pub(super) async fn read(&self, message: Bytes) -> Result<Reply, Refused> {
        let request: ReadRequest = decode(message)?;
        let (name, query) = wire::read_request(&request)?;
        let name = self.whole_name(name)?;
        let basin = self.basin(&[Operation::Read], Some(&name))?;
        self.front.back.meters.basin((basin.id, &basin.name), Meter::READ_UNARY, 1);
        let party = self.connection.party(&self.access, Some(basin.id));
        let whose = (&party, Purpose::Reads);
        let opened = match read::open(self.caller(), self.headers(), &basin, name, query.unary(), whose).await {
            Ok(opened) => opened,
            Err(error) => return Ok(Reply::Message(at_tail(error)?, None)),
        };
        let Found { batch, tail: _, nothing_before, charge } = first_batch(self.caller(), opened).await?;
        let message = match (nothing_before, batch) {
            (Some(tail), _) => wire::tail_response(tail),
            (None, batch) => batch_message(batch.as_ref())?,
        };
        Ok(Reply::Message(message, Some(charge)))
    }

    pub(super) async fn read_session(&self, message: Bytes) -> Result<Reply, Refused> {
        let request: ReadSessionRequest = decode(message)?;
        let (name, query) = wire::read_session_request(&request)?;
        let name = self.whole_name(name)?;
        let basin = self.basin(&[Operation::Read], Some(&name))?;
        let place = self.front.sessions.enter(&self.front.watch, self.connection)?.guarded(&self.access);
        let seat = self.front.limits.seat_for(self.access.token_id(), &basin.name, &name).map_err(ApiError::from)?;
        let place = place.seated(seat);
        let party = self.connection.party(&self.access, Some(basin.id));
        let whose = (&party, Purpose::Sessions);
        let opened = match read::open(self.caller(), self.headers(), &basin, name, query, whose).await {
            Ok(opened) => opened,
            Err(error) => return Ok(Reply::Message(at_tail(error)?, None)),
        };
        let compressor = Compressor::new(self.compression);
        let responses = Responses { compressor, heartbeats: request.heartbeats, has_records: false };
        let wire = read_session::Wire::Grpc(responses);
        let session = read::session((self.front, &self.access), self.connection, &basin, (place, opened), wire);
        Ok(Reply::Session(Box::new(session)))
    }

    fn whole_name(&self, name: model::StreamName) -> Result<model::StreamName, ApiError> {
        self.access.stream_in(name).map_err(|error| ApiError::new(Code::Invalid, error.0))
    }
}

/// Converts REST's "position not yet written" error into a response that carries the tail, as gRPC requires.
fn at_tail(error: ApiError) -> Result<Outgoing, ApiError> {
    match error.body {
        ErrorBody::Unwritten(tail) => Ok(wire::tail_response(tail)),
        ErrorBody::Coded(..) | ErrorBody::FencingTokenMismatch(_) | ErrorBody::SeqNumMismatch(_) => Err(error),
    }
}

fn batch_message(batch: Option<&ReadBatch>) -> Result<Outgoing, ApiError> {
    let runs = batch.map_or(&[][..], |batch| &batch.runs);
    wire::batch_response(runs).map_err(|_| read_session::grpc_damage())
}
