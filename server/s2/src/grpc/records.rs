//! `RecordService`: unary and streaming appends and reads, and finding a stream's leader.

use std::sync::Arc;

use api::grpc::append::{AppendInput, append_request, append_response};
use api::grpc::read::{read_query, read_response, response_suffix};
use api::grpc::{basin_name, decode, v1};
use api::query::ReadQuery;
use api::{ApiError, Code, Compression, proto};
use bytes::Bytes;
use engine::event::{BasinInfo, StreamSpec, Target};
use model::grant::AccessTarget;
use model::{Operation, StreamName};
use node::audit;
use node::auth::Access;
use node::memory::MemoryCategory;
use node::offload::{JobQueue, offload_if};
use node::shard_client::locate::is_routed;
use node::shard_client::router::{check_not_deleting, stream_spec};
use node::usage::Meter;
use v1::Intent;

use super::append_start::{APPEND_OPERATIONS, AppendStart};
use super::body::GrpcBodyState;
use super::status::CallError;
use super::{CallOutput, GrpcCall};
use crate::append::wire::ack;
use crate::append::worker_hint::worker_hint;
use crate::append::{AppendRequestOptions, append_batch, locate_stream, should_create_stream, stream_config_header};
use crate::read::wire::ReadWire;
use crate::read::{OpenedRead, UnaryRead, open_read, read_unary_batch, start_session};
use crate::request_body::RequestBody;

/// A read request that the client is permitted to make.
struct AuthorizedRead {
    access: Access,
    basin: Arc<BasinInfo>,
    name: StreamName,
    stream_id: u64,
}

impl GrpcCall<'_> {
    pub(super) async fn append(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let queue = JobQueue::Requests(self.access.holder());
        let input = offload_if(proto::has_many_fields(&message), queue, move || append_request(&message)).await?;
        let AppendInput { destination, batch, conditions, writer } = input;
        let services = &self.worker.services;
        let name = self.full_stream_name(&destination.stream)?;
        if services.shard_client.has_peers() {
            services.refresh_metadata(Some(&basin_name(&destination.basin)?)).await?;
        }
        let (access, basin) = self.authorize_call(&APPEND_OPERATIONS, &destination.basin, Some(&name))?;
        let options = AppendRequestOptions::from_headers(self.headers(), &access)?;
        let options = options.for_grpc(destination.stream_id, writer)?;
        let metered_bytes = batch.metered_bytes().into();
        let appended = append_batch(self.worker, self.connection, &basin, &name, &options, batch, conditions).await?;
        let target = self.recent_target(&basin, name, destination.stream_id);
        let leader = services.shard_client.leader_hint(&target);
        let worker = worker_hint(self.worker, target.group, metered_bytes);
        Ok(CallOutput::Message(append_response(&ack(&appended), leader, worker), None))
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
        let UnaryRead { batch, tail: _, latest_tail, charge } =
            read_unary_batch(self.caller_with(&read.access), opened).await?;
        // Check the token again, because the read may have waited for up to a minute.
        read.access.check()?;
        let runs = batch.map(|batch| batch.runs).unwrap_or_default();
        Ok(CallOutput::Message(read_response(&runs, &response_suffix(Some(latest_tail), leader)), Some(charge)))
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
        let tail = self.caller_with(&access).check_tail(&basin, name.clone(), is_routed(self.headers())).await?;
        let leader = self.worker.services.shard_client.leader_hint(&self.recent_target(&basin, name, 0));
        Ok(CallOutput::from_message(&v1::CheckTailResponse { tail: Some(tail.into()), leader }))
    }

    pub(super) async fn locate(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: v1::LocateRequest = decode(message)?;
        let intent = Intent::try_from(request.intent)
            .map_err(|_| ApiError::new(Code::Invalid, format!("unknown intent {}", request.intent)))?;
        let services = &self.worker.services;
        let name = self.full_stream_name(&request.stream)?;
        let (access, basin) =
            self.permit_call(locate_operations(&request.basin, intent), &request.basin, Some(&name))?;
        services.meters.record_basin(basin.id, &basin.name, Meter::operation(Operation::CheckTail), 1);
        check_not_deleting(&basin)?;
        let create = self.stream_to_create(&access, &basin, &name, intent).await?;
        // A client that locates a stream connects to its leader next, so this call must not attract the leader.
        let client = services.shard_client.authorized(&access).routed(true);
        let (stream, tail) = locate_stream(client, services.router.target(&basin, name), create).await?;
        let (leader, replicas) = services.shard_client.replica_addresses(&stream);
        Ok(CallOutput::from_message(&v1::LocateResponse {
            stream_id: stream.public_id(),
            tail: Some(tail.into()),
            leader: leader.unwrap_or_default(),
            replicas,
            cluster_id: self.cluster_id(),
        }))
    }

    pub(super) async fn ping(&self, message: Bytes) -> Result<CallOutput, CallError> {
        let request: v1::PingRequest = decode(message)?;
        let services = &self.worker.services;
        let mut response = v1::PingResponse { cluster_id: self.cluster_id(), nodes: Vec::new() };
        if request.list_nodes {
            services.authenticate(self.headers(), &self.connection.token_cache).await?;
            response.nodes = services.shard_client.node_addresses();
        } else if services.shard_client.is_cut_off() {
            return Err(ApiError::new(Code::Unavailable, "this node has lost contact with its cluster").into());
        }
        Ok(CallOutput::from_message(&response))
    }

    fn cluster_id(&self) -> String {
        let peers = self.worker.services.shard_client.peers();
        peers.map(|peers| peers.initial_cluster.cluster.to_string()).unwrap_or_default()
    }

    /// Returns the target of a stream that this worker has just reached. `stream_id` is its public ID, or 0.
    fn recent_target(&self, basin: &BasinInfo, name: StreamName, stream_id: u64) -> Target {
        let target = self.worker.services.router.target(basin, name);
        self.worker.services.shard_client.cached_stream(&target, stream_id).map_or(target, |stream| stream.target)
    }

    /// Returns the settings with which `Locate` creates a missing stream, if the basin and the client allow that.
    async fn stream_to_create(
        &self,
        access: &Access,
        basin: &BasinInfo,
        name: &StreamName,
        intent: Intent,
    ) -> Result<Option<StreamSpec>, ApiError> {
        let config = stream_config_header(self.headers())?;
        let may_read = || access.permits(Operation::Read, AccessTarget::stream(&basin.name, name));
        let should_create = match intent {
            Intent::Unspecified => false,
            Intent::Append => should_create_stream(basin, name, access),
            Intent::Read => basin.config.create_stream_on_read && may_read(),
        };
        Ok(should_create.then(|| stream_spec(basin, &config)))
    }

    fn authorize_read(&self, message: Bytes) -> Result<(AuthorizedRead, ReadQuery), ApiError> {
        let request: v1::ReadRequest = decode(message)?;
        let name = self.full_stream_name(&request.stream)?;
        let query = read_query(&request)?;
        let (access, basin) = self.authorize_call(&[Operation::Read], &request.basin, Some(&name))?;
        Ok((AuthorizedRead { access, basin, name, stream_id: request.stream_id }, query))
    }

    async fn start_read(
        &self,
        read: &AuthorizedRead,
        query: ReadQuery,
        category: MemoryCategory,
    ) -> Result<OpenedRead, ApiError> {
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

/// Returns the operations of which `Locate` needs one. A denial names the first.
fn locate_operations(basin: &str, intent: Intent) -> &'static [Operation] {
    use Operation::{Append, CheckTail, Fence, Read, Trim};
    match intent {
        // Only a read finds the basin of the audit log.
        _ if basin == audit::BASIN && intent != Intent::Append => &[Read],
        Intent::Unspecified => &[CheckTail, Read, Append, Trim, Fence],
        Intent::Append => &[Append, Trim, Fence, Read, CheckTail],
        Intent::Read => &[Read, CheckTail, Append, Trim, Fence],
    }
}
