//! The subcommands for operators. `serve` is in the binary, and the commands for streams are in the `commands` crate.

pub mod backup;
pub mod broken_pipe;
pub mod cluster;
pub mod debug;
pub mod doctor;
pub mod drain;
pub mod drive;
pub mod exit;
mod external;
pub mod health;
pub mod help;
pub mod inspect;
pub mod manual;
mod memory_limit;
pub mod missing_volume;
mod redact;
pub mod restore;
pub mod restore_into;
pub mod sizing;
pub mod tier;
pub mod verify;
