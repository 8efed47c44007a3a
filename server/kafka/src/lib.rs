//! The Kafka API (docs/reference/kafka-compatibility.md).
//!
//! `connection` reads requests and writes responses, `sasl` authenticates the client, and `apis` maps each request to
//! its handler. A handler receives a `context::RequestContext` and the decoded request, and returns the response.

pub mod aborted_records;
mod admin;
mod apis;
mod brokers;
mod close_reason;
pub mod connection;
pub mod consumer_groups;
pub mod context;
mod error;
mod fetch;
mod frame_reader;
pub mod gateway;
mod identity;
pub mod inspect;
mod isolation;
mod leader_epoch;
mod limits;
mod list_offsets;
mod offset_range;
mod outcome;
mod partition_details;
mod partition_status;
mod permissions;
mod produce;
mod producer_id;
mod reconciler;
#[cfg(test)]
mod reference;
mod registration;
mod response_parts;
mod response_queue;
mod resync;
mod sasl;
pub mod tasks;
#[cfg(test)]
mod test_frames;
mod time_slice;
mod topics;
pub mod transactions;
