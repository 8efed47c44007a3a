//! The transaction coordinator: producer epochs, and the two-phase commit of Kafka transactions (KIP-98 and KIP-890).
//!
//! Each data group's leader runs one [`TransactionCoordinator`] for the transactional IDs that hash to it. An ID has
//! one keyed row, with its producer and the participants of its transaction. A transaction ends in two phases:
//!
//! 1. The coordinator stores its decision, and then responds to the client.
//! 2. It hands out a marker for each participant until all are acknowledged, and then stores the completion.
//!
//! Timers, waiting requests and the progress of the markers are volatile. A new leader sends all markers of a decided
//! transaction again, and the participants ignore the duplicates. See docs/contributors/design/kafka.md#transactions.

mod active;
mod commit_pause;
mod coordinator;
mod idle;
mod key;
pub mod limits;
mod listing;
mod message;
mod outbox;
mod rows;
mod scan;
#[cfg(test)]
mod tests;
mod transaction;
mod verdict;

pub use coordinator::TransactionCoordinator;
pub use key::TransactionKey;
pub use limits::TransactionConfig;
pub use listing::{ListFilter, read_replica};
pub use message::{
    AbortReason, CommitStatus, ListRequest, MarkerDelivery, OpenPart, Participant, TransactionDescription,
    TransactionOp, TransactionRequest, TransactionResponse, TransactionState, TransactionVersion, Verdict,
};
