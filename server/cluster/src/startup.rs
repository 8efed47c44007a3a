//! Cluster startup: a node finds or creates its cluster, before its shards and workers start
//! (docs/contributors/design/peers.md#joining).
//!
//! | Module | Subject |
//! |---|---|
//! | `mode` | The entry point: whether the server is standalone or a member |
//! | `returning` | The checks on a node that was already a member |
//! | `waiting_node` | A node without a cluster, and the step that makes it a member |
//! | `bootstrap` | A waiting node's listener on the peer port |
//! | `seeds` | The addresses in `--join` |
//! | `join` | Joining the cluster of the seeds |
//! | `init` | Creating a cluster from waiting nodes |
//! | `origin` | The check before a server with data creates a cluster |
//! | `own_address` | The address that the node advertises |

mod bootstrap;
pub mod init;
mod join;
pub(crate) mod mode;
mod origin;
mod own_address;
pub(crate) mod returning;
pub(crate) mod seeds;
mod waiting_node;
