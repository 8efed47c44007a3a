//! `RecordService`: unary and streaming appends and reads, and finding a stream's leader.

use std::sync::Arc;

use api::grpc::append::append_request;
use api::grpc::read::{read_query, read_response, response_suffix};
use api::grpc::{decode, v1};
use api::query::ReadQuery;
use api::{ApiError, Code, Compression, proto};
use bytes::Bytes;
use engine::event::BasinInfo;
use model::grant::AccessTarget;
use model::{Operation, StreamName};
use node::append_timing::TimingOptions;
use node::auth::Access;
use node::memory::MemoryCategory;
use node::offload::{JobQueue, offload_if};
use node::shard_client::locate::is_routed;
use node::usage::Meter;
use tokio::time::Instant;

use super::append_start::AppendStart;
use super::body::GrpcBodyState;
use super::rpc::Rpc;
use super::status::CallError;
use super::{CallOutput, GrpcCall};
use crate::append::single::{CallerOptions, MetadataRefresh, SingleRequest, deadline_us};
use crate::append::{APPEND_OPERATIONS, AppendRequestOptions};
use crate::read::wire::ReadWire;
use crate::read::{
    OpenedRead, UnaryRead, check_may_create, creates_stream, open_read, read_unary_batch, start_session,
};
use crate::request_body::RequestBody;

/// A read request that the client is permitted to make.
struct AuthorizedRead {
    access: Access,
    basin: Arc<BasinInfo>,
    name: StreamName,
    stream_id: u64,
}

impl GrpcCall<'_> {
    /// Handles `Append` or `AppendOnce`.
    pub(super) async fn append(&self, rpc: Rpc, message: Bytes) -> Result<CallOutput, CallError> {
        let queue = JobQueue::Requests(self.access.holder());
        let input = offload_if(proto::has_many_fields(&message), queue, move || append_request(&message)).await?;
        if rpc == Rpc::AppendOnce && input.identity.key.is_none() {
            let reason = "AppendOnce needs an `idempotency_key`, without which a retry would store the records again";
            return Err(ApiError::new(Code::Invalid, reason).into());
        }
        let timeout = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let deadline_us = timeout.map(|timeout| deadline_us(self.worker.services.shard_client.now_us(), timeout));
        let options = CallerOptions { deadline_us, timing: TimingOptions::from_headers(self.headers()) };
        let response = self.single_request().append(input, options, &MetadataRefresh::default()).await?;
        Ok(CallOutput::from_message(&response))
    }

    /// Starts an append session. The response starts immediately; the first message names the basin and the stream.
    pub(super) fn append_session(&self, body: RequestBody, encoding: Compression) -> Result<GrpcBodyState, CallError> {
        // The permission on the stream is checked when the first message arrives.
        self.access.permit_any(&APPEND_OPERATIONS, AccessTarget::default())?;
        AppendRequestOptions::from_headers(self.headers(), &self.access)?;
        let slot = self.worker.sessions.register(&self.worker.connections, self.connection, &self.access)?;
        let permit = self.worker.rate_limiter.acquire_principal_permit(&self.access);
        let slot = slot.with_permit(permit.map_err(ApiError::from)?);
        Ok(GrpcBodyState::AppendStarting(Box::new(AppendStart::new(self, slot, body, encoding))))
    }

    pub(super) async fn read(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let (read, query) = self.authorize_read(message)?;
        let services = &self.worker.services;
        services.meters.record_basin(read.basin.id, &read.basin.name, Meter::READ_UNARY, 1);
        let opened = self.start_read(&read, query.unary(), MemoryCategory::Reads).await?;
        let leader = services.shard_client.leader_hint(opened.target());
        let UnaryRead { batch, tail: _, is_incomplete, latest_tail, charge } =
            read_unary_batch(self.caller_with(&read.access), self.connection, opened).await?;
        // Check the token again, because the read may have waited for up to a minute.
        read.access.check()?;
        let runs = batch.map(|batch| batch.runs).unwrap_or_default();
        let message = read_response(&runs, &response_suffix(Some(latest_tail), leader));
        Ok(if is_incomplete {
            CallOutput::IncompleteRead(message, charge)
        } else {
            CallOutput::Message(message, Some(charge))
        })
    }

    pub(super) async fn read_session(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let (read, query) = self.authorize_read(message)?;
        let worker = self.worker;
        let AuthorizedRead { access, basin, name, .. } = &read;
        let slot = worker.sessions.register(&worker.connections, self.connection, access)?;
        let permit = worker.rate_limiter.acquire_stream_permit(access, &basin.name, name);
        let slot = slot.with_permit(permit.map_err(ApiError::from)?);
        let opened = self.start_read(&read, query, MemoryCategory::Sessions).await?;
        let leader = worker.services.shard_client.leader_hint(opened.target());
        let wire = ReadWire::Grpc(self.compression, leader);
        Ok(CallOutput::Session(Box::new(start_session(worker, access, self.connection, basin, slot, opened, wire))))
    }

    pub(super) async fn check_tail(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: v1::CheckTailRequest = decode(message)?;
        let name = self.full_stream_name(&request.stream)?;
        let (access, basin) = self.authorize_call(&[Operation::CheckTail], &request.basin, Some(&name))?;
        check_may_create(self.connection, &basin).await?;
        let may_create = creates_stream(&basin, self.headers());
        let caller = self.caller_with(&access);
        let tail = caller.check_tail(&basin, name.clone(), may_create, is_routed(self.headers())).await?;
        let leader = self.worker.services.shard_client.leader_hint(&self.worker.services.router.target(&basin, name));
        Ok(CallOutput::from_message(&v1::CheckTailResponse { tail: Some(tail.into()), leader }))
    }

    pub(super) async fn locate(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let location = self.single_request().locate(decode(message)?, true, &MetadataRefresh::default()).await?;
        Ok(CallOutput::from_message(&location))
    }

    pub(super) async fn ping(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: v1::PingRequest = decode(message)?;
        let services = &self.worker.services;
        let mut response = v1::PingResponse {
            cluster_id: services.shard_client.cluster_id(),
            nodes: Vec::new(),
            feature_level: services.feature_level().0,
        };
        if request.list_nodes {
            services.authenticate(self.headers(), &self.connection.token_cache).await?;
            response.nodes = services.shard_client.node_addresses();
        } else if services.shard_client.is_cut_off() {
            return Err(ApiError::new(Code::Unavailable, "this node has lost contact with its cluster").into());
        }
        Ok(CallOutput::from_message(&response))
    }

    pub(super) fn single_request(&self) -> SingleRequest<'_> {
        SingleRequest {
            worker: self.worker,
            connection: self.connection,
            access: &self.access,
            headers: self.headers(),
        }
    }

    fn authorize_read(&self, message: Bytes) -> Result<(AuthorizedRead, ReadQuery), ApiError> {
        let request: v1::ReadRequest = decode(message)?;
        let name = self.full_stream_name(&request.stream)?;
        let fail_on_gap = self.headers().get("millrace-fail-on-gap").is_some_and(|value| value == "1");
        let query = read_query(&request, fail_on_gap)?;
        let (access, basin) = self.authorize_call(&[Operation::Read], &request.basin, Some(&name))?;
        Ok((AuthorizedRead { access, basin, name, stream_id: request.stream_id }, query))
    }

    async fn start_read(
        &self,
        read: &AuthorizedRead,
        query: ReadQuery,
        category: MemoryCategory,
    ) -> Result<OpenedRead, ApiError> {
        check_may_create(self.connection, &read.basin).await?;
        let caller = self.caller_with(&read.access);
        let mut target = caller.services.router.target(&read.basin, read.name.clone());
        if read.stream_id != 0 {
            let client = caller.shard_client().routed(is_routed(self.headers()));
            target = client.resolve_id(target, read.stream_id).await?.target;
        }
        let budget_client = self.connection.budget_client_for(&read.access, Some(read.basin.id));
        open_read(caller, self.headers(), &read.basin, target, query, &budget_client, category).await
    }
}
