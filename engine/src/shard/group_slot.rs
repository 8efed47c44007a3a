//! The handle by which the components of a shard refer to a Raft group.
//!
//! A [`GroupSlot`] is a generational index. When a group is removed, the next group reuses its index with a new
//! generation, and every access checks the generation. A handle that outlives its group, such as that of a disk write
//! in flight, therefore never reaches the successor.
//!
//! Code that may hold such a handle uses `get`, and drops its work if that returns `None`. Indexing with `[]` asserts
//! that the group still exists.

slotmap::new_key_type! {
    /// One replica of a group on this shard, from its creation to its removal. It is never stored or sent.
    pub(crate) struct GroupSlot;
}

/// A component's state for each group of the shard.
pub(crate) type PerGroup<T> = slotmap::SecondaryMap<GroupSlot, T>;
