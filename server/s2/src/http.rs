//! The handlers of the HTTP API, and the web console.

pub(crate) mod admin_body;
pub(crate) mod append;
pub(crate) mod append_many;
pub(crate) mod backup;
mod console;
mod consumers;
pub mod control;
mod epoch;
mod grants;
pub(crate) mod lease;
pub(crate) mod network_policies;
pub(crate) mod openapi;
mod rate_limits;
pub(crate) mod read;
pub(crate) mod restore;
pub(crate) mod root;
mod static_body;
pub(crate) mod subscription;
pub(crate) mod tokens;
pub(crate) mod usage;
