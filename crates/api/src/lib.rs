//! Wire formats of the S2 API: conversion between bytes or header strings and `model` values
//! (docs/reference/s2-compatibility.md).
//!
//! The crate is pure: it has no I/O, clock, randomness or async code. Any input yields a value or an [`ApiError`],
//! never a panic, and all decoded data is bounded by `model::limits`.

pub mod admin;
pub mod append_many;
pub mod backup;
mod compaction;
pub mod compression;
pub mod consumer;
pub mod description;
pub mod epoch;
pub mod grant;
pub mod grpc;
pub mod idempotency_header;
pub mod json;
mod json_writer;
pub mod kafka;
pub mod length_prefix;
pub mod negotiate;
pub mod network_policy;
mod openapi_schemas;
pub mod proto;
pub mod query;
pub mod rate_limit;
pub mod restore;
pub mod resume;
pub mod s2s;
pub mod schema;
pub mod similar_name;
pub mod sse;
pub mod status;
pub mod subscription;
pub mod trace;
pub mod units;
pub mod usage;
pub mod writer;

pub use compression::Compression;
pub use json_writer::Format;
use model::{FencingToken, Position};
pub use openapi_schemas::components;
pub use status::{ApiError, Code};

/// The preconditions of an append.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AppendConditions {
    /// The sequence number that the first record must receive.
    pub match_seq_num: Option<u64>,
    /// The expected fencing token of the stream.
    pub fencing_token: Option<FencingToken>,
}

/// The acknowledgement of a durable append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendAck {
    /// The position of the first record.
    pub start: Position,
    /// The sequence number after the last record, and that record's timestamp. Invariant: `start <= end`.
    pub end: Position,
    /// The stream's tail at the time of the acknowledgement. Invariant: `end <= tail`.
    pub tail: Position,
    /// True if an earlier append with the same idempotency key has stored the batch.
    pub is_repeat: bool,
}
