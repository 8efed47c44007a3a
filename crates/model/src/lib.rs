//! Core value types of Millrace: names, positions, records, limits, configuration and errors.
//!
//! This crate uses no I/O, clock or randomness. Its types are validated on construction, so a `StreamName` is always a
//! valid stream name and a `Batch` is always within the limits.

mod backoff;
pub mod claim;
pub mod config;
pub mod consumer;
pub mod encrypted;
mod epoch;
pub mod error;
mod feature_level;
mod fields;
pub mod forwarded;
pub mod grant;
pub mod idempotency;
pub mod info;
pub mod kafka;
mod kafka_failure;
pub mod key_check;
pub mod lease;
pub mod limits;
pub mod lineage;
pub mod lost_found;
pub mod name;
pub mod network_policy;
mod node_id;
pub mod omitted_limits;
pub mod operation;
pub mod placement;
pub mod planted_bugs;
pub mod pool;
pub mod position;
pub mod principal;
pub mod record;
pub mod resource;
pub mod stored;
pub mod text;
pub mod token;
pub mod varint;
pub mod writer;

pub use backoff::Backoff;
pub use config::{BasinConfig, ResolvedStreamConfig, RetentionPolicy, StreamConfig, TimestampingMode};
pub use epoch::Epoch;
pub use error::{Failure, Halt, Outcome, Rejected, Unavailable};
pub use feature_level::{Feature, FeatureLevel, NodeLevel, UnsupportedLevel};
pub use grant::{Grant, Principal};
pub use idempotency::{IdempotencyKey, KeyedBatch};
pub use info::{BasinChange, BasinInfo, StreamInfo};
pub use lease::LeaseInfo;
pub use name::{BasinName, FencingToken, InvalidName, NamePrefix, StreamName};
pub use node_id::NodeId;
pub use operation::{Operation, Operations};
pub use placement::{BasinId, GroupId, Routes, ShardId, Slot, StreamId};
pub use pool::{Holder, Pool};
pub use position::Position;
pub use record::{Batch, BatchBuilder, Command, InvalidBatch, RecordSpan};
pub use token::{AccessToken, Scope, SecretHash, TokenChange, TokenId};
