//! Process-level facilities: the standard Prometheus `process_*` metrics, self-restart, and process settings.

use std::fmt;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, Signal, getpid, getrlimit, kill_process};

use crate::metrics::catalog;
use crate::metrics::page::MetricsPage;

/// Exit status if a worker loses an essential task. The engine uses 70 and 71.
pub const EXIT_WORKER_FAILED: i32 = 72;

/// Records the current time as the process's start time. Called when the server starts.
pub fn record_start_time() {
    STARTED.get_or_init(SystemTime::now);
}

/// Returns the start time of the server, in Unix milliseconds.
pub fn started_at_ms() -> Option<u64> {
    STARTED.get()?.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}

/// Sets the process name to `millrace`. After a self-restart, process listings would otherwise show `exe`.
pub fn set_process_name() {
    // A failure is only cosmetic.
    let _ = std::fs::write("/proc/self/comm", "millrace");
}

/// Starts a graceful shutdown, as SIGTERM does, after which the process restarts. Repeated calls have no effect.
///
/// # Errors
///
/// If the signal cannot be sent.
pub fn request_restart() -> std::io::Result<()> {
    if IS_RESTART_REQUESTED.swap(true, Ordering::AcqRel) {
        return Ok(());
    }
    IS_OWN_SIGNAL_PENDING.store(true, Ordering::Release);
    Ok(kill_process(getpid(), Signal::TERM)?)
}

/// Starts a graceful shutdown, as SIGTERM does, and cancels any requested restart.
///
/// # Errors
///
/// If the signal cannot be sent.
pub fn request_stop() -> std::io::Result<()> {
    Ok(kill_process(getpid(), Signal::TERM)?)
}

/// Returns whether a restart has been requested.
#[must_use]
pub fn is_restart_requested() -> bool {
    IS_RESTART_REQUESTED.load(Ordering::Acquire)
}

/// Returns whether the stop signal just received was sent by [`request_restart`], and clears that state.
pub fn take_own_signal() -> bool {
    IS_OWN_SIGNAL_PENDING.swap(false, Ordering::AcqRel)
}

/// Cancels a requested restart, so that the process exits. Returns whether a restart was pending.
pub fn cancel_restart() -> bool {
    IS_RESTART_REQUESTED.swap(false, Ordering::AcqRel)
}

static IS_RESTART_REQUESTED: AtomicBool = AtomicBool::new(false);
/// True while a signal that this process sent to itself is pending.
static IS_OWN_SIGNAL_PENDING: AtomicBool = AtomicBool::new(false);

/// Re-executes the program in this process, with the same arguments. Returns only on failure.
pub fn exec_self() -> std::io::Error {
    let mut arguments = std::env::args_os();
    // This path refers to the running binary, even if the file has since been replaced.
    let mut command = Command::new("/proc/self/exe");
    arguments.next().map(|name| command.arg0(name));
    command.args(arguments).exec()
}

/// Writes the process metrics. Omits any that the kernel does not provide.
pub fn collect(page: &mut MetricsPage<'_>) -> fmt::Result {
    if let Some(stat) = std::fs::read_to_string("/proc/self/stat").ok().and_then(|text| Stat::parse(&text)) {
        let ticks_per_second = rustix::param::clock_ticks_per_second().max(1);
        page.single(&catalog::PROCESS_CPU_SECONDS_TOTAL, stat.ticks as f64 / ticks_per_second as f64)?;
        page.single(&catalog::PROCESS_RESIDENT_MEMORY_BYTES, stat.resident_pages * rustix::param::page_size() as u64)?;
        page.single(&catalog::PROCESS_VIRTUAL_MEMORY_BYTES, stat.virtual_bytes)?;
    }
    if let Some(count) = open_descriptors() {
        page.single(&catalog::PROCESS_OPEN_FDS, count)?;
    }
    if let Some(max) = getrlimit(Resource::Nofile).current {
        page.single(&catalog::PROCESS_MAX_FDS, max)?;
    }
    if let Some(started) = STARTED.get().and_then(|at| at.duration_since(UNIX_EPOCH).ok()) {
        page.single(&catalog::PROCESS_START_TIME_SECONDS, started.as_secs_f64())?;
    }
    Ok(())
}

static STARTED: OnceLock<SystemTime> = OnceLock::new();

/// Selected fields of `/proc/self/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    /// User and system CPU time, in clock ticks.
    ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl Stat {
    fn parse(text: &str) -> Option<Self> {
        // The process name may contain spaces and parentheses, but the fields after it do not.
        let (_, rest) = text.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        // `fields[0]` is field 3 in proc(5).
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self { ticks: field(14)? + field(15)?, virtual_bytes: field(23)?, resident_pages: field(24)? })
    }
}

/// Returns the number of open descriptors: the directory's size since Linux 6.2, or else a count of its entries.
fn open_descriptors() -> Option<u64> {
    let dir = Path::new("/proc/self/fd");
    match std::fs::metadata(dir).ok()?.len() {
        0 => Some(std::fs::read_dir(dir).ok()?.count() as u64),
        count => Some(count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::page::Exporter;

    #[test]
    fn process_name_may_contain_spaces_and_parentheses() {
        let fields: Vec<String> = (4..=52).map(|n| n.to_string()).collect();
        let text = format!("7 (a) b (c) S {}", fields.join(" "));
        assert_eq!(Stat::parse(&text), Some(Stat { ticks: 14 + 15, virtual_bytes: 23, resident_pages: 24 }));
        assert_eq!(Stat::parse("7 (x) S 1"), None);
    }

    #[test]
    fn all_process_metrics_are_rendered() {
        record_start_time();
        let page = Exporter::new(collect).render();
        let value = |name: &str| {
            let line = page.lines().find(|line| line.starts_with(&format!("process_{name} "))).expect(name);
            line.rsplit(' ').next().expect("a value").parse::<f64>().expect(name)
        };
        assert!(value("resident_memory_bytes") > 1e6 && value("virtual_memory_bytes") > value("resident_memory_bytes"));
        assert!(value("open_fds") >= 3.0 && value("max_fds") >= value("open_fds"));
        assert!(value("cpu_seconds_total") >= 0.0 && value("start_time_seconds") > 1e9);
    }
}
