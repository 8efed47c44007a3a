//! The admin API: the endpoints under `/v1/admin` (docs/reference/admin-api.md,
//! docs/contributors/design/operations.md#the-admin-api).
//!
//! The reports on the cluster and the node must work when they are needed most, so they use neither a Raft group nor a
//! shard queue. Like `/metrics`, they accept the tokens that this node knows, even if it cannot confirm them.

mod cluster_commands;
mod kafka;
mod redaction;
mod schemas;
mod state;

use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use api::ApiError;
use api::admin::{History, HistoryQuery, Identity, NodeSettings, UnhealthyConsumers};
use api::grant::GrantSpec;
use bytes::Bytes;
use cluster::status::history::cluster_history;
use cluster::status::report::{report_as_member, report_standalone};
use http::StatusCode;
use http::header::AUTHORIZATION;
use http::request::Parts;
use model::Operation;
use model::grant::AccessTarget;
use model::limits::LIST_ITEMS_MAX;
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::offload::{JobQueue, offload};
use node::service::Caller;
use node::worker::Worker;
use s2::dispatch::AdminApi;
use s2::operation;
use s2::response::{self, HttpResponse, build_listing, encode};
use s2::route::{AdminRoute, Route};
use telemetry::version;

pub use self::state::AdminState;

impl AdminApi for AdminState {
    fn serve<'a>(
        &'a self,
        worker: &'a Rc<Worker>,
        connection: &'a Rc<ClientConnection>,
        parts: &'a Parts,
        route: AdminRoute<'a>,
        body: &'a [u8],
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, ApiError>> + 'a>> {
        Box::pin(serve(self, worker, connection, parts, route, body))
    }
}

async fn serve(
    admin: &AdminState,
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    route: AdminRoute<'_>,
    body: &[u8],
) -> Result<HttpResponse, ApiError> {
    let authorize = async || {
        let access = authenticate(worker, connection, parts).await?;
        access
            .permit_any(operation::required_operations(&Route::Admin(route), &parts.method), AccessTarget::default())?;
        Ok::<_, ApiError>(access)
    };
    let body = match route {
        AdminRoute::Identity => identity(admin, worker, connection, parts).await?,
        AdminRoute::Cluster => {
            let access = authorize().await?;
            admin.discard_status_below(worker.services.router.cluster_directory().stored_level()).await;
            let status = admin.cluster_status.get(cluster_status(Rc::clone(worker), admin.address)).await;
            redaction::status_for(&access, status).await
        }
        AdminRoute::ClusterCommands => {
            cluster_commands::reject_web_page(parts)?;
            let access = worker.authenticate(&parts.headers, connection).await?;
            cluster_commands::serve(worker, &access, body).await?.into_bytes().into()
        }
        AdminRoute::History => {
            authorize().await?;
            encode(&history(admin, worker, HistoryQuery::parse(parts.uri.query().unwrap_or_default())?).await)
        }
        AdminRoute::Settings => encode(&settings(admin, &authorize().await?)?),
        AdminRoute::UnhealthyConsumers => {
            let access = worker.authenticate(&parts.headers, connection).await?;
            let found = unhealthy_consumers(admin, worker, &access).await?;
            let budget_client = connection.budget_client_for(&access, None);
            build_listing(&budget_client, found.consumers.len(), move || encode(&found)).await?
        }
        AdminRoute::Schema(id) => {
            let access = worker.authenticate(&parts.headers, connection).await?;
            let basin = &admin.kafka_settings.kafka_basin.0;
            let caller = Caller { services: &worker.services, access: &access };
            schemas::serve(admin.schema_registry.as_ref(), basin, caller, id).await?
        }
        AdminRoute::Kafka(route) => return kafka::serve(admin, worker, connection, parts, route, body).await,
    };
    Ok(response::json(StatusCode::OK, body))
}

/// Authenticates a request without a quorum. Only a token that this node does not know causes a metadata refresh.
async fn authenticate(worker: &Worker, connection: &ClientConnection, parts: &Parts) -> Result<Access, ApiError> {
    let services = &worker.services;
    let cache = &connection.token_cache;
    let access = match services.authenticate_locally(&parts.headers, cache).await {
        Ok(access) => access,
        Err(error) => services.authenticate(&parts.headers, cache).await.map_err(|_| error)?,
    };
    worker.admit(&access, connection)?;
    Ok(access)
}

async fn identity(
    admin: &AdminState,
    worker: &Worker,
    connection: &ClientConnection,
    parts: &Parts,
) -> Result<Bytes, ApiError> {
    let auth_required = worker.services.authenticator.is_required();
    let version = version::VERSION.to_owned();
    let anonymous = Identity {
        auth_required,
        version,
        kafka_basin: None,
        has_schema_registry: false,
        principal: None,
        grants: Vec::new(),
        operations: Vec::new(),
        token: None,
    };
    let has_certificate = connection.token_cache.certificate_for(&parts.headers).is_some();
    if auth_required && !parts.headers.contains_key(AUTHORIZATION) && !has_certificate {
        return Ok(encode(&anonymous));
    }
    let access = authenticate(worker, connection, parts).await?;
    let of_node = Identity {
        kafka_basin: admin.kafka_basin.as_ref().filter(|basin| access.includes_basin(basin)).map(ToString::to_string),
        has_schema_registry: admin.schema_registry.is_some(),
        ..anonymous
    };
    // A principal can have thousands of grants.
    Ok(offload(JobQueue::Responses(access.holder()), move || encode(&with_permissions(of_node, &access))).await)
}

fn with_permissions(identity: Identity, access: &Access) -> Identity {
    let operations = Operation::ALL.into_iter().filter(|operation| access.has_operation(*operation));
    Identity {
        principal: access.principal().map(ToString::to_string),
        grants: access.grants().iter().take(LIST_ITEMS_MAX).map(GrantSpec::from).collect(),
        operations: operations.map(|operation| operation.as_str().to_owned()).collect(),
        token: access.token().and_then(|token| serde_json::from_str(&api::json::access_token_info(token)).ok()),
        ..identity
    }
}

async fn cluster_status(worker: Rc<Worker>, address: SocketAddr) -> Bytes {
    let health = &worker.health;
    let router = &worker.services.router;
    encode(&match worker.services.shard_client.peers() {
        None => report_standalone(address.to_string(), health, router),
        Some(peers) => report_as_member(peers, health, router).await,
    })
}

async fn history(admin: &AdminState, worker: &Worker, query: HistoryQuery) -> History {
    let local = Arc::clone(&admin.history);
    let peers = worker.services.shard_client.peers().cloned();
    let previous = admin.cluster_history.latest().await;
    let merged = async move { Arc::new(cluster_history(&local, peers.as_ref(), previous.as_deref()).await) };
    let mut history = History::clone(&*admin.cluster_history.get(merged).await);
    history.points.retain(|point| point.time_ms > query.since_ms);
    history
}

async fn unhealthy_consumers(
    admin: &AdminState,
    worker: &Rc<Worker>,
    access: &Access,
) -> Result<UnhealthyConsumers, ApiError> {
    access.permit_any(&[Operation::AccountMetrics], AccessTarget::default())?;
    let surveyor = Rc::clone(worker);
    let survey = admin.consumer_survey.get(async move { Arc::new(surveyor.services.survey_consumers().await) }).await;
    Ok(Caller { services: &worker.services, access }.unhealthy_consumers(&survey))
}

/// Returns the settings. They name basins and buckets, so a token for some basins may not see them.
fn settings(admin: &AdminState, access: &Access) -> Result<NodeSettings, ApiError> {
    access.authorize(Operation::AccountMetrics, AccessTarget::ALL_BASINS)?;
    let version = version::VERSION.to_owned();
    let commit = version::commit().to_owned();
    Ok(NodeSettings { version, commit, settings: admin.settings.clone() })
}
