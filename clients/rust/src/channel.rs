//! Authenticated requests, for tonic's generated clients and for plain HTTP.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tonic::body::Body;
use tonic::codegen::Service;

use crate::config::{ConfigError, Token};
use crate::connection::{Connection, OpenConnection};
use crate::error::{Error, Result};
use crate::node::Node;

/// The transport for the generated service clients in the module `proto`.
///
/// It adds the credentials and reconnects, but it never repeats a request. Convert a [`tonic::Status`] into an
/// [`Error`] to get its code and outcome.
#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "raw"), expect(unreachable_pub, reason = "only that feature exports it"))]
pub struct Channel {
    /// The nodes to try. Invariant: there is at least one.
    nodes: Vec<Arc<Node>>,
    token: Arc<Token>,
    headers: HeaderMap,
    /// A connection to the first node, which is used for as long as it is open.
    preferred: Weak<OpenConnection>,
}

impl Channel {
    pub(crate) const fn new(nodes: Vec<Arc<Node>>, token: Arc<Token>, headers: HeaderMap) -> Self {
        Self { nodes, token, headers, preferred: Weak::new() }
    }

    pub(crate) fn preferring(self, connection: &Connection) -> Self {
        Self { preferred: Arc::downgrade(connection), ..self }
    }

    /// Tries each node once, starting with those that are up. Returns the first error if none can be reached.
    pub(crate) async fn connect(&self) -> Result<(Arc<Node>, Connection)> {
        if let Some(connection) = self.preferred.upgrade().filter(|connection| !connection.is_closed()) {
            return Ok((Arc::clone(&self.nodes[0]), connection));
        }
        let mut nodes = self.nodes.clone();
        nodes.sort_by_cached_key(|node| node.down_since());
        let mut first_error = None;
        for node in nodes {
            match node.pool.connection().await {
                Ok(connection) => return Ok((node, connection)),
                Err(error) => first_error = first_error.or(Some(error)),
            }
            // The sender of a call or probe to one node records the result itself.
            if self.nodes.len() > 1 {
                node.record_failure();
            }
        }
        Err(first_error.unwrap_or_else(|| Error::invalid_input(ConfigError::NoEndpoint.to_string())))
    }

    pub(crate) async fn send(self, mut request: Request<Body>) -> Result<Response<HttpBody>> {
        if let Some(bearer) = self.token.header().await? {
            request.headers_mut().entry(AUTHORIZATION).or_insert(bearer);
        }
        let (node, connection) = self.connect().await?;
        request.headers_mut().extend(self.headers);
        let (response, connection) = node.pool.send(connection, request).await?;
        Ok(response.map(|body| HttpBody { body, connection }))
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = self.clone().send(request);
        Box::pin(async move {
            let response = response.await?;
            if response.status() == StatusCode::PAYLOAD_TOO_LARGE {
                return Err(Error::request_too_large());
            }
            Ok(response.map(HttpBody::into_grpc))
        })
    }
}

/// The node and the connection that were chosen for one attempt.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) node: Arc<Node>,
    pub(crate) connection: Connection,
    /// True if the node was chosen because it is the leader.
    pub(crate) is_leader: bool,
    /// True if the connection leads to the stream's worker.
    pub(crate) is_steered: bool,
}

impl Destination {
    pub(crate) fn channel(&self, token: Arc<Token>, mut headers: HeaderMap) -> Channel {
        if self.is_leader {
            headers.insert("millrace-routed", HeaderValue::from_static("1"));
        }
        let channel = Channel::new(vec![Arc::clone(&self.node)], token, headers);
        // A shared connection can fill up while the channel waits for its token.
        if self.is_steered { channel.preferring(&self.connection) } else { channel }
    }

    /// Like [`Self::channel`], for a caller that has the value of the `authorization` header.
    pub(crate) fn channel_with(&self, token: Option<HeaderValue>, mut headers: HeaderMap) -> Channel {
        headers.extend(token.map(|token| (AUTHORIZATION, token)));
        self.channel(Arc::new(Token::NONE), headers).preferring(&self.connection)
    }
}

/// The body of a response to [`Client::send_http`](crate::Client::send_http).
#[derive(Debug)]
pub struct HttpBody {
    body: Incoming,
    connection: Connection,
}

impl HttpBody {
    /// Returns the next part of the body, or `None` at its end. This method is cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>> {
        while let Some(frame) = self.body.frame().await {
            if let Ok(data) = frame.map_err(|error| Error::transport(&error))?.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Returns the rest of the body.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails, or if there are more than `bytes_max` bytes.
    pub async fn collect(mut self, bytes_max: usize) -> Result<Bytes> {
        let mut body = BytesMut::new();
        while let Some(chunk) = self.chunk().await? {
            if chunk.len() > bytes_max - body.len() {
                return Err(Error::invalid_response(&format!("the body has more than {bytes_max} bytes")));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body.freeze())
    }

    fn into_grpc(self) -> Body {
        let Self { body, connection } = self;
        Body::new(body.map_err(move |error| {
            // The closure owns the connection, so that the request counts towards its load until the body is dropped.
            let _connection = &connection;
            Error::transport(&error)
        }))
    }
}
