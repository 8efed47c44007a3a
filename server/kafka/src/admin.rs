//! The APIs that describe and change topics and the cluster. Any node serves them.
//!
//! `changes` sends a change to the registry and waits for the reconciler. The other modules each translate
//! one family of requests.

pub(crate) mod abort;
pub(crate) mod acls;
pub(crate) mod alter_configs;
mod changes;
pub(crate) mod cluster;
pub(crate) mod create_topics;
pub(crate) mod delete_topics;
pub(crate) mod describe_configs;
pub(crate) mod metadata;
pub(crate) mod partitions;
pub(crate) mod producers;
pub(crate) mod reassignments;
pub(crate) mod topic_pages;
pub(crate) mod wire;
