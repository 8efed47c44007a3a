//! The data directory and its drives: their layout, their exclusive locks, and the offline tools.

pub(crate) mod attach;
pub(crate) mod clear;
pub(crate) mod corrupt_logs;
pub(crate) mod directory;
pub(crate) mod inspect;
mod label;
pub(crate) mod label_writers;
pub(crate) mod layout;
pub(crate) mod lock;
pub(crate) mod log_space;
mod logs;
pub(crate) mod manage;
pub(crate) mod mirrored;
mod placement;
pub(crate) mod restore;
pub(crate) mod restore_backup;
pub(crate) mod superblock;
mod survey;
mod text_file;
mod version;
