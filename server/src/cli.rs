//! The subcommands of the `millrace` binary.

pub(crate) mod broken_pipe;
pub(crate) mod drain;
pub(crate) mod inspect;
pub(crate) mod memory_limit;
pub(crate) mod restore;
pub(crate) mod serve;
pub(crate) mod sizing;
pub(crate) mod tier;
pub(crate) mod verify;
