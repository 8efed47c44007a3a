//! Raft consensus for Millrace's groups. [`Replica`] wraps raft-rs and decides which entries are committed.
//!
//! The crate is sans-I/O: it uses no files, sockets, clocks or tasks. A Raft entry holds only a small [`Descriptor`].
//! The records that it describes are stored in the same log extent, so this crate never encodes or copies them (ADR
//! 0003).
//!
//! ```text
//! propose, step, on_persisted, tick  ->  Replica  ->  poll: Persist, Send, Committed
//! ```

mod configuration;
mod entry;
mod log;
mod message;
mod replica;

#[cfg(test)]
mod cluster_tests;

pub use configuration::{AcceptedConfigurations, Configuration, ConfigurationId, PeerFilter, PeerRejection};
pub use entry::{DESCRIPTOR_BYTES, Descriptor, EntryHeader, HardState, MalformedDescriptor};
pub use message::{MalformedMessage, Message, MessageKind};
pub use replica::{InvalidMessage, NotLeader, Output, Persist, RecoveredRaftState, Replica, ReplicaConfig, ReplicaId};
