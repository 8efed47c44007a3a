//! The HTTP layer of a worker: connections, routes and sessions. All state here belongs to one thread.

pub(crate) mod append;
pub(crate) mod append_session;
pub(crate) mod append_wire;
pub(crate) mod backup;
pub(crate) mod conn;
mod console;
pub mod control;
pub(crate) mod cursor;
pub(crate) mod lease;
pub(crate) mod limits;
pub(crate) mod network_policies;
pub(crate) mod openapi;
pub(crate) mod read;
pub(crate) mod read_session;
pub(crate) mod request_body;
pub mod response;
pub(crate) mod response_body;
pub(crate) mod root;
mod static_body;
pub(crate) mod tokens;
mod unpack;
pub(crate) mod usage;
pub(crate) mod write_buf;
