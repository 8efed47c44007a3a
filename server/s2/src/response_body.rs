//! The body of a response: empty, complete, or a session that is polled chunk by chunk as the client reads.

use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use api::Compression;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use node::connection::timeouts::OpenRequest;
use node::memory::chunk::{CHUNK_OVERHEAD_BYTES, ResponseChunk};
use node::memory::{BudgetClient, Charge, MemoryCategory};
use node::offload::{JobQueue, offload_if};

use crate::append::many::Results;
use crate::append::session::AppendSession;
use crate::compression::{is_slow_to_compress, with_compressor};
use crate::keepalive::Keepalive;
use crate::read::session::ReadSession;
use crate::subscription::SubscriptionSession;

/// A response body. Dropped when the response is complete or the client has disconnected.
pub struct ResponseBody {
    content: ResponseContent,
    /// Keeps the request counted as open until the body is dropped.
    open_request: Option<OpenRequest>,
    /// The memory charge for a complete body.
    charge: Option<Charge>,
    keepalive: Option<Box<Keepalive>>,
}

/// The content of a response body.
pub(crate) enum ResponseContent {
    /// No bytes, or none remaining.
    Empty,
    /// A complete body.
    Full(Bytes),
    /// An append session, which yields acks as appends become durable.
    Append(Box<AppendSession>),
    /// A multiplexed append, which yields the results of its entries.
    AppendMany(Results),
    /// A read session, which yields records.
    Read(Box<ReadSession>),
    /// A subscription, which yields the records of many streams.
    Subscription(Box<SubscriptionSession>),
    /// A gRPC body with messages and trailers.
    Framed(Pin<Box<dyn Body<Data = ResponseChunk, Error = Infallible>>>),
}

impl ResponseBody {
    /// Creates a body with this content.
    #[must_use]
    pub(crate) const fn new(content: ResponseContent) -> Self {
        Self { content, open_request: None, charge: None, keepalive: None }
    }

    /// Fills the gaps of a session of server-sent events with comments.
    pub(crate) fn set_keepalive(&mut self, keepalive: Keepalive) {
        self.keepalive = Some(Box::new(keepalive));
    }

    /// Holds `charge` until the bytes are sent. The bytes count as waiting for the client from now on.
    pub(crate) fn set_charge(&mut self, mut charge: Charge) {
        charge.record_progress();
        self.charge = Some(charge);
    }

    /// Charges a complete body to `budget_client` until it is sent, unless it is already charged. Returns false if the
    /// memory is not available. Small bodies always succeed.
    #[must_use]
    pub(crate) fn try_charge(&mut self, budget_client: &Rc<BudgetClient>) -> bool {
        let ResponseContent::Full(bytes) = &self.content else { return true };
        if self.charge.is_none() {
            let charge = if bytes.len() <= SMALL_BYTES_MAX {
                Some(budget_client.force_charge(MemoryCategory::Responses, bytes.len() + CHUNK_OVERHEAD_BYTES))
            } else {
                budget_client.try_charge(MemoryCategory::Responses, bytes.len())
            };
            let Some(charge) = charge else { return false };
            self.set_charge(charge);
        }
        true
    }

    /// Returns the content.
    #[must_use]
    pub(crate) const fn content(&self) -> &ResponseContent {
        &self.content
    }

    /// Compresses a complete body that is charged, and adjusts the charge. Returns false if the body stays as it is.
    pub(crate) async fn compress(&mut self, compression: Compression) -> bool {
        let ResponseContent::Full(bytes) = &mut self.content else { return false };
        let Some(charge) = &mut self.charge else { return false };
        charge.mark_waiting_for_server();
        let plain = bytes.clone();
        let compress = move || with_compressor(compression, |compressor| compressor.compress(&[&plain]));
        let compressed = offload_if(is_slow_to_compress(compression, bytes.len()), job_queue(charge), compress).await;
        charge.record_progress();
        let Some(compressed) = compressed else { return false };
        charge.resize(compressed.len() + CHUNK_OVERHEAD_BYTES);
        *bytes = compressed.into();
        true
    }

    /// Attaches the request guard, so that the request stays open until the body is dropped.
    #[must_use]
    pub(crate) fn with_request(mut self, open_request: OpenRequest) -> Self {
        self.open_request = Some(open_request);
        self
    }
}

/// Returns the queue for the jobs on the response that `charge` covers.
pub(crate) fn job_queue(charge: &Charge) -> JobQueue {
    let holder = charge.holder();
    if charge.category() == MemoryCategory::Reads { JobQueue::Reads(holder) } else { JobQueue::Responses(holder) }
}

impl Body for ResponseBody {
    type Data = ResponseChunk;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ResponseChunk>, Infallible>>> {
        let Self { content, charge, keepalive, .. } = &mut *self;
        let polled = match content {
            ResponseContent::Empty => Poll::Ready(None),
            ResponseContent::Full(bytes) => {
                let charge = charge.take().expect("a complete body is charged before it is sent");
                let chunk = ResponseChunk::new(std::mem::take(bytes), charge);
                *content = ResponseContent::Empty;
                Poll::Ready(Some(chunk))
            }
            ResponseContent::Append(session) => session.poll_chunk(cx),
            ResponseContent::AppendMany(results) => results.poll_chunk(cx),
            ResponseContent::Read(session) => session.poll_chunk(cx),
            ResponseContent::Subscription(session) => session.poll_chunk(cx),
            ResponseContent::Framed(body) => return body.as_mut().poll_frame(cx),
        };
        let polled = match keepalive {
            Some(keepalive) => keepalive.fill_gap(polled, cx),
            None => polled,
        };
        polled.map(|polled| polled.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.content, ResponseContent::Empty)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            ResponseContent::Empty => SizeHint::with_exact(0),
            ResponseContent::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            ResponseContent::Append(_)
            | ResponseContent::AppendMany(_)
            | ResponseContent::Read(_)
            | ResponseContent::Subscription(_)
            | ResponseContent::Framed(_) => SizeHint::default(),
        }
    }
}

/// Responses up to this size are always sent, because an error response would not be much smaller.
pub(crate) const SMALL_BYTES_MAX: usize = 2 << 10;
