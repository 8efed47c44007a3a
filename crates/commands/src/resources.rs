//! The commands that manage basins, streams, access tokens, leases and network policies.
//!
//! With `--json` they print the server's own objects, so fields that a newer server adds are not lost.

pub(crate) mod basin;
mod config;
mod description;
pub(crate) mod lease;
mod listing;
mod manager;
pub(crate) mod network_policy;
pub(crate) mod stream;
pub(crate) mod token;
