//! State machines that are clients of the shards. They run on a worker or in a command, and no shard uses them.
//!
//! They are in this crate so that the simulator, which does not link the server, runs the same code as the server. Like
//! the rest of the core, they perform no I/O: the caller sends their requests, and passes in the replies and the time.

pub mod consumer_reconciler;
pub mod finalization;
pub mod rewinds;
pub mod stream_restore;
pub mod subscription;
