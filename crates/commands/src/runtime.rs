//! The asynchronous runtime of a command.

use std::process::ExitCode;

use anyhow::Context;

use crate::output;

/// Runs a command, prints its error if it fails, and returns its exit status.
pub fn run(command: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    block_on(command).map_or_else(|error| output::report(&error), |()| ExitCode::SUCCESS)
}

/// Runs a future on the current thread, inside a `LocalSet`.
pub fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start a runtime")?;
    let result = tokio::task::LocalSet::new().block_on(&runtime, future);
    // A blocking task, such as a name lookup that hangs, must not delay the exit.
    runtime.shutdown_background();
    result
}
