//! The Kafka API (docs/reference/kafka-compatibility.md).
//!
//! `connection` reads requests and writes responses, `sasl` authenticates the client, and `apis` maps each request to
//! its handler. A handler receives a `context::RequestContext` and the decoded request, and returns the response.

pub(crate) mod aborted_records;
mod admin;
pub(crate) mod apis;
pub(crate) mod brokers;
mod close_reason;
pub(crate) mod connection;
pub(crate) mod consumer_groups;
pub(crate) mod context;
mod fetch;
mod frame_reader;
mod identity;
pub(crate) mod inspect;
mod isolation;
mod leader_epoch;
mod limits;
mod list_offsets;
mod offset_range;
mod outcome;
mod partition_status;
mod produce;
mod producer_id;
pub(crate) mod reconciler;
#[cfg(test)]
pub(crate) mod reference;
mod response_parts;
mod response_queue;
mod sasl;
#[cfg(test)]
mod test_frames;
mod time_slice;
pub(crate) mod topics;
pub(crate) mod transactions;
