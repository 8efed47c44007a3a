//! The Rust client of Millrace.
//!
#![doc = include_str!("../README.md")]

mod appender;
mod backoff;
mod basin;
mod caller;
mod channel;
mod client;
mod codec;
mod config;
mod connection;
mod discovery;
mod error;
mod lease;
mod node;
mod producer;
mod reader;
mod record;
mod retry_log;
mod router;
mod runtime;
mod socket;
mod steering;
mod stream;
mod subscription;
mod target;
mod tls;
mod watchdog;
mod window;

/// The messages and service clients of the gRPC package `millrace.v1`. See [`Client::call`] for an example.
#[allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths, reason = "generated")]
#[allow(clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction, rustdoc::all, reason = "generated")]
#[rustfmt::skip]
pub mod proto;

pub use bytes::Bytes;
pub use tokio_rustls::rustls;
pub use {http, tonic};

pub use self::backoff::Backoff;
pub use self::basin::BasinClient;
pub use self::caller::Idempotency;
pub use self::channel::{Channel, HttpBody};
pub use self::client::{Client, ClientBuilder};
pub use self::config::{ConfigError, EncryptionKey};
pub use self::error::{Error, ErrorKind, Outcome, Result};
pub use self::lease::{Lease, LeaseOptions};
pub use self::producer::{Producer, ProducerOptions, RecordAck, Tally, Ticket};
pub use self::proto::{AppendRecord, Header, Position, SequencedRecord};
pub use self::reader::{ReadOptions, Reader, Start};
pub use self::record::{AppendAck, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, Conditions, ReadBatch};
pub use self::stream::StreamClient;
pub use self::subscription::{Committer, Event, EventKind, SubscribeOptions, Subscription};
pub use self::tls::Tls;
