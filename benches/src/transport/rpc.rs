//! Appends to `millrace.v1.RecordService` with tonic. The messages are encoded in advance, so that the generator's
//! overhead is comparable to that of the other protocols. Calls are never retried.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{Buf, BufMut, Bytes};
use client::proto::record_service_client::RecordServiceClient;
use client::proto::{AppendRequest, Intent, LocateRequest, LocateResponse, PingRequest, PingResponse, Writer};
use client::tonic::client::Grpc;
use client::tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use client::tonic::metadata::MetadataValue;
use client::tonic::{Request, Status};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryFutureExt};
use http::uri::PathAndQuery;
use prost::Message;
use tokio::sync::mpsc;

use super::endpoint::{Endpoint, ROUTED_HEADER};
use super::error::Result;
use super::target::Target;

/// The responses of an append session.
pub(crate) type Responses = BoxStream<'static, Result<Bytes, Status>>;

/// A gRPC connection. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct RpcConnection {
    client: client::Client,
    is_routed: bool,
}

impl RpcConnection {
    /// Creates a connection that is not open yet.
    pub(crate) fn new(endpoint: &Endpoint) -> Self {
        Self { client: endpoint.client(), is_routed: endpoint.is_routed }
    }

    /// Opens the connection unless it is open, so that no measured call has to.
    pub(crate) async fn connect(&self) -> Result<()> {
        Ok(self.client.connect().await?)
    }

    /// Returns the ID of the cluster, and with `list_nodes` the addresses of some nodes.
    pub(crate) async fn ping(&self, list_nodes: bool) -> Result<PingResponse> {
        let response = RecordServiceClient::new(self.client.channel()).ping(PingRequest { list_nodes }).await;
        Ok(response.map_err(client::Error::from)?.into_inner())
    }

    /// Locates or creates a stream.
    pub(crate) async fn locate(&self, target: &Target) -> Result<LocateResponse> {
        let request =
            LocateRequest { basin: target.basin.clone(), stream: target.stream.clone(), intent: Intent::Append.into() };
        let response = RecordServiceClient::new(self.client.channel()).locate(request).await;
        Ok(response.map_err(client::Error::from)?.into_inner())
    }

    /// Sends an `AppendRequest`, and returns the `AppendResponse`.
    pub(crate) async fn append(&self, request: Bytes) -> Result<Bytes> {
        let path = PathAndQuery::from_static("/millrace.v1.RecordService/Append");
        let response = Grpc::new(self.client.channel()).unary(self.request(request), path, EncodedMessages(None)).await;
        Ok(response.map_err(client::Error::from)?.into_inner())
    }

    /// Locates or creates a stream, and returns a new idempotent writer for it.
    pub(crate) async fn new_writer(&self, target: &Target) -> Result<IdempotentWriter> {
        let location = self.locate(target).await?;
        let known_tail = location.tail.map_or(0, |tail| tail.seq_num);
        let next = Writer { id: RandomState::new().hash_one(0_u8) | 1, batch_num: 0, unacknowledged: 0, known_tail };
        Ok(IdempotentWriter { stream_id: location.stream_id, next, acks_count: Arc::default() })
    }

    /// Starts a session that sends `requests`. It does not wait for the server, which may need the first request.
    pub(crate) fn append_session(
        &self,
        mut requests: mpsc::Receiver<Bytes>,
        writer: Option<IdempotentWriter>,
    ) -> Responses {
        let path = PathAndQuery::from_static("/millrace.v1.RecordService/AppendSession");
        let channel = self.client.channel();
        let request = self.request(stream::poll_fn(move |cx| requests.poll_recv(cx)));
        let codec = EncodedMessages(writer);
        let call = tokio::spawn(async move { Grpc::new(channel).streaming(request, path, codec).await });
        let opened = async move {
            let response = call.await.map_err(|error| Status::internal(error.to_string()))??;
            Ok::<_, Status>(response.into_inner())
        };
        opened.try_flatten_stream().boxed()
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.is_routed {
            request.metadata_mut().insert(ROUTED_HEADER, MetadataValue::from_static("1"));
        }
        request
    }
}

/// Encodes an `AppendRequest`. `input` is an `AppendInput` of the S2 API, whose fields have the same numbers.
pub(crate) fn append_request(target: &Target, input: &[u8]) -> Bytes {
    let names =
        AppendRequest { basin: target.basin.clone(), stream: target.stream.clone(), ..AppendRequest::default() };
    [input, names.encode_to_vec().as_slice()].concat().into()
}

/// Numbers the batches of one session. Clones share the count of acknowledgements.
#[derive(Debug, Clone)]
pub(crate) struct IdempotentWriter {
    stream_id: u64,
    /// The identity of the next batch. Its `known_tail` stays that of `Locate`, because no batch is retried.
    next: Writer,
    acks_count: Arc<AtomicU32>,
}

impl IdempotentWriter {
    /// Returns the fields that make the next request idempotent, or `None` if the batch numbers are exhausted.
    fn next_fields(&mut self) -> Option<AppendRequest> {
        let unacknowledged = self.next.batch_num.saturating_sub(self.acks_count.load(Ordering::Relaxed));
        let writer = Some(Writer { unacknowledged, ..self.next });
        self.next.batch_num = self.next.batch_num.checked_add(1)?;
        Some(AppendRequest { stream_id: self.stream_id, writer, ..AppendRequest::default() })
    }
}

/// A codec that passes encoded messages through. With a writer, it adds the writer's fields to each request.
#[derive(Debug, Clone)]
struct EncodedMessages(Option<IdempotentWriter>);

impl Codec for EncodedMessages {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for EncodedMessages {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let Some(writer) = &mut self.0 else {
            out.put_slice(&message);
            return Ok(());
        };
        let fields = writer.next_fields().ok_or_else(|| Status::out_of_range("the batch numbers are exhausted"))?;
        out.reserve(message.len() + fields.encoded_len());
        out.put_slice(&message);
        fields.encode(out).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for EncodedMessages {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        if let Some(writer) = &self.0 {
            writer.acks_count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use api::{AppendConditions, proto};

    use super::*;

    #[test]
    fn append_input_with_names_is_an_append_request() {
        let record = proto::AppendRecord { body: b"ab", ..proto::AppendRecord::default() };
        let input = proto::encode_append_input(&[record], &AppendConditions::default());
        let request = AppendRequest::decode(append_request(&Target::new("some-basin", "s"), &input)).expect("valid");
        assert_eq!((request.basin.as_str(), request.stream.as_str()), ("some-basin", "s"));
        assert_eq!(request.records, [client::proto::AppendRecord { body: "ab".into(), ..<_>::default() }]);
    }

    #[test]
    fn writer_numbers_its_batches_and_counts_the_unacknowledged_ones() {
        let mut writer = IdempotentWriter { stream_id: 7, next: Writer::default(), acks_count: Arc::default() };
        let acks_count = Arc::clone(&writer.acks_count);
        let mut next = || writer.next_fields()?.writer.map(|sent| (sent.batch_num, sent.unacknowledged));
        assert_eq!([next(), next(), next()], [Some((0, 0)), Some((1, 1)), Some((2, 2))]);
        acks_count.store(2, Ordering::Relaxed);
        assert_eq!(next(), Some((3, 1)));
    }
}
