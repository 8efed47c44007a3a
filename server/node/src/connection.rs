//! Protection of the client connections of every protocol: timeouts, bounded buffers and flood limits.

pub mod h2_flood_guard;
mod hangup;
pub mod proxy_protocol;
pub mod recv_buffer;
mod share;
pub mod stream;
pub mod timeouts;
pub mod unauthenticated;
mod unsent_limit;
