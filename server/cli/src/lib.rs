//! The subcommands for operators. `serve` is in the binary, the commands for streams are in the `commands` crate, and
//! those for backups and the tier are in `archive`.
//!
//! A release build does not optimise this crate, so code that copies records belongs elsewhere
//! (docs/contributors/design/runtime.md#build-profiles).

pub mod arguments;
pub mod broken_pipe;
pub mod cluster;
pub mod cpu_quota;
pub mod debug;
pub mod doctor;
pub mod drive;
pub mod exit;
mod external;
pub mod health;
pub mod help;
mod http_get;
pub mod inspect;
pub mod manual;
mod memory_limit;
pub mod missing_volume;
mod redact;
pub mod sizing;
pub mod skip;
pub mod stop;
pub mod verify;
