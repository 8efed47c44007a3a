//! The deterministic state machines behind the Kafka API: consumer groups, producers and transactions.
//!
//! A shard hosts them on the leader of a Raft group. They use no I/O, clock or randomness, and know nothing of the wire
//! format, so the simulator runs the same code as the server.

pub mod consumer_groups;
mod pattern;
pub mod producers;
mod request;
mod serde_remote;
pub mod transactions;

pub use request::{CoordinatorRequest, CoordinatorResponse};
