//! `StreamService`: unary and streaming appends and reads.

use api::compression::Compressor;
use api::grpc::append::{AppendInput, append_request, append_response};
use api::grpc::frame::OutgoingMessage;
use api::grpc::{decode, read as wire, v1alpha};
use api::status::ErrorBody;
use api::{ApiError, Code, Compression};
use bytes::Bytes;
use engine::event::ReadBatch;
use model::token::Operation;
use node::memory::MemoryCategory;
use node::shard_client::router::check_not_deleting;
use node::usage::Meter;
use v1alpha::{CheckTailRequest, ReadRequest, ReadSessionRequest};

use super::append_start::AppendStart;
use super::body::GrpcBodyState;
use super::status::CallError;
use super::{CallOutput, GrpcCall};
use crate::append::wire::ack;
use crate::append::{AppendRequestOptions, append_batch};
use crate::read::session::{self, GrpcReadEncoder};
use crate::read::{self, UnaryRead, read_unary_batch};
use crate::request_body::RequestBody;

/// An append needs at least one of these operations. Its records determine which ones.
const APPEND_OPERATIONS: [Operation; 3] = [Operation::Append, Operation::Trim, Operation::Fence];

impl GrpcCall<'_> {
    pub(super) async fn check_tail(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: CheckTailRequest = decode(message)?;
        let name = self.full_stream_name(&request.stream)?;
        let (access, basin) = self.authorize_call(&[Operation::CheckTail], Some(&name))?;
        let tail = self.caller_with(&access).check_tail(&basin, name).await?;
        let (next_seq_num, last_timestamp) = (tail.seq_num, tail.timestamp);
        Ok(CallOutput::from_message(&v1alpha::CheckTailResponse { next_seq_num, last_timestamp }))
    }

    pub(super) async fn append(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let AppendInput { stream, batch, conditions } = append_request(message)?;
        let name = self.full_stream_name(&stream)?;
        let (access, basin) = self.authorize_call(&APPEND_OPERATIONS, Some(&name))?;
        let options = AppendRequestOptions::from_headers(self.headers(), &access)?;
        let appended = append_batch(self.worker, self.connection, &basin, &name, &options, batch, conditions).await?;
        Ok(CallOutput::Message(append_response(&ack(&appended)), None))
    }

    /// Starts an append session. The response starts immediately; the first message names the stream.
    pub(super) fn append_session(&self, body: RequestBody, encoding: Compression) -> Result<GrpcBodyState, CallError> {
        // The stream is not known yet. Its permission is checked when the first message arrives.
        let (_, basin) = self.authorize_call(&APPEND_OPERATIONS, None)?;
        AppendRequestOptions::from_headers(self.headers(), &self.access)?;
        check_not_deleting(&basin)?;
        let slot = self.worker.sessions.register(&self.worker.connections, self.connection)?.with_access(&self.access);
        let slot = slot.with_permit(
            self.worker
                .rate_limiter
                .acquire_basin_permit(self.access.principal(), &basin.name)
                .map_err(ApiError::from)?,
        );
        let start = AppendStart::new(self, basin, slot, body, encoding);
        Ok(GrpcBodyState::AppendStarting(Box::new(start)))
    }

    pub(super) async fn read(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: ReadRequest = decode(message)?;
        let (name, query) = wire::read_request(&request)?;
        let name = self.add_stream_prefix(name)?;
        let (access, basin) = self.authorize_call(&[Operation::Read], Some(&name))?;
        let caller = self.caller_with(&access);
        self.worker.services.meters.record_basin(basin.id, &basin.name, Meter::READ_UNARY, 1);
        let budget_client = self.connection.budget_client_for(&access, Some(basin.id));
        let opened = match read::open_read(
            caller,
            self.headers(),
            &basin,
            name,
            query.unary(),
            &budget_client,
            MemoryCategory::Reads,
        )
        .await
        {
            Ok(opened) => opened,
            Err(error) => return Ok(CallOutput::Message(tail_response_or_error(error)?, None)),
        };
        let UnaryRead { batch, tail: _, empty_at_tail, charge } = read_unary_batch(caller, opened).await?;
        let message = match (empty_at_tail, batch) {
            (Some(tail), _) => wire::tail_response(tail),
            (None, batch) => batch_message(batch.as_ref())?,
        };
        Ok(CallOutput::Message(message, Some(charge)))
    }

    pub(super) async fn read_session(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: ReadSessionRequest = decode(message)?;
        let (name, query) = wire::read_session_request(&request)?;
        let name = self.add_stream_prefix(name)?;
        let (access, basin) = self.authorize_call(&[Operation::Read], Some(&name))?;
        let caller = self.caller_with(&access);
        let slot = self.worker.sessions.register(&self.worker.connections, self.connection)?.with_access(&access);
        let permit = self
            .worker
            .rate_limiter
            .acquire_stream_permit(self.access.principal(), &basin.name, &name)
            .map_err(ApiError::from)?;
        let slot = slot.with_permit(permit);
        let budget_client = self.connection.budget_client_for(&access, Some(basin.id));
        let opened = match read::open_read(
            caller,
            self.headers(),
            &basin,
            name,
            query,
            &budget_client,
            MemoryCategory::Sessions,
        )
        .await
        {
            Ok(opened) => opened,
            Err(error) => return Ok(CallOutput::Message(tail_response_or_error(error)?, None)),
        };
        let compressor = Compressor::new(self.compression);
        let responses = GrpcReadEncoder { compressor, heartbeats: request.heartbeats, has_records: false };
        let wire = session::ReadWire::Grpc(responses);
        let session = read::start_session(self.worker, &access, self.connection, &basin, slot, opened, wire);
        Ok(CallOutput::Session(Box::new(session)))
    }

    fn add_stream_prefix(&self, name: model::StreamName) -> Result<model::StreamName, ApiError> {
        self.access.add_stream_prefix(name).map_err(|error| ApiError::new(Code::Invalid, error.0))
    }
}

/// Converts REST's "position not yet written" error into a response that carries the tail, as gRPC requires.
fn tail_response_or_error(error: ApiError) -> Result<OutgoingMessage, ApiError> {
    match error.body {
        ErrorBody::Unwritten(tail) => Ok(wire::tail_response(tail)),
        ErrorBody::Coded(..) | ErrorBody::FencingTokenMismatch(_) | ErrorBody::SeqNumMismatch(_) => Err(error),
    }
}

fn batch_message(batch: Option<&ReadBatch>) -> Result<OutgoingMessage, ApiError> {
    let runs = batch.map_or(&[][..], |batch| &batch.runs);
    wire::batch_response(runs).map_err(|_| session::corrupt_batch_error())
}
