//! The Millrace storage engine: a shard with its log, streams and reads, and the drivers that run it.
//!
//! The modules are layered, from the bottom: [`mod@format`] and [`allowances`]; [`log`], [`idempotency`], [`stream`],
//! [`metadata`] and [`event`]; [`call`], [`storage_class`], [`read`] and [`peer_codec`]; [`forwarding`], [`tasks`] and
//! [`shard`]; [`driver`].
//!
//! Code below `driver` is deterministic, and never blocks, reads a clock or touches a file. Code in `driver` makes no
//! decisions about streams or the log.

pub mod allowances;
pub mod call;
mod changed_keys;
pub mod compaction;
pub mod consumers;
pub mod driver;
pub mod event;
pub mod format;
pub mod forwarding;
pub mod idempotency;
mod keyed_rows;
pub mod log;
pub mod metadata;
pub mod peer_codec;
pub mod priority;
pub mod read;
pub mod shard;
pub mod storage_class;
pub mod stream;
pub mod tasks;
