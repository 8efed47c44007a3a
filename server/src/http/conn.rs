//! Protection of client connections: timeouts, bounded buffers, fair sending and HTTP/2 flood limits.

pub(crate) mod bad_request;
pub(crate) mod h2_flood_guard;
pub(crate) mod recv_buffer;
pub(crate) mod send_fairness;
pub(crate) mod socket;
pub(crate) mod timeouts;
