//! The idempotency keys of a Raft group (docs/contributors/design/keys-and-epochs.md).
//!
//! The leader logs a key in the same entry as its batch. The keys form a queue in the order of the log, and are
//! numbered consecutively. The leader also logs their ages from time to time, and with them which keys have expired.
//! No replica adds or forgets a key by itself.

pub mod expiry;
pub mod op;
pub(crate) mod page;
pub(crate) mod pending;
pub mod stored_key;
pub(crate) mod table;

/// The memory that counts for one key on each replica, in bytes. It covers the emptiest possible index.
pub const KEY_BYTES: usize = 80;
