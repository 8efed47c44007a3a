//! An HTTP/2 (prior knowledge) client based on hyper. Many requests and sessions share one connection.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;

use crate::endpoint::{Endpoint, HttpVersion};
use crate::error::{ClientError, Result};
use crate::grpc;
use crate::socket::Socket;
use crate::target::{ENCRYPTION_KEY_HEADER, Target};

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

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, Self::Error>>> {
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
pub struct RequestHead {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
}

impl RequestHead {
    /// Creates the head of a request for `target`'s records.
    pub fn new(
        endpoint: &Endpoint,
        method: Method,
        target: &Target,
        query: &str,
        headers: &[(HeaderName, &'static str)],
    ) -> Self {
        Self::for_path(endpoint, method, &format!("{}{query}", target.path()), target, headers)
    }

    /// Creates the head of a request for `path` in `target`'s basin.
    fn for_path(
        endpoint: &Endpoint,
        method: Method,
        path: &str,
        target: &Target,
        headers: &[(HeaderName, &'static str)],
    ) -> Self {
        let uri = format!("{}://{}{path}", endpoint.scheme(), endpoint.authority);
        let mut all = HeaderMap::with_capacity(headers.len() + 2);
        if let Some(bearer) = endpoint.bearer() {
            all.insert(header::AUTHORIZATION, bearer);
        }
        if let Some(key) = &target.encryption_key {
            all.insert(ENCRYPTION_KEY_HEADER, key.value());
        }
        all.insert("s2-basin", HeaderValue::from_str(&target.basin).expect("basin names are valid in headers"));
        all.extend(headers.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))));
        Self { method, uri: uri.parse().expect("the authority is valid and names are escaped"), headers: all }
    }

    /// Creates the head of a call to the gRPC `StreamService`.
    pub fn rpc(endpoint: &Endpoint, rpc: &str, target: &Target) -> Self {
        let headers = [(header::CONTENT_TYPE, "application/grpc"), (HeaderName::from_static("te"), "trailers")];
        Self::for_path(endpoint, Method::POST, &format!("/s2.v1alpha.StreamService/{rpc}"), target, &headers)
    }

    fn with_body(&self, body: RequestBody) -> Request<RequestBody> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.uri.clone();
        *request.headers_mut() = self.headers.clone();
        request
    }
}

/// An HTTP/2 connection. Clones share it.
#[derive(Debug, Clone)]
pub struct Connection(SendRequest<RequestBody>);

impl Connection {
    /// Connects to the endpoint. Must run inside a `LocalSet`, which drives the connection while it is in use.
    pub async fn open(endpoint: &Endpoint) -> Result<Self> {
        let socket = Socket::open(endpoint, HttpVersion::Http2).await?;
        let (sender, connection) = hyper::client::conn::http2::Builder::new(LocalExecutor)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .handshake(TokioIo::new(socket))
            .await?;
        // A connection error also fails every request on the connection, and is counted there.
        tokio::task::spawn_local(async move { drop(connection.await) });
        Ok(Self(sender))
    }

    /// Sends a complete request and returns the status and body of the response.
    pub async fn exchange(&mut self, head: &RequestHead, body: Bytes) -> Result<(u16, Bytes)> {
        self.0.ready().await?;
        let response = self.0.send_request(head.with_body(RequestBody::Whole(Some(body)))).await?;
        let status = response.status().as_u16();
        Ok((status, response.into_body().collect().await?.to_bytes()))
    }

    /// Makes a unary gRPC call and returns the response message.
    pub async fn call(&mut self, head: &RequestHead, message: Bytes) -> Result<Bytes> {
        self.0.ready().await?;
        let response = self.0.send_request(head.with_body(RequestBody::Whole(Some(message)))).await?;
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        let collected = response.into_body().collect().await?;
        grpc::check_status(status, collected.trailers().unwrap_or(&headers))?;
        let mut messages = grpc::MessageSplitter::default();
        messages.push(&collected.to_bytes());
        messages.next_message()?.ok_or(ClientError::InvalidResponse("the RPC returned no message"))
    }

    /// Opens a session and returns the response body once the server has accepted it.
    pub(crate) async fn open_session(&mut self, head: &RequestHead, body: RequestBody) -> Result<Incoming> {
        self.0.ready().await?;
        let response = self.0.send_request(head.with_body(body)).await?;
        let status = response.status().as_u16();
        if status != 200 {
            let body = response.into_body().collect().await?.to_bytes();
            return Err(ClientError::status(status, &body));
        }
        Ok(response.into_body())
    }
}

/// Spawns hyper's tasks on the current thread.
#[derive(Debug, Clone, Copy)]
struct LocalExecutor;

impl<F> hyper::rt::Executor<F> for LocalExecutor
where
    F: Future + 'static,
    F::Output: 'static,
{
    fn execute(&self, task: F) {
        tokio::task::spawn_local(task);
    }
}

/// Large enough that flow control does not limit a read session.
const WINDOW_BYTES: u32 = 16 << 20;
/// The largest frame that the server may send. The default of 16 KiB makes 256 frames of one read reply.
const FRAME_BYTES_MAX: u32 = 1 << 20;
