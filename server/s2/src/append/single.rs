//! One append or one Locate, as a unary gRPC call or as an entry of a multiplexed append.

mod direct;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::grpc::append::AppendInput;
use api::grpc::v1::{self, Intent};
use api::grpc::{basin_name, stream_name};
use api::proto::group_of_stream;
use api::writer::AppendExtensions;
use api::{ApiError, Code};
use engine::event::{BasinInfo, StreamSpec};
use http::HeaderMap;
use model::grant::AccessTarget;
use model::{BasinName, Failure, GroupId, Operation, StreamName};
use node::append_timing::TimingOptions;
use node::audit;
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::service::Services;
use node::shard_client::router::check_not_deleting;
use node::usage::Meter;
use node::worker::Worker;
use tokio::sync::OnceCell;

use self::direct::DirectAppend;
use super::wire::grpc_ack;
use super::worker_hint::worker_hint;
use super::{
    APPEND_OPERATIONS, Acknowledged, AppendRequestOptions, append_batch, should_create_stream, stream_config_header,
};

/// An authenticated request whose message names its basin and its stream.
#[derive(Clone, Copy)]
pub(crate) struct SingleRequest<'a> {
    pub(crate) worker: &'a Rc<Worker>,
    pub(crate) connection: &'a Rc<ClientConnection>,
    pub(crate) access: &'a Access,
    pub(crate) headers: &'a HeaderMap,
}

/// An append whose names are valid.
pub(crate) struct NamedAppend {
    basin: BasinName,
    stream: StreamName,
    input: AppendInput,
    options: CallerOptions,
}

/// The options that each entry of a multiplexed append has for itself.
#[derive(Clone, Copy)]
pub(crate) struct CallerOptions {
    /// The time at which the client gives up, on the clock of the shards.
    pub(crate) deadline_us: Option<u64>,
    pub(crate) timing: TimingOptions,
}

/// The result of [`SingleRequest::start_append`].
pub(crate) enum StartedAppend {
    /// The append has been sent. Continue with [`SingleRequest::finish_direct`].
    Direct(DirectAppend),
    /// Nothing has happened yet. Continue with [`SingleRequest::append_indirectly`].
    Indirect(Box<NamedAppend>),
}

/// One refresh of the node's metadata, for requests that have arrived together. It costs a quorum round, and any client
/// can cause it by naming a missing basin.
#[derive(Default)]
pub(crate) struct MetadataRefresh(OnceCell<Result<(), Failure>>);

impl MetadataRefresh {
    /// Like [`Services::refresh_metadata`], but refreshes at most once.
    async fn run(&self, services: &Services, basin: &BasinName) -> Result<(), Failure> {
        if services.has_fresh_metadata(basin) {
            return Ok(());
        }
        Box::pin(self.0.get_or_init(|| services.refresh_metadata(None))).await.clone()
    }
}

impl SingleRequest<'_> {
    /// Authorizes, meters and appends one batch, and waits until it is durable.
    pub(crate) async fn append(
        self,
        input: AppendInput,
        options: CallerOptions,
        refresh: &MetadataRefresh,
    ) -> Result<v1::AppendResponse, ApiError> {
        match self.start_append(input, options)? {
            StartedAppend::Direct(append) => self.finish_direct(append).await,
            StartedAppend::Indirect(append) => Box::pin(self.append_indirectly(*append, refresh)).await,
        }
    }

    /// Sends an append to its shard if that needs no waiting.
    pub(crate) fn start_append(self, input: AppendInput, options: CallerOptions) -> Result<StartedAppend, ApiError> {
        let stream = full_stream_name(self.access, &input.destination.stream)?;
        let basin = basin_name(&input.destination.basin)?;
        let append = NamedAppend { basin, stream, input, options };
        match self.direct_generation(&append) {
            Some(generation) => self.start_direct(append, generation).map(StartedAppend::Direct),
            None => Ok(StartedAppend::Indirect(Box::new(append))),
        }
    }

    /// Performs an append that may need fresh metadata, a lookup, encryption or a new stream.
    pub(crate) async fn append_indirectly(
        self,
        append: NamedAppend,
        refresh: &MetadataRefresh,
    ) -> Result<v1::AppendResponse, ApiError> {
        let services = &self.worker.services;
        refresh.run(services, &append.basin).await?;
        let (access, basin) = self.authorize_append(&append)?;
        let CallerOptions { deadline_us, timing } = append.options;
        let NamedAppend { stream, input: AppendInput { destination, batch, conditions, identity }, .. } = append;
        let options = AppendRequestOptions { timing, ..AppendRequestOptions::from_headers(self.headers, &access)? };
        let options = options.called_by(self.connection, deadline_us);
        let options = options.with_extensions(AppendExtensions { stream_id: destination.stream_id, identity })?;
        let metered_bytes = batch.metered_bytes().into();
        let stored = append_batch(self.worker, self.connection, &basin, &stream, &options, batch, conditions).await?;
        let group_of_name = || services.shard_client.recent_group(&services.router.target(&basin, stream));
        Ok(self.response(&stored, group_of_stream(destination.stream_id).unwrap_or_else(group_of_name), metered_bytes))
    }

    /// Checks that the client may append to the stream, and meters the operation. Returns its permissions and basin.
    fn authorize_append(self, append: &NamedAppend) -> Result<(Access, Arc<BasinInfo>), ApiError> {
        let services = &self.worker.services;
        let access = self.access.require_on_names(&APPEND_OPERATIONS, Some(&append.basin), Some(&append.stream))?;
        let basin = services.router.basin_for(&access, &APPEND_OPERATIONS, &append.basin)?;
        services.meters.record_basin(basin.id, &basin.name, Meter::operation(Operation::Append), 1);
        Ok((access, basin))
    }

    /// Returns an acknowledgement, with the hints that lead the client to the node and the worker of `group`.
    fn response(self, acknowledged: &Acknowledged, group: GroupId, metered_bytes: u64) -> v1::AppendResponse {
        let leader = self.worker.services.shard_client.group_leader_hint(group);
        grpc_ack(acknowledged, leader, worker_hint(self.worker, group, metered_bytes))
    }

    /// Returns the ID, the tail and the nodes of a stream, which it creates if the intent and the basin allow that.
    ///
    /// `is_routed` is true for a client that connects to the leader next. Its request must not attract the leader.
    pub(crate) async fn locate(
        self,
        request: v1::LocateRequest,
        is_routed: bool,
        refresh: &MetadataRefresh,
    ) -> Result<v1::LocateResponse, ApiError> {
        let intent = Intent::try_from(request.intent)
            .map_err(|_| ApiError::new(Code::Invalid, format!("unknown intent {}", request.intent)))?;
        let services = &self.worker.services;
        let name = full_stream_name(self.access, &request.stream)?;
        let basin = basin_name(&request.basin)?;
        refresh.run(services, &basin).await?;
        let operations = locate_operations(services, &basin, intent);
        let access = self.access.require_on_names(operations, Some(&basin), Some(&name))?;
        let basin = services.router.basin_for(&access, operations, &basin)?;
        services.meters.record_basin(basin.id, &basin.name, Meter::operation(Operation::CheckTail), 1);
        check_not_deleting(&basin)?;
        let create = self.stream_to_create(&basin, &name, intent).await?;
        if create.is_some() {
            self.connection.check_client_waits().await?;
        }
        let client = services.shard_client.authorized(&access).routed(is_routed);
        let stream = client.locate(services.router.target(&basin, name), create).await?;
        let (leader, replicas) = services.shard_client.replica_addresses(&stream);
        Ok(v1::LocateResponse {
            stream_id: stream.public_id,
            tail: Some(stream.tail.into()),
            leader: leader.unwrap_or_default(),
            replicas,
            cluster_id: services.shard_client.cluster_id(),
        })
    }

    /// Returns the settings with which Locate creates a missing stream, if the basin and the client allow that.
    async fn stream_to_create(
        self,
        basin: &BasinInfo,
        name: &StreamName,
        intent: Intent,
    ) -> Result<Option<StreamSpec>, ApiError> {
        let config = stream_config_header(self.headers)?;
        let may_read = || self.access.permits(Operation::Read, AccessTarget::stream(&basin.name, name));
        let should_create = match intent {
            Intent::Unspecified => false,
            Intent::Append => should_create_stream(basin, name, self.access),
            Intent::Read => basin.config.create_stream_on_read && may_read(),
        };
        if !should_create {
            return Ok(None);
        }
        Ok(self.worker.services.auto_create_spec(basin, name, &config).await?)
    }
}

/// Returns the time at which `timeout` ends, if it starts at `start_us`.
pub(crate) fn deadline_us(start_us: u64, timeout: Duration) -> u64 {
    start_us.saturating_add(timeout.as_micros().try_into().unwrap_or(u64::MAX))
}

/// Parses a stream name from a message and prepends the token's prefix.
pub(crate) fn full_stream_name(access: &Access, name: &str) -> Result<StreamName, ApiError> {
    access.add_stream_prefix(stream_name(name)?).map_err(|error| ApiError::new(Code::Invalid, error.0))
}

/// Returns the operations of which `Locate` needs one. A denial names the first.
fn locate_operations(services: &Services, basin: &BasinName, intent: Intent) -> &'static [Operation] {
    use Operation::{Append, CheckTail, Fence, Read, Trim};
    let is_read_only = basin.as_str() == audit::BASIN || services.router.is_lost_found(basin);
    match intent {
        // Only a read finds the basin of the audit log, and the lost-and-found basin.
        _ if is_read_only && intent != Intent::Append => &[Read],
        Intent::Unspecified => &[CheckTail, Read, Append, Trim, Fence],
        Intent::Append => &[Append, Trim, Fence, Read, CheckTail],
        Intent::Read => &[Read, CheckTail, Append, Trim, Fence],
    }
}
