//! The `millrace cluster` commands, which an operator runs against the peer listeners of running nodes.

pub mod command;
mod dev;
mod kubernetes;
mod leadership;
mod metadata_recovery;
mod placement;
mod recover;
mod remove;
mod status;
mod status_text;
mod watch;
