//! The server that `millrace bench` starts when it has no endpoint.
//!
//! The server and its data must disappear however the benchmark ends, and destructors do not run after a closed pipe or
//! SIGKILL. A shell therefore supervises the server from its own process group. It waits for the end of its standard
//! input, which the kernel signals when this process exits, and then kills the server and removes the directory.

use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context as _, anyhow, bail};
use tempfile::TempDir;

/// A running server. Dropping it kills the server and removes its data.
#[derive(Debug)]
pub(crate) struct TemporaryServer {
    supervisor: Supervisor,
    pub(crate) address: SocketAddr,
    pub(crate) pid: u32,
    /// The lines that the server printed before it began to listen: its version, driver, sync method and limits.
    pub(crate) banner: Vec<String>,
}

impl TemporaryServer {
    /// Starts `binary` (by default, this program) with its data in a new directory in `parent`, and waits until it
    /// listens.
    pub(crate) fn start(binary: Option<PathBuf>, parent: &Path, arguments: &[OsString]) -> anyhow::Result<Self> {
        let binary = binary.map_or_else(env::current_exe, Ok).context("cannot find this program's file")?;
        let (supervisor, lines) = Supervisor::spawn(&binary, parent, arguments)?;
        match read_banner(&lines) {
            Ok((address, pid, banner)) => Ok(Self { supervisor, address, pid, banner }),
            Err(error) => bail!("cannot start the temporary server: {error}\n{}", supervisor.log_end()),
        }
    }

    /// Returns the directory that is removed at the end.
    pub(crate) fn directory(&self) -> &Path {
        self.supervisor.directory.path()
    }

    /// Returns the last lines of the server's log.
    pub(crate) fn log_end(&self) -> String {
        self.supervisor.log_end()
    }

    /// Returns the address of the default Kafka listener, if the server has one.
    pub(crate) fn kafka_address(&self) -> Option<SocketAddr> {
        self.banner.iter().find_map(|line| line.strip_prefix("kafka: ")?.split(' ').next()?.parse().ok())
    }

    /// Returns the capacity of the log, nearly all of which one stream can use.
    pub(crate) fn log_bytes(&self) -> Option<u64> {
        self.banner.iter().find_map(|line| parse_log_bytes(line))
    }
}

#[derive(Debug)]
struct Supervisor {
    shell: Child,
    directory: TempDir,
}

impl Supervisor {
    /// Starts the shell, and returns the lines that it and the server print.
    fn spawn(binary: &Path, parent: &Path, arguments: &[OsString]) -> anyhow::Result<(Self, Receiver<String>)> {
        let directory = tempfile::Builder::new().prefix("millrace-bench-").tempdir_in(parent).with_context(|| {
            format!("cannot create a data directory in {} (choose another with --dir)", parent.display())
        })?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SUPERVISOR_SCRIPT, "millrace-bench"]).arg(directory.path()).arg(binary);
        command.args(["serve", "--listen", "127.0.0.1:0", "--data"]).arg(directory.path().join("data")).args(arguments);
        // Inherited settings could connect the server to a production cluster or bucket.
        for (name, _) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"MILLRACE_")) {
            command.env_remove(name);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        let mut shell = command.spawn().context("cannot run /bin/sh (start a server yourself, and pass --endpoint)")?;
        let output = BufReader::new(shell.stdout.take().expect("the output is piped"));
        let (sender, lines) = mpsc::channel();
        // The thread keeps reading after the receiver is gone, so that the server never blocks on a full pipe.
        thread::spawn(move || output.lines().map_while(Result::ok).for_each(|line| drop(sender.send(line))));
        Ok((Self { shell, directory }, lines))
    }

    fn log_end(&self) -> String {
        let log = fs::read_to_string(self.directory.path().join("server.log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // `wait` closes the shell's standard input first. If the shell was killed, `TempDir` still removes the data.
        let _ = self.shell.wait();
    }
}

/// Reads lines until it knows the server's address and process ID.
fn read_banner(lines: &Receiver<String>) -> anyhow::Result<(SocketAddr, u32, Vec<String>)> {
    let deadline = Instant::now() + START_TIMEOUT;
    let (mut address, mut pid, mut banner) = (None, None, Vec::new());
    loop {
        let line =
            lines.recv_timeout(deadline.saturating_duration_since(Instant::now())).map_err(|error| match error {
                RecvTimeoutError::Timeout => anyhow!("it did not listen within {} s", START_TIMEOUT.as_secs()),
                RecvTimeoutError::Disconnected => anyhow!("it exited"),
            })?;
        if let Some(number) = line.strip_prefix("pid ") {
            pid = number.parse().ok();
        } else if let Some(url) = line.strip_prefix("listening on ") {
            let plain = url.strip_prefix("http://").and_then(|address| address.parse().ok());
            address = Some(plain.with_context(|| format!("it listens on {url}, but only plain HTTP is supported"))?);
        } else if address.is_none() {
            banner.push(line);
        }
        if let (Some(address), Some(pid)) = (address, pid) {
            return Ok((address, pid, banner));
        }
    }
}

fn parse_log_bytes(banner_line: &str) -> Option<u64> {
    let (before, after) = banner_line.rsplit_once(" segments of ")?;
    let segments: u64 = before.rsplit(' ').next()?.parse().ok()?;
    let segment_mib: u64 = after.strip_suffix(" MiB)")?.parse().ok()?;
    segments.checked_mul(segment_mib)?.checked_mul(1 << 20)
}

/// The arguments are the directory and the server's command line.
const SUPERVISOR_SCRIPT: &str = r#"
directory=$1
shift
"$@" </dev/null 2>"$directory/server.log" &
trap '' HUP INT TERM PIPE
echo "pid $!"
exec >/dev/null
read -r unused
kill -s KILL $!
wait
rm -rf -- "$directory"
"#;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const LOG_LINES_SHOWN: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_capacity_of_the_log_comes_from_the_banner() {
        let line = "data directory: /d (2 shards, 16 groups, up to 75 segments of 128 MiB)";
        assert_eq!(parse_log_bytes(line), Some(75 * (128 << 20)));
        assert_eq!(parse_log_bytes("workers: 2"), None);
    }

    #[test]
    fn a_server_that_cannot_start_leaves_nothing() {
        let parent = tempfile::tempdir().expect("a directory");
        let error = TemporaryServer::start(Some("/no/such/millrace".into()), parent.path(), &[]).expect_err("no file");
        assert!(error.to_string().contains("/no/such/millrace"), "{error}");
        assert_eq!(fs::read_dir(parent.path()).expect("readable").count(), 0);
    }
}
