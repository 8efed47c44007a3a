//! Request routing and reply ordering for the shards of the Standard and Express storage classes (ADR 0031).
//!
//! The logic is sans-I/O. Workers, the driver and the simulator execute its decisions.

mod asked;
mod search;

pub use self::asked::{ClassResponse, InFlightRequests};
pub use self::search::{ClassRouter, RoutingStep};
