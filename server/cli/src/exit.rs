//! The exit statuses that the commands share.

use std::fmt::Display;
use std::process::ExitCode;

use telemetry::log;

/// Exit status for invalid or unsafe settings.
pub const EXIT_SETTINGS: u8 = 2;
/// Exit status if stored data is corrupt or unreadable.
pub const EXIT_CORRUPT: u8 = 65;
/// Exit status if the listen address cannot be bound.
pub const EXIT_ADDRESS: u8 = 69;
/// Exit status if the data directory or another system resource cannot be used.
pub const EXIT_SYSTEM: u8 = 73;
/// Exit status if another process has locked the data directory.
pub const EXIT_IN_USE: u8 = 75;

/// Reports a fatal error, and returns `status` as the exit code.
pub fn exit_with_error(status: u8, reason: &(impl Display + ?Sized)) -> ExitCode {
    // The alternate format includes the causes of an `anyhow::Error`.
    log::report_fatal(status, &format!("{reason:#}"));
    ExitCode::from(status)
}
