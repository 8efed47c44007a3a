//! The write path: admission of appends, group commit into extents, and applying committed entries.

pub(crate) mod append;
pub(crate) mod commit;
pub(crate) mod stage;
