//! The socket of an HTTP connection, and the responses that it writes itself.

pub(crate) mod bad_request;
pub(crate) mod socket;
