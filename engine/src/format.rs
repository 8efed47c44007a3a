//! The bytes on disk: each layout is drawn beside the code that writes and reads it, and in docs/format.md. Codecs only: what the
//! bytes mean to a log, a stream or a group is decided above. A codec of a type that lives above stands beside that type
//! (`stream::op`, `stream::row`, `stream::lease`, `stream::token_codec`) and is made of what is here.
//!
//! Bytes that are not what was written are an error here, never a panic.

pub mod batch;
pub mod catalog;
pub mod checkpoint;
pub(crate) mod chunk;
pub(crate) mod chunk_list;
pub mod codec;
pub mod entry;
pub mod extent;
pub mod frame;
pub mod health;
pub mod peer;
pub mod place;
pub mod segment;

/// The format that is written. All before it are read; docs/format.md has what makes them different.
pub const FORMAT: u32 = 2;

#[cfg(test)]
mod golden_tests;
