//! Requests that create, change and delete resources: basins and streams (`control`), Kafka partitions, restored
//! streams, leases, access tokens and network policies.

mod control;
mod epoch;
mod lease;
mod network_policies;
mod partition;
pub(super) mod restore;
pub(super) mod tokens;
