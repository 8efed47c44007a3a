//! Size and time limits for request bodies. A body is checked before it is buffered and charged as it arrives,
//! regardless of its declared length.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use api::compression::Payload;
use api::{ApiError, Code, Compression, grpc, length_prefix};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue};
use http_body::Body;
use model::{Failure, Unavailable};
use node::connection::timeouts::ClientConnection;
use node::memory::{BudgetClient, Charge, GrowthWaiter, MemoryCategory, SMALL_BYTES, memory_busy_error};
use node::offload::{JobQueue, offload};
use node::shutdown_phase::ShutdownPhase;
use node::worker::Worker;
use telemetry::task;

use crate::compression::{decompress, decompress_if_small};
use crate::request_body::RequestBody;

/// Maximum protobuf body of a unary append: a full batch plus the encoding overhead that is not metered.
pub(crate) const PROTO_BYTES_MAX: usize = 2 << 20;
/// Maximum JSON body of a unary append: a full batch with every byte escaped.
pub(crate) const JSON_BYTES_MAX: usize = 8 << 20;
/// Maximum body of a control-plane request.
pub(crate) const CONTROL_BYTES_MAX: usize = grpc::CONTROL_BYTES_MAX;
/// The maximum size of a commit in bytes. Its 1,000 cursors, failures and long jobs take about 720 KiB in JSON.
pub(crate) const COMMIT_BYTES_MAX: usize = 1 << 20;
/// Maximum bytes of a rejected body that are read and discarded, so that the client receives the response.
pub(crate) const DRAIN_BYTES_MAX: usize = 64 << 20;
/// Maximum time spent discarding a rejected body.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum time for a whole body to arrive, even if it makes steady progress.
const BODY_TIME_MAX: Duration = Duration::from_secs(120);
/// Memory charge for a body of which nothing has arrived yet.
const EMPTY_BODY_CHARGE_BYTES: usize = 256;

/// A complete request body and its memory charge.
pub(crate) struct BufferedBody {
    /// The decompressed body.
    pub(crate) bytes: Bytes,
    /// The charge for `bytes`. Keep it as long as the bytes are in use.
    pub(crate) charge: Charge,
}

/// The size limit of a body and the error for exceeding it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimit {
    /// Maximum size in bytes, both before and after decompression.
    pub(crate) bytes_max: usize,
    /// The error code of the 400 response.
    pub(crate) code: Code,
    /// The kind of content.
    pub(crate) content: BodyContent,
}

/// The kind of content in a body. Some kinds declare their length, or allow decompression to stop early.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BodyContent {
    /// Any content.
    Document,
    /// An `AppendInput` in JSON.
    JsonRecords,
    /// One gRPC message with its prefix.
    GrpcMessage,
}

impl BodyLimit {
    fn too_large(&self) -> ApiError {
        ApiError::new(self.code, format!("request body is too large: at most {} bytes", self.bytes_max))
    }

    /// Returns the size that a body may reach after `len` bytes. `declared` is 0 if its length is unknown.
    fn peak_bytes(&self, len: usize, declared: usize) -> usize {
        // A small body does not wait for room that it will probably never use.
        if declared == 0 && len > SMALL_BYTES { self.bytes_max } else { declared.max(len) }
    }

    /// Returns the length that a body declares in its first bytes, or 0.
    fn declared_in(&self, start: &[u8]) -> usize {
        match self.content {
            BodyContent::Document | BodyContent::JsonRecords => 0,
            BodyContent::GrpcMessage => grpc::frame::frame_bytes(start).ok().flatten().unwrap_or(0).min(self.bytes_max),
        }
    }
}

/// Returns the size of the request head, computed like the HTTP/2 header list size.
pub(crate) fn head_bytes(parts: &Parts) -> usize {
    let path_bytes = parts.uri.path_and_query().map_or(0, |path| path.as_str().len());
    let header_bytes = |(name, value): (&HeaderName, &HeaderValue)| name.as_str().len() + value.len() + 32;
    path_bytes + parts.headers.iter().map(header_bytes).sum::<usize>()
}

/// Reads a whole body within `limit`, charges it to `budget_client`, and decompresses it.
///
/// # Errors
/// 400 if the body is too large or malformed, 408 if it arrives too slowly, 429 if memory is exhausted, and 503 if the
/// server shuts down first.
pub(crate) async fn read_body(
    worker: &Worker,
    connection: &Rc<ClientConnection>,
    budget_client: &Rc<BudgetClient>,
    mut body: RequestBody,
    encoding: Compression,
    limit: BodyLimit,
) -> Result<BufferedBody, ApiError> {
    let declared = body.size_hint().lower();
    if declared > limit.bytes_max as u64 {
        discard_body(body);
        return Err(limit.too_large());
    }
    let declared = usize::try_from(declared).unwrap_or(limit.bytes_max);
    let mut charge = Charge::new(budget_client, MemoryCategory::Bodies);
    let _reading = connection.reading_body();
    let read = {
        // Pin the future here, so that it is not copied into each enclosing future.
        let raw = std::pin::pin!(read_raw(&mut body, declared, &mut charge, limit));
        let timed = std::pin::pin!(tokio::time::timeout(BODY_TIME_MAX, raw));
        worker.services.shutdown.run_until(ShutdownPhase::Ending, timed).await
    };
    let Some(read) = read else {
        discard_body(body);
        return Err(Failure::from(Unavailable::Draining).into());
    };
    let bytes = match read {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => {
            discard_body(body);
            return Err(error);
        }
        Err(_) => return Err(ApiError::new(Code::RequestTimeout, "timed out waiting for the request body")),
    };
    charge.mark_waiting_for_server();
    let payload = Payload { compression: encoding, bytes };
    let invalid = |reason| ApiError::new(limit.code, format!("cannot decompress the request body: {reason}"));
    let bytes = decompress_body(payload, limit, &mut charge, invalid).await?;
    charge.resize(bytes.len());
    Ok(BufferedBody { bytes, charge })
}

/// Decompresses the body or the message that `charge` covers, and charges the output. `invalid` converts the reason why
/// a payload is corrupt or too large.
///
/// # Errors
/// That of `invalid`, or 429 if memory is exhausted.
pub(crate) async fn decompress_body(
    payload: Payload,
    limit: BodyLimit,
    charge: &mut Charge,
    invalid: impl FnOnce(&'static str) -> ApiError,
) -> Result<Bytes, ApiError> {
    if payload.compression == Compression::None {
        return Ok(payload.bytes);
    }
    let plain = match decompress_if_small(payload, limit.bytes_max) {
        Ok(plain) => plain,
        Err(payload) => {
            let work = move || match limit.content {
                BodyContent::Document | BodyContent::GrpcMessage => decompress(payload, limit.bytes_max),
                BodyContent::JsonRecords => {
                    api::json::decompress_input(payload.compression, &payload.bytes, limit.bytes_max).map(Bytes::from)
                }
            };
            Box::pin(offload(JobQueue::Requests(charge.holder()), work)).await.map_err(invalid)?
        }
    };
    if charge.try_grow(plain.len().saturating_sub(charge.bytes())) { Ok(plain) } else { Err(memory_busy_error()) }
}

/// Reads the body without decompressing it. A body of one frame, the common case, is not copied.
async fn read_raw(
    body: &mut RequestBody,
    declared: usize,
    charge: &mut Charge,
    limit: BodyLimit,
) -> Result<Bytes, ApiError> {
    let mut first = Bytes::new();
    let mut buffer = Vec::new();
    let mut len = 0;
    let mut growth = GrowthWaiter::default();
    while !body.is_end_stream() {
        let frame = poll_fn(|cx| {
            let polled = Pin::new(&mut *body).poll_frame(cx);
            if polled.is_pending() && charge.bytes() == 0 {
                // Charge a minimum, so that a client that sends nothing is detected as stalled too.
                charge.resize(EMPTY_BODY_CHARGE_BYTES);
                charge.record_progress();
            }
            polled
        });
        let data = match frame.await {
            None => break,
            Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            Some(Err(error)) => {
                return Err(ApiError::new(Code::ClientHangup, format!("the request body was interrupted: {error}")));
            }
        };
        len += data.len();
        if len > limit.bytes_max {
            return Err(limit.too_large());
        }
        let start = [&buffer[..], &first[..]].into_iter().find(|part| !part.is_empty()).unwrap_or(&data);
        let declared = declared.max(limit.declared_in(start));
        let peak_bytes = if body.is_end_stream() { len } else { limit.peak_bytes(len, declared) };
        growth.grow_or_wait(charge, data.len(), peak_bytes).await?;
        charge.record_progress();
        if len == data.len() {
            first = data;
        } else if !data.is_empty() {
            length_prefix::reserve(&mut buffer, len, declared);
            buffer.extend_from_slice(&std::mem::take(&mut first));
            buffer.extend_from_slice(&data);
        }
    }
    Ok(if buffer.is_empty() { first } else { buffer.into() })
}

/// Reads and discards the rest of an unwanted body in the background. Closing while the client is still sending would
/// reset the connection before the client has read its response.
pub(crate) fn discard_body(body: RequestBody) {
    if !body.is_end_stream() {
        task::spawn("discarded request body", drain(body));
    }
}

async fn drain(mut body: RequestBody) {
    let rest = async {
        let mut len = 0;
        while len < DRAIN_BYTES_MAX {
            match poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                Some(Ok(frame)) => len += frame.data_ref().map_or(0, Bytes::len),
                Some(Err(_)) | None => return,
            }
        }
    };
    // Drop the body now, whether or not it has ended.
    let _ = tokio::time::timeout(DRAIN_TIME_MAX, rest).await;
}
