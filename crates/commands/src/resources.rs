//! The commands that manage basins, streams, consumers, access tokens, leases and network policies.
//!
//! With `--json` they print the HTTP API's documents.

pub(crate) mod basin;
mod by_prefix;
mod config;
pub(crate) mod consumer;
mod description;
mod epoch;
pub(crate) mod grant;
pub(crate) mod guarantees;
pub(crate) mod lease;
pub(crate) mod limit;
pub(crate) mod listing;
pub(crate) mod manager;
pub(crate) mod network_policy;
mod revocation;
mod role;
pub(crate) mod stream;
pub(crate) mod token;
pub(crate) mod whoami;
