//! Building blocks of the read path: the tail cache, frame iteration, read limits and waiting readers.

pub mod cache;
mod chunk_examination;
mod chunk_leftovers;
pub(crate) mod chunk_pieces;
pub mod chunk_writer;
pub mod collect;
pub mod committed;
pub mod frame_iter;
pub(crate) mod raw_frames;
pub mod spans;
pub(crate) mod start_position;
#[cfg(test)]
pub(crate) mod test_frames;
pub mod trim_grace;
pub mod view;
pub mod waiters;
pub(crate) mod watches;
