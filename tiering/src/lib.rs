//! The tier: records that have left the logs of the nodes, as chunks in object storage.
//!
//! A [`ChunkBuilder`] makes a chunk of the frames of one group, a [`Chunk`] is what the group keeps of it, [`find`] reads a stream's
//! frames back out of whichever chunk has them. Whoever has the bytes of chunks is a [`Source`]: a bucket, or a simulated one.
//! Frames are passed on byte for byte: what is in them is the engine's business.

#![forbid(unsafe_code)]

#[cfg(feature = "bucket")]
pub mod bucket;
mod chunk;
mod chunk_index;
mod chunk_list;
mod create;
#[cfg(feature = "bucket")]
mod directory;
#[cfg(feature = "bucket")]
pub mod disk_cache;
#[cfg(feature = "bucket")]
pub mod failures;
mod find;
#[cfg(feature = "bucket")]
pub mod gate;
#[cfg(feature = "bucket")]
mod hedge;
pub mod inventory;
#[cfg(feature = "bucket")]
pub mod journal;
pub mod lineage;
#[cfg(feature = "bucket")]
mod listing;
mod memory;
mod merge;
mod pages;
#[cfg(feature = "bucket")]
pub mod progress;
#[cfg(feature = "bucket")]
mod readers;
#[cfg(feature = "bucket")]
pub mod shelf;
#[cfg(feature = "bucket")]
mod transport;
#[cfg(test)]
#[cfg(feature = "bucket")]
mod weather;
#[cfg(test)]
#[cfg(feature = "bucket")]
mod weather_tests;
#[cfg(feature = "bucket")]
pub mod zones;

pub use chunk::{Chunk, ChunkBuilder, ChunkId, OpenChunk, Packing, ROW_BYTES};
pub use chunk_index::ChunkIndex;
pub use chunk_list::{ChunkList, IndexedChunkList};
pub use create::{Name, Quorum, Sink, create};
pub use find::{
    Change, Failure, Found, Known, Located, Slice, Source, Wanted, chunk_of, find, frames, locate, name, note_name,
    rows_of, streams_of,
};
pub use memory::{Memory, at_once};
pub use merge::merge;
pub use pages::{Compression, PAGE_BYTES, Pages};
