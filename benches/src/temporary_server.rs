//! The server or cluster that `millrace bench` starts when it has no endpoint. A cluster is that of `cluster dev`.
//!
//! The server and its data must disappear however the benchmark ends, and destructors do not run after a closed pipe or
//! SIGKILL. A shell therefore supervises the server from its own process group. It waits for the end of its standard
//! input, which the kernel signals when this process exits, and then stops the server and removes the directories.
//! The directories are always new ones, inside the directories that the user has named.

mod startup;

use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::{env, fs, thread};

use anyhow::{Context as _, bail};
use commands::serve_flags;
use tempfile::TempDir;

use self::startup::Startup;
use crate::args::{BenchArgs, Scenario};
use crate::machine;

/// The temporary server that the arguments select.
#[derive(Debug)]
pub(crate) struct ServerPlan {
    binary: PathBuf,
    pub(crate) nodes_count: u8,
    /// The directories that the user has named in `--drives`.
    pub(crate) drives: Vec<PathBuf>,
    /// The flags of `millrace serve`, without `--drives`.
    flags: Vec<OsString>,
}

impl ServerPlan {
    /// Checks the drives, and adds the flags that the scenarios and the number of nodes need.
    pub(crate) fn new(args: &BenchArgs, scenarios: &[Scenario]) -> anyhow::Result<Self> {
        let binary = args.server_bin.clone().map_or_else(env::current_exe, Ok);
        let mut flags = args.serve_options.clone();
        let drives = serve_flags::take_drives(&mut flags)?;
        drives.iter().try_for_each(|drive| serve_flags::check_drive(drive))?;
        let mut plan = Self {
            binary: binary.context("cannot find this program's file")?,
            nodes_count: args.nodes.unwrap_or(1),
            drives,
            flags,
        };
        if plan.is_cluster() {
            // The defaults of `cluster dev` are small, and do not depend on the machine.
            plan.add_default("--workers", &(machine::cpus_count() / usize::from(plan.nodes_count)).max(1).to_string());
            plan.add_default("--segment-bytes", "128MiB");
        } else if scenarios.iter().any(|scenario| scenario.is_kafka()) {
            plan.add_default("--kafka-listen", "127.0.0.1:0");
        }
        Ok(plan)
    }

    /// Returns the number of nodes that each take the same free space for their own.
    pub(crate) fn space_sharers_count(&self) -> u64 {
        if serve_flags::contains(&self.flags, "--log-bytes-max") { 1 } else { self.nodes_count.into() }
    }

    const fn is_cluster(&self) -> bool {
        self.nodes_count > 1
    }

    fn add_default(&mut self, flag: &str, value: &str) {
        if !serve_flags::contains(&self.flags, flag) {
            self.flags.push(format!("{flag}={value}").into());
        }
    }

    /// Appends the server's command line to `command`. `directory` and `drives` are the new directories.
    fn append_command_line(&self, command: &mut Command, directory: &Path, drives: &[PathBuf]) {
        if self.is_cluster() {
            command.arg(&self.binary).args(["cluster", "dev", "--json", "--port=0", "--kafka-port=0", "--peer-port=0"]);
            command.arg(format!("--nodes={}", self.nodes_count)).arg("--dir").arg(directory.join("cluster")).arg("--");
        } else {
            if drives.is_empty() {
                command.arg(&self.binary).arg("serve");
            } else {
                command.args(["/bin/sh", "-c", LABEL_AND_SERVE_SCRIPT]).arg(&self.binary);
            }
            command.args(["--listen", "127.0.0.1:0", "--data"]).arg(directory.join("data"));
        }
        if !drives.is_empty() {
            command.arg(serve_flags::drives_flag(drives));
        }
        command.args(&self.flags);
    }
}

/// A running server or cluster. Dropping it stops the processes and removes their data.
#[derive(Debug)]
pub(crate) struct TemporaryServer {
    supervisor: Supervisor,
    pub(crate) plan: ServerPlan,
    pub(crate) startup: Startup,
}

impl TemporaryServer {
    /// Starts the server with its data directory in `parent`, and waits until it listens.
    pub(crate) fn start(plan: ServerPlan, parent: &Path) -> anyhow::Result<Self> {
        let (supervisor, lines) = Supervisor::spawn(&plan, parent)?;
        let startup = if plan.is_cluster() { Startup::of_cluster(&lines) } else { Startup::of_server(&lines) };
        match startup {
            Ok(startup) => Ok(Self { supervisor, plan, startup }),
            Err(error) => bail!("cannot start the temporary server: {error}\n{}", supervisor.log_end()),
        }
    }

    /// Returns the directories that are removed at the end.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Path> {
        self.supervisor.directories.iter().map(TempDir::path)
    }

    /// Returns the last lines of the server's log.
    pub(crate) fn log_end(&self) -> String {
        self.supervisor.log_end()
    }
}

#[derive(Debug)]
struct Supervisor {
    shell: Child,
    /// The directory with the log and the data directory, followed by one on each drive.
    directories: Vec<TempDir>,
}

impl Supervisor {
    /// Starts the shell, and returns the lines that it and the server print.
    fn spawn(plan: &ServerPlan, parent: &Path) -> anyhow::Result<(Self, Receiver<String>)> {
        let mut directories = vec![create_directory(parent, "--dir")?];
        for drive in &plan.drives {
            directories.push(create_directory(drive, "--drives")?);
        }
        let paths: Vec<PathBuf> = directories.iter().map(|directory| directory.path().to_owned()).collect();
        // After SIGTERM, `cluster dev` exits only when its nodes have, so that none writes during the removal.
        let signal = if plan.is_cluster() { "TERM" } else { "KILL" };
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SUPERVISOR_SCRIPT, "millrace-bench", signal]).arg(paths.len().to_string()).args(&paths);
        plan.append_command_line(&mut command, &paths[0], &paths[1..]);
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
        Ok((Self { shell, directories }, lines))
    }

    fn log_end(&self) -> String {
        let log = fs::read_to_string(self.directories[0].path().join("server.log")).unwrap_or_default();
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

/// Creates a directory with a new name in `parent`, which `flag` selects.
fn create_directory(parent: &Path, flag: &str) -> anyhow::Result<TempDir> {
    let created = tempfile::Builder::new().prefix("millrace-bench-").tempdir_in(parent);
    created.with_context(|| format!("cannot create a directory in {} (choose another with {flag})", parent.display()))
}

/// The arguments are the signal that stops the server, the number of directories, those, and the server's command line.
const SUPERVISOR_SCRIPT: &str = r#"
signal=$1
count=$2
shift 2
(shift "$count" && exec "$@") </dev/null 2>"$1/server.log" &
trap '' HUP INT TERM PIPE
echo "pid $!"
exec >/dev/null
read -r unused
kill -s "$signal" $!
wait
while [ "$count" -gt 0 ]; do
    rm -rf -- "$1"
    shift
    count=$((count - 1))
done
"#;
/// The arguments are the binary and the flags of `millrace serve`.
const LABEL_AND_SERVE_SCRIPT: &str = r#""$0" drive add "$@" >/dev/null && exec "$0" serve "$@""#;
const LOG_LINES_SHOWN: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_cannot_start_leaves_nothing() {
        let parent = tempfile::tempdir().expect("a directory");
        for (nodes_count, drives_count) in [(1, 0), (1, 2), (3, 2)] {
            let drives = vec![parent.path().to_owned(); drives_count];
            let plan = ServerPlan { binary: "/no/such/millrace".into(), nodes_count, drives, flags: Vec::new() };
            let error = TemporaryServer::start(plan, parent.path()).expect_err("no file");
            assert!(error.to_string().contains("/no/such/millrace"), "{error}");
            assert_eq!(fs::read_dir(parent.path()).expect("readable").count(), 0);
        }
    }
}
