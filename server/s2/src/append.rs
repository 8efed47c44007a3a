//! Append handlers: unary appends and the start of append sessions (docs/reference/s2-compatibility.md).

use std::rc::Rc;
use std::sync::Arc;

use api::negotiate::{self, AppendKind, BodyEncoding};
use api::{ApiError, AppendConditions, Code, json, proto};
use engine::event::{Append, Appended, BasinInfo, Op, Reply, StreamSpec, Target};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use model::{BasinName, Batch, Failure, Operation, Rejected, ShardId, StreamConfig, StreamName, Unavailable};
use node::auth::Access;
use node::connection::timeouts::ClientConnection;
use node::memory::BudgetClient;
use node::service::Caller;
use node::service::basins::auto_create_basin;
use node::service::encryption;
use node::shard_client::router::{check_not_deleting, stream_spec};
use node::shard_client::unexpected_reply;
use node::usage::Meter;
use node::usage::worker::MeteredStream;
use node::worker::Worker;
use telemetry::metrics::routes::{APPEND_ROW, APPEND_SESSION_ROW};

use super::append_session::{AppendSession, SessionStream};
use super::append_wire::{AppendWire, ack};
use super::limits::{self, BodyContent, BodyLimit, BufferedBody, JSON_BYTES_MAX, PROTO_BYTES_MAX, read_body};
use super::request_body::RequestBody;
use super::response::{self, HttpResponse, header};
use super::response_body::ResponseContent;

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
                    tokio::task::spawn_local(limits::drain(body));
                    Err(error)
                }
            };
        }
        Err(error) => {
            tokio::task::spawn_local(limits::drain(body));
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
            tokio::task::spawn_local(limits::drain(body));
            return Err(error);
        }
    };
    let budget_client = connection.budget_client_for(access, Some(basin.id));
    let BufferedBody { bytes, charge: _charge } =
        read_whole_body(worker, connection, &budget_client, headers, body, limit).await?;
    let options = AppendRequestOptions::from_headers(headers, access)?;
    let (batch, conditions) = match input {
        BodyEncoding::Json => {
            let input = json::append_input(&bytes, negotiate::format(header(headers, &S2_FORMAT))?)?;
            // The parser copied the records, so the body can be freed.
            drop(bytes);
            input
        }
        BodyEncoding::Proto => proto::append_input(bytes)?,
    };
    let ack = ack(&append_batch(worker, connection, &basin, &stream, &options, batch, conditions).await?);
    let body = match output {
        BodyEncoding::Json => json::append_ack(&ack).into_bytes(),
        BodyEncoding::Proto => proto::append_ack(&ack),
    };
    Ok((APPEND_ROW, response::full(StatusCode::OK, output.content_type(), body)))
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
    let body = read_whole_body(worker, connection, &budget_client, headers, body, limit).await?;
    let options = AppendRequestOptions::from_headers(headers, access)?;
    let input = json::legacy_append_input(&body.bytes);
    if let Some(basin) = missing {
        input.as_ref().map_err(Clone::clone)?;
        worker.services.meters.record_account(Meter::operation(Operation::CreateBasin));
        auto_create_basin(worker.services.shard_client.authorized(access), &worker.services.router, basin).await?;
        // Refresh the metadata, because another node may have created the basin.
        worker.services.refresh_metadata(None).await?;
    }
    let (basin, stream) = locate()?;
    let (batch, conditions) = input?;
    let appended = append_batch(worker, connection, &basin, &stream, &options, batch, conditions).await?;
    Ok(response::json(StatusCode::OK, json::legacy_append_ack(&ack(&appended))))
}

/// Reads the whole body before it validates the encoding, so that the connection stays usable after an error.
async fn read_whole_body(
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

/// The parameters of an append other than its records.
pub(crate) struct AppendRequestOptions<'a> {
    headers: &'a HeaderMap,
    access: &'a Access,
    config: StreamConfig,
}

impl<'a> AppendRequestOptions<'a> {
    /// Parses the options from HTTP headers or gRPC metadata.
    ///
    /// # Errors
    /// 400 `bad_header`.
    pub(crate) fn from_headers(headers: &'a HeaderMap, access: &'a Access) -> Result<Self, ApiError> {
        encryption::check_header(headers)?;
        Ok(Self { headers, access, config: stream_config_header(headers)? })
    }

    /// Copies the headers that [`AppendRequestOptions::from_headers`] reads, to be retained until the stream is known.
    /// The copy is deep, because a shared value would pin the buffer of the entire request head.
    #[must_use]
    pub(crate) fn copy_relevant_headers(headers: &HeaderMap) -> HeaderMap {
        let mut copied = HeaderMap::new();
        for name in [&encryption::HEADER, &STREAM_CONFIG] {
            if let Some(value) = headers.get(name) {
                let copy = HeaderValue::from_bytes(value.as_bytes()).expect("copied from a valid header value");
                copied.insert(name.clone(), copy);
            }
        }
        copied
    }
}

/// Appends one batch and waits until it is durable.
///
/// # Errors
/// The append errors of the S2 API.
pub(crate) async fn append_batch(
    worker: &Rc<Worker>,
    connection: &ClientConnection,
    basin: &BasinInfo,
    stream: &StreamName,
    options: &AppendRequestOptions<'_>,
    batch: Batch,
    conditions: AppendConditions,
) -> Result<Appended, ApiError> {
    options.access.permit_batch(&batch)?;
    check_not_deleting(basin)?;
    let metered_bytes = batch.metered_bytes().into();
    worker
        .rate_limiter
        .admit(&worker.rate_limiter.keys(options.access.token_id(), &basin.name, stream), metered_bytes)?;
    worker.services.require_feature_level_if(options.config.needs_feature_level()).await?;
    let create = should_create_stream(basin, options.access).then(|| stream_spec(basin, &options.config));
    let (shard, target) = worker.services.router.target(basin, stream.clone());
    let appended = append_with_cipher(
        Caller { services: &worker.services, access: options.access },
        options.headers,
        shard,
        target,
        batch,
        conditions,
        create,
    )
    .await?;
    worker.metrics.record_append(&appended, worker.services.shard_client.now_us());
    worker.services.meters.record_append(
        basin.id,
        &basin.name,
        &connection.metered_minutes,
        MeteredStream::new(basin.id, stream),
        &appended,
        metered_bytes,
    );
    Ok(appended)
}

/// Returns true if an append creates a missing stream. This requires the basin's setting and the `append` permission,
/// but not `create-stream`. A token that may only trim or fence creates nothing.
fn should_create_stream(basin: &BasinInfo, access: &Access) -> bool {
    basin.config.create_stream_on_append && access.has_operation(Operation::Append)
}

/// Appends one batch, encrypted with the cipher of the stream that has the name when the batch arrives.
///
/// An existing stream has its own cipher, which may differ from the basin's, so the shard decides. It accepts a batch
/// only under the stream's cipher, and otherwise replies with the correct cipher.
///
/// # Errors
/// The append errors of the S2 API.
pub(crate) async fn append_with_cipher(
    caller: Caller<'_>,
    headers: &HeaderMap,
    shard: ShardId,
    target: Target,
    batch: Batch,
    conditions: AppendConditions,
    create: Option<StreamSpec>,
) -> Result<Appended, ApiError> {
    let AppendConditions { match_seq_num, fencing_token } = conditions;
    // A request that has a key, or would create an encrypted stream, looks up the cipher first, so that its records
    // never leave the worker in plaintext.
    if !encryption::has_key(headers) && create.as_ref().is_none_or(|spec| spec.cipher.is_none()) {
        // Without a key there is only one attempt, so the batch need not be cloned.
        let append =
            Append { target: target.clone(), batch, match_seq_num, fencing_token, create, session: None, origin: None };
        let reply = caller.shard_client().request(shard, Op::Append(append)).await?;
        if let Reply::CipherMismatch(stream, cipher) = reply {
            encryption::record_cipher(headers, cipher, &target, stream)?;
            unreachable!("only an encrypted stream rejects a plaintext batch, and the request has no key");
        }
        let Reply::Appended(appended) = reply else { unexpected_reply("an append", &reply) };
        return Ok(appended);
    }
    let mut resolved = None;
    for _ in 0..CIPHER_ATTEMPTS_MAX {
        let (stream, cipher, location) = match resolved {
            Some(known) => known,
            None => {
                let op = Op::OpenSession { target: target.clone(), create: create.clone() };
                let (reply, location) = caller.shard_client().request_and_locate(shard, op).await?;
                let Reply::SessionOpened(stream, cipher) = reply else {
                    unexpected_reply("an open-session request", &reply)
                };
                (stream, cipher, location)
            }
        };
        let encrypted = encryption::record_cipher(headers, cipher, &target, stream)?
            .map(|record_cipher| record_cipher.encrypt_batch(&batch));
        let batch = encrypted.transpose()?.unwrap_or_else(|| batch.clone());
        // An encrypted batch is bound to this stream's ID. A plaintext batch may go to any stream with the name.
        let incarnation = cipher.map(|_| stream);
        let target = Target { incarnation, ..target.clone() };
        let (shard, target) = if incarnation.is_some() { location.redirect(shard, target) } else { (shard, target) };
        let (fencing_token, create) = (fencing_token.clone(), create.clone());
        let append = Append { target, batch, match_seq_num, fencing_token, create, session: None, origin: None };
        match caller.shard_client().request_and_locate(shard, Op::Append(append)).await {
            Ok((Reply::Appended(appended), _)) => return Ok(appended),
            Ok((Reply::CipherMismatch(stream, cipher), new_location)) => {
                resolved = Some((stream, cipher, if incarnation.is_some() { location } else { new_location }));
            }
            Ok((reply, _)) => unexpected_reply("an append", &reply),
            // The stream was deleted, and a new stream may have taken its name.
            Err(Failure::Rejected(Rejected::StreamNotFound(..))) if incarnation.is_some() => resolved = None,
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(Failure::from(Unavailable::Conflict).into())
}

/// Opens an s2s append session. Once the stream is resolved the response is 200, before any frame arrives. On error,
/// returns the unread request body too.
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
        check_not_deleting(&basin)?;
        let slot = worker.sessions.register(&worker.connections, connection)?.with_access(access);
        let slot =
            slot.with_permit(worker.rate_limiter.acquire_stream_permit(access.token_id(), &basin.name, &name)?);
        Ok((slot, resolve_session_stream(worker, &basin, name, &options).await?))
    };
    match opened.await {
        Ok((slot, stream)) => {
            let session = AppendSession::new(worker, connection, slot, stream, access, body, AppendWire::s2s());
            Ok(response::streaming("s2s/proto", ResponseContent::Append(Box::new(session))))
        }
        Err(error) => Err((body, error)),
    }
}

/// Finds or creates the stream of a session, and builds its record cipher if the stream is encrypted.
///
/// # Errors
/// The append errors of the S2 API.
pub(crate) async fn resolve_session_stream(
    worker: &Worker,
    basin: &BasinInfo,
    stream: StreamName,
    options: &AppendRequestOptions<'_>,
) -> Result<SessionStream, ApiError> {
    check_not_deleting(basin)?;
    worker.services.require_feature_level_if(options.config.needs_feature_level()).await?;
    let create = should_create_stream(basin, options.access).then(|| stream_spec(basin, &options.config));
    let (shard, target) = worker.services.router.target(basin, stream);
    let (reply, location) = worker
        .services
        .shard_client
        .authorized(options.access)
        .request_and_locate(shard, Op::OpenSession { target: target.clone(), create })
        .await?;
    let Reply::SessionOpened(incarnation, cipher) = reply else { unexpected_reply("an open-session request", &reply) };
    let record_cipher = encryption::record_cipher(options.headers, cipher, &target, incarnation)?;
    let (shard, target) = location.redirect(shard, Target { incarnation: Some(incarnation), ..target });
    Ok(SessionStream { shard, target, record_cipher })
}

/// Parses `s2-stream-config`, the configuration for a stream that this request creates.
///
/// # Errors
/// 400 `bad_header`.
pub(crate) fn stream_config_header(headers: &HeaderMap) -> Result<StreamConfig, ApiError> {
    match headers.get(&STREAM_CONFIG) {
        None => Ok(StreamConfig::default()),
        Some(value) => {
            let text = std::str::from_utf8(value.as_bytes());
            let text = text.map_err(|_| {
                ApiError::new(Code::BadHeader, "Invalid header `s2-stream-config`: invalid JSON: not UTF-8")
            })?;
            json::stream_config_header(text)
        }
    }
}

/// Maximum attempts to encrypt and append a batch. A retry is needed when the stream is recreated concurrently,
/// possibly with another cipher.
const CIPHER_ATTEMPTS_MAX: usize = 4;

/// The header with the configuration of a stream that an append creates.
static STREAM_CONFIG: HeaderName = HeaderName::from_static("s2-stream-config");
/// The header that selects the encoding of record data in JSON.
pub(crate) static S2_FORMAT: HeaderName = HeaderName::from_static("s2-format");
