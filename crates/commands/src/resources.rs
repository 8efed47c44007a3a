//! The commands that manage basins, streams, access tokens, leases and network policies.
//!
//! With `--json` they print the server's own objects, so fields that a newer server adds are not lost.

pub(crate) mod basin;
mod config;
mod description;
pub(crate) mod grant;
pub(crate) mod lease;
pub(crate) mod limit;
pub(crate) mod listing;
pub(crate) mod manager;
pub(crate) mod network_policy;
pub(crate) mod stream;
pub(crate) mod token;
