//! The on-disk index and space reclamation: tables, retention and the log cleaner.

pub(crate) mod cleaner;
pub(crate) mod retention;
pub(crate) mod tables;
