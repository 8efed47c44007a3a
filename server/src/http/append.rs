//! Append handlers: unary appends and the start of append sessions (docs/reference/s2-compatibility.md).

use std::rc::Rc;
use std::sync::Arc;

use api::negotiate::{self, AppendKind, Wire};
use api::{ApiError, AppendConditions, Code, json, proto};
use engine::event::{Append, Appended, BasinInfo, Op, Reply, StreamSpec, Target};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use model::{BasinName, Batch, Failure, Operation, Rejected, ShardId, StreamConfig, StreamName, Unavailable};

use super::Front;
use super::answer::{self, Answer, header};
use super::append_session::AppendSession;
use super::append_wire::{AppendWire, ack};
use super::inflow::Inflow;
use super::ledger::Party;
use super::limits::{self, BodyLimit, Holds, JSON_BYTES_MAX, PROTO_BYTES_MAX, WholeBody, read_body};
use super::payload::Kind;
use super::watch::Connection;
use crate::access::Access;
use crate::encryption::{self, Sealer};
use crate::meters::Meter;
use crate::resource::Caller;
use crate::resource::basins::create_first_basin;
use crate::route;
use crate::router::{not_deleting, stream_spec};
use crate::store::unexpected;

/// Handles POST `/streams/{stream}/records`. Returns the metrics row and the response.
///
/// # Errors
/// The append errors of the S2 API. Once a session is open, its errors are sent in the response body.
pub(crate) async fn append(
    front: &Rc<Front>,
    connection: &Rc<Connection>,
    parts: &Parts,
    body: Inflow,
    stream: Result<(Arc<BasinInfo>, StreamName), ApiError>,
    access: &Access,
) -> Result<(usize, Answer), ApiError> {
    let headers = &parts.headers;
    let kind =
        negotiate::append_kind(header(headers, http::header::CONTENT_TYPE), header(headers, http::header::ACCEPT));
    let (input, output) = match kind {
        Ok(AppendKind::Unary { input, output }) => (input, output),
        Ok(AppendKind::S2s) => {
            return match open_session(front, connection, headers, body, stream, access).await {
                Ok(answer) => Ok((route::APPEND_SESSION_ROW, answer)),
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
        Wire::Json => BodyLimit { bytes_max: JSON_BYTES_MAX, code: Code::BadJson, holds: Holds::JsonRecords },
        Wire::Proto => BodyLimit { bytes_max: PROTO_BYTES_MAX, code: Code::BadProto, holds: Holds::Document },
    };
    let stream = match stream {
        Ok(stream) => stream,
        Err(error) => {
            tokio::task::spawn_local(limits::drain(body));
            return Err(error);
        }
    };
    let party = connection.party(access, Some(stream.0.id));
    let WholeBody { bytes, charge: _charge } = whole_body(front, (connection, &party), headers, body, limit).await?;
    let opening = Opening::of(headers, access)?;
    let input = match input {
        Wire::Json => {
            let input = json::append_input(&bytes, negotiate::format(header(headers, &S2_FORMAT))?)?;
            // The parser copied the records, so the body can be freed.
            drop(bytes);
            input
        }
        Wire::Proto => proto::append_input(bytes)?,
    };
    let ack = ack(&append_batch(front, connection, &stream, &opening, input).await?);
    let body = match output {
        Wire::Json => json::append_ack(&ack).into_bytes(),
        Wire::Proto => proto::append_ack(&ack),
    };
    Ok((6, answer::full(StatusCode::OK, output.content_type(), body)))
}

/// Handles the legacy append, POST `/{basin}/{stream}`, with any content type. Creates the basin named by `missing`, if
/// any.
///
/// # Errors
/// See [`append`].
pub(crate) async fn first_form(
    front: &Rc<Front>,
    connection: &Rc<Connection>,
    parts: &Parts,
    body: Inflow,
    (missing, locate): (Option<BasinName>, impl FnOnce() -> Result<(Arc<BasinInfo>, StreamName), ApiError>),
    access: &Access,
) -> Result<Answer, ApiError> {
    let headers = &parts.headers;
    let limit = BodyLimit { bytes_max: JSON_BYTES_MAX, code: Code::BadJson, holds: Holds::JsonRecords };
    let party = connection.party(access, None);
    let body = whole_body(front, (connection, &party), headers, body, limit).await?;
    let opening = Opening::of(headers, access)?;
    let input = json::first_form_input(&body.bytes);
    if let Some(basin) = missing {
        input.as_ref().map_err(Clone::clone)?;
        front.back.meters.account(Meter::operation(Operation::CreateBasin));
        create_first_basin(front.back.store.by(access), &front.back.router, basin).await?;
        // Refresh the metadata, because another node may have created the basin.
        front.back.know_basin(None).await?;
    }
    let stream = locate()?;
    let input = input?;
    let appended = append_batch(front, connection, &stream, &opening, input).await?;
    Ok(answer::json(StatusCode::OK, json::first_form_ack(&ack(&appended))))
}

/// Reads the whole body before it validates the encoding, so that the connection stays usable after an error.
async fn whole_body(
    front: &Front,
    whose: (&Rc<Connection>, &Rc<Party>),
    headers: &HeaderMap,
    body: Inflow,
    limit: BodyLimit,
) -> Result<WholeBody, ApiError> {
    let encoding = negotiate::content_encoding(header(headers, http::header::CONTENT_ENCODING));
    let body = read_body(front, whose, body, encoding.clone().unwrap_or_default(), limit).await?;
    encoding?;
    Ok(body)
}

/// The parameters of an append other than its records.
pub(crate) struct Opening<'a> {
    headers: &'a HeaderMap,
    access: &'a Access,
    config: StreamConfig,
}

impl<'a> Opening<'a> {
    /// Parses the options from HTTP headers or gRPC metadata.
    ///
    /// # Errors
    /// 400 `bad_header`.
    pub(crate) fn of(headers: &'a HeaderMap, access: &'a Access) -> Result<Self, ApiError> {
        encryption::check_header(headers)?;
        Ok(Self { headers, access, config: stream_config_header(headers)? })
    }

    /// Copies the headers that [`AppendRequestOptions::from_headers`] reads, to be retained until the stream is known.
    /// The copy is deep, because a shared value would pin the buffer of the entire request head.
    #[must_use]
    pub(crate) fn kept_of(headers: &HeaderMap) -> HeaderMap {
        let mut kept = HeaderMap::new();
        for name in [&encryption::HEADER, &STREAM_CONFIG] {
            if let Some(value) = headers.get(name) {
                let copy = HeaderValue::from_bytes(value.as_bytes()).expect("copied from a valid header value");
                kept.insert(name.clone(), copy);
            }
        }
        kept
    }
}

/// Appends one batch and waits until it is durable.
///
/// # Errors
/// The append errors of the S2 API.
pub(crate) async fn append_batch(
    front: &Rc<Front>,
    connection: &Connection,
    (basin, stream): &(Arc<BasinInfo>, StreamName),
    opening: &Opening<'_>,
    (batch, conditions): (Batch, AppendConditions),
) -> Result<Appended, ApiError> {
    opening.access.permit_batch(&batch)?;
    not_deleting(basin)?;
    let metered_bytes = batch.metered_bytes().into();
    front.limits.admit(&front.limits.subject(opening.access.token_id(), &basin.name, stream), metered_bytes)?;
    let create = creates(basin, opening.access).then(|| stream_spec(basin, &opening.config));
    let (shard, target) = front.back.router.target(basin, stream.clone());
    let appended = append_sealed(
        Caller { back: &front.back, access: opening.access },
        opening.headers,
        (shard, target),
        (batch, conditions),
        create,
    )
    .await?;
    front.metrics.appended(&appended, front.back.store.now_us());
    front.back.meters.appended((basin.id, &basin.name), &connection.counted, &appended, metered_bytes);
    Ok(appended)
}

/// Returns true if an append creates a missing stream. This requires the basin's setting and the `append` permission,
/// but not `create-stream`. A token that may only trim or fence creates nothing.
fn creates(basin: &BasinInfo, access: &Access) -> bool {
    basin.config.create_stream_on_append && access.may(Operation::Append)
}

/// Appends one batch, encrypted with the cipher of the stream that has the name when the batch arrives.
///
/// An existing stream has its own cipher, which may differ from the basin's, so the shard decides. It accepts a batch
/// only under the stream's cipher, and otherwise replies with the correct cipher.
///
/// # Errors
/// The append errors of the S2 API.
pub(crate) async fn append_sealed(
    caller: Caller<'_>,
    headers: &HeaderMap,
    (shard, target): (ShardId, Target),
    (batch, conditions): (Batch, AppendConditions),
    create: Option<StreamSpec>,
) -> Result<Appended, ApiError> {
    let AppendConditions { match_seq_num, fencing_token } = conditions;
    // A request that has a key, or would create an encrypted stream, looks up the cipher first, so that its records
    // never leave the worker in plaintext.
    if !encryption::has_key(headers) && create.as_ref().is_none_or(|spec| spec.cipher.is_none()) {
        // Without a key there is only one attempt, so the batch need not be cloned.
        let append =
            Append { target: target.clone(), batch, match_seq_num, fencing_token, create, session: None, origin: None };
        let reply = caller.store().ask(shard, Op::Append(append)).await?;
        if let Reply::OtherCipher(stream, cipher) = reply {
            encryption::sealer(headers, cipher, &target, stream)?;
            unreachable!("only an encrypted stream rejects a plaintext batch, and the request has no key");
        }
        let Reply::Appended(appended) = reply else { unexpected("an append", &reply) };
        return Ok(appended);
    }
    let mut found = None;
    for _ in 0..CIPHER_TRIES_MAX {
        let (stream, cipher, home) = match found {
            Some(found) => found,
            None => {
                let op = Op::OpenSession { target: target.clone(), create: create.clone() };
                let (reply, home) = caller.store().find(shard, op).await?;
                let Reply::Opened(stream, cipher) = reply else { unexpected("an open-session request", &reply) };
                (stream, cipher, home)
            }
        };
        let sealed = encryption::sealer(headers, cipher, &target, stream)?.map(|sealer| sealer.seal(&batch));
        let batch = sealed.transpose()?.unwrap_or_else(|| batch.clone());
        // An encrypted batch is bound to this incarnation. A plaintext batch may go to any incarnation.
        let incarnation = cipher.map(|_| stream);
        let to = (shard, Target { incarnation, ..target.clone() });
        let (shard, target) = if incarnation.is_some() { home.place(to) } else { to };
        let (fencing_token, create) = (fencing_token.clone(), create.clone());
        let append = Append { target, batch, match_seq_num, fencing_token, create, session: None, origin: None };
        match caller.store().find(shard, Op::Append(append)).await {
            Ok((Reply::Appended(appended), _)) => return Ok(appended),
            Ok((Reply::OtherCipher(stream, cipher), there)) => {
                found = Some((stream, cipher, if incarnation.is_some() { home } else { there }));
            }
            Ok((reply, _)) => unexpected("an append", &reply),
            // The incarnation was deleted, and a new stream may have taken its name.
            Err(Failure::Rejected(Rejected::StreamNotFound(..))) if incarnation.is_some() => found = None,
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(Failure::from(Unavailable::Conflict).into())
}

/// Opens an s2s append session. Once the stream is resolved the response is 200, before any frame arrives. On error,
/// returns the unread request body too.
async fn open_session(
    front: &Rc<Front>,
    connection: &Rc<Connection>,
    headers: &HeaderMap,
    body: Inflow,
    stream: Result<(Arc<BasinInfo>, StreamName), ApiError>,
    access: &Access,
) -> Result<Answer, (Inflow, ApiError)> {
    let opened = async {
        let stream = stream?;
        let opening = Opening::of(headers, access)?;
        not_deleting(&stream.0)?;
        let place = front.sessions.enter(&front.watch, connection)?.guarded(access);
        let (basin, name) = &stream;
        let place = place.seated(front.limits.seat_for(access.token_id(), &basin.name, name)?);
        Ok((place, resolve(front, stream, &opening).await?))
    };
    match opened.await {
        Ok((place, (at, sealer))) => {
            let body = (body, AppendWire::s2s());
            let session = AppendSession::new(front, connection, place, at, (access, sealer), body);
            Ok(answer::streaming("s2s/proto", Kind::Append(Box::new(session))))
        }
        Err(error) => Err((body, error)),
    }
}

/// Finds or creates the stream of a session, and builds its record cipher if the stream is encrypted.
///
/// # Errors
/// The append errors of the S2 API.
pub(crate) async fn resolve(
    front: &Front,
    (basin, stream): (Arc<BasinInfo>, StreamName),
    opening: &Opening<'_>,
) -> Result<((ShardId, Target), Option<Sealer>), ApiError> {
    not_deleting(&basin)?;
    let create = creates(&basin, opening.access).then(|| stream_spec(&basin, &opening.config));
    let (shard, target) = front.back.router.target(&basin, stream);
    let (reply, found) =
        front.back.store.by(opening.access).find(shard, Op::OpenSession { target: target.clone(), create }).await?;
    let Reply::Opened(incarnation, cipher) = reply else { unexpected("an open-session request", &reply) };
    let sealer = encryption::sealer(opening.headers, cipher, &target, incarnation)?;
    Ok((found.place((shard, Target { incarnation: Some(incarnation), ..target })), sealer))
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
const CIPHER_TRIES_MAX: usize = 4;

/// The header with the configuration of a stream that an append creates.
static STREAM_CONFIG: HeaderName = HeaderName::from_static("s2-stream-config");
/// The header that selects the encoding of record data in JSON.
pub(crate) static S2_FORMAT: HeaderName = HeaderName::from_static("s2-format");
