//! Size and time limits for request bodies. A body is checked before it is buffered and charged as it arrives,
//! regardless of its declared length.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use api::compression::Decompressor;
use api::{ApiError, Code, Compression};
use bytes::{Bytes, BytesMut};
use http_body::Body;
use model::{Failure, Unavailable};

use super::Front;
use super::inflow::Inflow;
use super::ledger::{Charge, Party, Purpose, busy};
use super::watch::Connection;
use crate::phase::Phase;

/// Maximum protobuf body of a unary append: a full batch plus the encoding overhead that is not metered.
pub(crate) const PROTO_BYTES_MAX: usize = 2 << 20;
/// Maximum JSON body of a unary append: a full batch with every byte escaped.
pub(crate) const JSON_BYTES_MAX: usize = 8 << 20;
/// Maximum body of a control-plane request.
pub(crate) const CONTROL_BYTES_MAX: usize = api::grpc::CONTROL_BYTES_MAX;
/// Maximum bytes of a rejected body that are read and discarded, so that the client receives the response.
pub(crate) const DRAIN_BYTES_MAX: usize = 64 << 20;
/// Maximum time spent discarding a rejected body.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum time for a whole body to arrive, even if it makes steady progress.
const BODY_TIME_MAX: Duration = Duration::from_secs(120);
/// Memory charge for a body of which nothing has arrived yet.
const READING_BYTES: usize = 256;

/// A complete request body and its memory charge.
pub(crate) struct WholeBody {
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
    pub(crate) holds: Holds,
}

/// The kind of content in a body. Some kinds allow decompression to stop early.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Holds {
    /// Any content.
    Document,
    /// An `AppendInput` in JSON.
    JsonRecords,
}

impl BodyLimit {
    fn too_large(&self) -> ApiError {
        ApiError::new(self.code, format!("request body is too large: at most {} bytes", self.bytes_max))
    }
}

/// Reads a whole body within `limit`, charges it to `budget_client`, and decompresses it.
///
/// # Errors
/// 400 if the body is too large or malformed, 408 if it arrives too slowly, 429 if memory is exhausted, and 503 if the
/// server shuts down first.
pub(crate) async fn read_body(
    front: &Front,
    (connection, party): (&Rc<Connection>, &Rc<Party>),
    mut body: Inflow,
    encoding: Compression,
    limit: BodyLimit,
) -> Result<WholeBody, ApiError> {
    let declared = body.size_hint().lower();
    if declared > limit.bytes_max as u64 {
        tokio::task::spawn_local(drain(body));
        return Err(limit.too_large());
    }
    let declared = usize::try_from(declared).unwrap_or(limit.bytes_max);
    let mut charge = Charge::new(party, Purpose::Bodies);
    let _reading = connection.reading_body();
    let read = {
        // Pin the future here, so that it is not copied into each enclosing future.
        let plain = std::pin::pin!(read_plain(&mut body, declared, &mut charge, limit));
        let timed = std::pin::pin!(tokio::time::timeout(BODY_TIME_MAX, plain));
        front.back.ending.before(Phase::Ending, timed).await
    };
    let Some(read) = read else {
        tokio::task::spawn_local(drain(body));
        return Err(Failure::from(Unavailable::Draining).into());
    };
    let bytes = match read {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => {
            tokio::task::spawn_local(drain(body));
            return Err(error);
        }
        Err(_) => return Err(ApiError::new(Code::RequestTimeout, "timed out waiting for the request body")),
    };
    let bytes = match encoding {
        Compression::None => bytes,
        Compression::Gzip | Compression::Zstd => {
            let plain = match limit.holds {
                Holds::Document => Decompressor::default().decompress(encoding, &bytes, limit.bytes_max),
                Holds::JsonRecords => api::json::decompress_input(encoding, &bytes, limit.bytes_max),
            };
            let plain =
                plain.map_err(|why| ApiError::new(limit.code, format!("cannot decompress the request body: {why}")))?;
            if !charge.grow(plain.len().saturating_sub(charge.bytes())) {
                return Err(busy());
            }
            Bytes::from(plain)
        }
    };
    charge.is_ours();
    charge.settle(bytes.len());
    Ok(WholeBody { bytes, charge })
}

/// Reads the body without decompressing it. A body of one frame, the common case, is not copied.
async fn read_plain(
    body: &mut Inflow,
    declared: usize,
    charge: &mut Charge,
    limit: BodyLimit,
) -> Result<Bytes, ApiError> {
    let mut first = Bytes::new();
    let mut whole: Option<BytesMut> = None;
    let mut len = 0;
    while !body.is_end_stream() {
        let frame = poll_fn(|cx| {
            let polled = Pin::new(&mut *body).poll_frame(cx);
            if polled.is_pending() && charge.bytes() == 0 {
                // Charge a minimum, so that a client that sends nothing is detected as stalled too.
                charge.settle(READING_BYTES);
                charge.moved();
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
        // The buffered data waits for the client, except while the server itself waits for memory.
        if !charge.grow(data.len()) {
            charge.is_ours();
            let party = Rc::clone(charge.party());
            charge.join(party.charge_soon(Purpose::Bodies, data.len()).await?);
        }
        charge.moved();
        match &mut whole {
            Some(whole) => whole.extend_from_slice(&data),
            None if first.is_empty() => first = data,
            None => {
                let mut both = BytesMut::with_capacity(declared.max(first.len() + data.len()));
                both.extend_from_slice(&first);
                both.extend_from_slice(&data);
                whole = Some(both);
            }
        }
    }
    Ok(whole.map_or(first, BytesMut::freeze))
}

/// Reads and discards the rest of an unwanted body. Closing while the client is still sending would reset the
/// connection before the client has read its response.
pub(crate) async fn drain(mut body: Inflow) {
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
