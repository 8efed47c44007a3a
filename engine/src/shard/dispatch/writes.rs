//! The write path, from a request to its acknowledgement.
//!
//! `append` stages a batch of records, and `produce` a Kafka batch. `seal` writes the open extent, and `commit` applies
//! its entries. `congestion` makes appends wait under load. `retries` recognizes appends that are already stored, with
//! the help of `writers` and `keys`. `markers` ends Kafka transactions.

mod append;
pub(super) mod commit;
pub(super) mod congestion;
mod keys;
mod markers;
mod produce;
mod retries;
mod seal;
mod writers;
