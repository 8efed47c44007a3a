//! The log of a shard: one sequence of extents in recycled segment files, shared by all of the shard's groups
//! (docs/reference/formats.md).

pub mod buffer;
pub mod extent;
pub mod recovery;
pub mod space;
pub mod tables;
pub mod tier;
pub mod writer;

pub use crate::format::place::{BLOCK_BYTES, Geometry, Lsn, SegmentNo, round_up};
