//! Unary protobuf appends, using REST over HTTP/1.1 or HTTP/2, or gRPC.

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{Method, header};

use crate::payload::Payload;
use crate::transport::codec::Ack;
use crate::transport::connection::{Connection, RequestHead, SharedConnection};
use crate::transport::leaders::LeaderConnections;
use crate::transport::rpc::{RpcConnection, append_request};
use crate::transport::session::Protocol;
use crate::transport::{Endpoint, Result, Target};

/// An encoded append request that can be sent repeatedly.
#[derive(Debug, Clone)]
pub(crate) enum Request {
    Http(Box<RequestHead>, Bytes),
    Grpc(Bytes),
}

impl Request {
    pub(crate) fn new(endpoint: &Endpoint, protocol: Protocol, target: &Target, payload: &Payload) -> Self {
        let head = || {
            let head = RequestHead::for_records(endpoint, Method::POST, target, "");
            head.header(header::CONTENT_TYPE, PROTO).header(header::ACCEPT, PROTO)
        };
        match protocol {
            Protocol::Http1 => Self::Http(Box::new(head()), payload.input.clone()),
            Protocol::Http2 => Self::Http(Box::new(head().into_http2(endpoint)), payload.input.clone()),
            Protocol::Grpc | Protocol::IdempotentGrpc => Self::Grpc(append_request(target, &payload.input)),
        }
    }
}

/// A channel that sends one append at a time.
#[derive(Debug)]
pub(crate) enum Channel {
    /// The connection is `None` after a failure, and the next append reconnects.
    Http1(Box<Endpoint>, Option<Connection>),
    /// A connection shared with other channels.
    Http2(Connection),
    /// A connection shared with other channels.
    Grpc(RpcConnection),
}

impl Channel {
    /// Opens a channel for each of `targets`. With gRPC, it leads to the leader of that stream.
    pub(crate) async fn open_for(endpoint: &Endpoint, protocol: Protocol, targets: &[Target]) -> Result<Vec<Self>> {
        if !protocol.is_grpc() {
            return Self::open_many(endpoint, protocol, targets.len()).await;
        }
        let mut channels = Vec::with_capacity(targets.len());
        for targets in targets.chunks(CHANNELS_PER_HTTP2_CONNECTION) {
            let leaders = LeaderConnections::new(endpoint);
            let connections = try_join_all(targets.iter().map(|target| leaders.rpc(target))).await?;
            channels.extend(connections.into_iter().map(Self::Grpc));
        }
        Ok(channels)
    }

    /// Opens `count` channels to the endpoint, for appends to any stream.
    ///
    /// Each HTTP/1.1 channel has its own connection, while HTTP/2 channels share connections.
    pub(crate) async fn open_many(endpoint: &Endpoint, protocol: Protocol, count: usize) -> Result<Vec<Self>> {
        let mut channels = Vec::with_capacity(count);
        while channels.len() < count {
            let clones = 0..CHANNELS_PER_HTTP2_CONNECTION.min(count - channels.len());
            match protocol {
                Protocol::Http1 => {
                    let connection = Connection::open_http1(endpoint).await?;
                    channels.push(Self::Http1(Box::new(endpoint.clone()), Some(connection)));
                }
                Protocol::Http2 => {
                    let shared = SharedConnection::open(endpoint).await?;
                    channels.extend(clones.map(|_| Self::Http2(Connection::Http2(shared.clone()))));
                }
                Protocol::Grpc | Protocol::IdempotentGrpc => {
                    let shared = RpcConnection::new(endpoint);
                    shared.connect().await?;
                    channels.extend(clones.map(|_| Self::Grpc(shared.clone())));
                }
            }
        }
        Ok(channels)
    }

    /// Appends, and checks that the ack acknowledges `records` records.
    pub(crate) async fn append(&mut self, request: &Request, records: u64) -> Result<Ack> {
        let response = match (self, request) {
            (Self::Http1(endpoint, slot), Request::Http(head, body)) => {
                // Take the connection out of the slot, so that it is dropped after a failure, when its state is
                // unknown.
                let mut connection = match slot.take() {
                    Some(connection) => connection,
                    None => Connection::open_http1(endpoint).await?,
                };
                let response = connection.exchange(head, body.clone()).await?;
                *slot = Some(connection);
                response
            }
            (Self::Http2(connection), Request::Http(head, body)) => connection.exchange(head, body.clone()).await?,
            (Self::Grpc(connection), Request::Grpc(message)) => connection.append(message.clone()).await?,
            (Self::Http1(..) | Self::Http2(_) | Self::Grpc(_), _) => {
                unreachable!("channel and request are made for the same protocol")
            }
        };
        Ack::decode(&response, records)
    }
}

const PROTO: &str = "application/protobuf";
const CHANNELS_PER_HTTP2_CONNECTION: usize = 64;
