//! The APIs that describe and change topics and the cluster. Any node serves them.
//!
//! `changes` sends a change to the registry and waits for the reconciler. The other modules each translate
//! one family of requests.

pub(super) mod abort;
pub(super) mod acls;
pub(super) mod alter_configs;
mod changes;
pub(super) mod cluster;
pub(super) mod create_topics;
pub(super) mod delete_topics;
pub(super) mod describe_configs;
pub(super) mod metadata;
pub(super) mod partitions;
pub(super) mod producers;
pub(super) mod topic_pages;
mod wire;
