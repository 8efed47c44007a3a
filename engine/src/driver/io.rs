//! Disk I/O of a shard: io_uring submission, segment files and memory-mapped recovery reads.
//!
//! `probe` chooses the method of durable writes for the device. `throttle` paces background work, and
//! `stall` detects operations that never finish.

pub(crate) mod mmap;
pub(crate) mod probe;
pub(crate) mod request;
pub(crate) mod segment_files;
pub(crate) mod stall;
pub(crate) mod throttle;
pub(crate) mod uring;
