//! The `millrace cluster` commands, which an operator runs against the admin API or the peer ports of running nodes.

mod client;
pub mod command;
mod dev;
mod finalize;
mod kubernetes;
mod leadership;
mod leave;
mod mark_lost;
mod metadata_recovery;
mod outcome;
mod placement;
mod recover;
mod remove;
mod scrub;
mod status;
mod status_text;
mod watch;
