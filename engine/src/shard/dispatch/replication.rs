//! Raft messages and snapshots, and the changes to a group's membership and to the replicas of this shard.

mod raft;
mod reconfigure;
mod replica_status;
mod replicas;
mod snapshot;
