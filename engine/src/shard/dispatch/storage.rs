//! Background work that bounds what a shard stores: checkpoints, the log cleaner, key compaction, erasure, the tier and
//! the shard's part of the node's limits.

mod allowances;
mod checkpoint;
pub(super) mod compaction;
mod erasure;
mod index;
mod tier;
