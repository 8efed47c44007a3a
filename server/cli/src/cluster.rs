//! The `millrace cluster` commands, which an operator runs against the peer listeners of running nodes.

pub mod command;
mod dev;
pub(crate) mod status;
pub(crate) mod status_text;
