//! The data directory: its layout, its exclusive lock, and offline inspection and restore.

pub(crate) mod clear;
pub(crate) mod directory;
pub(crate) mod inspect;
pub(crate) mod lock;
mod placement;
pub(crate) mod restore;
pub(crate) mod restore_backup;
