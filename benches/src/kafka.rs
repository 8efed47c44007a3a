//! A minimal Kafka client for the load generator.
//!
//! Each request has one fixed version, which both Millrace and Apache Kafka 3 and 4 support. See
//! <https://kafka.apache.org/protocol>.

pub(crate) mod batch;
pub(crate) mod cluster;
mod connection;
pub(crate) mod partition;
mod wire;
