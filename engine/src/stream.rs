//! Streams: their state, append admission, control operations and record index.
//!
//! A stream has two views. Readers see the *applied* state, which changes only when an entry is applied. The leader
//! admits appends against the *pending* state, which includes entries that are not yet durable.

pub mod admit;
pub mod base;
pub(crate) mod checkpoint_row;
pub(crate) mod config_codec;
pub(crate) mod deleted_basins;
pub mod encryption;
pub(crate) mod epoch;
pub(crate) mod holes;
pub mod index;
pub mod key_rule;
pub mod lease;
pub mod lost;
pub mod marks;
pub mod op;
pub(crate) mod pending;
pub mod positions;
pub(crate) mod produce;
pub mod repeat;
pub mod retention_pace;
pub(crate) mod size_limit;
pub mod skipped;
pub(crate) mod span;
pub mod state;
pub mod table;
pub(crate) mod token_codec;
pub mod writers;

use model::{GroupId, StreamId};

/// Identifies a stream, even after its name is reused.
pub type StreamKey = (GroupId, StreamId);
