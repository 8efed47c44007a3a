//! The log of a shard: one sequence of extents in recycled segment files, shared by all of the shard's groups
//! (docs/contributors/formats.md).

pub mod buffer;
pub mod chunk_check;
pub mod examination;
pub mod extent;
pub(crate) mod extent_walk;
pub mod frame_directory;
pub mod index_job;
pub mod recovery;
pub mod segments;
pub mod tier_job;
pub mod writer;

pub use crate::format::lsn::{BLOCK_BYTES, Geometry, Lsn, SegmentNo, round_up};
