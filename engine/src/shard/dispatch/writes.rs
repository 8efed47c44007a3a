//! The write path, from a request to its acknowledgement.
//!
//! `append` stages a batch of records, and `produce` a Kafka batch. `seal` writes the open extent, and `commit` applies
//! its entries. `congestion` makes appends wait under load. `writers` recognizes the retries of appends, and
//! `markers` ends Kafka transactions.

mod append;
pub(super) mod commit;
pub(super) mod congestion;
mod markers;
mod produce;
mod seal;
mod writers;
