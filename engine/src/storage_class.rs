//! Request routing and reply ordering for the shards of the Standard and Express storage classes
//! (docs/contributors/design/tier.md#storage-classes).
//!
//! The logic is sans-I/O. Workers, the driver and the simulator execute its decisions.

mod claim_check;
mod in_flight;
mod routing;
mod sweep;

pub use self::in_flight::{ClassResponse, InFlightRequests};
pub use self::routing::{ClassRouter, RoutingStep};
pub use self::sweep::ClaimSweep;
