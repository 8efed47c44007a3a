//! A no-op server that acknowledges every request. It reveals the maximum throughput of the load generator itself.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{io, iter};

use api::grpc::frame::{self, MessageDecoder};
use api::s2s::FrameDecoder;
use api::{AppendAck, proto};
use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use model::Position;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::payload;
use crate::transport::codec;

/// A no-op server that runs on its own threads until dropped.
#[derive(Debug)]
pub(crate) struct NullServer {
    pub(crate) address: SocketAddr,
    _runtime: Runtime,
}

impl NullServer {
    pub(crate) fn start(threads_count: usize) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads_count).enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let address = listener.local_addr()?;
        runtime.spawn(accept(listener));
        Ok(Self { address, _runtime: runtime })
    }
}

async fn accept(listener: TcpListener) {
    while let Ok((socket, _)) = listener.accept().await {
        // A failure here only lowers the results.
        let _ = socket.set_nodelay(true);
        tokio::spawn(async move {
            let mut server = auto::Builder::new(TokioExecutor::new());
            server
                .http2()
                .max_concurrent_streams(1000)
                .initial_stream_window_size(16 << 20)
                .initial_connection_window_size(16 << 20);
            // Client disconnects are expected.
            let _ = server.serve_connection(TokioIo::new(socket), service_fn(handle_request)).await;
        });
    }
}

async fn handle_request(request: Request<Incoming>) -> Result<Response<NullResponseBody>, Infallible> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    if content_type.is_some_and(|value| value == "s2s/proto") {
        let acks = SessionAcks::new(request.into_body(), Framing::S2s(FrameDecoder::new()));
        return Ok(Response::new(NullResponseBody::Session(Box::new(acks))));
    }
    if content_type.is_some_and(|value| value == GRPC) {
        let acks = SessionAcks::new(request.into_body(), Framing::Grpc(MessageDecoder::default()));
        let mut response = Response::new(NullResponseBody::Session(Box::new(acks)));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(GRPC));
        return Ok(response);
    }
    if request.method() == Method::PUT {
        let mut created = Response::new(NullResponseBody::Whole(None));
        *created.status_mut() = StatusCode::CREATED;
        return Ok(created);
    }
    // The request body must be consumed before the connection can carry the next request.
    if request.into_body().collect().await.is_err() {
        return Ok(Response::new(NullResponseBody::Whole(None)));
    }
    let mut response = Response::new(NullResponseBody::Whole(Some(ack(0).into())));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/protobuf"));
    Ok(response)
}

enum NullResponseBody {
    Whole(Option<Bytes>),
    Session(Box<SessionAcks>),
}

/// A response body with one ack for each request message.
struct SessionAcks {
    request: Incoming,
    framing: Framing,
    next: u64,
    has_ended: bool,
}

impl SessionAcks {
    const fn new(request: Incoming, framing: Framing) -> Self {
        Self { request, framing, next: 0, has_ended: false }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        while !self.has_ended {
            let Some(Ok(frame)) = ready!(Pin::new(&mut self.request).poll_frame(cx)) else {
                self.has_ended = true;
                return Poll::Ready(self.framing.trailers().map(Frame::trailers));
            };
            let Ok(chunk) = frame.into_data() else { continue };
            let mut acks = BytesMut::new();
            for _ in 0..self.framing.count_messages(chunk) {
                self.framing.encode(&ack(self.next), &mut acks);
                self.next += 1;
            }
            if !acks.is_empty() {
                return Poll::Ready(Some(Frame::data(acks.freeze())));
            }
        }
        Poll::Ready(None)
    }
}

/// The framing of a session. A unary gRPC call is a session with one message.
enum Framing {
    S2s(FrameDecoder),
    Grpc(MessageDecoder),
}

impl Framing {
    /// Returns the number of messages that end in `chunk`.
    fn count_messages(&mut self, chunk: Bytes) -> usize {
        match self {
            Self::S2s(frames) => {
                frames.push(chunk);
                iter::from_fn(|| codec::next_message(frames).ok()?).count()
            }
            Self::Grpc(messages) => {
                messages.push(chunk);
                iter::from_fn(|| messages.next_message().ok()?).count()
            }
        }
    }

    fn encode(&self, message: &[u8], out: &mut BytesMut) {
        match self {
            Self::S2s(_) => out.put_slice(&payload::frame(message)),
            Self::Grpc(_) => {
                out.put_slice(&frame::head(message.len()));
                out.put_slice(message);
            }
        }
    }

    fn trailers(&self) -> Option<HeaderMap> {
        let success = (HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
        matches!(self, Self::Grpc(_)).then(|| HeaderMap::from_iter([success]))
    }
}

impl Body for NullResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = match &mut *self {
            Self::Whole(bytes) => bytes.take().map(Frame::data),
            Self::Session(acks) => ready!(acks.poll(cx)),
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(bytes) => bytes.is_none(),
            Self::Session(_) => false,
        }
    }

    fn size_hint(&self) -> http_body::SizeHint {
        match self {
            Self::Whole(bytes) => http_body::SizeHint::with_exact(bytes.as_ref().map_or(0, |b| b.len() as u64)),
            Self::Session(_) => http_body::SizeHint::default(),
        }
    }
}

/// Encodes the `AppendAck` for the single record `seq_num`.
fn ack(seq_num: u64) -> Vec<u8> {
    let at = |seq_num| Position { seq_num, timestamp: 0 };
    proto::append_ack(&AppendAck { start: at(seq_num), end: at(seq_num + 1), tail: at(seq_num + 1), is_repeat: false })
}

const GRPC: &str = "application/grpc";
