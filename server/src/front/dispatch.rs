//! Request dispatch: routes each request to its handler and applies the processing common to all responses.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;

use api::{ApiError, Code, negotiate};
use bytes::Bytes;
use engine::event::BasinInfo;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONNECTION, CONTENT_ENCODING, EXPECT};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use model::token::On;
use model::{BasinName, Failure, StreamName, Unavailable};

use crate::access::{Access, operation};
use crate::grpc;
use crate::grpc::foreign::Services;
use crate::http::answer::{self, Answer, header};
use crate::http::control::{Request, basin_name, stream_name};
use crate::http::inflow::Inflow;
use crate::http::ledger::{Charge, Purpose, busy};
use crate::http::limits::{BodyLimit, CONTROL_BYTES_MAX, DRAIN_BYTES_MAX, Holds, WholeBody, drain, read_body};
use crate::http::watch::{Connection, OpenRequest};
use crate::http::{Front, about, append, lease, read};
use crate::meters::Meter;
use crate::phase::Phase;
use crate::resource::Caller;
use crate::route::{Route, UNKNOWN_ROW};
use crate::router::Router;

/// Handles one request.
///
/// # Errors
/// Never fails; errors become responses.
pub(crate) async fn serve(
    front: Rc<Front>,
    services: Rc<Services>,
    connection: Rc<Connection>,
    request: http::Request<Incoming>,
) -> Result<Answer, Infallible> {
    let mut open = OpenRequest::new(&front.watch, &connection);
    let began_us = front.back.store.now_us();
    let took_us = || front.back.store.now_us().saturating_sub(began_us);
    let (mut parts, body) = request.into_parts();
    // Handle HEAD as GET, and remove the response body at the end.
    let is_head = parts.method == Method::HEAD;
    if is_head {
        parts.method = Method::GET;
    }
    let body = Inflow::new(body, &connection);
    let head_bytes = head_bytes(&parts);
    let _head = (head_bytes > SMALL_HEAD_BYTES).then(|| head_charge(&connection, head_bytes));
    if head_bytes >= HEAD_BYTES_MAX as usize {
        refuse(body);
        let mut answer = answer::head_too_large();
        if parts.version < Version::HTTP_2 {
            answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let _is_small = answer.body_mut().charge(&connection.party);
        front.metrics.request(UNKNOWN_ROW, answer.status().as_u16(), took_us());
        return Ok(answer.map(|payload| payload.of_request(open)));
    }
    let admitted = open.admit().await;
    if grpc::is_call(&parts) {
        let (row, status, answer) = match admitted {
            Ok(()) => grpc::serve(&front, &services, &connection, &parts, body).await,
            Err(error) => grpc::turn_away(&parts, body, error),
        };
        if front.back.ending.phase() > Phase::Serving {
            connection.told.set(status == StatusCode::SERVICE_UNAVAILABLE.as_u16());
        }
        front.metrics.request(row, status, took_us());
        tracing::debug!(path = parts.uri.path(), status, "gRPC call handled");
        return Ok(answer.map(|payload| payload.of_request(open)));
    }
    let ends_connection = body.size_hint().lower() > DRAIN_BYTES_MAX as u64;
    let (row, answered) = match (admitted, expects(&parts, &body)) {
        (Err(error), _) => {
            refuse(body);
            (UNKNOWN_ROW, Err(error))
        }
        (Ok(()), false) => route(&front, &connection, &parts, body).await,
        (Ok(()), true) => {
            let has_come = body.has_come();
            tokio::select! {
                answered = route(&front, &connection, &parts, body) => answered,
                () = connection.goes_quiet(&has_come) => (UNKNOWN_ROW, Ok((None, answer::expectation_failed()))),
            }
        }
    };
    let (row, mut answer) = match answered {
        Ok((special, answer)) => (special.unwrap_or(row), answer),
        Err(error) => (row, answer::error(&error)),
    };
    answer = answer::compressed(answer, header(&parts.headers, ACCEPT_ENCODING));
    if !answer.body_mut().charge(&connection.party) {
        answer = answer::error(&busy());
        let _is_small = answer.body_mut().charge(&connection.party);
    }
    if let Some(origin) = front.doorway.reader(&parts) {
        answer::allow_origin(&mut answer, origin.clone());
    }
    if is_head {
        answer = answer::without_body(answer);
    }
    if ends_connection && parts.version < Version::HTTP_2 {
        // The body is too large to read and discard, so the connection cannot carry another request.
        answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if front.back.ending.phase() > Phase::Serving {
        connection.told.set(answer.status() == StatusCode::SERVICE_UNAVAILABLE);
        if parts.version < Version::HTTP_2 {
            // Force a new connection for the next request, which may reach another server. HTTP/2 has no such header.
            answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }
    front.metrics.request(row, answer.status().as_u16(), took_us());
    tracing::debug!(method = %parts.method, path = parts.uri.path(), status = answer.status().as_u16(), "request handled");
    Ok(answer.map(|payload| payload.of_request(open)))
}

/// A response, plus its metrics row if the route alone does not determine the row.
type Answered = Result<(Option<usize>, Answer), ApiError>;

async fn route(front: &Rc<Front>, connection: &Rc<Connection>, parts: &Parts, body: Inflow) -> (usize, Answered) {
    let plain = |answer| Ok((None, answer));
    let Some(route) = Route::parse(parts.uri.path()) else {
        refuse(body);
        let admitted = front.doorway.admit(parts);
        return (UNKNOWN_ROW, admitted.and_then(|()| plain(answer::no_such_route())));
    };
    let row = route.metrics_row(&parts.method);
    if let Err(error) = front.doorway.admit(parts) {
        refuse(body);
        return (row, Err(error));
    }
    if parts.method == Method::OPTIONS
        && front.doorway.reader(parts).is_some()
        && let Some(preflight) = answer::preflight(&parts.headers)
    {
        return (row, plain(preflight));
    }
    if !route.allows(parts.method.as_str()) {
        refuse(body);
        return (row, plain(answer::method_not_allowed(route.allow())));
    }
    let is_draining = front.back.ending.phase() > Phase::Serving;
    let answered = match route {
        Route::About
        | Route::Health
        | Route::Live
        | Route::Ready
        | Route::CaughtUp
        | Route::Scrape
        | Route::OpenApi => {
            refuse(body);
            Box::pin(of_itself(front, connection, parts, &route)).await.map(|answer| (None, answer))
        }
        _ if is_draining => {
            refuse(body);
            Err(Failure::from(Unavailable::Draining).into())
        }
        Route::Basins
        | Route::Basin(_)
        | Route::Streams
        | Route::Stream(_)
        | Route::Records(_)
        | Route::Tail(_)
        | Route::Lease(_)
        | Route::FirstForm(..)
        | Route::AccessTokens
        | Route::AccessToken(_)
        | Route::Usage(..)
        | Route::Locations
        | Route::DefaultLocation => match front.back.access(&parts.headers, &connection.shown).await {
            Ok(access) => served(front, connection, parts, body, route, &access).await.map_err(|mut error| {
                access.error_out(&mut error);
                error
            }),
            Err(error) => {
                refuse(body);
                Err(error)
            }
        },
    };
    (row, answered)
}

/// Serves a `/v1` route for an authenticated client.
async fn served(
    front: &Rc<Front>,
    connection: &Rc<Connection>,
    parts: &Parts,
    body: Inflow,
    route: Route<'_>,
    access: &Access,
) -> Answered {
    let named = named(access, parts, &route);
    if front.back.store.has_peers()
        && let Ok(named) = &named
    {
        let shows_basins = matches!(route, Route::Basins | Route::Basin(_));
        if let Err(error) = front.back.know_basin(named.basin.as_ref().filter(|_| !shows_basins)).await {
            refuse(body);
            return Err(error.into());
        }
    }
    match route {
        Route::Records(_) => {
            let stream = in_basin(front, parts, route, named);
            records(front, connection, parts, body, stream, access).await
        }
        Route::FirstForm(..) => {
            // With open access the basin is created on demand, so that the very first append works without setup.
            let named_basin = named.as_ref().ok().and_then(|named| named.basin.clone());
            let missing = named_basin.filter(|name| access.is_open() && front.back.router.basins().get(name).is_none());
            if let Err(error) = named {
                refuse(body);
                return Err(error);
            }
            let locate = || in_basin(front, parts, route, named);
            append::first_form(front, connection, parts, body, (missing, locate), access)
                .await
                .map(|answer| (None, answer))
        }
        Route::Tail(_) => {
            refuse(body);
            let (basin, stream) = in_basin(front, parts, route, named)?;
            read::check_tail(Caller { back: &front.back, access }, &basin, stream).await.map(|answer| (None, answer))
        }
        Route::Basins
        | Route::Basin(_)
        | Route::Streams
        | Route::Stream(_)
        | Route::Lease(_)
        | Route::AccessTokens
        | Route::AccessToken(_)
        | Route::Usage(..)
        | Route::Locations
        | Route::DefaultLocation => {
            control(front, connection, parts, body, route, named, access).await.map(|answer| (None, answer))
        }
        Route::About
        | Route::Health
        | Route::Live
        | Route::Ready
        | Route::CaughtUp
        | Route::Scrape
        | Route::OpenApi => {
            unreachable!("the caller handles routes outside /v1")
        }
    }
}

/// The basin and stream named by a request's path and headers. The stream name includes the token's prefix.
#[derive(Default)]
struct Named {
    basin: Option<BasinName>,
    stream: Option<StreamName>,
}

/// Extracts the resource names of a REST request and checks the permission for its operation on them.
///
/// This is the only place that knows the operation, basin and stream of a REST request. Names in the body are checked
/// by the handler that parses the body.
fn named(access: &Access, parts: &Parts, route: &Route<'_>) -> Result<Named, ApiError> {
    let stream = |segment: &str| {
        access.stream_in(stream_name(segment)?).map_err(|e| ApiError::new(Code::BadPath, e.0)).map(Some)
    };
    let header =
        || Router::basin_name(&parts.headers, parts.uri.authority().map(http::uri::Authority::as_str)).map(Some);
    let named = match route {
        Route::Records(segment) | Route::Tail(segment) | Route::Stream(segment) | Route::Lease(segment) => {
            let stream = stream(segment)?;
            Named { basin: header()?, stream }
        }
        Route::Streams => Named { basin: header()?, stream: None },
        Route::Basin(segment) | Route::Usage(Some(segment), None) => {
            Named { basin: Some(basin_name(segment)?), stream: None }
        }
        Route::Usage(Some(basin), Some(segment)) | Route::FirstForm(basin, segment) => {
            Named { basin: Some(basin_name(basin)?), stream: stream(segment)? }
        }
        Route::Basins
        | Route::AccessTokens
        | Route::AccessToken(_)
        | Route::Usage(None, _)
        | Route::Locations
        | Route::DefaultLocation
        | Route::About
        | Route::Health
        | Route::Live
        | Route::Ready
        | Route::CaughtUp
        | Route::Scrape
        | Route::OpenApi => Named::default(),
    };
    let on = On { basin: named.basin.as_ref(), stream: named.stream.as_ref(), token: None };
    access.permit_any(operation::operations(route, &parts.method), on)?;
    operation::also(route, &parts.method).map_or(Ok(()), |operation| access.permit(operation, on))?;
    Ok(named)
}

/// Resolves the basin and stream of a request, and meters the request for the basin.
fn in_basin(
    front: &Front,
    parts: &Parts,
    route: Route<'_>,
    named: Result<Named, ApiError>,
) -> Result<(Arc<BasinInfo>, StreamName), ApiError> {
    let Named { basin, stream } = named?;
    let (basin, stream) = (basin.expect("the route has a basin"), stream.expect("the route has a stream"));
    let basin = front.back.router.basin_named(&basin)?;
    front.back.meters.basin((basin.id, &basin.name), Meter::operation(operation::metered(&route, &parts.method)), 1);
    Ok((basin, stream))
}

/// Serves the routes that describe the server itself: root page, health, metrics and OpenAPI.
async fn of_itself(
    front: &Front,
    connection: &Connection,
    parts: &Parts,
    route: &Route<'_>,
) -> Result<Answer, ApiError> {
    let text = |body: String| answer::full(StatusCode::OK, "text/plain", body);
    let unavailable = |body: String| answer::full(StatusCode::SERVICE_UNAVAILABLE, "text/plain", body);
    Ok(match route {
        Route::About => about::answer(header(&parts.headers, ACCEPT)),
        Route::Health | Route::Ready | Route::CaughtUp if front.back.ending.phase() > Phase::Serving => {
            unavailable("the server is draining\n".to_owned())
        }
        Route::Health | Route::Ready => {
            let conditions: String = front.health.conditions().into_iter().map(|line| format!("\n{line}")).collect();
            match front.health.readiness.check() {
                Ok(()) => text(format!("OK{conditions}")),
                Err(why) => unavailable(format!("{why}{conditions}\n")),
            }
        }
        Route::CaughtUp => match front.caught_up.check(&front.back.store, &front.back.router, &front.health).await {
            Ok(()) => text("OK".to_owned()),
            Err(why) => unavailable(format!("{why}\n")),
        },
        Route::Live => text("OK".to_owned()),
        Route::Scrape => {
            if !front.open_metrics {
                let access = front.back.gate.access(&parts.headers, &connection.shown)?;
                access.permit_any(operation::operations(route, &parts.method), On::default())?;
            }
            answer::full(StatusCode::OK, "text/plain; version=0.0.4", (front.scrape)())
        }
        Route::OpenApi => answer::openapi(connection, header(&parts.headers, ACCEPT_ENCODING)),
        Route::Basins
        | Route::Basin(_)
        | Route::Streams
        | Route::Stream(_)
        | Route::Records(_)
        | Route::Tail(_)
        | Route::Lease(_)
        | Route::FirstForm(..)
        | Route::AccessTokens
        | Route::AccessToken(_)
        | Route::Usage(..)
        | Route::Locations
        | Route::DefaultLocation => unreachable!("the caller handles /v1 routes"),
    })
}

/// Returns true if an HTTP/2 client waits for `100 Continue` before it sends the body. That interim response is
/// supported only over HTTP/1.1.
fn expects(parts: &Parts, body: &Inflow) -> bool {
    parts.version == Version::HTTP_2 && !body.is_end_stream() && parts.headers.contains_key(EXPECT)
}

async fn records(
    front: &Rc<Front>,
    connection: &Rc<Connection>,
    parts: &Parts,
    body: Inflow,
    stream: Result<(Arc<BasinInfo>, StreamName), ApiError>,
    access: &Access,
) -> Answered {
    let (row, answer) = if parts.method == Method::POST {
        append::append(front, connection, parts, body, stream, access).await?
    } else {
        refuse(body);
        let (basin, name) = stream?;
        read::read(front, connection, parts, &basin, name, access).await?
    };
    Ok((Some(row), answer))
}

async fn control(
    front: &Rc<Front>,
    connection: &Rc<Connection>,
    parts: &Parts,
    body: Inflow,
    route: Route<'_>,
    named: Result<Named, ApiError>,
    access: &Access,
) -> Result<Answer, ApiError> {
    let encoding = negotiate::content_encoding(header(&parts.headers, CONTENT_ENCODING));
    let (Named { basin, stream }, encoding) = match (named, encoding) {
        (Ok(named), Ok(encoding)) => (named, encoding),
        (Err(error), _) | (_, Err(error)) => {
            refuse(body);
            return Err(error);
        }
    };
    let (body, charge) = if parts.method == Method::GET || parts.method == Method::DELETE {
        refuse(body);
        (Bytes::new(), None)
    } else {
        let limit = BodyLimit { bytes_max: CONTROL_BYTES_MAX, code: Code::BadJson, holds: Holds::Document };
        let party = connection.party(access, None);
        let WholeBody { bytes, charge } = read_body(front, (connection, &party), body, encoding, limit).await?;
        (bytes, Some(charge))
    };
    // Check the token here, because a request that is served from memory skips the check on the shard path.
    access.check()?;
    let metered = Meter::operation(operation::metered(&route, &parts.method));
    let in_basin = || {
        let basin = front.back.router.basin_named(basin.as_ref().expect("the route has a basin"))?;
        front.back.meters.basin((basin.id, &basin.name), metered, 1);
        Ok::<_, ApiError>(basin)
    };
    if !matches!(route, Route::Streams | Route::Stream(_) | Route::Lease(_)) {
        front.back.meters.account(metered);
    }
    if let Route::Lease(_) = route {
        let stream = stream.expect("the route has a stream");
        let wanted = lease::wanted(parts, &body)?;
        // Release the body and its memory charge before a possibly long wait for the lease.
        drop((body, charge));
        return lease::serve(Caller { back: &front.back, access }, &*in_basin()?, stream, wanted).await;
    }
    let request = Request { front, parts, body, access: access.clone() };
    match route {
        Route::Basins => request.basins().await,
        Route::Basin(segment) => request.basin(segment).await,
        Route::Streams => request.streams(&*in_basin()?).await,
        Route::Stream(_) => request.stream(&*in_basin()?, stream.expect("the route has a stream")).await,
        Route::AccessTokens if parts.method == Method::GET => request.list_tokens(),
        Route::AccessTokens => request.issue_token().await,
        Route::AccessToken(segment) => request.revoke_token(segment).await,
        Route::Usage(..) => request.usage(basin, stream).await,
        Route::Locations => Ok(request.locations()),
        Route::DefaultLocation => request.default_location(),
        Route::About
        | Route::Health
        | Route::Live
        | Route::Ready
        | Route::CaughtUp
        | Route::Scrape
        | Route::OpenApi
        | Route::Records(_)
        | Route::Tail(_)
        | Route::FirstForm(..)
        | Route::Lease(_) => {
            unreachable!("not a control-plane route, or handled above")
        }
    }
}

/// Returns the size of the request head, computed like the HTTP/2 header list size.
fn head_bytes(parts: &Parts) -> usize {
    let path_bytes = parts.uri.path_and_query().map_or(0, |path| path.as_str().len());
    let header_bytes = |(name, value): (&HeaderName, &HeaderValue)| name.as_str().len() + value.len() + 32;
    path_bytes + parts.headers.iter().map(header_bytes).sum::<usize>()
}

/// Charges the request head to the memory budget while the request is served. A large head counts as waiting for the
/// client, which must then send the rest of the request promptly.
fn head_charge(connection: &Connection, bytes: usize) -> Charge {
    let mut charge = connection.party.take(Purpose::Received, bytes);
    if bytes > LARGE_HEAD_BYTES {
        charge.waits();
    }
    charge
}

/// Discards the request body in the background. The body must be read so that the client receives the response.
fn refuse(body: Inflow) {
    if !body.is_end_stream() {
        tokio::task::spawn_local(drain(body));
    }
}

/// Maximum size of a request head. As in HTTP/2, each header counts 32 extra bytes.
pub(super) const HEAD_BYTES_MAX: u32 = 64 << 10;
/// Request heads above this size are unusually large.
const LARGE_HEAD_BYTES: usize = 4096;
/// Request heads up to this size are covered by the fixed charge for an open request.
const SMALL_HEAD_BYTES: usize = 1024;
