//! HTTP/1.1 and HTTP/2 (prior knowledge) connections, based on hyper.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::sync::mpsc;

use super::endpoint::{Endpoint, ROUTED_HEADER};
use super::error::{ClientError, Result};
use super::socket::Socket;
use super::target::Target;

/// Body of a request.
#[derive(Debug)]
pub(crate) enum RequestBody {
    Empty,
    /// A complete body, or `None` after it has been sent.
    Whole(Option<Bytes>),
    /// A streaming body that ends when the sender is dropped.
    Session(mpsc::Receiver<Bytes>),
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let data = match &mut *self {
            Self::Empty => None,
            Self::Whole(bytes) => bytes.take(),
            Self::Session(frames) => std::task::ready!(frames.poll_recv(cx)),
        };
        Poll::Ready(data.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Whole(bytes) => bytes.is_none(),
            Self::Session(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Whole(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, |b| b.len() as u64)),
            Self::Session(_) => SizeHint::default(),
        }
    }
}

/// The method, URI and headers of a request.
#[derive(Debug, Clone)]
pub(crate) struct RequestHead {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
}

impl RequestHead {
    /// Creates the head of an HTTP/1.1 request.
    pub(crate) fn new(endpoint: &Endpoint, method: Method, path_and_query: &str) -> Self {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, HeaderValue::from_str(&endpoint.authority).expect("the authority is valid"));
        headers.insert(header::USER_AGENT, NAME_AND_VERSION);
        if let Some(bearer) = &endpoint.bearer {
            headers.insert(header::AUTHORIZATION, bearer.clone());
        }
        if endpoint.is_routed {
            headers.insert(ROUTED_HEADER, HeaderValue::from_static("1"));
        }
        Self { method, uri: path_and_query.parse().expect("names are escaped"), headers }
    }

    /// Creates the head of an HTTP/1.1 request for `target`'s records. `query` is empty or begins with `?`.
    pub(crate) fn for_records(endpoint: &Endpoint, method: Method, target: &Target, query: &str) -> Self {
        Self::new(endpoint, method, &(target.path() + query)).basin(&target.basin)
    }

    pub(crate) fn basin(mut self, basin: &str) -> Self {
        self.headers.insert("s2-basin", HeaderValue::from_str(basin).expect("basin names are valid in headers"));
        self
    }

    pub(crate) fn header(mut self, name: HeaderName, value: &'static str) -> Self {
        self.headers.insert(name, HeaderValue::from_static(value));
        self
    }

    /// Converts the head to HTTP/2, where the URI has the host.
    pub(crate) fn into_http2(mut self, endpoint: &Endpoint) -> Self {
        self.headers.remove(header::HOST);
        self.uri = format!("{}{}", endpoint.url(), self.uri).parse().expect("the URL and the path are valid");
        self
    }

    fn with_body(&self, body: RequestBody) -> Request<RequestBody> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.uri.clone();
        *request.headers_mut() = self.headers.clone();
        request
    }
}

/// A connection. A task drives it until it is dropped and its responses have ended. An error of that task also fails
/// the requests, and is counted there.
#[derive(Debug)]
pub(crate) enum Connection {
    /// It carries one request or session at a time.
    Http1(http1::SendRequest<RequestBody>),
    Http2(SharedConnection),
}

/// An HTTP/2 connection. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct SharedConnection(http2::SendRequest<RequestBody>);

impl SharedConnection {
    pub(crate) async fn open(endpoint: &Endpoint) -> Result<Self> {
        let socket = connect(endpoint, "h2").await?;
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .handshake(socket)
            .await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }
}

impl Connection {
    pub(crate) async fn open_http1(endpoint: &Endpoint) -> Result<Self> {
        let (sender, connection) = http1::handshake(connect(endpoint, "http/1.1").await?).await?;
        tokio::spawn(connection);
        Ok(Self::Http1(sender))
    }

    /// Sends a complete request, and returns the body of its successful response.
    pub(crate) async fn exchange(&mut self, head: &RequestHead, body: Bytes) -> Result<Bytes> {
        let body = if body.is_empty() { RequestBody::Empty } else { RequestBody::Whole(Some(body)) };
        Ok(self.send(head, body).await?.collect().await?.to_bytes())
    }

    /// Starts a request, and returns the response body once the server has accepted it.
    pub(crate) async fn send(&mut self, head: &RequestHead, body: RequestBody) -> Result<Incoming> {
        let response: Response<Incoming> = match self {
            Self::Http1(sender) => {
                sender.ready().await?;
                sender.send_request(head.with_body(body)).await?
            }
            Self::Http2(SharedConnection(sender)) => {
                sender.ready().await?;
                sender.send_request(head.with_body(body)).await?
            }
        };
        let status = response.status();
        let body = response.into_body();
        if status.is_success() {
            Ok(body)
        } else {
            Err(ClientError::status(status.as_u16(), &body.collect().await?.to_bytes()))
        }
    }
}

async fn connect(endpoint: &Endpoint, protocol: &str) -> Result<TokioIo<Socket>> {
    let socket = Socket::open(endpoint, protocol).await;
    socket.map(TokioIo::new).map_err(|cause| ClientError::Connect { url: endpoint.url(), cause })
}

const NAME_AND_VERSION: HeaderValue = HeaderValue::from_static(concat!("millrace-bench/", env!("CARGO_PKG_VERSION")));
/// Large enough that flow control does not limit a read session.
const WINDOW_BYTES: u32 = 16 << 20;
/// The largest frame that the server may send. The default of 16 KiB makes 256 frames of one read reply.
const FRAME_BYTES_MAX: u32 = 1 << 20;
