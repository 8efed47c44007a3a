//! Append handlers: unary appends and the start of append sessions (docs/reference/s2-compatibility.md).

use std::rc::Rc;
use std::sync::Arc;

use api::grpc::append::append_extensions;
use api::negotiate::{self, AppendKind, BodyEncoding};
use api::writer::{AppendExtensions, LocateResponse};
use api::{ApiError, AppendConditions, Code, Format, idempotency_header, json, proto};
use bytes::Bytes;
use engine::event::BasinInfo;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use model::{BasinName, Batch, IdempotencyKey, Operation, StreamName};
use node::append_timing::{SERVER_TIMING, TimingOptions};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::memory::BudgetClient;
use node::offload::{JobQueue, offload_if};
use node::service::basins::auto_create_basin;
use node::shard_client::router::check_not_deleting;
use node::usage::Meter;
use node::worker::Worker;
use telemetry::metrics::routes::{APPEND_ROW, APPEND_SESSION_ROW};

use super::control::ControlRequest;
use crate::append::session::AppendSession;
use crate::append::wire::{AppendWire, ack};
use crate::append::{
    AppendRequestOptions, append_batch, resolve_session_stream, should_create_stream, stream_config_header,
};
use crate::compression::INLINE_JSON_BYTES_MAX;
use crate::limits::{self, BodyContent, BodyLimit, BufferedBody, JSON_BYTES_MAX, PROTO_BYTES_MAX, read_body};
use crate::request_body::RequestBody;
use crate::response::{self, HttpResponse, header};
use crate::response_body::ResponseContent;

/// Handles POST `/streams/{stream}/records`. Returns the metrics row and the response.
///
/// # Errors
/// The append errors of the S2 API. Once a session is open, its errors are sent in the response body.
pub(crate) async fn append(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
    stream: Result<(Arc<BasinInfo>, StreamName), ApiError>,
    access: &Access,
) -> Result<(usize, HttpResponse), ApiError> {
    let headers = &parts.headers;
    let kind =
        negotiate::append_kind(header(headers, http::header::CONTENT_TYPE), header(headers, http::header::ACCEPT));
    let (input, output) = match kind {
        Ok(AppendKind::Unary { input, output }) => (input, output),
        Ok(AppendKind::S2s) => {
            return match open_session(worker, connection, headers, body, stream, access).await {
                Ok(response) => Ok((APPEND_SESSION_ROW, response)),
                Err((body, error)) => {
                    limits::discard_body(body);
                    Err(error)
                }
            };
        }
        Err(error) => {
            limits::discard_body(body);
            return Err(error);
        }
    };
    let limit = match input {
        BodyEncoding::Json => {
            BodyLimit { bytes_max: JSON_BYTES_MAX, code: Code::BadJson, content: BodyContent::JsonRecords }
        }
        BodyEncoding::Proto => {
            BodyLimit { bytes_max: PROTO_BYTES_MAX, code: Code::BadProto, content: BodyContent::Document }
        }
    };
    let (basin, stream) = match stream {
        Ok(stream) => stream,
        Err(error) => {
            limits::discard_body(body);
            return Err(error);
        }
    };
    let budget_client = connection.budget_client_for(access, Some(basin.id));
    let BufferedBody { bytes, charge } =
        read_whole_body(worker, connection, &budget_client, headers, body, limit).await?;
    let options = AppendRequestOptions::from_headers(headers, access)?.called_by(connection, None);
    let queue = JobQueue::Requests(charge.holder());
    let key = idempotency_header::parse(headers.get_all(&IDEMPOTENCY_KEY).into_iter().map(HeaderValue::as_bytes))?;
    let (batch, conditions, extensions) = match input {
        BodyEncoding::Json => {
            let format = negotiate::format(header(headers, &S2_FORMAT))?;
            // The parser copies the records, so the body is freed with the closure.
            offload_if(bytes.len() > INLINE_JSON_BYTES_MAX, queue, move || decode_json(&bytes, format, key)).await?
        }
        BodyEncoding::Proto => {
            offload_if(proto::has_many_fields(&bytes), queue, move || decode_proto(&bytes, key)).await?
        }
    };
    let options = options.with_extensions(extensions)?;
    let acknowledged = append_batch(worker, connection, &basin, &stream, &options, batch, conditions).await?;
    let ack = ack(&acknowledged.appended);
    let body = match output {
        BodyEncoding::Json => json::append_ack(&ack).into_bytes(),
        BodyEncoding::Proto => proto::append_ack(&ack),
    };
    let mut response = response::full(StatusCode::OK, output.content_type(), body);
    if let Some(timing) = acknowledged.timing {
        response.headers_mut().insert(&SERVER_TIMING, timing.to_header());
    }
    Ok((APPEND_ROW, response))
}

type DecodedBody = (Batch, AppendConditions, AppendExtensions);

fn decode_json(input: &[u8], format: Format, header_key: Option<IdempotencyKey>) -> Result<DecodedBody, ApiError> {
    let (batch, conditions, mut fields) = json::append_input(input, format)?;
    fields.add_header_key(header_key, &batch)?;
    Ok((batch, conditions, fields))
}

fn decode_proto(input: &Bytes, header_key: Option<IdempotencyKey>) -> Result<DecodedBody, ApiError> {
    let (batch, conditions) = proto::append_input(input.clone())?;
    let mut fields = append_extensions(input, &batch)?;
    fields.add_header_key(header_key, &batch)?;
    Ok((batch, conditions, fields))
}

/// Refuses the header `Idempotency-Key` in a `kind` of request that would ignore it, and store its repeats again.
pub(super) fn refuse_idempotency_header(headers: &HeaderMap, kind: &str) -> Result<(), ApiError> {
    if headers.contains_key(&IDEMPOTENCY_KEY) { Err(idempotency_header::refusal(kind)) } else { Ok(()) }
}

impl ControlRequest<'_> {
    /// Handles POST `/streams/{stream}/locate`, with which an idempotent writer starts.
    ///
    /// # Errors
    /// The errors of a request for the tail, and those of a creation.
    pub(crate) async fn locate(&self, basin: &BasinInfo, name: StreamName) -> Result<HttpResponse, ApiError> {
        check_not_deleting(basin)?;
        let config = stream_config_header(&self.parts.headers)?;
        let services = &self.worker.services;
        let mut create = None;
        if should_create_stream(basin, &name, &self.access) {
            create = services.auto_create_spec(basin, &name, &config).await?;
            self.connection.check_client_waits().await?;
        }
        let client = services.shard_client.authorized(&self.access);
        let stream = client.locate(services.router.target(basin, name), create).await?;
        Ok(response::serialized(StatusCode::OK, &LocateResponse::new(stream.public_id, stream.tail)))
    }
}

/// Handles the legacy append, POST `/{basin}/{stream}`, with any content type. Creates the basin named by `missing`, if
/// any.
///
/// # Errors
/// See [`append`].
pub(crate) async fn legacy_append(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    parts: &Parts,
    body: RequestBody,
    missing: Option<BasinName>,
    locate: impl FnOnce() -> Result<(Arc<BasinInfo>, StreamName), ApiError>,
    access: &Access,
) -> Result<HttpResponse, ApiError> {
    let headers = &parts.headers;
    let limit = BodyLimit { bytes_max: JSON_BYTES_MAX, code: Code::BadJson, content: BodyContent::JsonRecords };
    let budget_client = connection.budget_client_for(access, None);
    let BufferedBody { bytes, charge } =
        read_whole_body(worker, connection, &budget_client, headers, body, limit).await?;
    let options = AppendRequestOptions::from_headers(headers, access)?;
    refuse_idempotency_header(headers, "a legacy append")?;
    let is_slow = bytes.len() > INLINE_JSON_BYTES_MAX;
    let input =
        offload_if(is_slow, JobQueue::Requests(charge.holder()), move || json::legacy_append_input(&bytes)).await;
    if let Some(basin) = missing {
        input.as_ref().map_err(Clone::clone)?;
        worker.services.meters.record_account(Meter::operation(Operation::CreateBasin));
        auto_create_basin(worker.services.shard_client.authorized(access), basin).await?;
        // Refresh the metadata, because another node may have created the basin.
        worker.services.refresh_metadata(None).await?;
    }
    let (basin, stream) = locate()?;
    let (batch, conditions) = input?;
    let appended = append_batch(worker, connection, &basin, &stream, &options, batch, conditions).await?.appended;
    Ok(response::json(StatusCode::OK, json::legacy_append_ack(&ack(&appended))))
}

/// Reads the whole body before it validates the encoding, so that the connection stays usable after an error.
pub(super) async fn read_whole_body(
    worker: &Worker,
    connection: &Rc<ClientConnection>,
    budget_client: &Rc<BudgetClient>,
    headers: &HeaderMap,
    body: RequestBody,
    limit: BodyLimit,
) -> Result<BufferedBody, ApiError> {
    let encoding = negotiate::content_encoding(header(headers, http::header::CONTENT_ENCODING));
    let body = read_body(worker, connection, budget_client, body, encoding.clone().unwrap_or_default(), limit).await?;
    encoding?;
    Ok(body)
}

/// Opens an s2s append session. Once the stream is resolved the response is 200, before any frame arrives. On error,
/// returns the unread request body too.
#[expect(clippy::result_large_err, reason = "the response is as large, and a session opens only once")]
async fn open_session(
    worker: &Rc<Worker>,
    connection: &Rc<ClientConnection>,
    headers: &HeaderMap,
    body: RequestBody,
    stream: Result<(Arc<BasinInfo>, StreamName), ApiError>,
    access: &Access,
) -> Result<HttpResponse, (RequestBody, ApiError)> {
    let opened = async {
        let (basin, name) = stream?;
        let options = AppendRequestOptions::from_headers(headers, access)?;
        refuse_idempotency_header(headers, "a session")?;
        check_not_deleting(&basin)?;
        let slot = worker.sessions.register(&worker.connections, connection, access)?;
        let slot = slot.with_permit(worker.rate_limiter.acquire_stream_permit(access, &basin.name, &name)?);
        Ok((slot, resolve_session_stream(worker, &basin, name, &options).await?))
    };
    match opened.await {
        Ok((slot, stream)) => {
            let session = AppendSession::new(worker, connection, slot, stream, access, body, AppendWire::s2s());
            let session = session.with_timing(TimingOptions::from_headers(headers));
            Ok(response::streaming("s2s/proto", ResponseContent::Append(Box::new(session))))
        }
        Err(error) => Err((body, error)),
    }
}

/// The header that selects the encoding of record data in JSON.
pub(super) static S2_FORMAT: HeaderName = HeaderName::from_static("s2-format");
static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static(idempotency_header::NAME);
