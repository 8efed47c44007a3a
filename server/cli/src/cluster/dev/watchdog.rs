//! A process that kills the nodes if the supervisor dies without stopping them, for example from SIGKILL.
//!
//! The watchdog leads the nodes' process group, and reads from a pipe that only the supervisor holds open. The kernel's
//! parent-death signal cannot replace it, because a node loses that setting when it restarts itself.
//!
//! The separate process group also keeps Ctrl-C away from the nodes, so that only the supervisor handles it.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, getpgrp, getpid, kill_current_process_group};
use telemetry::process::set_process_name;
use tokio::signal::unix::{SignalKind, signal};

use super::node::own_program;

/// The supervisor's end of the watchdog. Dropping it kills the process group.
pub(super) struct Watchdog(Child);

impl Watchdog {
    /// Starts the watchdog in a new process group.
    pub(super) fn start() -> anyhow::Result<Self> {
        let mut command = own_program();
        command.args(["cluster", "dev", "watchdog"]).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().map(Self).context("cannot start a process")
    }

    /// Returns the process group that the nodes must join.
    pub(super) fn process_group(&self) -> Pid {
        Pid::from_child(&self.0)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // This closes the pipe first.
        let _ = self.0.wait();
    }
}

/// Waits until stdin is closed, and then kills this process and its group.
pub(super) fn watch() -> anyhow::Result<()> {
    ensure!(getpgrp() == getpid(), "only `millrace cluster dev` may start the watchdog");
    set_process_name();
    // If a node is paused when the supervisor dies, the kernel sends SIGHUP to the whole group.
    let _ignored = signal(SignalKind::hangup())?;
    let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    Ok(kill_current_process_group(Signal::KILL)?)
}
