//! The subcommands of the `millrace` binary.

pub(crate) mod backup;
pub(crate) mod broken_pipe;
pub(crate) mod debug;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod exit;
mod external;
pub(crate) mod health;
pub(crate) mod help;
pub(crate) mod inspect;
pub(crate) mod manual;
pub(crate) mod memory_limit;
mod missing_volume;
pub(crate) mod restore;
pub(crate) mod serve;
pub(crate) mod sizing;
pub(crate) mod tier;
pub(crate) mod verify;
