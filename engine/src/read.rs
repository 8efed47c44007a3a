//! Building blocks of the read path: the tail cache, frame iteration, read limits and waiting readers.

pub(crate) mod begin;
pub mod cache;
pub mod collect;
pub mod cut;
pub mod spans;
pub mod trimmed;
pub mod waiters;
pub mod walk;
pub(crate) mod whole;
