//! The Millrace storage engine: a shard with its log, streams and reads, and the drivers that run it.
//!
//! The modules are layered, from the bottom: formats; the log, streams, metadata and events; storage-class routing,
//! reads and the peer codec; the shard; the drivers.
//!
//! Code below `driver` is deterministic, and never blocks, reads a clock or touches a file. Code in `driver` makes no
//! decisions about streams or the log.

pub mod driver;
pub mod event;
pub mod format;
pub mod log;
pub mod metadata;
pub mod peer_codec;
pub mod read;
pub mod shard;
pub mod storage_class;
pub mod stream;
