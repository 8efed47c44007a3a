//! Usage metering: operations and bytes per minute and basin, retained for 90 days. It backs S2's metric sets.
//!
//! Each worker counts locally ([`WorkerMeters`]) and flushes every few seconds. One thread ([`UsageAggregator`]) sums
//! the counts and stores them in its own files, off the append path. A crash loses the minute that was not yet written;
//! a graceful shutdown loses nothing.
//!
//! Stored bytes are sampled from the shards instead of counted. In a cluster, each node counts its own requests, and a
//! query sums all nodes. A node that leaves hands its counts over to another.

pub mod aggregator;
pub mod cluster;
pub(crate) mod file;
pub mod meter;
pub mod query;
pub mod storage;
pub mod transfer;
pub mod worker;

pub use aggregator::UsageAggregator;
pub use meter::Meter;
pub use worker::WorkerMeters;
