//! `millrace stop`: shuts a running server down gracefully, and waits until it has exited.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use commands::duration::parse_duration;
use commands::output::{self, OutputArgs};
use engine::driver::{DirectoryUser, directory_user, holds_directory_lock};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::exit::{EXIT_SETTINGS, exit_with_error};

/// Exit status if no server is running.
const EXIT_NOT_RUNNING: u8 = 3;
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `millrace stop`.
#[derive(Debug, clap::Args)]
pub struct StopArgs {
    /// Data directory of the server to stop
    #[arg(long, env = "MILLRACE_DATA", default_value = "./millrace-data")]
    data: PathBuf,
    /// Process ID of the server to stop, as an alternative to --data
    #[arg(long, conflicts_with = "data")]
    pid: Option<u32>,
    /// Maximum time to wait, in seconds or with a unit such as ms or m. A server needs about 20 s if its clients do not
    /// disconnect by themselves
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    wait: Duration,
    /// Always refused, with an explanation
    #[arg(long, hide = true)]
    endpoint: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

/// Sends SIGTERM and waits. Fails if the server does not exit in time, or does not exit cleanly.
pub fn stop(args: &StopArgs) -> ExitCode {
    if args.endpoint.is_some() {
        let message = "`millrace stop` stops a server on this machine, and takes --data or --pid instead of \
                       --endpoint. To move leadership off a node that keeps running, use `millrace cluster drain`";
        return exit_with_error(EXIT_SETTINGS, message);
    }
    let process = match args.pid {
        Some(process) => process,
        None => match directory_user(&args.data) {
            Ok(DirectoryUser::Process(process)) => process,
            Ok(DirectoryUser::UnknownProcess) => {
                let dir = args.data.display();
                let message = format!(
                    "{dir} is locked by a process that is not visible from here. Run this command on the server's \
                 machine or in its container"
                );
                return exit_with_error(EXIT_SETTINGS, &message);
            }
            Ok(DirectoryUser::Unused | DirectoryUser::UncleanShutdown(_)) => {
                return exit_with_error(
                    EXIT_NOT_RUNNING,
                    &format!("no server is using {}: nothing to stop", args.data.display()),
                );
            }
            Err(error) => {
                return exit_with_error(
                    EXIT_SETTINGS,
                    &format!("{} is not a data directory: {error}", args.data.display()),
                );
            }
        },
    };
    let server = match send_sigterm(args, process) {
        Ok(Some(server)) => server,
        Ok(None) => {
            let message =
                format!("process {process} is not a Millrace server: it holds no data directory. No signal was sent");
            return exit_with_error(EXIT_SETTINGS, &message);
        }
        Err(error) if error.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => {
            return exit_with_error(EXIT_NOT_RUNNING, &format!("process {process} does not exist: nothing to stop"));
        }
        Err(error) => {
            return exit_with_error(EXIT_SETTINGS, &format!("cannot send SIGTERM to process {process}: {error}"));
        }
    };
    report_progress(args, &format!("draining process {process}"));
    match wait_for_exit(&server, args) {
        Ok(true) => report_exit(args, process),
        Ok(false) => {
            let seconds = args.wait.as_secs_f64();
            exit_with_error(
                1,
                &format!(
                    "process {process} is still running after {seconds} s. Send it a second SIGTERM to stop it \
             immediately"
                ),
            )
        }
        Err(error) => exit_with_error(1, &format!("cannot wait for process {process}: {error}")),
    }
}

/// Sends SIGTERM through a pidfd, which is safe against PID reuse. Returns `None` if the process is not the server.
fn send_sigterm(args: &StopArgs, process: u32) -> io::Result<Option<OwnedFd>> {
    let pid = i32::try_from(process).ok().and_then(Pid::from_raw).ok_or(Errno::SRCH)?;
    let server = pidfd_open(pid, PidfdFlags::empty())?;
    // Check after opening the pidfd, which from then on refers to this one process.
    let is_server = match args.pid {
        Some(_) => holds_directory_lock(process, None)?,
        None => directory_user(&args.data)? == DirectoryUser::Process(process),
    };
    if is_server {
        pidfd_send_signal(&server, Signal::TERM)?;
    }
    Ok(is_server.then_some(server))
}

/// Waits for the process to exit. Returns false on timeout.
fn wait_for_exit(server: &OwnedFd, args: &StopArgs) -> Result<bool, Errno> {
    let started = Instant::now();
    loop {
        let remaining = args.wait.saturating_sub(started.elapsed());
        let poll_timeout = Timespec::try_from(remaining.min(PROGRESS_INTERVAL)).map_err(|_| Errno::INVAL)?;
        match poll(&mut [PollFd::new(server, PollFlags::IN)], Some(&poll_timeout)) {
            Ok(0) if remaining.is_zero() => return Ok(false),
            Ok(0) => report_progress(args, &format!("still draining after {} s", started.elapsed().as_secs())),
            Ok(_) => return Ok(true),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
}

/// Prints a message to stdout, or with `--json` to stderr.
fn report_progress(args: &StopArgs, message: &str) {
    if args.output.json { output::note(message) } else { println!("{message}") }
}

/// Reports that the server has exited. `is_clean` is `None` if the data directory is unknown.
fn report_success(args: &StopArgs, process: u32, is_clean: Option<bool>, detail: &str) -> ExitCode {
    let json = serde_json::json!({ "pid": process, "is_clean": is_clean });
    let printed = args.output.print(&json, || format!("process {process} {detail}"));
    printed.map_or_else(|error| output::report(&error), |()| ExitCode::SUCCESS)
}

fn report_exit(args: &StopArgs, process: u32) -> ExitCode {
    if args.pid.is_some() {
        return report_success(args, process, None, "has exited; check its log to see whether the shutdown was clean");
    }
    match directory_user(&args.data) {
        Ok(DirectoryUser::UncleanShutdown(last)) if last == process => {
            exit_with_error(1, &format!("process {process} has exited, but not cleanly; see its log for the reason"))
        }
        // A new server may already have started.
        Ok(
            DirectoryUser::Unused
            | DirectoryUser::UncleanShutdown(_)
            | DirectoryUser::Process(_)
            | DirectoryUser::UnknownProcess,
        ) => report_success(args, process, Some(true), "has exited cleanly; all accepted writes are durable"),
        Err(error) => {
            exit_with_error(1, &format!("cannot check the shutdown state of {}: {error}", args.data.display()))
        }
    }
}
