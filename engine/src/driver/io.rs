//! Disk I/O of a shard: io_uring submission, segment files, memory-mapped recovery reads and the device probe.

pub(crate) mod mmap;
pub(crate) mod probe;
pub(crate) mod request;
pub(crate) mod segment_files;
pub(crate) mod throttle;
pub(crate) mod uring;
