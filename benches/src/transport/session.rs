//! Streaming sessions: s2s over HTTP/1.1 or HTTP/2, and gRPC.

use std::rc::Rc;

use api::s2s::FrameDecoder;
use bytes::Bytes;
use futures_util::TryStreamExt;
use http::{Method, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::mpsc;

use super::codec;
use super::connection::{Connection, RequestBody, RequestHead, SharedConnection};
use super::endpoint::Endpoint;
use super::error::{ClientError, Result};
use super::leaders::LeaderConnections;
use super::rpc::Responses;
use super::target::Target;

/// The protocol of appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// REST, or s2s for sessions, over HTTP/1.1.
    Http1,
    /// REST, or s2s for sessions, over HTTP/2.
    Http2,
    /// gRPC.
    Grpc,
    /// gRPC, with a `Writer` in each batch of a session.
    IdempotentGrpc,
}

impl Protocol {
    pub(crate) const fn is_grpc(self) -> bool {
        matches!(self, Self::Grpc | Self::IdempotentGrpc)
    }

    /// Returns the maximum number of batches that one session may have in flight.
    pub(crate) const fn window_max(self) -> usize {
        match self {
            Self::Http1 | Self::Http2 | Self::Grpc => usize::MAX,
            Self::IdempotentGrpc => IDEMPOTENT_WINDOW_MAX,
        }
    }
}

/// The transport on which sessions are opened.
#[derive(Debug, Clone)]
pub(crate) enum Transport {
    /// Each session has its own connection.
    Http1(Endpoint),
    /// Sessions share the connection.
    Http2(Endpoint, SharedConnection),
    /// Sessions share the connections to their leaders. Reads use s2s. The protocol determines whether appends are
    /// idempotent.
    Grpc(Rc<LeaderConnections>, Protocol),
}

impl Transport {
    /// Opens the shared connection, if the protocol has only one.
    pub(crate) async fn open(endpoint: &Endpoint, protocol: Protocol) -> Result<Self> {
        Ok(match protocol {
            Protocol::Http1 => Self::Http1(endpoint.clone()),
            Protocol::Http2 => Self::Http2(endpoint.clone(), SharedConnection::open(endpoint).await?),
            Protocol::Grpc | Protocol::IdempotentGrpc => {
                Self::Grpc(Rc::new(LeaderConnections::new(endpoint)), protocol)
            }
        })
    }

    /// Opens an append session.
    pub(crate) async fn append(&self, target: &Target) -> Result<(FrameWriter, MessageReader)> {
        let (frames, queue) = mpsc::channel(FRAMES_QUEUED_MAX);
        let Self::Grpc(leaders, protocol) = self else {
            let reader = self.open_s2s(Method::POST, target, "", RequestBody::Session(queue)).await?;
            return Ok((FrameWriter { frames, window_max: usize::MAX }, reader));
        };
        let rpc = leaders.rpc(target).await?;
        let writer = if *protocol == Protocol::IdempotentGrpc { Some(rpc.new_writer(target).await?) } else { None };
        let reader = MessageReader(ResponseBody::Grpc(rpc.append_session(queue, writer), None));
        Ok((FrameWriter { frames, window_max: protocol.window_max() }, reader))
    }

    /// Opens a read session; `query` begins with `?`.
    pub(crate) async fn read(&self, target: &Target, query: &str) -> Result<MessageReader> {
        self.open_s2s(Method::GET, target, query, RequestBody::Empty).await
    }

    async fn open_s2s(&self, method: Method, target: &Target, query: &str, body: RequestBody) -> Result<MessageReader> {
        let head = |endpoint: &Endpoint| {
            RequestHead::for_records(endpoint, method, target, query).header(header::CONTENT_TYPE, "s2s/proto")
        };
        let (mut connection, head) = match self {
            Self::Http1(endpoint) => (Connection::open_http1(endpoint).await?, head(endpoint)),
            Self::Http2(endpoint, shared) => (Connection::Http2(shared.clone()), head(endpoint).into_http2(endpoint)),
            Self::Grpc(leaders, _) => {
                let (leader, shared) = leaders.s2s(target).await?;
                (Connection::Http2(shared), head(&leader).into_http2(&leader))
            }
        };
        Ok(MessageReader(ResponseBody::S2s(connection.send(&head, body).await?, FrameDecoder::new())))
    }
}

/// The sending direction of an append session. Dropping it ends the request.
#[derive(Debug)]
pub(crate) struct FrameWriter {
    frames: mpsc::Sender<Bytes>,
    /// The maximum number of batches in flight that the protocol allows.
    pub(crate) window_max: usize,
}

impl FrameWriter {
    /// Sends a frame `count` times.
    pub(crate) async fn send(&self, frame: &Bytes, count: usize) -> Result<()> {
        for _ in 0..count {
            self.frames.send(frame.clone()).await.map_err(|_| ClientError::Closed)?;
        }
        Ok(())
    }
}

/// The receiving direction of a session.
pub(crate) struct MessageReader(ResponseBody);

enum ResponseBody {
    S2s(Incoming, FrameDecoder),
    /// The responses, and the one that has been received but not returned.
    Grpc(Responses, Option<Bytes>),
}

impl MessageReader {
    /// Waits for more of the body, and returns false at its end. Call this after [`Self::next_message`] returns `None`.
    pub(crate) async fn fill(&mut self) -> Result<bool> {
        match &mut self.0 {
            ResponseBody::S2s(body, frames) => {
                let Some(chunk) = body.frame().await.transpose()?.and_then(|frame| frame.into_data().ok()) else {
                    frames.finish()?;
                    return Ok(false);
                };
                frames.push(chunk);
                Ok(true)
            }
            ResponseBody::Grpc(responses, received) => {
                *received = responses.try_next().await.map_err(client::Error::from)?;
                Ok(received.is_some())
            }
        }
    }

    /// Returns the next complete message, if any.
    pub(crate) fn next_message(&mut self) -> Result<Option<Bytes>> {
        match &mut self.0 {
            ResponseBody::S2s(_, frames) => codec::next_message(frames),
            ResponseBody::Grpc(_, received) => Ok(received.take()),
        }
    }
}

/// Capacity of the queue between a session and its connection. The window of unacknowledged batches is the effective
/// limit.
const FRAMES_QUEUED_MAX: usize = 64;
/// The server remembers this many batches of an idempotent writer.
const IDEMPOTENT_WINDOW_MAX: usize = 64;
