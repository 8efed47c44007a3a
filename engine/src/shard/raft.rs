//! Replication of a shard's groups: the Raft integration, ReadIndex, catch-up, snapshots and leadership transfer.

pub(crate) mod catch_up;
pub(crate) mod client_locality;
pub(crate) mod disk_pressure;
pub(crate) mod early_ack;
pub(crate) mod forwarded_appends;
pub(crate) mod health;
pub(crate) mod leader_transfer;
pub(crate) mod log_retention;
pub(crate) mod outcome_cache;
pub(crate) mod probe;
pub(crate) mod read_index;
pub(crate) mod read_repair;
pub(crate) mod replicate;
pub(crate) mod retained_entries;
pub(crate) mod snapshot;
pub(crate) mod status;
