//! The Rust client of Millrace.
//!
#![doc = include_str!("../README.md")]
// A later version must be able to add fields and variants (docs/reference/stability.md).
#![warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]

mod access_token;
mod appender;
mod attempt;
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
mod error_code;
mod feature_level;
mod guarantees;
mod idempotency_key;
mod lease;
mod listing;
mod liveness;
mod management;
mod multiplexer;
mod node;
mod pager;
mod position;
mod producer;
mod reader;
mod record;
mod resource_config;
mod response_codec;
mod retry_log;
mod router;
mod runtime;
mod seek;
mod socket;
mod steering;
mod stream;
mod stream_cache;
mod subscription;
mod target;
mod tls;
mod watchdog;
mod window;

#[allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths, reason = "generated")]
#[allow(clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction, rustdoc::all, reason = "generated")]
#[allow(dead_code, reason = "only the feature `raw` exports all of it")]
#[path = "proto.rs"]
#[rustfmt::skip]
mod generated;

/// The messages and service clients of the gRPC package `millrace.v1`. See [`Client::call`] for an example.
#[cfg(feature = "raw")]
pub mod proto {
    pub use crate::generated::*;
}

// The server and its commands read their files with the same functions.
#[cfg(feature = "raw")]
#[doc(hidden)]
pub mod pem_file;
#[cfg(not(feature = "raw"))]
#[allow(unreachable_pub, reason = "only the feature `raw` exports it")]
mod pem_file;
#[cfg(feature = "raw")]
#[doc(hidden)]
pub mod text_file;
#[cfg(not(feature = "raw"))]
#[allow(unreachable_pub, dead_code, reason = "only the feature `raw` exports it")]
mod text_file;

pub use bytes::Bytes;
pub use http;
pub use tokio_rustls::rustls;
#[cfg(feature = "raw")]
pub use tonic;

pub use self::access_token::{Names, Scope, TokenOptions};
pub use self::attempt::Attempt;
pub use self::backoff::Backoff;
pub use self::basin::BasinClient;
#[cfg(feature = "raw")]
pub use self::caller::Idempotency;
#[cfg(feature = "raw")]
pub use self::channel::Channel;
pub use self::channel::HttpBody;
pub use self::client::{Client, ClientBuilder};
#[cfg(feature = "raw")]
pub use self::config::parse_endpoint;
pub use self::config::{ConfigError, EncryptionKey};
pub use self::error::{Error, ErrorDetail, ErrorKind, Outcome, Result, SignedOut};
pub use self::error_code::ErrorCode;
#[cfg(not(feature = "raw"))]
use self::generated as proto;
pub use self::idempotency_key::IDEMPOTENCY_KEY_BYTES_MAX;
pub use self::lease::{Lease, LeaseOptions};
pub use self::listing::{BasinInfo, Consumer, ConsumerLag, ConsumerStart, Page, StreamDescription, StreamInfo};
pub use self::pager::Listing;
pub use self::position::{AppendAck, Position};
pub use self::producer::{Producer, ProducerOptions, RecordAck, Tally, Ticket};
pub use self::reader::{ReadOptions, Reader, Start};
pub use self::record::{
    AppendRecord, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, Conditions, EPOCH_MAX, Header, ReadBatch, SequencedRecord,
};
pub use self::resource_config::{BasinConfig, Cipher, Compaction, Retention, StreamConfig, StreamField, Timestamping};
pub use self::seek::{Seek, SeekTarget};
pub use self::stream::StreamClient;
pub use self::subscription::{
    Batch, Committer, Event, EventKind, HandlerError, RetryCause, RetryLater, RunOptions, SubscribeOptions,
    Subscription,
};
pub use self::tls::Tls;
