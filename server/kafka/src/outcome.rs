//! The results of handlers, and their conversion to the bytes of a response.

use std::pin::Pin;
use std::sync::Arc;

use api::kafka::{EncodeError, RequestHeader, Response, encode_fetch_response, encode_response};
use bytes::Bytes;
use kafka_protocol::messages::{FetchResponse, ProduceResponse};
use node::memory::Charge;
use node::offload::{JobQueue, offload_if};
use telemetry::metrics::WorkerMetrics;
use telemetry::metrics::kafka::KafkaMetrics;

use super::close_reason::CloseReason;
use super::context::RequestContext;
use super::limits::{INLINE_BYTES_MAX, INLINE_ELEMENTS_MAX};

/// A boxed future that stays on its worker.
pub(crate) type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// The result of a Produce request.
pub(crate) enum ProduceOutcome {
    /// The client expects this response.
    Respond(ProduceResponse),
    /// The request had `acks=0`, and succeeded.
    Silent,
    /// The request had `acks=0`, and failed. Closing the connection makes the client refresh its metadata.
    Close,
}

/// The result of a Fetch request. Its records are written to the socket without being copied.
pub(crate) struct FetchOutcome {
    /// The response. Its `records` fields are ignored.
    pub(crate) response: FetchResponse,
    /// The records of each partition in `response`, in order.
    pub(crate) records: Vec<Vec<Bytes>>,
    /// The reservations of the memory budget for `records`, which are held until the response is written.
    pub(crate) charges: Vec<Charge>,
}

/// The bytes of a response, and the memory charges that the handler made for them.
#[derive(Default)]
pub(crate) struct EncodedResponse {
    /// Non-empty chunks. There are none if the request gets no response.
    pub(crate) chunks: Vec<Bytes>,
    pub(crate) charges: Vec<Charge>,
}

/// The response to a request, or the reason to close the connection instead.
pub(crate) type Outcome = Result<EncodedResponse, CloseReason>;

/// The encoder of one response. Encoding cannot yield, so a helper thread encodes and frees a large response.
pub(crate) struct Encoder {
    header: RequestHeader,
    metrics: Arc<WorkerMetrics>,
    queue: JobQueue,
    /// True if the response may have many elements.
    is_large: bool,
}

/// A value that a handler may return.
pub(crate) trait IntoOutcome {
    /// Encodes the response, and counts its errors.
    async fn into_outcome(self, encoder: Encoder) -> Outcome;
}

impl Encoder {
    pub(crate) fn new(cx: &RequestContext, header: RequestHeader, is_large: bool) -> Self {
        Self {
            header,
            metrics: Arc::clone(&cx.worker().metrics),
            queue: JobQueue::Responses(cx.budget.holder()),
            is_large,
        }
    }

    async fn run(
        self,
        encode: impl FnOnce(RequestHeader, &KafkaMetrics) -> Result<Vec<Bytes>, EncodeError> + Send + 'static,
    ) -> Result<Vec<Bytes>, CloseReason> {
        let Self { header, metrics, queue, is_large } = self;
        let encode = move || encode(header, &metrics.kafka);
        let chunks = offload_if(is_large, queue, encode).await;
        chunks.map_err(|error| unencodable(header, error))
    }
}

impl<R: Response + Send + 'static> IntoOutcome for R {
    async fn into_outcome(self, mut encoder: Encoder) -> Outcome {
        // A few elements can refer to many bytes, such as the metadata of group members.
        encoder.is_large =
            encoder.is_large || self.compute_size(encoder.header.version).is_ok_and(|bytes| bytes > INLINE_BYTES_MAX);
        let chunks = encoder.run(move |header, metrics| encode(&self, header, metrics)).await?;
        Ok(EncodedResponse { chunks, charges: Vec::new() })
    }
}

impl IntoOutcome for ProduceOutcome {
    async fn into_outcome(self, encoder: Encoder) -> Outcome {
        match self {
            Self::Respond(response) => response.into_outcome(encoder).await,
            Self::Silent => Ok(EncodedResponse::default()),
            Self::Close => Err(CloseReason::ProduceFailed),
        }
    }
}

impl IntoOutcome for FetchOutcome {
    async fn into_outcome(self, encoder: Encoder) -> Outcome {
        let Self { response, records, charges } = self;
        // A fetch can also take long because of its records, which the encoder does not copy.
        let encoder = Encoder { is_large: records.len() > INLINE_ELEMENTS_MAX, ..encoder };
        let chunks = encoder.run(move |header, metrics| {
            count_errors(&response, header, metrics);
            encode_fetch_response(header, response, records)
        });
        Ok(EncodedResponse { chunks: chunks.await?, charges })
    }
}

/// Encodes a response that is always small, and counts its errors.
pub(crate) fn small_outcome(response: &impl Response, header: RequestHeader, metrics: &KafkaMetrics) -> Outcome {
    let chunks = encode(response, header, metrics).map_err(|error| unencodable(header, error))?;
    Ok(EncodedResponse { chunks, charges: Vec::new() })
}

fn encode(response: &impl Response, header: RequestHeader, metrics: &KafkaMetrics) -> Result<Vec<Bytes>, EncodeError> {
    count_errors(response, header, metrics);
    Ok(vec![encode_response(header, response)?])
}

fn count_errors(response: &impl Response, header: RequestHeader, metrics: &KafkaMetrics) {
    response.visit_error_codes(&mut |code| {
        if code != 0 {
            metrics.record_error(header.api, code);
        }
    });
}

const fn unencodable(header: RequestHeader, error: EncodeError) -> CloseReason {
    CloseReason::Unencodable(header.api, header.version, error)
}
