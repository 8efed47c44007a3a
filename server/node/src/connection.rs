//! Protection of the client connections of every protocol: timeouts, bounded buffers, fair sending and flood limits.

pub(crate) mod h2_flood_guard;
pub(crate) mod proxy_protocol;
pub(crate) mod recv_buffer;
pub(crate) mod send_fairness;
pub(crate) mod stream;
pub(crate) mod timeouts;
