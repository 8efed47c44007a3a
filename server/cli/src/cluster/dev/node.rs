//! One node of a development cluster: its addresses, its command line and its process.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use commands::serve_flags;
use engine::driver::add_drives;
use rustix::process::{Pid, Signal, kill_process};
use telemetry::log_tail;

use super::control::{NodeDescription, NodeState};
use super::directory::{JOIN_SECRET_FILE, Layout, host};

/// The settings that all nodes share.
pub(super) struct NodeSettings {
    pub(super) layout: Layout,
    pub(super) port: u16,
    pub(super) kafka_port: u16,
    /// The delay in microseconds, if a proxy listens on each node's peer address.
    pub(super) lag_us: Option<u32>,
    /// The user's flags, without `--drives`.
    pub(super) serve_flags: Vec<OsString>,
}

/// A fault that a build with the `faults` feature can inject.
#[derive(Clone, Copy)]
pub(super) struct Fault {
    pub(super) name: &'static str,
    /// The rule for `MILLRACE_FAULTS`.
    rule: &'static str,
}

impl Fault {
    pub(super) const CUT: Self = Self { name: "cut", rule: "peers:cut" };
    pub(super) const SLOW_DISK: Self = Self { name: "slow-disk", rule: "sync:slow=8" };
    pub(super) const STALL_DISK: Self = Self { name: "stall-disk", rule: "sync:slow=20000" };
    const ALL: [Self; 3] = [Self::CUT, Self::SLOW_DISK, Self::STALL_DISK];
}

/// A node. Dropping it kills its process.
pub(super) struct Node {
    pub(super) number: u8,
    pub(super) http: SocketAddr,
    pub(super) kafka: SocketAddr,
    /// The address to which other nodes connect.
    pub(super) peer: SocketAddr,
    /// The address on which the node listens for them. It differs from `peer` behind a delay proxy.
    pub(super) peer_listen: SocketAddr,
    data: PathBuf,
    /// The node's directory on each drive, two levels below the one that the user has named.
    drives: Vec<PathBuf>,
    join_secret_file: PathBuf,
    process: Option<Child>,
    is_paused: bool,
}

impl Node {
    /// Returns a node that is not running yet. `dir` is the cluster's directory.
    pub(super) fn new(number: u8, dir: &Path, settings: &NodeSettings) -> Self {
        let peer_host = if settings.lag_us.is_some() { Ipv4Addr::new(127, 0, 0, 20 + number) } else { host(number) };
        let name = format!("node-{number}");
        let own_drive = |drive: &PathBuf| Path::new(&with_host(drive.as_os_str(), number)).join(&name);
        Self {
            number,
            http: (host(number), settings.port).into(),
            kafka: (host(number), settings.kafka_port).into(),
            peer: (host(number), settings.layout.peer_port).into(),
            peer_listen: (peer_host, settings.layout.peer_port).into(),
            data: dir.join(&name),
            drives: settings.layout.drives.iter().map(own_drive).collect(),
            join_secret_file: dir.join(JOIN_SECRET_FILE),
            process: None,
            is_paused: false,
        }
    }

    /// Checks the directories in which a new node will create its drives.
    pub(super) fn check_drives(&self) -> anyhow::Result<()> {
        if self.data.exists() {
            return Ok(());
        }
        self.drives.iter().filter_map(|drive| drive.parent()?.parent()).try_for_each(serve_flags::check_drive)
    }

    /// Creates and labels the drives of a new node. A drive that disappears later is missing, as on a real machine.
    fn create_drives(&self) -> anyhow::Result<()> {
        if self.data.exists() || self.drives.is_empty() {
            return Ok(());
        }
        for drive in &self.drives {
            fs::create_dir_all(drive).with_context(|| format!("cannot create {}", drive.display()))?;
        }
        add_drives(&self.data, &self.drives)?;
        Ok(())
    }

    /// Starts the node in the process group `group`, or resumes it if it is paused.
    pub(super) fn start(&mut self, settings: &NodeSettings, group: Pid) -> anyhow::Result<()> {
        if self.process.is_some() {
            return self.signal(Signal::CONT);
        }
        self.create_drives()?;
        let log = File::options().create(true).append(true).open(self.log());
        let log = log.with_context(|| format!("cannot open {}", self.log().display()))?;
        let mut command = self.command(settings);
        command.stdout(log.try_clone()?).stderr(log).process_group(group.as_raw_nonzero().get());
        self.process = Some(command.spawn().with_context(|| format!("cannot start node {}", self.peer))?);
        Ok(())
    }

    fn command(&self, settings: &NodeSettings) -> Command {
        let mut command = own_program();
        command.arg("serve").arg("--data").arg(&self.data);
        command.args([
            format!("--listen={}", self.http),
            format!("--kafka-listen={}", self.kafka),
            format!("--peer-listen={}", self.peer_listen),
            format!("--peer-advertise={}", self.peer),
            format!("--zone={}", self.zone()),
        ]);
        // A node that is not in its own list never creates a cluster. The supervisor does that.
        let others = settings.layout.numbers().into_iter().filter(|number| *number != self.number);
        let others: Vec<_> = others.map(|number| format!("{}:{}", host(number), self.peer.port())).collect();
        if !others.is_empty() && !settings.layout.initial_members().contains(&self.number) {
            command.arg(format!("--join={}", others.join(",")));
        }
        if !self.drives.is_empty() {
            command.arg(serve_flags::drives_flag(&self.drives));
        }
        command.args(settings.serve_flags.iter().map(|flag| with_host(flag, self.number)));
        // The variables may describe a real deployment, whose tier this cluster must not use.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"MILLRACE_")) {
            command.env_remove(name);
        }
        command.env("MILLRACE_JOIN_SECRET_FILE", &self.join_secret_file);
        // The defaults assume that a node has the machine to itself. Flags override these variables.
        command.env("MILLRACE_WORKERS", "2").env("MILLRACE_SEGMENT_BYTES", "32MiB");
        let rule = |fault: Fault| format!("{}:while={}", fault.rule, self.fault_switch(fault).display());
        command.env("MILLRACE_FAULTS", Fault::ALL.map(rule).join(","));
        command
    }

    /// Sends a signal to the node's process. Any signal other than SIGSTOP also resumes a paused node.
    pub(super) fn signal(&mut self, signal: Signal) -> anyhow::Result<()> {
        let name = self.peer;
        let Some(process) = &self.process else {
            bail!("node {name} is not running. Start it with `millrace cluster dev start {name}`");
        };
        kill_process(Pid::from_child(process), signal)?;
        self.is_paused = signal == Signal::STOP;
        if !self.is_paused {
            kill_process(Pid::from_child(process), Signal::CONT)?;
        }
        Ok(())
    }

    /// Returns the exit status if the process has exited since the previous call.
    pub(super) fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().ok()??;
        self.process = None;
        self.is_paused = false;
        Some(status)
    }

    /// Fails with the end of the node's log if its process has exited.
    pub(super) fn check_alive(&mut self) -> anyhow::Result<()> {
        match self.take_exit_status() {
            Some(status) if status.success() => bail!("node {} has shut down", self.peer),
            Some(status) => bail!("node {} exited ({status}). {}", self.peer, self.log_end()),
            None => Ok(()),
        }
    }

    /// Waits until the process has exited, and kills it at `deadline`.
    pub(super) async fn wait_for_exit(&mut self, deadline: Instant) {
        while self.process.is_some() && self.take_exit_status().is_none() {
            if Instant::now() >= deadline {
                return self.kill();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }

    /// Kills the node, and deletes its data. Its log stays.
    pub(super) fn delete(&mut self) -> anyhow::Result<()> {
        self.kill();
        for directory in self.drives.iter().chain([&self.data]).filter(|directory| directory.exists()) {
            fs::remove_dir_all(directory).with_context(|| format!("cannot delete {}", directory.display()))?;
        }
        self.heal()
    }

    fn zone(&self) -> String {
        format!("zone-{}", (self.number - 1) % 3 + 1)
    }

    /// Enables a fault until [`Node::heal`].
    pub(super) fn inject(&self, fault: Fault) -> anyhow::Result<()> {
        if !cfg!(feature = "faults") {
            bail!(
                "`{}` requires a build with fault injection: `cargo build --release --features faults`. Every build \
                 supports `kill`, `stop` and `pause`",
                fault.name
            );
        }
        Ok(fs::write(self.fault_switch(fault), "")?)
    }

    /// Disables all faults.
    pub(super) fn heal(&self) -> anyhow::Result<()> {
        Ok(self.faults().try_for_each(|fault| fs::remove_file(self.fault_switch(fault)))?)
    }

    fn faults(&self) -> impl Iterator<Item = Fault> {
        Fault::ALL.into_iter().filter(|fault| self.fault_switch(*fault).exists())
    }

    fn fault_switch(&self, fault: Fault) -> PathBuf {
        self.data.with_extension(fault.name)
    }

    fn log(&self) -> PathBuf {
        self.data.with_extension("log")
    }

    /// Returns the last lines of the node's log, with a heading.
    pub(super) fn log_end(&self) -> String {
        let text = log_tail::read(&self.log(), LOG_END_BYTES).unwrap_or_default();
        format!("The end of {} is:\n{}", self.log().display(), text.trim_end())
    }

    pub(super) fn describe(&self) -> NodeDescription {
        NodeDescription {
            number: self.number,
            zone: self.zone(),
            state: match (&self.process, self.is_paused) {
                (None, _) => NodeState::Stopped,
                (Some(_), true) => NodeState::Paused,
                (Some(_), false) => NodeState::Running,
            },
            pid: self.process.as_ref().map(Child::id),
            faults: self.faults().map(|fault| fault.name.to_owned()).collect(),
            endpoint: format!("http://{}", self.http),
            kafka: self.kafka,
            peer: self.peer,
            data: self.data.clone(),
            drives: self.drives.clone(),
            log: self.log(),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Replaces `{host}` in `text` with the address of a node.
fn with_host(text: &OsStr, number: u8) -> OsString {
    let replace = |text: &str| text.replace(HOST_PLACEHOLDER, &host(number).to_string()).into();
    text.to_str().map_or_else(|| text.to_owned(), replace)
}

/// Returns a command that runs this binary, even if its file has been replaced since the start.
pub(super) fn own_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("millrace").stdin(Stdio::null());
    command
}

/// Interval at which the supervisor checks its nodes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Stands for the address of each node in the flags that the user passes.
const HOST_PLACEHOLDER: &str = "{host}";
const LOG_END_BYTES: u64 = 1500;
