//! Disk I/O of a shard: io_uring submission, segment files and memory-mapped recovery reads.
//!
//! `probe` chooses the method of durable writes for the device. `limit` bounds the reads that a write can
//! wait behind, and `stall` detects operations that never finish.

pub(crate) mod limit;
pub(crate) mod mmap;
pub(crate) mod probe;
pub(crate) mod read_buffers;
pub(crate) mod request;
pub(crate) mod segment_files;
pub(crate) mod stall;
pub(crate) mod uring;
