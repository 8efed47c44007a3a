//! The commands for Kafka topics and consumer groups.
//!
//! They use the admin API, and the S2 API for the records of each partition's stream. They therefore need only the HTTP
//! port of any node, and no Kafka client.

mod consume;
mod description;
pub(crate) mod group;
mod json_record;
mod limits;
mod partition_reader;
mod partitioner;
mod produce;
mod record_format;
mod reset;
mod session;
pub(crate) mod topic;
