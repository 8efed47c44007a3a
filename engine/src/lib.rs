//! One shard of Millrace: the log, the streams in it, reads; and the drivers that run it on a core.
//!
//! Floors inside: `format` < `log`, `stream`, `metadata`, `event` < `class`, `read`, `wire` < `shard` < `driver`. Nothing below `driver` waits,
//! reads a clock or a file; nothing in `driver` decides.

pub mod class;
pub mod driver;
pub mod event;
pub mod format;
pub mod log;
pub mod metadata;
pub mod read;
pub mod shard;
pub mod stream;
pub mod wire;
