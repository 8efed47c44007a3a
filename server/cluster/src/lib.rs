//! Cluster mode: how a server becomes a member of a cluster, and what it does as one.
//!
//! Each module uses only those below it in this table.
//!
//! | Module | Subject |
//! |---|---|
//! | [`member`] | The tasks of a running member: its peer server and its agent |
//! | [`startup`] | Finding or creating the node's cluster |
//! | [`operator`] | The server's half of the `millrace cluster` commands, which are in the `cli` crate |
//! | [`finalization`] | Raising the feature level after an upgrade |
//! | [`status`] | The status report and the metrics |
//! | `checks` | The checks that the nodes are configured consistently |
//! | [`peer_port`] | The parts of the peer port that waiting nodes, members and commands share |
//!
//! Outgoing peer connections are in the `peers` crate. See docs/contributors/design/peers.md and
//! docs/guides/deploy-cluster.md.

mod checks;
pub mod finalization;
pub mod member;
pub mod operator;
pub mod peer_port;
pub mod repair;
pub mod startup;
pub mod status;

pub use self::startup::mode::{Cluster, ClusterMode, GROUPS_DEFAULT, WorkerClusterContext, tier_claim};
