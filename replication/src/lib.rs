//! Raft consensus for Millrace's groups. [`Replica`] wraps raft-rs and decides which entries are committed.
//!
//! The crate is sans-I/O: it uses no files, sockets, clocks or tasks. A Raft entry holds only a small [`Descriptor`].
//! The records that it describes are stored in the same log extent, so this crate never encodes or copies them
//! (docs/contributors/design/replication.md#raft-on-the-shared-log).
//!
//! ```text
//! propose, step, on_persisted, tick  ->  Replica  ->  poll: Persist, Send, Committed
//! ```
//!
//! The members of a group are recorded in its own log. See [`membership`] and
//! docs/contributors/design/placement.md#membership.

pub mod control;
mod entry;
mod log;
pub mod membership;
mod message;
mod replica;

#[cfg(test)]
mod cluster_tests;

pub use entry::{DESCRIPTOR_BYTES, Descriptor, EntryHeader, HardState, MalformedDescriptor, RecoveredRaftState};
pub use message::{MalformedMessage, MemberIds, Message, MessageKind};
pub use replica::{
    HEARTBEAT_US, InvalidMessage, MembershipStep, NotLeader, Output, Persist, Renewal, RenewalKind, RenewalOutcome,
    Replica, ReplicaConfig,
};
