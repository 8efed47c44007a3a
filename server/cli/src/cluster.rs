//! The `millrace cluster` commands, which an operator runs against the peer listeners of running nodes.

pub(crate) mod command;
pub(crate) mod configurations;
mod diagnosis;
pub(crate) mod init;
pub(crate) mod leadership;
pub(crate) mod outcome;
pub(crate) mod replace;
pub(crate) mod report;
pub(crate) mod resize;
pub(crate) mod status;
pub(crate) mod status_text;
pub(crate) mod survey;
pub(crate) mod tier_check;
