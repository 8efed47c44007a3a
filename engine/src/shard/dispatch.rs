//! The methods of `Dispatcher`, which handle each event by calling the shard's components in the right order.
//!
//! `events` is the entry point. An append passes through `append`, `seal` and `commit`. The other modules handle one
//! kind of request each, or connect one component to the others. No component imports anything from here.

mod allowances;
mod append;
mod backup;
mod checkpoint;
mod commit;
mod compaction;
mod consumers;
mod control;
mod describe;
mod erasure;
mod events;
mod follower_read;
mod hosting;
mod index;
mod lease;
mod lineage;
pub(super) mod mark_lost;
mod markers;
mod network_policies;
mod partition;
mod produce;
mod raft;
mod read;
mod read_repair;
mod reconfigure;
mod repair;
mod replica_status;
mod replicas;
mod restore;
mod rewind;
mod seal;
mod snapshot;
mod status;
mod tier;
mod timer;
mod tokens;
mod writers;
