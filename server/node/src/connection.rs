//! Protection of the client connections of every protocol: timeouts, bounded buffers, fair sending and flood limits.

pub mod h2_flood_guard;
pub mod proxy_protocol;
pub mod recv_buffer;
pub mod send_fairness;
mod share;
pub mod stream;
pub mod timeouts;
pub mod unauthenticated;
