//! Streaming sessions: s2s over HTTP/1.1 or HTTP/2, and gRPC.

use api::s2s::FrameDecoder;
use bytes::{Buf, Bytes, BytesMut};
use http::{Method, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::sync::mpsc;

use crate::codec::Ack;
use crate::endpoint::Endpoint;
use crate::error::{ClientError, Result};
use crate::grpc::{self, MessageSplitter};
use crate::http2::{RequestBody, RequestHead};
use crate::socket::Socket;
use crate::target::Target;
use crate::{codec, http1, http2};

/// The protocol of appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// REST, or s2s for sessions, over HTTP/1.1.
    Http1,
    /// REST, or s2s for sessions, over HTTP/2.
    Http2,
    /// gRPC.
    Grpc,
}

/// The transport on which sessions are opened.
#[derive(Debug, Clone)]
pub enum Transport {
    /// Each session has its own connection.
    Http1(Endpoint),
    /// Sessions share the connection.
    Http2(Endpoint, http2::Connection),
    /// Sessions share the connection. Appends use gRPC, and reads use s2s.
    Grpc(Endpoint, http2::Connection),
}

impl Transport {
    /// Opens the shared connection, if the protocol has one. HTTP/2 and gRPC must run inside a `LocalSet`.
    pub async fn open(endpoint: &Endpoint, protocol: Protocol) -> Result<Self> {
        Ok(match protocol {
            Protocol::Http1 => Self::Http1(endpoint.clone()),
            Protocol::Grpc => Self::Grpc(endpoint.clone(), http2::Connection::open(endpoint).await?),
            Protocol::Http2 => Self::Http2(endpoint.clone(), http2::Connection::open(endpoint).await?),
        })
    }

    /// Opens an append session.
    pub async fn append(&self, target: &Target) -> Result<(FrameWriter, MessageReader)> {
        match self {
            Self::Http1(endpoint) => {
                let headers = format!("content-type: {S2S}\r\ntransfer-encoding: chunked\r\n");
                let head = http1::request_head(endpoint, "POST", target, "", &headers);
                let (socket, body) = http1::Connection::open(endpoint).await?.into_session(&head).await?;
                let writer = FrameWriter(RequestStream::Http1 { socket, scratch: BytesMut::new() });
                Ok((writer, MessageReader::new(ResponseBody::Http1 { body, _sending: None })))
            }
            Self::Http2(endpoint, connection) => {
                let (frames, queue) = mpsc::channel(FRAMES_QUEUED_MAX);
                let head = RequestHead::new(endpoint, Method::POST, target, "", &[(header::CONTENT_TYPE, S2S)]);
                let body = connection.clone().open_session(&head, RequestBody::Session(queue)).await?;
                Ok((FrameWriter(RequestStream::Http2(frames)), MessageReader::new(ResponseBody::Http2(body))))
            }
            Self::Grpc(endpoint, connection) => {
                let (frames, queue) = mpsc::channel(FRAMES_QUEUED_MAX);
                let head = RequestHead::rpc(endpoint, "AppendSession", target);
                let body = connection.clone().open_session(&head, RequestBody::Session(queue)).await?;
                let chunks = ResponseBody::Http2(body);
                let framing = MessageFraming::Grpc(MessageSplitter::default());
                let reader = MessageReader { frames: framing, ..MessageReader::new(chunks) };
                Ok((FrameWriter(RequestStream::Http2(frames)), reader))
            }
        }
    }

    /// Opens a read session; `query` begins with `?`.
    pub async fn read(&self, target: &Target, query: &str) -> Result<MessageReader> {
        match self {
            Self::Http1(endpoint) => {
                MessageReader::read_over(http1::Connection::open(endpoint).await?, endpoint, target, query).await
            }
            Self::Http2(endpoint, connection) | Self::Grpc(endpoint, connection) => {
                let head = RequestHead::new(endpoint, Method::GET, target, query, &[(header::CONTENT_TYPE, S2S)]);
                let body = connection.clone().open_session(&head, RequestBody::Empty).await?;
                Ok(MessageReader::new(ResponseBody::Http2(body)))
            }
        }
    }
}

/// The sending direction of an append session.
#[derive(Debug)]
pub struct FrameWriter(RequestStream);

#[derive(Debug)]
enum RequestStream {
    Http1 { socket: WriteHalf<Socket>, scratch: BytesMut },
    Http2(mpsc::Sender<Bytes>),
}

impl FrameWriter {
    /// Sends a frame `count` times, as one body chunk each.
    pub async fn send(&mut self, frame: &Bytes, count: usize) -> Result<()> {
        match &mut self.0 {
            RequestStream::Http1 { socket, scratch } => {
                let size_line = format!("{:x}\r\n", frame.len());
                if frame.len() > COPIED_FRAME_BYTES_MAX {
                    for _ in 0..count {
                        let mut chunk = size_line.as_bytes().chain(frame.clone()).chain(&b"\r\n"[..]);
                        socket.write_all_buf(&mut chunk).await?;
                    }
                    socket.flush().await?;
                    return Ok(());
                }
                // Send small frames that are due together in one system call.
                for _ in 0..count {
                    scratch.extend_from_slice(size_line.as_bytes());
                    scratch.extend_from_slice(frame);
                    scratch.extend_from_slice(b"\r\n");
                }
                socket.write_all_buf(scratch).await?;
                socket.flush().await?;
            }
            RequestStream::Http2(frames) => {
                for _ in 0..count {
                    frames.send(frame.clone()).await.map_err(|_| ClientError::Closed)?;
                }
            }
        }
        Ok(())
    }

    /// Ends the request body. Keep the result until the response has ended, because dropping it may reset the socket.
    pub async fn finish(self) -> Result<impl Sized + use<>> {
        match self.0 {
            RequestStream::Http1 { mut socket, .. } => {
                socket.write_all(b"0\r\n\r\n").await?;
                socket.flush().await?;
                Ok(Some(socket))
            }
            RequestStream::Http2(_) => Ok(None),
        }
    }
}

/// The receiving direction of a session.
pub struct MessageReader {
    chunks: ResponseBody,
    frames: MessageFraming,
    is_reconnect_advised: bool,
}

enum MessageFraming {
    S2s(FrameDecoder),
    Grpc(MessageSplitter),
}

enum ResponseBody {
    Http1 {
        body: http1::SessionBody,
        /// Held so that the write side stays open, although a read session sends nothing.
        _sending: Option<WriteHalf<Socket>>,
    },
    Http2(Incoming),
}

impl MessageReader {
    fn new(chunks: ResponseBody) -> Self {
        Self { chunks, frames: MessageFraming::S2s(FrameDecoder::new()), is_reconnect_advised: false }
    }

    /// Opens a read session on an HTTP/1.1 connection.
    pub(crate) async fn read_over(
        connection: http1::Connection,
        endpoint: &Endpoint,
        target: &Target,
        query: &str,
    ) -> Result<Self> {
        let head = http1::request_head(endpoint, "GET", target, query, &format!("content-type: {S2S}\r\n"));
        let (socket, body) = connection.into_session(&head).await?;
        Ok(Self::new(ResponseBody::Http1 { body, _sending: Some(socket) }))
    }

    /// Returns true if the server has announced that it will shut down.
    pub(crate) const fn is_reconnect_advised(&self) -> bool {
        self.is_reconnect_advised
    }

    /// Waits for more of the body, and returns false at its end. Call this after [`Self::next_message`] returns `None`.
    pub async fn fill(&mut self) -> Result<bool> {
        let chunk = match &mut self.chunks {
            ResponseBody::Http1 { body, .. } => body.next_piece().await?,
            ResponseBody::Http2(body) => match body.frame().await {
                Some(frame) => match frame?.into_data() {
                    Ok(chunk) => Some(chunk),
                    Err(other) => {
                        if let (MessageFraming::Grpc(_), Some(trailers)) = (&self.frames, other.trailers_ref()) {
                            grpc::check_status(200, trailers)?;
                        }
                        None
                    }
                },
                None => None,
            },
        };
        match (chunk, &mut self.frames) {
            (Some(chunk), MessageFraming::S2s(frames)) => frames.push(chunk),
            (Some(chunk), MessageFraming::Grpc(frames)) => frames.push(&chunk),
            (None, MessageFraming::S2s(frames)) => return frames.finish().map(|()| false).map_err(Into::into),
            (None, MessageFraming::Grpc(frames)) => return frames.finish().map(|()| false),
        }
        Ok(true)
    }

    /// Returns the next complete message, if any.
    pub fn next_message(&mut self) -> Result<Option<Bytes>> {
        match &mut self.frames {
            MessageFraming::S2s(frames) => Ok(codec::next_flagged_message(frames)?.map(|(message, is_advised)| {
                self.is_reconnect_advised |= is_advised;
                message
            })),
            MessageFraming::Grpc(frames) => frames.next_message(),
        }
    }

    /// Decodes a message of an append session as an ack of `records` records.
    pub fn ack(&self, message: &[u8], records: u64) -> Result<Ack> {
        match &self.frames {
            MessageFraming::S2s(_) => Ack::decode(message, records),
            MessageFraming::Grpc(_) => grpc::ack(message, records),
        }
    }
}

const S2S: &str = "s2s/proto";
/// Capacity of the queue between a session and its connection. The window of unacknowledged batches is the effective
/// limit.
pub(crate) const FRAMES_QUEUED_MAX: usize = 64;
const COPIED_FRAME_BYTES_MAX: usize = 16 << 10;
