//! The tasks that run on a member of a cluster.
//!
//! | Module | Subject |
//! |---|---|
//! | `tasks` | The entry point, which starts the tasks of a worker |
//! | `peer_server` | A member's listener on the peer port |
//! | `agent` | The task that drives the node's agent |
//! | `agent_drives` | The agent's view of the drives |
//! | `controller_watch` | Publishing the controller's volatile state |
//! | `corrupt_logs` | The deletion of logs that were quarantined |
//! | `recover` | The recovery of group 0 from a lost quorum |

mod agent;
mod agent_drives;
mod controller_watch;
mod corrupt_logs;
mod peer_server;
pub mod recover;
pub mod tasks;
