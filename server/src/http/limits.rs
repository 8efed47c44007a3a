//! What a request may bring: a body is bounded before it is buffered, and counted as it comes, whatever was announced.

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

/// Largest protobuf body of a unary append: a full batch with room for what the metered size does not count.
pub(crate) const PROTO_BYTES_MAX: usize = 2 << 20;
/// Largest JSON body of a unary append: a full batch with every byte escaped.
pub(crate) const JSON_BYTES_MAX: usize = 8 << 20;
/// Largest body of a control-plane request.
pub(crate) const CONTROL_BYTES_MAX: usize = api::grpc::CONTROL_BYTES_MAX;
/// A refused body is still read up to here, so that the client gets to see the answer.
pub(crate) const DRAIN_BYTES_MAX: usize = 64 << 20;
/// And for this long.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// A whole body has to come within this time, however steady its drip.
const BODY_TIME_MAX: Duration = Duration::from_secs(120);
/// What a body costs of which nothing has come.
const READING_BYTES: usize = 256;

/// A body that was read whole, and the memory it is counted under.
pub(crate) struct WholeBody {
    /// The bytes, decompressed.
    pub(crate) bytes: Bytes,
    /// What they are charged under, kept for as long as they are.
    pub(crate) charge: Charge,
}

/// How much of a body is read, and how it is refused beyond.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimit {
    /// Most bytes, compressed and not.
    pub(crate) bytes_max: usize,
    /// 400 with this code.
    pub(crate) code: Code,
    /// What is in it.
    pub(crate) holds: Holds,
}

/// What a body holds, which may end its decompression early.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Holds {
    /// Anything.
    Document,
    /// An `AppendInput` in JSON.
    JsonRecords,
}

impl BodyLimit {
    fn too_large(&self) -> ApiError {
        ApiError::new(self.code, format!("request body is too large: at most {} bytes", self.bytes_max))
    }
}

/// Reads a whole body within `limit` on behalf of `party`, and undoes its content encoding.
///
/// # Errors
/// 400 when it is too large or damaged, 408 when it comes too slowly, 429 when the memory for it is used up, 503 when the
/// server stops before it is there.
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
        // Pinned, it is not copied into each future that waits for it.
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
        Err(_) => return Err(ApiError::new(Code::RequestTimeout, "the request body did not come in time")),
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

/// The body as it is on the wire. One frame, which is the common case, is not copied.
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
                // Whoever sends nothing lets us wait as well.
                charge.settle(READING_BYTES);
                charge.moved();
            }
            polled
        });
        let data = match frame.await {
            None => break,
            Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            Some(Err(error)) => {
                return Err(ApiError::new(Code::ClientHangup, format!("the request body broke off: {error}")));
            }
        };
        len += data.len();
        if len > limit.bytes_max {
            return Err(limit.too_large());
        }
        // What came so far waits for the client; but not while we let the client wait.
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

/// Reads and drops the rest of a body that is of no more use: closing on a client that still sends would reset the
/// connection before it has seen its answer.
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
    // Whether it ended or not, the body is dropped now.
    let _ = tokio::time::timeout(DRAIN_TIME_MAX, rest).await;
}
