//! Request dispatch: routes each request to its handler and applies the processing common to all responses.

use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use api::{ApiError, Code, negotiate};
use bytes::Bytes;
use engine::event::BasinInfo;
use http::header::{ACCEPT_ENCODING, CONNECTION, CONTENT_ENCODING, EXPECT};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use model::token::AccessTarget;
use model::{BasinName, Failure, Holder, StreamName, Unavailable};
use node::auth::Access;
use node::connection::timeouts::{ClientConnection, OpenRequest};
use node::health::caught_up::{CaughtUpCheck, CaughtUpScope};
use node::memory::{Charge, MemoryCategory, memory_busy_error};
use node::offload::{JobQueue, offload};
use node::service::Caller;
use node::shard_client::router::Router;
use node::shutdown_phase::ShutdownPhase;
use node::time_slice::pace_appends;
use node::usage::Meter;
use node::worker::Worker;
use telemetry::metrics::page::{self, Exporter};
use telemetry::metrics::routes::UNKNOWN_ROW;
use telemetry::stalls::{self, RequestKind};

use crate::append::single::SingleRequest;
use crate::grpc::control::HttpRoutes;
use crate::grpc::tonic_services::TonicServices;
use crate::http::control::{ControlRequest, basin_name, stream_name};
use crate::http::{admin_body, append, append_many, backup, lease, openapi, read, restore, root, subscription};
use crate::limits::{
    BodyContent, BodyLimit, BufferedBody, COMMIT_BYTES_MAX, CONTROL_BYTES_MAX, DRAIN_BYTES_MAX, discard_body,
    head_bytes, read_body,
};
use crate::read::check_may_create;
use crate::request_body::RequestBody;
use crate::response::{self, FEATURE_LEVEL, HttpResponse, header};
use crate::route::{AdminRoute, Route, SystemRoute};
use crate::{grpc, operation};

/// The state that a worker needs to route HTTP and gRPC requests.
pub struct Dispatcher {
    /// The state that all protocols share.
    pub worker: Rc<Worker>,
    /// The gRPC health and reflection services.
    pub tonic_services: Rc<TonicServices>,
    /// Serves `/v1/admin`.
    pub admin: Arc<dyn AdminApi>,
    /// Renders the `/metrics` page for all workers.
    pub exporter: Arc<Exporter>,
    /// If true, `/metrics` requires no token.
    pub metrics_no_auth: bool,
    /// If true, only the health checks and `/metrics` exist.
    pub is_monitoring_port: bool,
    /// Runs the check behind `/caughtupz`.
    pub caught_up: CaughtUpCheck,
}

/// The admin API. It reports on Kafka and on the cluster, which this crate does not depend on.
pub trait AdminApi {
    /// Authorizes and serves a request.
    fn serve<'a>(
        &'a self,
        worker: &'a Rc<Worker>,
        connection: &'a Rc<ClientConnection>,
        parts: &'a Parts,
        route: AdminRoute<'a>,
        body: &'a [u8],
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, ApiError>> + 'a>>;
}

impl HttpRoutes for Dispatcher {
    fn serve_route<'a>(
        &'a self,
        connection: &'a Rc<ClientConnection>,
        parts: &'a Parts,
        body: RequestBody,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, ApiError>> + 'a>> {
        Box::pin(async move { route_request(self, connection, parts, body).await.1.map(|(_, response)| response) })
    }
}

/// Handles one request.
///
/// # Errors
/// Never fails; errors become responses.
pub(crate) async fn serve(
    dispatcher: Rc<Dispatcher>,
    connection: Rc<ClientConnection>,
    request: http::Request<Incoming>,
) -> Result<HttpResponse, Infallible> {
    let worker = &dispatcher.worker;
    let mut open = OpenRequest::new(&worker.connections, &connection);
    let started_us = worker.services.shard_client.now_us();
    let elapsed_us = || worker.services.shard_client.now_us().saturating_sub(started_us);
    let (mut parts, body) = request.into_parts();
    // Handle HEAD as GET, and remove the response body at the end.
    let is_head = parts.method == Method::HEAD;
    if is_head {
        parts.method = Method::GET;
    }
    let body = RequestBody::new(body, &connection);
    let head_bytes = head_bytes(&parts);
    let _head = (head_bytes > SMALL_HEAD_BYTES).then(|| charge_head(&connection, head_bytes));
    if head_bytes >= HEAD_BYTES_MAX as usize {
        discard_body(body);
        let mut response = response::head_too_large();
        if parts.version < Version::HTTP_2 {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let _is_small = response.body_mut().try_charge(&connection.budget_client);
        worker.metrics.record_request(UNKNOWN_ROW, response.status().as_u16(), elapsed_us());
        return Ok(response.map(|payload| payload.with_request(open)));
    }
    // One poll of an HTTP/1.1 connection can serve many pipelined requests.
    pace_appends().await;
    let admitted = open.admit().await;
    if grpc::is_call(&parts) && !dispatcher.is_monitoring_port {
        let (row, status, response) = match admitted {
            Ok(()) => grpc::serve(worker, &dispatcher.tonic_services, &*dispatcher, &connection, &parts, body).await,
            Err(error) => grpc::reject_call(&parts, body, error),
        };
        if worker.services.shutdown.phase() > ShutdownPhase::Serving {
            connection.sent_draining.set(status == StatusCode::SERVICE_UNAVAILABLE.as_u16());
        }
        worker.metrics.record_request(row, status, elapsed_us());
        tracing::debug!(path = parts.uri.path(), status, "gRPC call handled");
        return Ok(response.map(|payload| payload.with_request(open)));
    }
    let ends_connection = body.size_hint().lower() > DRAIN_BYTES_MAX as u64;
    let (row, result) = match (admitted, expects_continue(&parts, &body)) {
        (Err(error), _) => {
            discard_body(body);
            (UNKNOWN_ROW, Err(error))
        }
        (Ok(()), false) => route_request(&dispatcher, &connection, &parts, body).await,
        (Ok(()), true) => {
            let body_arrived = body.arrival_flag();
            tokio::select! {
                result = route_request(&dispatcher, &connection, &parts, body) => result,
                () = connection.wait_for_silence(&body_arrived) => (UNKNOWN_ROW, Ok((None, response::expectation_failed()))),
            }
        }
    };
    let (row, mut response) = match result {
        Ok((row_override, response)) => (row_override.unwrap_or(row), response),
        Err(error) => (row, response::error(&error)),
    };
    // A session has a row of its own.
    stalls::set_request(RequestKind::Route(row));
    if !response.body_mut().try_charge(&connection.budget_client) {
        response = response::error(&memory_busy_error());
        let _is_small = response.body_mut().try_charge(&connection.budget_client);
    }
    response::compress(&mut response, response::requested_encodings(&parts.headers)).await;
    if let Some(origin) = worker.origin_policy.cors_origin(&parts) {
        response::allow_origin(&mut response, origin.clone());
    }
    if is_head {
        response = response::without_body(response);
    }
    if (ends_connection || worker.health.tier().halt().is_some()) && parts.version < Version::HTTP_2 {
        // The body is too large to read and discard, or the next connection may reach a site that is not halted.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if worker.services.shutdown.phase() > ShutdownPhase::Serving {
        connection.sent_draining.set(response.status() == StatusCode::SERVICE_UNAVAILABLE);
        if parts.version < Version::HTTP_2 {
            // Force a new connection for the next request, which may reach another server. HTTP/2 has no such header.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }
    worker.metrics.record_request(row, response.status().as_u16(), elapsed_us());
    tracing::debug!(method = %parts.method, path = parts.uri.path(), status = response.status().as_u16(), "request handled");
    Ok(response.map(|payload| payload.with_request(open)))
}

/// A response, plus its metrics row if the route alone does not determine the row.
type RouteResult = Result<(Option<usize>, HttpResponse), ApiError>;

async fn route_request(
    dispatcher: &Dispatcher,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
) -> (usize, RouteResult) {
    let worker = &dispatcher.worker;
    let plain = |response| Ok((None, response));
    let is_monitoring = |route: &Route<'_>| matches!(route, Route::System(route) if route.is_monitoring());
    let route = Route::of_request(&parts.method, parts.uri.path())
        .filter(|route| !dispatcher.is_monitoring_port || is_monitoring(route));
    let Some(route) = route else {
        discard_body(body);
        let admitted = worker.origin_policy.check(parts);
        return (UNKNOWN_ROW, admitted.and_then(|()| plain(response::no_such_route())));
    };
    let row = route.metrics_row(&parts.method);
    stalls::set_request(RequestKind::Route(row));
    if let Err(error) = worker.origin_policy.check(parts) {
        discard_body(body);
        return (row, Err(error));
    }
    if parts.method == Method::OPTIONS
        && worker.origin_policy.cors_origin(parts).is_some()
        && let Some(preflight) = response::preflight(&parts.headers)
    {
        return (row, plain(preflight));
    }
    if !route.allows(parts.method.as_str()) {
        discard_body(body);
        return (row, plain(response::method_not_allowed(route.allowed_methods())));
    }
    let is_draining = worker.services.shutdown.phase() > ShutdownPhase::Serving;
    let result = match route {
        Route::System(route) => {
            discard_body(body);
            Box::pin(serve_system_route(dispatcher, connection, parts, route)).await.map(|response| (None, response))
        }
        _ if is_draining => {
            discard_body(body);
            Err(Failure::from(Unavailable::Draining).into())
        }
        Route::Admin(route) if admin_body::has_body(&parts.method) => {
            match Box::pin(admin_body::read(worker, connection, parts, body)).await {
                Ok(body) => dispatcher.admin.serve(worker, connection, parts, route, &body.bytes).await.and_then(plain),
                Err(error) => Err(error),
            }
        }
        Route::Admin(route) => {
            discard_body(body);
            dispatcher.admin.serve(worker, connection, parts, route, &[]).await.and_then(plain)
        }
        // Each entry is authorized by itself.
        Route::AppendMany => match worker.authenticate(&parts.headers, connection).await {
            Ok(access) => {
                let request = SingleRequest { worker, connection, access: &access, headers: &parts.headers };
                append_many::serve(request, body).await.and_then(plain)
            }
            Err(error) => {
                discard_body(body);
                Err(error)
            }
        },
        Route::Backup => {
            Box::pin(backup::serve(worker, connection, parts, body)).await.map(|response| (None, response))
        }
        Route::Basins
        | Route::Basin(_)
        | Route::Streams
        | Route::Stream(_)
        | Route::Records(_)
        | Route::Tail(_)
        | Route::Lease(_)
        | Route::LegacyAppend(..)
        | Route::AccessTokens
        | Route::AccessToken(_)
        | Route::Grants
        | Route::Grant(_)
        | Route::NetworkPolicies
        | Route::NetworkPolicy(_)
        | Route::Description(_)
        | Route::Incarnation(..)
        | Route::Locate(_)
        | Route::ClearEpoch(_)
        | Route::Usage(..)
        | Route::RateLimits
        | Route::Locations
        | Route::Restore
        | Route::Consumers
        | Route::Consumer(_)
        | Route::ConsumerCommit(_)
        | Route::ConsumerStreams(_)
        | Route::ConsumerSeek(_)
        | Route::Subscription
        | Route::DefaultLocation => match authenticate(worker, connection, parts, &route).await {
            Ok(access) => serve_v1(worker, connection, parts, body, route, &access).await.map_err(|mut error| {
                access.strip_prefix_from_error(&mut error);
                error
            }),
            Err(error) => {
                discard_body(body);
                Err(error)
            }
        },
    };
    (row, result)
}

/// Authenticates a request. A revocation frees the shares that a token has with its issuer, so it needs none of them.
async fn authenticate(
    worker: &Worker,
    connection: &ClientConnection,
    parts: &Parts,
    route: &Route<'_>,
) -> Result<Access, ApiError> {
    let access = worker.services.authenticate(&parts.headers, &connection.token_cache).await?;
    // A connection beyond its share still closes after this request.
    let admitted = worker.admit(&access, connection);
    let is_revocation = matches!(route, Route::AccessToken(_));
    if is_revocation { Ok(access) } else { admitted.map(|()| access) }
}

/// Serves a `/v1` route for an authenticated client.
async fn serve_v1(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
    route: Route<'_>,
    access: &Access,
) -> RouteResult {
    let (permitted, names) = match authorize_names(access, parts, &route) {
        Ok((permitted, names)) => (permitted, Ok(names)),
        Err(error) => (access.clone(), Err(error)),
    };
    let access = &permitted;
    if worker.services.shard_client.has_peers()
        && let Ok(names) = &names
    {
        let is_basin_route = matches!(route, Route::Basins | Route::Basin(_));
        if let Err(error) = worker.services.refresh_metadata(names.basin.as_ref().filter(|_| !is_basin_route)).await {
            discard_body(body);
            return Err(error.into());
        }
    }
    match route {
        Route::Records(_) => {
            let stream = resolve_stream(worker, parts, route, names, access);
            serve_records(worker, connection, parts, body, stream, access).await
        }
        Route::LegacyAppend(..) => {
            // With open access the basin is created on demand, so that the very first append works without setup.
            let named_basin = names.as_ref().ok().and_then(|names| names.basin.clone());
            let missing = named_basin.filter(|name| access.is_open() && worker.services.router.basin(name).is_none());
            if let Err(error) = names {
                discard_body(body);
                return Err(error);
            }
            let locate = || resolve_stream(worker, parts, route, names, access);
            append::legacy_append(worker, connection, parts, body, missing, locate, access)
                .await
                .map(|response| (None, response))
        }
        Route::Restore => {
            let basin = names.map(|names| names.basin.expect("the route has a basin"));
            Box::pin(restore::serve(worker, connection, body, basin, access)).await.map(|response| (None, response))
        }
        Route::Subscription => {
            discard_body(body);
            let basin = worker.services.router.basin_named(&names?.basin.expect("the route has a basin"))?;
            let session = Box::pin(subscription::subscribe(worker, connection, parts, &basin, access));
            session.await.map(|response| (None, response))
        }
        Route::Tail(_) => {
            discard_body(body);
            let (basin, stream) = resolve_stream(worker, parts, route, names, access)?;
            check_may_create(connection, &basin).await?;
            read::check_tail(Caller { services: &worker.services, access }, parts, &basin, stream)
                .await
                .map(|response| (None, response))
        }
        Route::Basins
        | Route::Basin(_)
        | Route::Streams
        | Route::Stream(_)
        | Route::Lease(_)
        | Route::AccessTokens
        | Route::AccessToken(_)
        | Route::Grants
        | Route::Grant(_)
        | Route::NetworkPolicies
        | Route::NetworkPolicy(_)
        | Route::Description(_)
        | Route::Incarnation(..)
        | Route::Locate(_)
        | Route::ClearEpoch(_)
        | Route::Usage(..)
        | Route::RateLimits
        | Route::Locations
        | Route::Consumers
        | Route::Consumer(_)
        | Route::ConsumerCommit(_)
        | Route::ConsumerStreams(_)
        | Route::ConsumerSeek(_)
        | Route::DefaultLocation => serve_control_plane(worker, connection, parts, body, route, names, access)
            .await
            .map(|response| (None, response)),
        Route::Backup | Route::AppendMany => unreachable!("the caller handles backups and multiplexed appends"),
        Route::System(_) | Route::Admin(_) => {
            unreachable!("the caller handles routes outside the S2 API")
        }
    }
}

/// The basin and stream named by a request's path and headers. The stream name includes the token's prefix.
#[derive(Default)]
struct ResourceNames {
    basin: Option<BasinName>,
    stream: Option<StreamName>,
}

/// Extracts the resource names of a REST request and checks the permission for its operation on them.
///
/// This is the only place that knows the operation, basin and stream of a REST request. Names in the body are checked
/// by the handler that parses the body. The returned handle ends the request if it loses the permission.
fn authorize_names(access: &Access, parts: &Parts, route: &Route<'_>) -> Result<(Access, ResourceNames), ApiError> {
    let stream = |segment: &str| {
        access.add_stream_prefix(stream_name(segment)?).map_err(|e| ApiError::new(Code::BadPath, e.0)).map(Some)
    };
    let header =
        || Router::basin_name(&parts.headers, parts.uri.authority().map(http::uri::Authority::as_str)).map(Some);
    let names = match route {
        Route::Records(segment)
        | Route::Tail(segment)
        | Route::Stream(segment)
        | Route::Lease(segment)
        | Route::Locate(segment)
        | Route::ClearEpoch(segment)
        | Route::Incarnation(segment, _)
        | Route::Description(segment) => {
            let stream = stream(segment)?;
            ResourceNames { basin: header()?, stream }
        }
        Route::Streams
        | Route::Restore
        | Route::Consumers
        | Route::Consumer(_)
        | Route::ConsumerCommit(_)
        | Route::ConsumerStreams(_)
        | Route::ConsumerSeek(_)
        | Route::Subscription => ResourceNames { basin: header()?, stream: None },
        Route::Basin(segment) | Route::Usage(Some(segment), None) => {
            ResourceNames { basin: Some(basin_name(segment)?), stream: None }
        }
        Route::Usage(Some(basin), Some(segment)) | Route::LegacyAppend(basin, segment) => {
            ResourceNames { basin: Some(basin_name(basin)?), stream: stream(segment)? }
        }
        Route::Basins
        | Route::Backup
        | Route::AppendMany
        | Route::AccessTokens
        | Route::AccessToken(_)
        | Route::Grants
        | Route::Grant(_)
        | Route::NetworkPolicies
        | Route::NetworkPolicy(_)
        | Route::Usage(None, _)
        | Route::RateLimits
        | Route::Locations
        | Route::DefaultLocation
        | Route::Admin(_)
        | Route::System(_) => ResourceNames::default(),
    };
    let on = AccessTarget::of(names.basin.as_ref(), names.stream.as_ref());
    let operations = operation::required_operations(route, &parts.method);
    let permitted = access.require_on_names(operations, names.basin.as_ref(), names.stream.as_ref())?;
    operation::additional_operation(route, &parts.method)
        .map_or(Ok(()), |operation| access.authorize(operation, on))?;
    Ok((permitted, names))
}

/// Resolves the basin and stream of a request, and meters the request for the basin.
fn resolve_stream(
    worker: &Worker,
    parts: &Parts,
    route: Route<'_>,
    names: Result<ResourceNames, ApiError>,
    access: &Access,
) -> Result<(Arc<BasinInfo>, StreamName), ApiError> {
    let ResourceNames { basin, stream } = names?;
    let basin = basin.expect("the route has a basin");
    let stream = stream.expect("the route has a stream");
    let operations = operation::required_operations(&route, &parts.method);
    let basin = worker.services.router.basin_for(access, operations, &basin)?;
    worker.services.meters.record_basin(basin.id, &basin.name, Meter::operation(operations[0]), 1);
    Ok((basin, stream))
}

/// Serves the routes that describe the server itself: root page, health, metrics and OpenAPI.
async fn serve_system_route(
    dispatcher: &Dispatcher,
    connection: &ClientConnection,
    parts: &Parts,
    route: SystemRoute,
) -> Result<HttpResponse, ApiError> {
    let worker = &dispatcher.worker;
    let text = |body: String| response::full(StatusCode::OK, "text/plain", body);
    let unavailable = |body: String| response::full(StatusCode::SERVICE_UNAVAILABLE, "text/plain", body);
    Ok(match route {
        SystemRoute::Root => root::respond(&worker.services.authenticator, connection, parts).await,
        SystemRoute::Health | SystemRoute::Ready | SystemRoute::CaughtUp
            if worker.services.shutdown.phase() > ShutdownPhase::Serving =>
        {
            unavailable("the server is draining\n".to_owned())
        }
        SystemRoute::Health | SystemRoute::Ready => {
            let conditions: String = worker.health.conditions().into_iter().map(|line| format!("\n{line}")).collect();
            let mut response = match worker.health.readiness.check() {
                Ok(()) => text(format!("OK{conditions}")),
                Err(reason) => unavailable(format!("{reason}{conditions}\n")),
            };
            if route == SystemRoute::Health {
                response.headers_mut().insert(FEATURE_LEVEL, worker.services.feature_level().0.into());
            }
            response
        }
        SystemRoute::CaughtUp => {
            let scope = CaughtUpScope::from_query(parts.uri.query())?;
            let services = &worker.services;
            match dispatcher.caught_up.check(scope, &services.shard_client, &services.router, &worker.health).await {
                Ok(()) => text("OK".to_owned()),
                Err(reason) => unavailable(format!("{reason}\nrun `millrace cluster status` for details\n")),
            }
        }
        SystemRoute::Live => text("OK".to_owned()),
        SystemRoute::Metrics => {
            response::full(StatusCode::OK, page::CONTENT_TYPE, metrics_page(dispatcher, connection, parts).await?)
        }
        SystemRoute::OpenApi => openapi::respond(connection, header(&parts.headers, ACCEPT_ENCODING)).await,
    })
}

/// Renders `/metrics`, without the series that are outside the client's scope.
async fn metrics_page(
    dispatcher: &Dispatcher,
    connection: &ClientConnection,
    parts: &Parts,
) -> Result<String, ApiError> {
    // The page grows with the shards, groups and consumers.
    let exporter = Arc::clone(&dispatcher.exporter);
    if dispatcher.metrics_no_auth {
        return Ok(offload(JobQueue::Responses(Holder::ANONYMOUS), move || exporter.render()).await);
    }
    let services = &dispatcher.worker.services;
    let cache = &connection.token_cache;
    let record_failure = |error: &ApiError| services.authenticator.record_failure(error, &parts.headers, cache);
    let access = services.authenticate_locally(&parts.headers, cache).await.inspect_err(record_failure)?;
    access.permit_any(
        operation::required_operations(&Route::System(SystemRoute::Metrics), &parts.method),
        AccessTarget::default(),
    )?;
    let queue = JobQueue::Responses(access.holder());
    let build_view = services.metrics_view(access);
    let render = move || {
        let view = build_view();
        exporter.render_filtered(move |labels| view.shows(labels))
    };
    Ok(offload(queue, render).await)
}

/// Returns true if an HTTP/2 client waits for `100 Continue` before it sends the body. That interim response is
/// supported only over HTTP/1.1.
fn expects_continue(parts: &Parts, body: &RequestBody) -> bool {
    parts.version == Version::HTTP_2 && !body.is_end_stream() && parts.headers.contains_key(EXPECT)
}

async fn serve_records(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
    stream: Result<(Arc<BasinInfo>, StreamName), ApiError>,
    access: &Access,
) -> RouteResult {
    let (row, response) = if parts.method == Method::POST {
        append::append(worker, connection, parts, body, stream, access).await?
    } else {
        discard_body(body);
        let (basin, name) = stream?;
        check_may_create(connection, &basin).await?;
        read::read(worker, connection, parts, &basin, name, access).await?
    };
    Ok((Some(row), response))
}

/// Returns true if a request creates or deletes a basin, a stream or a consumer.
fn creates_or_deletes(route: &Route<'_>, method: &Method) -> bool {
    let is_resource = matches!(
        route,
        Route::Basins | Route::Basin(_) | Route::Streams | Route::Stream(_) | Route::Consumers | Route::Consumer(_)
    );
    is_resource && [Method::POST, Method::PUT, Method::DELETE].contains(method)
}

async fn serve_control_plane(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
    route: Route<'_>,
    names: Result<ResourceNames, ApiError>,
    access: &Access,
) -> Result<HttpResponse, ApiError> {
    let encoding = negotiate::content_encoding(header(&parts.headers, CONTENT_ENCODING));
    let (ResourceNames { basin, stream }, encoding) = match (names, encoding) {
        (Ok(names), Ok(encoding)) => (names, encoding),
        (Err(error), _) | (_, Err(error)) => {
            discard_body(body);
            return Err(error);
        }
    };
    let (body, charge) = if parts.method == Method::GET || parts.method == Method::DELETE {
        discard_body(body);
        (Bytes::new(), None)
    } else {
        let bytes_max = if matches!(route, Route::ConsumerCommit(_)) { COMMIT_BYTES_MAX } else { CONTROL_BYTES_MAX };
        let limit = BodyLimit { bytes_max, code: Code::BadJson, content: BodyContent::Document };
        let budget_client = connection.budget_client_for(access, None);
        let BufferedBody { bytes, charge } =
            read_body(worker, connection, &budget_client, body, encoding, limit).await?;
        (bytes, Some(charge))
    };
    if creates_or_deletes(&route, &parts.method) {
        connection.check_client_waits().await?;
    }
    // Check the token here, because a request that is served from memory skips the check on the shard path.
    access.check()?;
    let metered = operation::metered_operation(&route, &parts.method);
    let resolve_basin = || {
        let operations = operation::required_operations(&route, &parts.method);
        let basin =
            worker.services.router.basin_for(access, operations, basin.as_ref().expect("the route has a basin"))?;
        if !metered.is_extension() {
            worker.services.meters.record_basin(basin.id, &basin.name, Meter::operation(metered), 1);
        }
        Ok::<_, ApiError>(basin)
    };
    let is_in_basin = matches!(
        route,
        Route::Streams
            | Route::Stream(_)
            | Route::Lease(_)
            | Route::Description(_)
            | Route::Incarnation(..)
            | Route::Locate(_)
            | Route::ClearEpoch(_)
    );
    if !is_in_basin && !metered.is_extension() {
        worker.services.meters.record_account(Meter::operation(metered));
    }
    if let Route::Lease(_) = route {
        let stream = stream.expect("the route has a stream");
        let lease_request = lease::parse_lease_request(parts, &body)?;
        // Release the body and its memory charge before a possibly long wait for the lease.
        drop((body, charge));
        let caller = Caller { services: &worker.services, access };
        return lease::serve(caller, connection, &*resolve_basin()?, stream, lease_request).await;
    }
    let request = ControlRequest { worker, connection, parts, body, access: access.clone() };
    match route {
        Route::Basins => request.basins().await,
        Route::Basin(segment) => request.basin(segment).await,
        Route::Streams => request.streams(&*resolve_basin()?).await,
        Route::Stream(_) => request.stream(&*resolve_basin()?, stream.expect("the route has a stream")).await,
        Route::Description(_) => request.description(&*resolve_basin()?, stream.expect("the route has a stream")).await,
        Route::Incarnation(_, created_at) => {
            Box::pin(request.incarnation(&*resolve_basin()?, stream.expect("the route has a stream"), created_at)).await
        }
        Route::Consumers => Box::pin(request.consumers(&*resolve_basin()?)).await,
        Route::Consumer(segment) => Box::pin(request.consumer(&*resolve_basin()?, segment)).await,
        Route::ConsumerStreams(segment) => Box::pin(request.consumer_streams(&*resolve_basin()?, segment)).await,
        Route::ConsumerSeek(segment) => Box::pin(request.seek(&*resolve_basin()?, segment)).await,
        Route::Locate(_) => Box::pin(request.locate(&*resolve_basin()?, stream.expect("the route has a stream"))).await,
        Route::ClearEpoch(_) => {
            Box::pin(request.clear_epoch(&*resolve_basin()?, stream.expect("the route has a stream"))).await
        }
        Route::ConsumerCommit(segment) => Box::pin(request.commit(&*resolve_basin()?, segment)).await,
        Route::AccessTokens if parts.method == Method::GET => request.list_tokens().await,
        Route::AccessTokens => request.issue_token().await,
        Route::AccessToken(segment) => request.revoke_token(segment).await,
        Route::Grants => request.grants().await,
        Route::Grant(segment) => request.remove_grant(segment).await,
        Route::NetworkPolicies => request.network_policies().await,
        Route::NetworkPolicy(segment) => request.network_policy(segment).await,
        Route::Usage(..) => request.usage(basin, stream).await,
        Route::RateLimits => request.rate_limits().await,
        Route::Locations => Ok(request.locations()),
        Route::DefaultLocation => request.default_location(),
        Route::System(_)
        | Route::Backup
        | Route::AppendMany
        | Route::Restore
        | Route::Records(_)
        | Route::Tail(_)
        | Route::LegacyAppend(..)
        | Route::Admin(_)
        | Route::Subscription
        | Route::Lease(_) => {
            unreachable!("not a control-plane route, or handled above")
        }
    }
}

/// Charges the request head to the memory budget while the request is served. A large head counts as waiting for the
/// client, which must then send the rest of the request promptly.
fn charge_head(connection: &ClientConnection, bytes: usize) -> Charge {
    let mut charge = connection.budget_client.force_charge(MemoryCategory::Received, bytes);
    if bytes > LARGE_HEAD_BYTES {
        charge.mark_waiting_for_client();
    }
    charge
}

/// Maximum size of a request head. As in HTTP/2, each header counts 32 extra bytes.
pub(crate) const HEAD_BYTES_MAX: u32 = 64 << 10;
/// Request heads above this size are unusually large.
const LARGE_HEAD_BYTES: usize = 4096;
/// Request heads up to this size are covered by the fixed charge for an open request.
const SMALL_HEAD_BYTES: usize = 1024;
