//! Fail-stop handling for device failures and shard panics. The process flushes its diagnostic log and exits
//! immediately, because nothing more may be written or acknowledged.

use std::sync::OnceLock;

use super::{EXIT_DEVICE, EXIT_PANIC};

/// See [`before_exit`].
static BEFORE_EXIT: OnceLock<fn()> = OnceLock::new();

/// Registers a function that flushes the diagnostic log before this crate exits the process. The function must return
/// quickly and cannot prevent the exit. Only the first registration takes effect.
pub fn before_exit(hook: fn()) {
    let _ = BEFORE_EXIT.set(hook);
}

fn exit_process(status: i32) -> ! {
    if let Some(hook) = BEFORE_EXIT.get() {
        hook();
    }
    std::process::exit(status);
}

/// A guard that exits the process if its thread panics. Every thread that works for a shard holds one. The panic
/// message has already been logged when the guard runs.
#[derive(Debug)]
pub(super) struct ExitOnPanic;

impl Drop for ExitOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let name = std::thread::current().name().unwrap_or("unnamed").to_owned();
            tracing::error!(
                status = EXIT_PANIC,
                thread = %name,
                "shard thread panicked; exiting to protect the log. This is a bug: restart the server and report the panic message"
            );
            exit_process(EXIT_PANIC);
        }
    }
}

/// Exits the process because the log device has failed.
pub(super) fn exit_on_device_failure(reason: &str) -> ! {
    tracing::error!(
        status = EXIT_DEVICE,
        error = %reason,
        "cannot write the log; exiting. Check the disk and the kernel log before restarting"
    );
    exit_process(EXIT_DEVICE);
}
