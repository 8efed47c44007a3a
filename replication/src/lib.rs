//! Consensus groups: which entries are committed, decided by raft behind one seam, [`Replica`].
//!
//! Pure: no IO, no clock, no task. An entry carries a small [`Descriptor`]; the payload it describes lies beside it
//! in the same log extent, so nothing is encoded or copied here (docs/adr/0003).
//!
//! ```text
//! propose, receive, persisted, wake  ->  Replica  ->  poll: Persist, Send, Committed
//! ```

mod configuration;
mod entry;
mod log;
mod message;
mod replica;

#[cfg(test)]
mod cluster_tests;

pub use configuration::{AcceptedConfigurations, Configuration, ConfigurationId, PeerFilter, PeerRejection};
pub use entry::{DESCRIPTOR_BYTES, Descriptor, EntryHead, HardState, MalformedDescriptor};
pub use message::{MalformedMessage, Message, MessageKind};
pub use replica::{Implausible, NotLeader, Output, Persist, Replica, ReplicaId, Restored, Voters};
